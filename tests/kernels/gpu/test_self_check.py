"""A device checks its kernels, and goes on with plain CuPy operations where they fail. On the stand-in."""

import getpass
import os
import re
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from decentral import kernels
from decentral.cli import gpu_check
from decentral.compressors import build as compressor
from decentral.errors import ConfigError, NonFiniteError, TransportError
from decentral.kernels import gpu
from decentral.kernels.gpu.places import PART
from decentral.neighborhood.ranks import Ranks
from decentral.random import Key, Purpose
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS
from tests.kernels.gpu import plain, strict
from tests.support.operations import kernel_names
from tests.support.self_check import QUANTIZE, run

COMPRESSORS = (
    QUANTIZE,
    {"name": "quantize", "bits": 4, "block": 96},
    {"name": "qsgd", "levels": 63},
    {"name": "low-bit", "bits": 2},
    {"name": "absolute", "bits": 5, "rounding": "dithered"},
    {"name": "norm-sign"},
    {"name": "eden", "bits": 2},
    {"name": "scaled-sign"},
    {"name": "top-k", "k": 2},
    {"name": "top-k", "fraction": 0.5},
    {"name": "top-k-quantize", "k": 4, "quantize": {"bits": 7}},
    {"name": "block-top-k", "k": 2, "block": 16},
    {"name": "rand-k", "k": 1, "contracted": True},
    {"name": "rand-k", "fraction": 0.5, "contracted": True},
)
each_compressor = pytest.mark.parametrize("c", COMPRESSORS, ids=lambda c: "-".join(map(str, c.values())))


def test_a_run_checks_its_kernels_before_the_first_round_and_no_others(cupy, tmp_path, monkeypatch):
    module, early, check = cupy(), [], gpu_kernels.check_before_rounds
    monkeypatch.setattr(gpu_kernels, "check_before_rounds", lambda *a: (check(*a), early.extend(module.compiled))[0])
    outcome, record, warned = run(tmp_path, "cuda", dtype="float32")
    assert outcome.x.tobytes() == run(tmp_path, "cpu", dtype="float32")[0].x.tobytes() and not warned
    passed = [
        "total<float>", "disagreement<float>", "blend<float>",
        "quantize_encode<float, 7, false, 0>", "quantize_decode<float, 7, false>",
        "quantize_encode<float, 7, true, 0>", "quantize_decode<float, 7, true>", "quantize_mix<float, 7>",
    ]  # fmt: skip
    assert record["gpu_kernels"] == {"passed": passed, "failed": [], "fallback": []}
    assert early == module.compiled and len(early) == len(passed)


@pytest.mark.parametrize(
    "fault, words",
    [
        (6, "differs from the CPU in 1 entry"),
        ("compile", 'does not compile (CompileException: a1.cubin.cu(96): error: identifier "__reduce_max_sync" is undefined)'),
        ("launch", "fails to run (CUDADriverError: CUDA_ERROR_LAUNCH_OUT_OF_RESOURCES"),
    ],
)  # fmt: skip
def test_a_kernel_that_fails_is_named_once_and_replaced(cupy, tmp_path, fault, words):
    cupy({"quantize_encode": fault})
    outcome, record, (warned,) = run(tmp_path, "cuda")
    assert outcome.x.tobytes() == run(tmp_path, "cpu")[0].x.tobytes()
    assert f"quantize_encode<double, 7, false, 0> {words}" in warned and "and 1 more" in warned
    assert "plain CuPy operations" in warned and "decentral check --gpu" in warned
    assert warned in record["warnings"]
    found = record["gpu_kernels"]
    assert found["fallback"] == ["quantize_encode"] and len(found["failed"]) == 2
    assert "quantize_mix<double, 7>" in found["passed"]


@pytest.mark.core
def test_a_kernel_of_the_method_is_checked_at_its_first_call(cupy, tmp_path, monkeypatch):
    monkeypatch.setattr(gpu_kernels, "_rehearse", lambda setup: None)
    cupy({"quantize": "compile"})
    outcome, record, (warned,) = run(tmp_path, "cuda")
    assert outcome.x.tobytes() == run(tmp_path, "cpu")[0].x.tobytes()
    assert "does not compile" in warned and "quantize_encode" in record["gpu_kernels"]["fallback"]


