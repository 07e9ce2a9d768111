"""A PyTorch module as the loss: it matches the closed-form loss in any layout, and unsupported modules are rejected."""

import dataclasses
import json
import math
from itertools import pairwise
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import algorithms, experiment, runner
from decentral.cli import main
from decentral.errors import ConfigError, ProblemError
from decentral.estimators import Oracle
from decentral.estimators import build as estimator
from decentral.loop import Setup, rounds
from decentral.neighborhood import HEADER, place
from decentral.neighborhood.ranks import Ranks
from decentral.networks import array_problem
from decentral.problems import Softmax, gradient
from decentral.problems.base import softmax
from tests.all_cases import covering
from tests.cases import facts_of, hood_of
from tests.support.watching import run_or_stop

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
nn = torch.nn
from decentral.networks import models as networks  # noqa: E402  (needs torch)

PTR = np.array([0, 7, 19, 31, 52])  # the second and third have as many samples


def data(ptr: Any = PTR, seed: int = 4) -> tuple[Any, Any, Any]:
    rng = np.random.default_rng(seed)
    return rng.normal(size=(ptr[-1], 5)), rng.integers(0, 3, ptr[-1]), ptr


def problem_of(
    net: Any, dtype: str = "float64", l2: float = 0.1, ptr: Any = PTR, loss: Any = array_problem.cross_entropy
) -> Any:
    X, y, ptr = data(ptr)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(3)
        return array_problem.TorchModule(X.astype(dtype), y, ptr, net(), loss, l2, classes=3)


def linear() -> Any:
    return nn.Linear(5, 3, bias=False)


def network() -> Any:
    return nn.Sequential(nn.Linear(5, 8), nn.LayerNorm(8), nn.Tanh(), nn.Linear(8, 3))


def points(problem: Any, seed: int = 1) -> Any:
    x = problem.start + 0.1 * np.random.default_rng(seed).normal(size=(problem.n, problem.d))
    return x.astype(problem.X.dtype)


INDEX = np.array([[0, 3, 6], [5, 1, 11], [2, 9, 0], [20, 8, 7]])


@pytest.mark.core
def test_linear_with_cross_entropy_is_softmax() -> None:
    problem, formula = problem_of(linear), Softmax(*data(), classes=3, l2=0.1)
    x, tolerance = points(problem), {"rtol": 1e-12, "atol": 1e-14}
    np.testing.assert_allclose(gradient(problem, x), gradient(formula, x), **tolerance)
    np.testing.assert_allclose(problem.estimate(x, INDEX), formula.estimate(x, INDEX), **tolerance)
    for index in (None, INDEX):  # one sample at a time
        sums = [p.combine(p.coefficients(x, index), index) for p in (problem, formula)]
        np.testing.assert_allclose(*sums, **tolerance)
    for found, expected in zip(problem.evaluate(x), formula.evaluate(x), strict=True):
        np.testing.assert_allclose(found, expected, **tolerance)
    np.testing.assert_allclose(problem.hessian(x[0]), formula.hessian(x[0]), **tolerance)
    np.testing.assert_allclose(problem.error_rate(x), formula.error_rate(x), **tolerance)
    found, expected = (p.outputs(x, problem.X[:9]) for p in (problem, formula))
    np.testing.assert_allclose(found, expected, **tolerance)
    taught = problem.X[INDEX], softmax(found[:, :3]), 2.0
    np.testing.assert_allclose(problem.distill(x, *taught), formula.distill(x, *taught), **tolerance)


@pytest.mark.parametrize(
    ("name", "e"), covering(["lt-admm-cc", "lead", "choco-sgd"], ["full", "sgd", "saga", "svrg", "l-svrg"])
)
def test_runs_are_those_of_softmax(name: str, e: str) -> None:
    """40 rounds with 4 bits: x to 1e-10. A difference of rounding flips a code with a probability of about 1e-13 an entry."""
    hood = hood_of(nx.cycle_graph(4))
    problems = problem_of(linear), Softmax(*data(), classes=3, l2=0.1)
    table = {"name": name, "compressor": {"name": "quantize", "bits": 4}}
    method = algorithms.build(table).tuned(facts_of(hood, problems[1], e, 3))
    found = []
    for problem in problems:
        oracle = Oracle(
            problem, estimator({"name": e, **({} if e == "full" else {"batch": 3})}), hood.agents, hood.seed
        )
        *_, (_, state) = rounds(Setup(method, hood, oracle, points(problems[0])), 40)
        found.append((state.x, oracle.evaluations))
    np.testing.assert_allclose(found[0][0], found[1][0], rtol=1e-10, atol=1e-10)
    if "svrg" in e:  # two gradients a sample and step, and no table
        assert state.memory.table is not None and (found[0][1] > found[1][1]).all()
    else:
        np.testing.assert_array_equal(found[0][1], found[1][1])


