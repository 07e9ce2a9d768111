"""A default step of `join` queues its work on the GPU, and does not wait for it."""

from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

import decentral
from decentral import kernels
from decentral.errors import DivergedError
from tests.support.operations import unchecked
from tests.torch.models import RANK, batch, row, seeded, torch

# isort: split
# The import above skips this file if PyTorch is missing.
from tests.kernels.gpu import step_costs, strict
from tests.kernels.gpu.torch_cuda import DEVICE

pytestmark = pytest.mark.mpi
FUSED = partial(torch.optim.AdamW, fused=True)


def joined(model, optimizer=torch.optim.AdamW, lr=0.01, **keys):
    optimizer = optimizer(model.parameters(), lr=lr)
    return optimizer, decentral.torch.join(model, optimizer, **keys)


def backward(model, step, factor=1.0):
    weight = next(model.parameters())
    model.zero_grad()
    ((model(batch(step).to(weight.device)) - RANK).square().mean() * factor).backward()


def test_a_clipped_step_waits_only_for_events_that_have_work_behind_them(on_stand_in, monkeypatch):
    """The sample of the weights is from the backward pass, and the sketch is awaited after the step's last launch."""
    costs = step_costs.Costs(monkeypatch)
    monkeypatch.setattr(strict.Event, "clock", lambda: costs.launches.total())
    with on_stand_in() as cuda:
        model = seeded().to(DEVICE)
        optimizer, peers = joined(model, FUSED, lr=0.001)
        unchecked(kernels.device)
        with peers:
            for step in range(8):
                backward(model, step)
                begun, waits, awaited = costs.launches.total(), costs.waits, []
                monkeypatch.setattr(
                    strict.Event, "on_wait", lambda time, to=awaited: to.append((time, costs.launches.total()))
                )
                with costs.counting(cuda):
                    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                    optimizer.step()
                if step >= 5:
                    assert costs.waits == waits
                    [(sketched, queued)] = [(time, now) for time, now in awaited if time > begun]
                    assert queued - sketched > 30
    assert waits > 0  # The first steps show that the waits are counted.


def clipped(device, factors):
    """Return the weights, and the norms that clipping has returned."""
    model = seeded().to(device)
    optimizer, peers = joined(model, torch.optim.SGD, lr=0.01, exchange="mean", delay=True, compressor="eden:4")
    norms = []
    with peers:
        for step, factor in enumerate(factors):
            backward(model, step, factor)
            norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 2.0))
            optimizer.step()
        peers.close(average=False)
    return row(model).cpu().numpy(), torch.stack(norms).tolist()


def test_the_gpu_clips_as_the_host_does(on_gpu, monkeypatch):
    """The gradients are short, long, spike on one rank and on all, and overflow on one rank."""
    alone = 1.0 if RANK else 30.0
    factors = [1, 1, 1, 0.01, 1, 3, alone, 1, 50, 1, 1 if RANK else torch.nan, 1, 1, 1]
    from decentral.torch.loop.optimizer import device_clipping

    calls = []
    clip = device_clipping.clip
    monkeypatch.setattr(device_clipping, "clip", lambda *arguments: calls.append(1) or clip(*arguments))
    with on_gpu():
        found, found_norms = clipped(on_gpu.device, factors)
        assert len(calls) >= 9
        monkeypatch.setattr(device_clipping, "can_clip", lambda gradients: False)
        expected, expected_norms = clipped(on_gpu.device, factors)
    assert np.isfinite(found).all() and (found_norms[10] == np.inf) == (RANK == 0)
    np.testing.assert_array_equal(found, expected)
    assert found_norms == expected_norms


def rolled_back(device, when, write):
    """Return the steps in which the method has restarted."""
    model = seeded().to(device)
    optimizer, peers = joined(model, lr=0.01)
    restarts = []
    with peers:
        for step in range(18):
            for moment in "before", "after":
                if moment == "after":
                    backward(model, step)
                    if step == 2:
                        saved = [p.detach().clone() for p in model.parameters()]
                if step == 15 and moment == when:
                    for p, earlier in zip(model.parameters(), saved, strict=True):
                        write(p, earlier)
            engine = peers._training.engine
            optimizer.step()
            if peers._training.engine is not engine:
                restarts.append(step)
        peers.close(average=False)
    return restarts


@pytest.mark.parametrize(
    ("when", "is_hidden", "step"), [("before", True, 15), ("after", False, 15), ("after", True, 16)]
)
def test_a_rollback_before_or_after_the_backward_pass_restarts_the_method(on_gpu, when, is_hidden, step):
    def write(p, earlier):
        (p.data if is_hidden else p.detach()).copy_(earlier)

    with on_gpu():
        assert rolled_back(on_gpu.device, when, write) == [step]


def test_a_nan_in_a_delayed_mean_is_named_a_step_later_and_reaches_no_other_rank(on_gpu):
    with on_gpu():
        model = seeded().to(on_gpu.device)
        optimizer, peers = joined(model, lr=0.001)
        with peers, pytest.raises(DivergedError, match="step 3.*0.weight") if RANK == 0 else nullcontext():
            for step in range(4):
                backward(model, step, torch.nan if (RANK, step) == (0, 2) else 1.0)
                optimizer.step()
        assert RANK == 0 or row(model).isfinite().all()