@each_compressor
@pytest.mark.usefixtures("no_search")
def test_a_run_without_kernels_has_the_bits_of_the_cpu(cupy, tmp_path, c):
    module = cupy(forced=True)
    name = "dyna-cold" if c["name"] == "absolute" else "choco-sgd"
    outcome, record, warned = run(tmp_path, "cuda", c, name)
    assert outcome.x.tobytes() == run(tmp_path, "cpu", c, name)[0].x.tobytes() and outcome.x.any()
    assert not warned and not module.compiled and len(record["gpu_kernels"]["fallback"]) > 2


@each_compressor
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_fallback_has_the_bytes_of_the_cpu_on_long_rows(cupy, c, dtype):
    cupy(forced=True)
    device, codec, d, ids = gpu_kernels.choose("cuda"), compressor(c), 2 * 1024 + 13, np.arange(3)
    v, u = np.random.default_rng(0).standard_normal((2, 3, d)).astype(dtype)
    v[1] = u[1]
    payload = codec.encode_difference(v, u, Key(1, Purpose.TEST, 2, ids))
    found = codec.encode_difference(device.give(v), device.give(u), Key(1, Purpose.TEST, 2, device.give(ids)))
    assert found.get().tobytes() == payload.tobytes()
    assert codec.decode(found[1:2], d, dtype).get().tobytes() == codec.decode(payload[1:2], d, dtype).tobytes()
    on_device = device.give(u)
    assert codec.advance(found, on_device, 0.3).get().tobytes() == codec.advance(payload, u, 0.3).tobytes()
    assert device.fetch(on_device)[0].tobytes() == u.tobytes()


@pytest.mark.core
@each_compressor
def test_the_fallback_raises_at_the_next_fetch_as_the_kernels_do(cupy, c):
    cupy(forced=True)
    device, codec, v = gpu_kernels.choose("cuda"), compressor(c), np.ones((3, 70))
    payload = codec.encode(v, Key(1, Purpose.TEST, 0, np.arange(3)))
    v[1, 3], payload[1] = np.nan, 0xFF
    with np.errstate(invalid="ignore"):
        codec.encode(device.give(v), Key(1, Purpose.TEST, 0, device.give(np.arange(3))))
    with pytest.raises(NonFiniteError) as caught:
        device.fetch()
    assert caught.value.rows == [1]
    codec.decode(device.give(payload), 70, np.float64)
    with pytest.raises(TransportError, match="damaged"):
        device.fetch()


@pytest.mark.core
@pytest.mark.parametrize("name", ["correct", "gain"])
@pytest.mark.parametrize("real", "fd")
def test_the_primal_dual_fallback_has_the_bits_of_the_kernels(cupy, name, real):
    cupy()
    device = gpu_kernels.choose("cuda")
    operation = OPERATIONS[name]
    for call in operation.calls((real,)):
        results = []
        for function in operation.cuda, operation.numpy:
            on_device = [device.give(a) if isinstance(a, np.ndarray) else a for a in call]
            function(*on_device)
            results.append([a.get().tobytes() for a in on_device if isinstance(a, strict.ndarray)])
        assert results[0] == results[1]


@pytest.mark.parametrize(
    "c, d",
    [
        *((QUANTIZE | {"block": block}, d) for block in (0, 96, 1024, 2048) for d in (1000, 2100)),
        ({"name": "low-bit", "bits": 2}, 40),
        ({"name": "top-k", "k": 9}, PART + 1),
    ],
)
def test_a_sample_launches_the_kernels_of_the_call(cupy, c, d):
    cupy()
    device = gpu_kernels.choose("cuda")
    with gpu.recording() as launched:
        compressor(c).encode(device.give(np.ones((1, d))), Key(1, Purpose.TEST, 0, device.give(np.arange(1))))
    assert set(launched) == set(device.functions.record["passed"])


def test_a_kernel_that_ends_the_context_is_one_error(cupy, tmp_path):
    cupy({"total": "poison"})
    with pytest.raises(ConfigError, match=r"total<double> fails to run.*ILLEGAL_ADDRESS.*DECENTRAL_KERNELS=numpy"):
        run(tmp_path, "cuda")


