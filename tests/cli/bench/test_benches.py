"""The benches run and their figures are figures; how fast is theirs to say."""

import inspect
import json
import math
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec

import numpy as np
import pytest

from decentral.algorithms.d_psgd import DPSGD
from decentral.cli import bench
from decentral.cli.bench import kernels
from decentral.cli.bench.workload import ring, workload
from decentral.compressors import Quantize
from decentral.errors import ConfigError
from decentral.estimators import Full, Oracle
from decentral.graph.weights import mixing
from decentral.loop import Setup, rounds
from decentral.random import Key, Purpose


@pytest.fixture(autouse=True)
def torch_threads() -> Iterator[None]:
    """The benchmarks limit PyTorch to one thread, which must not affect later tests."""
    torch = import_module("torch") if find_spec("torch") else None
    before = torch and torch.get_num_threads()
    yield
    if torch:
        torch.set_num_threads(before)


def test_kernels(capsys: pytest.CaptureFixture[str]) -> None:
    assert bench.main(["kernels", "--size", "20000", "--seconds", "0.001", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    rows = {row["what"]: row for row in found["rows"]}
    assert found["machine"] and all(row["ms"] > 0 and row["x copy"] > 0 for row in rows.values())
    assert rows["quantize 4 bits"]["bytes"] == 20_000 / 2 + 4 * math.ceil(20_000 / 1024)
    assert 1 <= rows["top-k, 1.0%"]["/ ideal"] < 1.05
    if find_spec("torch"):
        assert {(row["what"], row["stock"]) for row in found["rows"] if row["stock"].startswith("PyTorch")} == {
            ("quantize 4 bits", "PyTorch eager"), ("quantize 4 bits", "PyTorch eager, memory kept"),
            ("quantize 8 bits", "PyTorch eager"), ("quantize 8 bits", "PyTorch eager, memory kept"),
            ("top-k, 0.1%", "PyTorch topk"), ("top-k, 1.0%", "PyTorch topk"), ("top-k, 10.0%", "PyTorch topk"),
        }  # fmt: skip
        assert all(row["x faster"] > 0 for row in found["rows"] if row["stock"].startswith("PyTorch"))


@pytest.mark.parametrize("size", [-5, 0, 999])
def test_kernels_of_too_few_entries(size: int) -> None:
    with pytest.raises(ConfigError, match=f"--size {size}: give an integer, at least 1000"):
        bench.main(["kernels", "--size", str(size)])


@pytest.mark.parametrize("seconds", ["0", "-1", "nan", "inf"])
def test_kernels_for_no_time(seconds: str) -> None:
    with pytest.raises(ConfigError, match=f"--seconds {seconds}: give a number of seconds above 0"):
        bench.main(["kernels", "--size", "2000", "--seconds", seconds])


@pytest.mark.core
def test_kernels_without_torch(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)  # what importing it then raises is an ImportError
    assert bench.main(["kernels", "--size", "2000", "--seconds", "0.001"]) == 0
    shown = capsys.readouterr().out
    assert "argpartition" in shown and "PyTorch is not installed: pip install torch" in shown and "eager" not in shown


def test_torch_has_one_thread_as_well() -> None:
    torch = pytest.importorskip("torch")
    torch.set_num_threads(2)
    kernels._torch()
    assert torch.get_num_threads() == 1
    assert f"PyTorch {torch.__version__}" in bench.machine()


@pytest.mark.core
@pytest.mark.parametrize("bits", [4, 8])
@pytest.mark.parametrize("d", [700, 4096, 50_001])
def test_torch_does_the_same_work(bits: int, d: int) -> None:
    """Scales are the quantizer's, bytes as many, and decoded entries off by less than a step, 0 in the mean.

    The mean of d errors in (-1, 1) is above sqrt(20/d) with probability 1e-4 (Hoeffding, 2 exp(-d t²/2)). Float32 rounds
    127 + u up to 128 with probability 2^-18, so a zero is off at most in 1 of 100 seeds; the seed is fixed.
    """
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    x = np.random.default_rng(1).standard_normal((1, d), dtype=np.float32)
    x[:, :600] = 0
    if d > 2000:
        x[:, 1024:2048] = 0  # a block of zeros
    found = kernels._torch_quantize(torch, x, bits)()
    scales = np.concatenate([s.numpy() for s, _ in found])  # (blocks, 1)
    packed = np.concatenate([c.numpy() for _, c in found])
    q = Quantize(bits=bits, block=kernels.BLOCK)
    payload = q.encode(x, Key(0, Purpose.TEST, 0, np.arange(1)))
    ours = payload[0, : 4 * len(scales)].view(np.float32)
    np.testing.assert_array_equal(np.where(scales[:, 0] > 2.0**-100, scales[:, 0], 0), ours)
    assert scales.nbytes + packed.nbytes == q.nbytes(len(scales) * kernels.BLOCK, np.float32)
    codes = np.concatenate([packed & 15, packed >> 4], axis=1) if bits == 4 else packed
    top = 2**bits - 2
    assert codes.max() <= top
    blocks = np.zeros((len(scales), kernels.BLOCK))
    blocks.flat[:d] = x
    error = (codes - top / 2) - blocks * (top / 2 / scales)  # in steps
    assert abs(error).max() < 1 + 1e-4 and abs(error.flat[:d].mean()) < math.sqrt(20 / d)
    assert not error[blocks == 0].any()


def test_exchange_needs_ranks() -> None:
    with pytest.raises(ConfigError, match="needs 2 ranks or more"):
        bench.main(["exchange"])


@pytest.mark.mpi
def test_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    from mpi4py import MPI

    from decentral.cli.bench import exchange

    monkeypatch.setattr(exchange, "SIZES", ((100, 20, "float64"), (3000, 5, "float32")))
    race = exchange.race

    def modelled(comm: MPI.Comm, seconds: float, **bodies: Callable[[int], None]) -> dict[str, float]:
        """Run the rounds, but report known times."""
        assert race(comm, seconds, **bodies).keys() == {"ours", "by_hand", "lead"}
        return {"ours": 1 / 2, "by_hand": 1 / 8, "lead": 1 / 16}

    monkeypatch.setattr(exchange, "race", modelled)
    rates = {"D-PSGD rounds/s": 2, "by hand rounds/s": 8, "D-PSGD / by hand": 0.25, "LEAD 4 bits rounds/s": 16}
    expected = [{"d": d, "ranks": MPI.COMM_WORLD.size, **rates} for d in (100, 3000)]
    assert bench.rows("exchange", 0.01, 0) == ([] if MPI.COMM_WORLD.rank else expected)


@pytest.mark.mpi
def test_the_baseline_of_exchange_computes_d_psgd() -> None:
    from mpi4py import MPI

    from decentral.cli.bench import exchange
    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    graph = ring(MPI.COMM_WORLD.size)
    hood = MPINeighborhood(graph, mixing(graph), np.arange(graph.n_agents))
    problem = workload(hood.agents, 20, 10)
    *_, (_, state) = rounds(Setup(DPSGD(exchange.STEP), hood, Oracle(problem, Full(), hood.agents)), 5)
    by_hand = exchange.by_hand(hood, problem)
    for k in range(5):
        by_hand(k)
    hood.close()
    assert state.x.any()
    np.testing.assert_allclose(inspect.getclosurevars(by_hand).nonlocals["x"], state.x[0], rtol=1e-9, atol=1e-15)


def test_fit(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    X, y = pytest.importorskip("sklearn.datasets").load_digits(return_X_y=True)
    monkeypatch.setattr("sklearn.datasets.load_digits", lambda return_X_y: (X[:300, 20:24], y[:300]))
    monkeypatch.setattr("decentral.cli.bench.fit.SHAPES", ((2000, 5, 2), (2000, 5, 3)))
    assert bench.main(["fit", "--seconds", "0.001", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["rows"]
    assert [row["algorithm"] for row in rows] == ["newton", "lt-admm-cc"] * 3
    assert all(row["coefficients apart"] < 1e-3 and row["seconds"] > 0 for row in rows)


@pytest.mark.slow
def test_study(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.cli.bench.study.SHAPES", ((3, 6),))
    assert bench.main(["study", "--seconds", "0.001", "--json"]) == 0
    (row,) = json.loads(capsys.readouterr().out)["rows"]
    assert max(row["final grad_norm_sq"], row["that of the script"]) < 1e-6
    assert row["seconds"] > 0