def test_agents_at_once_are_a_loop_over_agents(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = problem_of(network)
    assert problem.model.use_vmap and [g[2] for g in problem._groups] == [7, 12, 21]
    x = points(problem)
    at_once = gradient(problem, x), problem.estimate(x, INDEX), problem.coefficients(x)
    for row in range(4):
        part = slice(PTR[row], PTR[row + 1])
        leaf = torch.from_numpy(x[row].copy()).requires_grad_()
        module = problem_of(network).module
        torch.nn.utils.vector_to_parameters(leaf, module.parameters())
        X, y = torch.from_numpy(problem.X[part]), torch.from_numpy(problem.y[part])
        plain = torch.autograd.grad(nn.functional.cross_entropy(module(X), y), list(module.parameters()))
        expected = torch.cat([g.reshape(-1) for g in plain]).numpy() + 0.1 * x[row]
        np.testing.assert_allclose(at_once[0][row], expected, rtol=1e-11, atol=1e-13)
    monkeypatch.setattr("decentral.networks.array_model.WIDE", 1)  # as for long rows
    for a, b in zip(at_once, (gradient(problem, x), problem.estimate(x, INDEX), problem.coefficients(x)), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-11, atol=1e-13)
    problem.model.use_vmap = False
    one_by_one = gradient(problem, x), problem.estimate(x, INDEX), problem.coefficients(x)
    for a, b in zip(at_once, one_by_one, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-11, atol=1e-13)
    monkeypatch.setattr(array_problem, "SAMPLES", 5)  # in pieces
    monkeypatch.setattr(array_problem, "CHUNK", 100)
    pieces = problem_of(network)
    for found, expected in ((gradient(pieces, x), at_once[0]), (pieces.coefficients(x), at_once[2])):
        np.testing.assert_allclose(found, expected, rtol=1e-11, atol=1e-13)
    for found, expected in zip(pieces.evaluate(x), problem.evaluate(x), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-11, atol=1e-13)


def test_convolutions_of_large_batches_go_agent_by_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their gradients are those of all agents as one, and the module keeps its parameters."""
    problem = problem_of(
        lambda: nn.Sequential(nn.Unflatten(1, (1, 5)), nn.Conv1d(1, 4, 3), nn.Tanh(), nn.Flatten(), nn.Linear(12, 3))
    )
    x, before = points(problem), [p.clone() for p in problem.module.parameters()]
    alone, by_one = [], problem.model.gradient
    monkeypatch.setattr(problem.model, "gradient", lambda *each: alone.append(len(each[0])) or by_one(*each))
    found = []
    for most in (1 << 30, 0):
        monkeypatch.setattr("decentral.networks.array_model.CONVOLVED", most)
        found.append(problem.estimate(x, INDEX))
    assert alone == [problem.d] * 4
    np.testing.assert_allclose(*found, rtol=1e-11, atol=1e-13)
    assert all(map(torch.equal, problem.module.parameters(), before))


def test_long_rows_take_any_module_and_keep_their_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A `view` of what a linear layer gives needs it as PyTorch lays it out. An agent alone has the bits that it has among others."""

    class Viewed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.each, self.all = nn.Linear(1, 2), nn.Linear(10, 3)

        def forward(self, rows: torch.Tensor) -> torch.Tensor:
            return self.all(self.each(rows.view(-1, 5, 1)).view(-1, 10))

    monkeypatch.setattr("decentral.networks.array_model.WIDE", 1)
    problem = problem_of(Viewed)
    assert problem.model.use_vmap
    x = points(problem)
    alone = [problem.some(np.arange(4) == i).estimate(x[i : i + 1], INDEX[i : i + 1]) for i in range(4)]
    np.testing.assert_array_equal(problem.estimate(x, INDEX), np.concatenate(alone))


def test_rows_and_tensors_share_memory() -> None:
    problem = problem_of(network)
    x = points(problem)
    assert array_problem.tensor_of(x).data_ptr() == x.ctypes.data
    seen = []
    gradients = problem.model.gradients

    def watched(rows: Any, X: Any, y: Any, out: Any, *weight: float) -> None:
        seen.append((rows.data_ptr(), X.data_ptr(), out))
        gradients(rows, X, y, out, *weight)

    problem.model.gradients = watched
    g = problem.estimate(x, INDEX)
    assert seen[0][0] == x.ctypes.data and seen[0][2].data_ptr() == g.ctypes.data
    seen.clear()
    gradient(problem, x)
    assert [s[1] for s in seen] == [problem.X[a:].ctypes.data for a in (0, 7, 31)]  # the samples are not copied either


class Branching(nn.Module):
    """A forward that looks at its numbers, as vmap cannot."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(5, 3)

    def forward(self, X: Any) -> Any:
        return self.inner(X) if self.inner.weight.sum().item() > 1e9 else self.inner(X) * 2


def test_what_vmap_cannot_take_is_looped() -> None:
    problem = problem_of(Branching)
    assert not problem.model.use_vmap
    x = points(problem)
    problem_2 = problem_of(lambda: nn.Sequential(nn.Linear(5, 3), Doubled()))
    np.testing.assert_allclose(gradient(problem, x), gradient(problem_2, x), rtol=1e-12, atol=1e-14)


class Doubled(nn.Module):
    def forward(self, X: Any) -> Any:
        return 2 * X


def test_frozen_parameters_stay() -> None:
    net = network()
    net[0].requires_grad_(False)
    before = net[0].weight.clone()
    problem = problem_of(lambda: net)
    assert problem.d == 8 + 8 + 27
    gradient(problem, points(problem))
    assert torch.equal(net[0].weight, before.double())


def test_float32_is_float64_rounded() -> None:
    wide, narrow = problem_of(network), problem_of(network, "float32")
    np.testing.assert_array_equal(narrow.start, wide.start.astype(np.float32))  # initialized in float32, both
    x = points(wide)
    g = gradient(narrow, x.astype(np.float32))
    assert g.dtype == narrow.coefficients(x.astype(np.float32)).dtype == np.float32
    np.testing.assert_allclose(g, gradient(wide, x), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", algorithms.NAMES)
def test_a_given_step_size_is_all_that_a_method_needs_to_know(name: str) -> None:
    """L and μ are NaN; NaN steps are found out."""
    graph = nx.path_graph(4) if algorithms.load(name).trees else nx.cycle_graph(4)
    hood, formula = hood_of(graph), Softmax(*data(), classes=3, l2=0.1)
    facts = dataclasses.replace(facts_of(hood, formula, "sgd", 3), L=math.nan, mu=math.nan, L_max=math.nan)
    for known in (facts, dataclasses.replace(facts, estimator="full")):
        with pytest.raises(ConfigError, match='algorithm.step_size = nan of .*"auto" .* the smoothness'):
            algorithms.build({"name": name}).tuned(known)
        tuned = algorithms.build({"name": name, "step_size": 0.1}).tuned(known)
        numbers = [v for v in vars(tuned).values() if isinstance(v, float)]
        assert np.isfinite(numbers).all() and not tuned.check(known)


@pytest.mark.core
def test_the_gpt_sees_no_character_that_comes_later() -> None:
    """Its activations are held in pieces."""
    rng = np.random.default_rng(1)
    text = rng.integers(0, 5, 1000)
    rows = np.lib.stride_tricks.sliding_window_view(text, 9)[::9]
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(2)
        module = networks.gpt(8, 5, width=8, heads=2)
    ptr = np.array([0, 50, len(rows)])
    problem = array_problem.TorchModule(
        rows[:, :-1].copy(), rows[:, 1:].copy(), ptr, module, array_problem.cross_entropy, classes=5
    )
    changed = problem.X[:1].copy()
    changed[0, 5] = (changed[0, 5] + 1) % 5
    row = torch.from_numpy(problem.start)
    before, after = (
        problem.model.outputs(problem.model.weights(row), torch.from_numpy(X)) for X in (problem.X[:1], changed)
    )
    assert torch.equal(before[0, :5], after[0, :5]) and not torch.equal(before[0, 5:], after[0, 5:])
    x = np.tile(problem.start, (2, 1))
    whole, problem.model.max_samples = gradient(problem, x), 20
    np.testing.assert_allclose(gradient(problem, x), whole, rtol=1e-4, atol=1e-5)


# --- what cannot be trained -------------------------------------------------------------------------------------------------

BAD = {
    "BatchNorm without buffers": (
        lambda: nn.Sequential(nn.Linear(5, 3), nn.BatchNorm1d(3, track_running_stats=False)),
        "GroupNorm",
    ),
    "state in training only": (
        lambda: nn.Sequential(nn.Dropout(), nn.utils.spectral_norm(nn.Linear(5, 3))),
        'changes its buffer "1.weight_u"',
    ),
    "noise": (lambda: Own(lambda X: X + torch.rand_like(X)), "differs between two calls"),
    "state": (lambda: Own(lambda X: X, counts=True), 'changes its buffer "count"'),
    "batch": (lambda: Own(lambda X: X - X.mean(dim=0)), "do not depend on the other samples"),
    "frozen": (lambda: nn.Linear(5, 3).requires_grad_(False), "no trainable parameters"),
    "detached": (lambda: Own(lambda X: X.detach()), "does not depend on the parameters"),
    "too few outputs": (lambda: nn.Linear(5, 2), r"outputs of shape \(3, 2\).*need \(3, 3\)"),
    "infinite": (lambda: Own(lambda X: X / 0), "not finite at the start"),
    "wrong features": (lambda: nn.Linear(4, 3), r"fails on an input of shape \(3, 5\): RuntimeError"),
}


class Own(nn.Module):
    def __init__(self, change: Any, counts: bool = False):
        super().__init__()
        self.inner, self.change, self.counts = nn.Linear(5, 3), change, counts
        self.register_buffer("count", torch.zeros(()))

    def forward(self, X: Any) -> Any:
        if self.counts:
            self.count += 1
        return self.change(self.inner(X))


@pytest.mark.parametrize("bad", BAD)
def test_a_module_that_cannot_be_trained_says_so(bad: str) -> None:
    with pytest.raises(ProblemError, match=BAD[bad][1]):
        problem_of(BAD[bad][0])


def test_a_frozen_BatchNorm_and_a_sum_for_a_mean() -> None:
    problem_of(lambda: nn.Sequential(nn.Linear(5, 3), nn.BatchNorm1d(3), nn.Dropout()).eval())
    with pytest.raises(ProblemError, match="give a mean over samples"):
        problem_of(linear, loss=nn.CrossEntropyLoss(reduction="sum"))
    with pytest.raises(ProblemError, match=r"has shape \(3,\)"):
        problem_of(linear, loss=nn.CrossEntropyLoss(reduction="none"))


def test_a_table_that_is_too_large_is_refused_before_it_is_problem_of(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = problem_of(linear)
    monkeypatch.setattr(array_problem, "TABLE", problem.coefficients(points(problem)).nbytes - 1)
    with pytest.raises(ProblemError, match='use estimator "svrg"'):
        Oracle(problem, estimator({"name": "saga", "batch": 2}), np.arange(4))
    Oracle(problem, estimator({"name": "svrg", "batch": 2}), np.arange(4))


# --- a configuration ----------------------------------------------------------------------------------------------------------

MODEL = """
import torch
from torch import nn

def net(features, classes, hidden=6):
    return nn.Sequential(nn.Linear(features, hidden), nn.Tanh(), nn.Linear(hidden, classes))

def hinge(outputs, targets):
    return nn.functional.multi_margin_loss(outputs, targets)

def broken(features, classes):
    raise ValueError("no")

def nothing(features, classes):
    return 3
"""
TEXT = """
seed = 5
rounds = 30
graph.topology = "ring:6"
problem = { name = "torch", model = "my_model.py:net" }
data = { name = "synthetic", rows = 240 }
record = { every = 10, metrics = ["loss", "error_rate"] }
[algorithm]
name = "choco-sgd"
step_size = 0.2
estimator = { name = "sgd", batch = 4 }
compressor = { name = "quantize", bits = 4 }
"""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A configuration and its model in a folder of their own, which is the working directory."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my_model.py").write_text(MODEL)
    path = tmp_path / "own.toml"
    path.write_text(TEXT)
    return path


@pytest.mark.parametrize("dtype", ["float64", "float32"])
def test_a_run_trains_and_does_so_again(config: Path, dtype: str) -> None:
    chosen = experiment.load(config, [f"dtype={dtype}", "rounds=200"])
    outcome = runner.run(chosen)
    header, first, *_, last = [line.split(",") for line in (chosen.folder / "trace.csv").read_text().splitlines()]
    start, end = (dict(zip(header, row, strict=True)) for row in (first, last))
    assert float(end["loss"]) < 0.5 * float(start["loss"]) and float(end["error_rate"]) < 0.1
    alone = runner.run(experiment.load(config, [f"dtype={dtype}", "rounds=50", "algorithm.mixing_step=1e-9"]))
    assert outcome.x.var(axis=0).sum() < 0.1 * alone.x.var(axis=0).sum()  # their mean has a low loss too
    assert outcome.record["problem"]["L"] is None and experiment.load(chosen.folder / "config.toml") == chosen
    np.testing.assert_array_equal(runner.run(chosen, force=True).x, outcome.x)
    other = runner.run(experiment.load(config, [f"dtype={dtype}", "rounds=0", "seed=6"])).x
    assert (other == other[0]).all() and not np.array_equal(other, runner.run(experiment.load(config, ["rounds=0"])).x)


@pytest.mark.parametrize("e", ["sgd", "svrg", "saga"])
def test_a_stopped_run_goes_on_where_it_was(config: Path, monkeypatch: pytest.MonkeyPatch, e: str) -> None:
    chosen = experiment.load(config, [f"algorithm.estimator.name={e}", "algorithm.step_size=0.05"])
    interrupts = runner.running.signals.Interrupts()
    with monkeypatch.context() as patch:
        patch.setattr(runner.driver, "Interrupts", lambda: interrupts)
        interrupts.signal = 15
        stopped = run_or_stop(chosen)
    assert stopped.status == "interrupted" and 0 < stopped.rounds < 30
    resumed = runner.run(chosen, resume=True)
    np.testing.assert_array_equal(resumed.x, runner.run(chosen, force=True).x)


def test_the_digest_is_that_of_the_source(config: Path) -> None:
    digest = experiment.load(config).digest
    config.with_name("elsewhere.py").write_text(MODEL)
    assert experiment.load(config, ["problem.model=elsewhere.py:net"]).digest == digest
    config.with_name("elsewhere.py").write_text(MODEL + "\n")
    assert experiment.load(config, ["problem.model=elsewhere.py:net"]).digest != digest


@pytest.mark.usefixtures("blank_figures")
def test_show_and_own_parts(config: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["show", str(config), "--set", "problem.params={hidden=3}"]) == 0
    assert (
        "torch module, model = my_model.py:net, loss = cross-entropy, l2 = 0, params = {'hidden': 3}, agents weighted equally; d = 26\n"
        in capfd.readouterr().out
    )
    assert main(["run", str(config), "--set", "problem.loss=my_model.py:hinge"]) == 0
    assert main(["run", str(config), "--set", "problem.loss=mse", "--set", 'record.metrics=["loss"]']) == 0
    assert main(["report", *map(str, Path("results").glob("own-*"))]) == 0


ERRORS = [
    (["problem.model="], "needs problem.model", "my_model.py:net"),
    (["problem.model=my_model.py"], 'problem.model = "my_model.py"', '"file.py:function"'),
    (["problem.model=my_model.py:nett"], 'no function "nett"', 'did you mean "net"?'),
    (["problem.model=none.py:net"], "none.py", "there is no file"),
    (["problem.model=nowhere.models:net"], "files that it names", "export DECENTRAL_TRUST=nowhere"),
    (["problem.model=my_model.py:broken"], "failed: ValueError: no", ""),
    (["problem.model=my_model.py:nothing"], "returned int", "torch.nn.Module"),
    (["problem.params={hiden=3}"], "failed: TypeError", "hiden"),
    (["problem.loss=crossentropy"], 'problem.loss = "crossentropy"', 'did you mean "cross-entropy"?'),
    (["problem.hidden=3"], 'unknown key in [problem] "hidden"', "model"),
    (
        ['record.metrics=["error_rate"]', "problem.loss=mse"],
        'metric "error_rate" needs a problem with classes',
        "softmax",
    ),
]


@pytest.mark.parametrize(("overrides", "names", "helps"), ERRORS, ids=[" ".join(case[0]) for case in ERRORS])
def test_bad_values(
    config: Path, capfd: pytest.CaptureFixture[str], overrides: list[str], names: str, helps: str
) -> None:
    status = main(["run", str(config), *(part for o in overrides for part in ("--set", o))])
    err = capfd.readouterr().err
    assert status == 2 and len(err.strip().splitlines()) == 1 and names in err and helps in err, err
    assert not list(Path(".").glob("results/*/final.npz"))


@pytest.mark.usefixtures("short_search")
def test_auto_compares_8_bits_with_none_for_a_module(config: Path, capfd: pytest.CaptureFixture[str]) -> None:
    compressor = 'algorithm.compressor={name="auto", latency=1e-6, bandwidth=1e3}'
    fast = ["rounds=200", "algorithm.name=lead", "algorithm.step_size=5.0", "algorithm.estimator=full"]
    assert main(["run", str(config), *(part for o in (compressor, *fast) for part in ("--set", o))]) == 0
    out = "".join(capfd.readouterr())
    assert out.count("ms per round") == 2
    assert "assumed to need as many" in out
    (run,) = Path("results").glob("*/run.json")
    assert json.loads(run.read_text())["parameters"]["compressor"]["name"] == "quantize"


def test_without_torch(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "torch", None)  # what importing it then raises is an ImportError
    with pytest.raises(ConfigError, match="pip install torch"):
        runner.run(experiment.load(config))


def test_another_problem_has_no_start_of_a_model(config: Path) -> None:
    with pytest.raises(ConfigError, match='x0 = "model" requires a PyTorch model'):
        experiment.parse({"x0": "model", "problem": {"name": "softmax"}, "algorithm": {"name": "lead"}})


# --- under mpirun ---------------------------------------------------------------------------------------------------------------


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("e", "name"),
    covering(
        [{"name": "full"}, {"name": "sgd", "batch": 4}, {"name": "svrg", "batch": 2}],
        ["lt-admm-cc", "lead", "choco-sgd"],
    ),
)
def test_ranks_compute_what_one_process_does(name: str, e: dict[str, Any]) -> None:
    """To 1e-10 after 15 rounds with 6 bits; a rounding difference flips a code with a probability of about 1e-12 an entry."""
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    one = hood_of(nx.cycle_graph(6))
    hood = MPINeighborhood(one.graph, one.mixing, place(6, MPI.COMM_WORLD.size, "block", seed=3), seed=7)
    ptr = np.array([0, 9, 18, 30, 42, 50, 58])
    formula = Softmax(*data(ptr), classes=3, l2=0.1)
    table = {"name": name, "step_size": 0.05, "compressor": {"name": "quantize", "bits": 6}}
    method = algorithms.build(table).tuned(facts_of(one, formula, e["name"], e.get("batch", 1)))
    found = []
    for where in (one, hood):
        X, y, _ = data(ptr)
        samples = np.concatenate([np.arange(ptr[i], ptr[i + 1]) for i in where.agents])
        mine = np.concatenate(([0], np.cumsum(np.diff(ptr)[where.agents])))
        torch.manual_seed(3)
        problem = array_problem.TorchModule(
            X[samples], y[samples], mine, network(), array_problem.cross_entropy, 0.01, 3
        )
        oracle = Oracle(problem, estimator(e), where.agents, where.seed)
        *_, (_, state) = rounds(Setup(method, where, oracle, np.tile(problem.start, (where.n, 1))), 15)
        found.append(state.x)
    np.testing.assert_allclose(found[1], found[0][hood.agents], rtol=1e-10, atol=1e-10)
    assert np.abs(found[0] - problem.start).max() > 0.01
    hood.close()


@pytest.mark.mpi
def test_a_run_over_ranks_is_that_of_one_process(config: Path) -> None:
    chosen = experiment.load(config)
    outcome = runner.run(chosen, force=True)
    alone = runner.run(experiment.load(config, ["out=alone"]), ranks=Ranks())
    for metric in ("loss", "error_rate"):
        assert outcome.row[metric] == pytest.approx(alone.row[metric], rel=1e-9)
    if outcome.x is not None:
        np.testing.assert_allclose(outcome.x, alone.x, rtol=1e-10, atol=1e-10)


@pytest.mark.mpi
def test_ranks_that_start_at_different_points_are_told(config: Path) -> None:
    draw = "\n\ndef own(features, classes):\n    import os\n\n    torch.manual_seed(os.getpid())\n    return net(features, classes)\n"
    config.with_name("my_model.py").write_text(MODEL + draw)
    with pytest.raises(ConfigError, match="ranks start at different points"):
        runner.run(experiment.load(config, ["problem.model=my_model.py:own"]))


@pytest.mark.parametrize("bias", [True, False])
def test_who_trains_half_of_the_units_trains_a_network_of_half_the_width(bias: bool) -> None:
    """The others stay as they are. With a width that is drawn, all of them learn in the end."""
    torch.manual_seed(0)

    def net(*units: int) -> torch.nn.Module:
        first, second, last = (torch.nn.Linear(a, b, bias) for a, b in pairwise((5, *units, 3)))
        return torch.nn.Sequential(first, torch.nn.ReLU(), second, torch.nn.ReLU(), last)

    wide, narrow = net(6, 4), net(3, 2)
    for small, large in zip(narrow.parameters(), wide.parameters(), strict=True):
        small.data = large.data[tuple(map(slice, small.shape))].clone()
    rng, hood = np.random.default_rng(0), hood_of(nx.path_graph(2))
    X, y = rng.normal(size=(20, 5)), rng.integers(0, 3, 20)

    def after(net: torch.nn.Module, **more: object) -> list[torch.Tensor]:
        problem = array_problem.TorchModule(X, y, np.array([0, 10, 20]), net, array_problem.cross_entropy, classes=3)
        x0 = np.repeat(problem.start[None], 2, axis=0).astype(np.float64)
        method = algorithms.load("fedp3")(local_steps=8, step_size=0.3, owned=0, **more)
        *_, (_, state) = rounds(Setup(method, hood, Oracle(problem, estimator({"name": "full"}), hood.agents), x0), 1)
        parts = torch.from_numpy(state.x[0]).split([p.numel() for p in net.parameters()])
        return [part.view(p.shape) for part, p in zip(parts, net.parameters(), strict=True)]

    # of 6 and 4 units 2.4 and 1.6 are 3 and 2, and no part of one
    half, alone, drawn = after(wide, width=0.4, fixed_width=True), after(narrow), after(wide, width=0.1)
    for p, found, expected, some in zip(wide.parameters(), half, alone, drawn, strict=True):
        here = tuple(map(slice, expected.shape))
        torch.testing.assert_close(found[here], expected)
        assert (found != p).sum() == (expected != p[here]).sum() and (some != p).any(dim=-1).all()


@pytest.mark.core
def test_clients_of_fedp3_send_their_own_layers_and_get_the_others_pruned() -> None:
    torch.manual_seed(0)
    net = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4)))  # 20 entries a layer
    rng = np.random.default_rng(0)
    X, y, hood = rng.normal(size=(18, 4)), rng.integers(0, 4, 18), hood_of(nx.cycle_graph(6))
    problem = array_problem.TorchModule(X, y, np.arange(7) * 3, net, array_problem.cross_entropy, classes=4)
    x0 = np.repeat(problem.start[None], 6, axis=0).astype(np.float64)
    method = algorithms.load("fedp3")(local_steps=1, step_size=0.1, owned=1, keep=0.25)
    *_, (_, state) = rounds(Setup(method, hood, Oracle(problem, estimator({"name": "full"}), hood.agents), x0), 1)
    trained = (x0 - 0.1 * gradient(problem, x0)).reshape(6, 4, 20)
    for layer, owners in enumerate(([0, 1], [2, 3], [4, 5], range(6))):
        W = trained[list(owners), layer].mean(axis=0)
        for i, own in enumerate(state.x.reshape(6, 4, 20)[:, layer]):
            expected = W.copy()
            if i not in owners:
                expected[np.argsort(-np.abs(W[:16]))[4:16]] = 0  # a quarter of the weights, and all biases
            np.testing.assert_allclose(own, expected, atol=1e-12)
    up = 6 * (2 * HEADER + 2 * 20 * 8)  # an agent's layer, and the last one
    pruned = 6 * 2 * (4 * 8 + 2 + 4 * 8)  # of two layers: four weights, a bitmap, biases
    assert hood.wire_bytes - hood.down_bytes == up and hood.down_bytes == up + pruned
    assert hood.vectors == 1  # in parts