@pytest.mark.core
def test_a_fallback_that_fails_too_is_one_error(cupy, tmp_path):
    cupy({"quantize_encode": "compile"}).packbits = lambda a, bitorder: strict.ndarray(np.packbits(a.host))
    with pytest.raises(ConfigError, match=r'does not compile.*plain CuPy operations quantize_encode differs.*"cpu"'):
        run(tmp_path, "cuda")


def test_a_fork_is_named_as_a_cause(cupy):
    cupy().cuda.runtime.getDeviceCount = MagicMock(side_effect=RuntimeError("cudaErrorInitializationError"))
    with pytest.raises(ConfigError, match="does not work in a fork"):
        gpu_kernels.choose("cuda")


@pytest.mark.core
def test_a_missing_nvrtc_is_one_error(cupy, tmp_path, monkeypatch, capsys):
    def missing(*args, **kwargs):
        raise RuntimeError("CuPy failed to load libnvrtc.so.12: cannot open shared object file")

    cupy()
    monkeypatch.setattr(strict.ndarray, "__array_ufunc__", missing)
    for start in lambda: run(tmp_path, "cuda"), gpu_check.check_gpu:
        with pytest.raises(ConfigError, match=r"libnvrtc.so.12.*needs NVRTC.*\[ctk\]"):
            start()
    assert not capsys.readouterr().out


@pytest.mark.mpi
def test_ranks_that_decide_differently_agree(cupy, tmp_path):
    ranks = Ranks.start()
    keys = {"graph": {"topology": "ring", "agents": 2 * ranks.size}}
    expected = run(tmp_path / str(ranks.rank), "cpu", **keys)[0]
    cupy({"quantize": "compile"} if ranks.rank == 1 else {})
    outcome, record, warned = run(tmp_path, "cuda", ranks=ranks, **keys)
    cupy({"total": "poison"} if ranks.rank == 1 else {})
    with pytest.raises(ConfigError, match="rank 1: the CUDA kernel total<double>"):
        run(tmp_path / "poisoned", "cuda", ranks=ranks, **keys)
    assert len(warned) == (ranks.rank == 0)
    if ranks.rank == 0:
        assert outcome.x.tobytes() == expected.x.tobytes()
        assert "on rank 1" in warned[0] and "quantize_mix" in record["gpu_kernels"]["fallback"]


# --- decentral check --gpu -----------------------------------------------------------------------------------------------


@pytest.fixture
def report(monkeypatch, capsys):
    for name, value in {
        "WIDTHS": (4,),
        "SIZE": 300,
        "SHORT_ROW": 100,
        "SIDE": 3,
        "LOCAL_STEPS": 1,
        "SECONDS": 0.0,
    }.items():
        monkeypatch.setattr(gpu_check, name, value)
    monkeypatch.setitem(sys.modules, "torch", None)
    return lambda: (gpu_check.check_gpu(), capsys.readouterr().out)


def test_the_report_covers_every_kernel(cupy, report):
    module = cupy()
    passed, text = report()
    assert passed and "FAILED" not in text and kernels.device is None, text
    assert set(module.compiled) == set(map(plain.cuda_source.symbol, kernel_names((4,))))
    for words in (
        "capability    7.5",
        "supports CUDA 13.0",
        "runtime 12.9, NVRTC 12.9",
        "13.6.0",
        '"neighbors", parts and delay: the models agree',
        '"mean", parts and delay: the models agree',
        "PyTorch is not installed",
    ):
        assert words in text
    assert re.search(r"1 x 300 +3 x 100\n", text) and re.search(r"copy on the device( +[\d.]+ +1.0){2}\n", text)
    assert re.search(r"top-k, 1 %: encode( +[\d.]+){4}\n", text) and re.search(
        r"primal-dual: pull( +[\d.]+){2}\n", text
    )
    assert re.search(r"9 agents.*\n.*\none core +[\d.]+ ms\nGPU +[\d.]+ ms\n", text)


