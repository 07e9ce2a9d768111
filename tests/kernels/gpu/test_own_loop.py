"""A user's training loop on a GPU. On the stand-in of torch_cuda.py, the model is on another GPU than the current one."""

from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest

from decentral import kernels
from decentral.errors import ConfigError, DivergedError
from decentral.neighborhood.ranks import Ranks
from tests.support.operations import unchecked
from tests.torch.models import RANK, RANKS, batch, joined, nn, row, seeded, torch, train

# isort: split
# The import above skips this file if PyTorch is missing.
from tests.kernels.gpu import step_costs, strict
from tests.kernels.gpu.torch_cuda import DEVICE, Stream

pytestmark = pytest.mark.mpi
SGD = partial(torch.optim.SGD, momentum=0.9)
MEAN = {"parts": 3, "delay": 2, "exchange": "mean", "graph": "complete", "compressor": "eden:4"}
METHODS = {
    "pairs": {"algorithm": "pairs"},
    "pairs with delay": {"algorithm": "pairs", "delay": True},
    "primal-dual": {"algorithm": "primal-dual"},
    "primal-dual with delay": {"algorithm": "primal-dual", "delay": True},
    "primal-dual with overlap": {"algorithm": "primal-dual", "overlap": True},
    "admm": {"algorithm": "lt-admm-cc", "compressor": "quantize:7"},
    "parts": {"parts": 3, "compressor": "eden:4"},
    "common model": MEAN | {"outer_momentum": 0.5},
    "common model with quantize": MEAN | {"compressor": "quantize:7"},
    "published admm": {"algorithm": "lt-admm-cc", "compressor": "eden:2", "published": True},
    "top-k": {"algorithm": "choco-sgd", "compressor": {"name": "top-k", "fraction": 0.05}},
}
SCRIPTS = {
    "fused AdamW": {"algorithm": "pairs", "optimizer": partial(torch.optim.AdamW, fused=True)},
    "bfloat16": {"algorithm": "pairs", "optimizer": partial(torch.optim.AdamW, foreach=True), "dtype": torch.bfloat16},
    "elastic": {"algorithm": "pairs", "optimizer": SGD, "on_loss": "continue"},
    # Adam's gains are sums, which C and CUDA add in different orders. In float32, primal-dual shows that rounding.
    "primal-dual": {"algorithm": "primal-dual", "delay": True, "dtype": torch.float64},
    "primal-dual with SGD": {"algorithm": "primal-dual", "delay": True, "optimizer": SGD},
    "parts": {"parts": 2, "compressor": "eden:4", "dtype": torch.float64},
    "common model": MEAN | {"dtype": torch.float64},
    "parts with RMSprop": {
        "parts": 2,
        "compressor": "eden:4",
        "optimizer": partial(torch.optim.RMSprop, foreach=True),
        "dtype": torch.bfloat16,
    },
    "lead": {"algorithm": "lead", "compressor": "quantize:7"},
}


def loss_of(model):
    weight = next(model.parameters())
    return lambda step: (model(batch(step).to(weight.device, weight.dtype)) - RANK).square().mean()


def trained(device, keys, before_step=lambda step: None):
    """Return this rank's own weights after six steps."""
    model = seeded().to(device, torch.float64)
    optimizer, peers = joined(model, lr=0.001, **keys)
    with peers:
        for step in range(6):
            if step == 2:
                peers.load_state_dict(peers.state_dict())
            before_step(step)
            train(model, optimizer, step + 1, step, loss_of(model))
        peers.close(average=False)
    return row(model).cpu().numpy()


def trained_alone():
    model = seeded().double()
    train(model, torch.optim.AdamW(model.parameters(), lr=0.001), 6)
    return row(model).numpy()


@pytest.mark.parametrize("method", METHODS)
def test_a_loop_on_any_gpu_and_stream_has_the_numbers_of_the_cpu(on_stand_in, method):
    """Only packed bytes leave the device, and the script's own settings of PyTorch and CuPy stay as they are."""
    expected = trained("cpu", METHODS[method])
    moved = []
    with on_stand_in() as cuda, pytest.MonkeyPatch.context() as patch:
        streams = [cuda.stream, Stream(7), Stream(8)]
        get = strict.ndarray.get
        give = strict.Cupy.asarray

        def before_step(step):
            assert (cuda.current, cuda.cupy.used, cuda.cupy_stream, cuda.cupy_allocator) == (0, 0, 0, None)
            cuda.stream = streams[step % 3]
            if step == 4:
                unchecked(kernels.device)  # The samples of a self-check would count.
                patch.setattr(strict.ndarray, "get", lambda a, **how: moved.append(a.nbytes) or get(a, **how))
                patch.setattr(strict.Cupy, "asarray", staticmethod(lambda a: moved.append(a.nbytes) or give(a)))

        found = trained(DEVICE, METHODS[method], before_step)
    np.testing.assert_array_equal(found, expected)
    assert np.abs(found - trained_alone()).max() > 1e-4
    assert moved and max(moved) < expected.nbytes / 4


