"""`compress` on the stand-in for a GPU gives the bits of the CPU, and copies nothing to the host."""

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


@pytest.fixture
def gloo(tmp_path, monkeypatch):
    # Without CUDA, PyTorch cannot make a future for a GPU. The hook's lazy annotation must still name the real class.
    assert decentral.torch.compression_hook.__annotations__["return"] == torch.futures.Future[torch.Tensor]
    monkeypatch.setattr("decentral.torch.ddp.compression.Future", lambda devices: torch.futures.Future())
    ranks = Ranks.start()
    store = torch.distributed.FileStore(ranks.all_gather(str(tmp_path / "store"))[0], ranks.size)
    torch.distributed.init_process_group("gloo", store=store, rank=ranks.rank, world_size=ranks.size)
    yield
    ranks.all_gather(None)
    torch.distributed.destroy_process_group()


def compressed(device):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(20, 30), torch.nn.Tanh(), torch.nn.Linear(30, 20)).to(device)
    return decentral.torch.compress(torch.nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.001), bits=2)


def backward(model, x):
    for _ in range(2):
        model.zero_grad()
        model(x).square().sum().backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()])


@pytest.mark.mpi
def test_the_gradients_are_those_of_the_cpu(gloo, on_stand_in, rank, monkeypatch):
    from tests.kernels.gpu.step_costs import Costs

    x = torch.randn(8, 20, generator=torch.Generator().manual_seed(rank))
    expected = backward(compressed("cpu"), x)
    with on_stand_in() as cuda:
        model = compressed("cuda:1")
        x = x.to("cuda:1")
        assert torch.equal(backward(model, x).cpu(), expected)
        backward(model, x)  # The first three passes read the gradients, to find masks.
        costs = Costs(monkeypatch)
        with costs.counting(cuda):
            costs._within("backward", backward)(model, x)
        assert costs.launches and costs.waits == 0
        monkeypatch.setattr("decentral.torch.tensors._has_cupy", lambda: False)
        with pytest.raises(ConfigError, match="CUDA with CuPy"):
            backward(model, x)


def test_a_buffer_is_kept_for_the_current_stream(on_stand_in, monkeypatch):
    from decentral.torch import gpus

    streams = []
    monkeypatch.setattr(torch.Tensor, "record_stream", lambda tensor, stream: streams.append(stream))
    with on_stand_in():
        gpus.keep_for_current_stream(torch.ones(3))
        gpus.keep_for_current_stream(torch.ones(3).to("cuda:1"))
        assert streams == [gpus.cuda.current_stream(1)]