@pytest.mark.core
@pytest.mark.parametrize("fault, words", [(2, "differs"), ("compile", "does not compile"), ("poison", "unusable")])
def test_the_report_names_a_failure_and_nobody(cupy, report, monkeypatch, fault, words):
    cupy({"total<float>": fault})
    monkeypatch.setattr(gpu_check, "OPERATIONS", {name: OPERATIONS[name] for name in ("total", "gain")})
    monkeypatch.setattr(gpu_check.bench, "bodies", lambda *_: [])
    monkeypatch.setattr(gpu_check, "_print_round_times", lambda device: None)
    passed, text = report()
    assert not passed and "FAILED, CUDA: total<float>" in text and words in text
    assert not {"account", getpass.getuser(), os.uname().nodename} & set(re.findall(r"[\w.-]+", text))


@pytest.mark.core
def test_the_report_times_torch_where_it_can_use_the_gpu(cupy, report, monkeypatch):
    cupy()
    torch = MagicMock(__version__="2.6.0", version=SimpleNamespace(cuda="12.4"))
    monkeypatch.setitem(sys.modules, "torch", torch)
    monkeypatch.setattr(gpu_check, "OPERATIONS", {})
    monkeypatch.setattr(gpu_check, "GRAPHS", {})
    monkeypatch.setattr(gpu_check, "_print_round_times", lambda device: None)
    passed, text = report()
    assert passed and "2.6.0, for CUDA 12.4" in text
    with_peers = re.findall(r"^(.*?)(?: +[\d.]+){6}$", text, re.MULTILINE)
    assert with_peers == list(gpu_check.bench.torch_bodies(MagicMock(), 1, 300, 4))
    torch.topk.side_effect = RuntimeError("no kernel image")
    passed, text = report()
    assert passed and "not timed: RuntimeError: no kernel image" in text
    torch.cuda.is_available.return_value = False
    assert "not timed: this PyTorch cannot use the GPU" in report()[1]


def test_the_peers_of_the_report_compute_what_their_names_say(monkeypatch):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    x = torch.randn(3, 300, generator=torch.Generator().manual_seed(0))
    monkeypatch.setattr(torch, "randn", lambda *shape, device: x)
    found = {name: body() for name, body in gpu_check.bench.torch_bodies(MagicMock(), 3, 300, 4).items()}
    top_k = compressor({"name": "top-k", "k": 3})
    expected = top_k.decode(top_k.encode(x.numpy(), Key(0, Purpose.TEST, 0, np.arange(3))), 300, np.float32)
    np.testing.assert_array_equal(found["top-k, 1 %: decode"], expected)
    assert found["rand-k, 1 %: encode"].shape == (3, 3) and torch.isin(found["rand-k, 1 %: encode"], x).all()
    assert (found["quantize, 4 bits: decode"] - x).abs().max() <= x.abs().max() / 7


def test_the_command_says_what_is_missing():
    command, hidden = [sys.executable, "-m", "decentral", "check", "--gpu"], {"CUDA_VISIBLE_DEVICES": ""}
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=os.environ | hidden)
    assert done.returncode == 2 and len(done.stderr.splitlines()) == 1
    assert "CuPy" in done.stderr or "no GPU" in done.stderr
    assert "device =" not in done.stderr


@pytest.mark.mpi
def test_a_training_loop_checks_its_kernels(cupy, capsys):
    """Rank 1 has no working kernel, and all ranks end with the bits that they have with the kernels."""
    pytest.importorskip("torch", reason="PyTorch is not installed")
    from tests.kernels.gpu import torch_cuda
    from tests.torch.models import batch, joined, row, seeded, train

    def trained(faults):
        cupy(faults)
        with torch_cuda.installed(gpu.cupy()):
            model = seeded().to(torch_cuda.DEVICE)
            optimizer, peers = joined(model, lr=0.001)
            with peers:
                train(model, optimizer, 3, loss=lambda step: model(batch(step).to(torch_cuda.DEVICE)).square().mean())
            assert ("inner_pull" in kernels.device.functions.record["fallback"]) == bool(faults)
        return row(model).numpy().tobytes()

    broken = Ranks.start().rank == 1
    assert trained({}) == trained({"": "compile"} if broken else {})
    assert capsys.readouterr().err.count("does not compile") == broken