def test_a_mean_is_averaged_on_a_side_stream_and_only_its_messages_cross(on_stand_in):
    model = seeded(lambda: nn.Sequential(nn.Linear(4, 2048), nn.Linear(2048, 3)))
    blocks = sum(-(-p.numel() // 256) for p in model.parameters())
    message = blocks * (64 + 12)  # the codes, and a scale, a gain and a word of exponents
    downloads, uploads = [], []
    with on_stand_in() as cuda, pytest.MonkeyPatch.context() as patch:
        optimizer, peers = joined(model.to(DEVICE), exchange="mean", graph="complete", compressor="eden:2")
        with peers:
            train(model, optimizer, 2, loss=loss_of(model))
            peers._training.engine.receive()
            get, give = strict.ndarray.get, strict.Cupy.asarray
            patch.setattr(strict.ndarray, "get", lambda a, **how: downloads.append(a.nbytes) or get(a, **how))
            patch.setattr(strict.Cupy, "asarray", staticmethod(lambda a: uploads.append(a) or give(a)))
            cuda.counts["side work"] = 0
            train(model, optimizer, 3, 2, loss_of(model))
            peers._training.engine.receive()
            patch.undo()
            assert cuda.counts["side work"] > 0
            peers.close(average=False)
        assert cuda.counts["freed pools"] == 1
    # A rank downloads its message and the reply for its range. It uploads all pieces of that range, and all replies.
    assert sum(downloads) == pytest.approx(message * (1 + 1 / RANKS), rel=0.15)
    assert sum(a.nbytes for a in uploads) == pytest.approx(2 * message, rel=0.15)
    assert all(strict.is_pinned(a) for a in uploads if a.nbytes > 500)


def normalized_network():
    return nn.Sequential(nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 3))


def run_script(device, folder, dtype=torch.float32, **keys):
    """Train, evaluate and save in two jobs, the second of which resumes. Return all that the script sees."""
    seen = []
    for end in 2, 4:
        model = seeded(normalized_network, seed=RANK).to(device, dtype)
        optimizer, peers = joined(model, lr=0.001, **keys)
        with peers:
            begin = peers.resume(folder, optimizer)
            assert begin == end - 2
            train(model, optimizer, end, begin, loss_of(model))
            seen += [row(model), row(peers.average()), peers.mean(model[1].running_mean)]
            with peers.averaged():
                seen += [row(model), model[1].running_var.clone()]
            peers.save(folder, optimizer, done=end)
            peers.close()
            seen.append(row(model))
    assert {t.device for t in seen} == {torch.device(device)}
    return torch.cat(seen).cpu().numpy()


@pytest.mark.parametrize("script", SCRIPTS)
def test_saving_resuming_and_averaging_have_the_numbers_of_the_cpu(on_gpu, tmp_path, script):
    folder = Ranks.start().all_gather(str(tmp_path))[0]
    expected = on_gpu.with_cpu_exchange(partial(run_script, folder=f"{folder}/cpu", **SCRIPTS[script]))
    with on_gpu():
        found = run_script(on_gpu.device, f"{folder}/gpu", **SCRIPTS[script])
        assert kernels.device.functions.record["passed"] and not kernels.device.functions.record["failed"]
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("method", ["pairs with delay", "primal-dual", "published admm"])
def test_without_cupy_the_cpu_exchanges_the_model(on_stand_in, capfd, method):
    expected = trained("cpu", METHODS[method])
    with on_stand_in() as cuda, pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.torch.tensors._has_cupy", lambda: False)
        found = trained(DEVICE, METHODS[method])
    np.testing.assert_array_equal(found, expected)
    assert cuda.counts["work"] == 0
    if RANK == 0:
        assert "cuda:1" in capfd.readouterr().err


def test_the_memory_of_an_exchange_comes_from_pytorch_and_returns_to_it(on_stand_in):
    with on_stand_in() as cuda:
        trained(DEVICE, METHODS["pairs"])
    assert cuda.counts["allocations"] > 0 and not cuda.allocated


def test_joined_pieces_give_the_bits_of_the_cpu(on_gpu, monkeypatch):
    for suffix in "", "_ON_GPU":
        monkeypatch.setattr(f"decentral.torch.loop.model.parameters.PIECE{suffix}", 256)
        monkeypatch.setattr(f"decentral.torch.loop.pairs.buckets.BUCKET{suffix}", 768)
    keys = {"algorithm": "pairs", "optimizer": SGD}
    expected = on_gpu.with_cpu_exchange(partial(trained, keys=keys))
    with on_gpu():
        assert trained(on_gpu.device, keys).tobytes() == expected.tobytes()


def test_a_step_has_few_launches_and_waits(on_stand_in, monkeypatch):
    model = step_costs.scaled_model(monkeypatch)
    costs = step_costs.Costs(monkeypatch)
    generator = torch.Generator().manual_seed(RANK)
    with on_stand_in() as cuda:
        optimizer, peers = joined(model.to(DEVICE), lr=0.001, algorithm="pairs")
        unchecked(kernels.device)  # the self-check waits at the first call of each kernel
        with peers:
            for context in nullcontext(), costs.counting(cuda):  # the first step also compares the ranks' weights
                for p in model:
                    p.grad = torch.randn(p.shape, generator=generator).to(DEVICE)
                with context:
                    optimizer.step()
            launches = costs.launches.total()
            peers.close(average=False)
    assert len(model) == 146 and len(model) < launches < 2400
    assert 0 < costs.waits <= 8  # there are 48 buckets


@pytest.mark.parametrize("keys", [{"graph": "ring"}, {"exchange": "mean", "graph": "complete"}], ids=str)
@pytest.mark.time_limit(300)
def test_each_clipped_step_with_the_tensors_of_gpt2_has_few_launches_and_waits(on_stand_in, monkeypatch, keys):
    model = step_costs.scaled_gpt2(monkeypatch)
    costs = step_costs.Costs(monkeypatch)
    generator = torch.Generator().manual_seed(RANK)
    counts = []
    with on_stand_in() as cuda:
        optimizer, peers = joined(model.to(DEVICE), partial(torch.optim.AdamW, fused=True), 0.001, parts=8, **keys)
        unchecked(kernels.device)
        with peers:
            for _ in range(10):
                for p in model:
                    p.grad = torch.randn(p.shape, generator=generator).to(DEVICE)
                costs.launches.clear()
                costs.waits = 0
                with costs.counting(cuda):
                    assert peers.clip_grad_norm_(model.parameters(), 1.0) > 1
                    optimizer.step()
                counts.append((costs.launches.total(), costs.waits))
    assert len(model) == 148
    assert all(0 < launches <= 400 and waits <= 4 for launches, waits in counts[2:]), counts


@pytest.mark.parametrize("method", ["pairs", "primal-dual"])
def test_a_model_on_two_gpus_is_refused(on_stand_in, method):
    with on_stand_in():
        model = seeded().to(DEVICE)
        model[0].to("cuda:0")
        with pytest.raises(ConfigError, match="spread over cuda:0, cuda:1: give each rank one GPU"):
            joined(model, algorithm=method)


@pytest.mark.parametrize("keys", [{}, {"exchange": "mean", "graph": "complete"}], ids=str)
def test_a_nan_on_one_gpu_is_named_there_and_the_neighbors_get_their_message(on_gpu, keys):
    with on_gpu():
        model = seeded().to(on_gpu.device)
        optimizer, peers = joined(model, parts=1, compressor="eden:4", **keys)
        with peers, pytest.raises(DivergedError, match="0.weight") if RANK == 0 else nullcontext():
            train(model, optimizer, 2, loss=lambda step: loss_of(model)(step) * (1 if RANK else torch.nan))
        assert RANK == 0 or row(model).isfinite().all()


def test_two_optimizers_of_a_parameter_have_the_numbers_of_the_cpu(on_gpu):
    def trained_twice(device):
        model = seeded().to(device, torch.float64)
        optimizer, peers = joined(model, SGD, lr=0.001, parts=2, compressor="eden:4")
        with peers:
            for one in optimizer, SGD(model.parameters(), lr=0.001):
                train(model, one, 6, loss=loss_of(model))
            assert peers.state_dict()["engine"]["depth"] == 2
            peers.close(average=False)
        return row(model).cpu().numpy()

    expected = on_gpu.with_cpu_exchange(trained_twice)
    with on_gpu():
        np.testing.assert_array_equal(trained_twice(on_gpu.device), expected)


@pytest.mark.parametrize("devices", [("cpu", "gpu"), ("gpu", "cpu")], ids="-".join)
def test_a_common_model_of_the_other_device_continues(on_gpu, monkeypatch, tmp_path, devices):
    """The devices have different buckets, and two exchanges are in flight. A real GPU rounds its gradients differently."""
    monkeypatch.setattr("decentral.torch.loop.engines.gossip_buckets.BUCKET", 512)
    monkeypatch.setattr("decentral.torch.loop.model.parameters.PIECE", 256)
    folder = Ranks.start().all_gather(str(tmp_path))[0]

    def last_weights(name, *devices):
        for device, end in zip(devices, (4, 8), strict=True):
            model = seeded().to(on_gpu.device if device == "gpu" else "cpu", torch.float64)
            optimizer, peers = joined(model, partial(torch.optim.AdamW, eps=0.1), lr=0.01, **MEAN)
            with peers:
                train(model, optimizer, end, peers.resume(f"{folder}/{name}", optimizer), loss_of(model))
                peers.save(f"{folder}/{name}", optimizer, done=end)
                peers.close(average=False)
        return row(model).cpu().numpy()

    with on_gpu():
        moved, stayed = last_weights("moved", *devices), last_weights("stayed", devices[0], devices[0])
    np.testing.assert_allclose(moved, stayed, rtol=0, atol=1e-8 if on_gpu.is_real else 0)
