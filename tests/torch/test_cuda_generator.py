"""`save` and `resume` carry the generator of the model's GPU. There is no GPU: `torch.cuda` is replaced by a table."""

from types import SimpleNamespace

import pytest

from tests.torch.models import joined, seeded, torch

pytestmark = pytest.mark.mpi


def test_the_generator_is_that_of_the_model():
    from decentral.torch.loop.saving import checkpoint

    def training(named):
        return SimpleNamespace(parameters=SimpleNamespace(exchanged={"a": here}, named=named))

    here, there = torch.zeros(1), SimpleNamespace(is_cuda=True, device=torch.device("cuda:1"))
    assert checkpoint.gpu_of(training({"a": here, "b": there})) == there.device
    assert checkpoint.gpu_of(training({"a": here})) == torch.device("cuda")


@pytest.mark.parametrize("saved", [True, False], ids=["with a generator", "a state without one"])
def test_it_is_restored_on_the_gpu_of_the_resumed_model(tmp_path, monkeypatch, saved):
    from mpi4py import MPI

    from decentral.torch.loop.saving import checkpoint, resuming

    folder, state = MPI.COMM_WORLD.bcast(str(tmp_path)), torch.arange(16, dtype=torch.uint8)
    generators = {"cuda:1": state}
    cuda = SimpleNamespace(
        is_initialized=lambda: saved,
        is_available=lambda: True,
        get_rng_state=generators.__getitem__,
        set_rng_state=lambda state, device: generators.update({device: state}),
    )
    optimizer, peers = joined(seeded())
    with peers, monkeypatch.context() as patch:
        patch.setattr(checkpoint, "torch", SimpleNamespace(**vars(torch) | {"cuda": cuda}))
        patch.setattr(resuming, "torch", checkpoint.torch)
        patch.setattr(checkpoint, "gpu_of", lambda training: "cuda:1")
        peers.save(folder, optimizer, done=1)
        patch.setattr(checkpoint, "gpu_of", lambda training: "cuda:3")
        assert peers.resume(folder, optimizer) == 1
    assert torch.equal(generators["cuda:3"], state) if saved else "cuda:3" not in generators
