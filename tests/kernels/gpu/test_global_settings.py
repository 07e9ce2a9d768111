"""A run and a training on a GPU leave the settings of PyTorch and CuPy as they found them."""

import pytest

from tests.support.process_settings import of_torch
from tests.torch.models import joined, seeded, torch

# isort: split
# The import above skips this file if PyTorch is missing.
from decentral.networks import tensors
from tests.kernels.gpu import torch_cuda
from tests.tasks import jobs


@pytest.fixture
def default_precision(monkeypatch, tmp_path):
    """PyTorch cannot return to its default, whatever other tests have set."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tensors, "_own_precision", ())
    monkeypatch.setattr(tensors, "_cudnn_has_default", lambda: not tensors._own_precision)
    torch.backends.cudnn.allow_tf32 = True


def test_each_run_turns_tf32_off_only_while_it_lasts(on_stand_in, default_precision, monkeypatch):
    seen = set()
    loss = jobs.F.cross_entropy
    monkeypatch.setattr(jobs.F, "cross_entropy", lambda *a: seen.add(torch.backends.cudnn.allow_tf32) or loss(*a))
    with on_stand_in() as cuda, torch_cuda.configured(cuda):
        before = of_torch(), cuda.cupy_stream, cuda.cupy_allocator
        for seed in 1, 2:
            seen.clear()
            assert jobs.run(graph="path:2", device="cuda:1", rounds=1, seed=seed).status == "finished"
            assert False in seen
            assert (of_torch(), cuda.cupy_stream, cuda.cupy_allocator) == before


def test_a_training_changes_no_setting(on_stand_in):
    model = seeded()
    with on_stand_in() as cuda:
        before = of_torch(), cuda.current, cuda.cupy_stream, cuda.cupy_allocator
        optimizer, peers = joined(model.to(torch_cuda.DEVICE), exchange="mean", graph="complete")
        with peers:
            model(torch.ones(4, device=torch_cuda.DEVICE)).sum().backward()
            optimizer.step()
        assert (of_torch(), cuda.current, cuda.cupy_stream, cuda.cupy_allocator) == before
