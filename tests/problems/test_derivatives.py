"""Gradients by central differences, batched rows against single rows, estimators unbiased, reference optimum."""

from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral import estimators, kernels, logs
from decentral.errors import ConfigError, ProblemError
from decentral.estimators import SAGA, SGD, SVRG, LooplessSVRG, Oracle, build, svrg
from decentral.problems import (
    NAMES,
    LeastSquares,
    Logistic,
    NonconvexLogistic,
    Quadratic,
    Softmax,
    TorchModule,
    gradient,
)
from decentral.problems.quadratic import QuadraticLoss, random_quadratic
from decentral.problems.reference import NEWTON_LIMIT, optimum
from decentral.random import Key, Purpose
from decentral.testing import check_problem
from tests.cases import hood_of, p100

pytestmark = pytest.mark.core

PTR = np.array([0, 7, 19, 40])  # unequal sample counts


def module(X: Any, y: Any, ptr: Any, l2: float) -> TorchModule:
    """Two layers in PyTorch; starts at the same point whatever was drawn before."""
    import torch

    from decentral.networks.losses import cross_entropy

    torch.manual_seed(1)
    net = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 3))
    return TorchModule(X, y, ptr, net, cross_entropy, l2, classes=3)


def problems() -> dict[str, Any]:
    rng = np.random.default_rng(4)
    X, signs = rng.normal(size=(40, 4)), np.sign(rng.normal(size=40))
    B = rng.normal(size=(3, 4, 4))
    return {
        "logistic": Logistic(X, signs, PTR, l2=0.1),
        "nonconvex-logistic": NonconvexLogistic(X, signs, PTR, l2=0.1),
        "least-squares": LeastSquares(X, rng.normal(size=40), PTR, l2=0.1),
        "softmax": Softmax(X, rng.integers(0, 3, 40), PTR, classes=3, l2=0.1),
        "quadratic": Quadratic(B + B.transpose(0, 2, 1), rng.normal(size=(3, 4))),
        **({"torch": module(X, rng.integers(0, 3, 40), PTR, 0.1)} if find_spec("torch") else {}),
    }


@pytest.fixture(params=problems())
def problem(request: pytest.FixtureRequest) -> Any:
    return problems()[request.param]


@pytest.mark.parametrize("compiled", [True, False])
@pytest.mark.parametrize("name", [name for name in NAMES if name != "task"])
def test_contract(name: str, compiled: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    if name != "torch":
        return check_problem(name)
    pytest.importorskip("torch", reason="PyTorch is not installed")
    (tmp_path / "net.py").write_text(
        "from torch.nn import *\ndef net(p, out): return Sequential(Linear(p, 3), Tanh(), Linear(3, out))"
    )
    check_problem(name, model=f"{tmp_path / 'net.py'}:net", loss="mse")


@pytest.mark.parametrize("compiled", [True, False])
def test_local_gradients_add_up_and_rows_do_not_see_each_other(
    problem: Any, compiled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not compiled:
        monkeypatch.setattr(kernels, "c", None)
    x = np.random.default_rng(7).normal(size=(3, problem.d))
    g = gradient(problem, x)
    for row in range(3):
        alone = problem.some(np.arange(3) == row)
        same = {"rtol": 0, "atol": 0} if problem.name != "torch" else {"rtol": 1e-12, "atol": 1e-14}
        np.testing.assert_allclose(gradient(alone, x[row : row + 1])[0], g[row], **same)
        np.testing.assert_allclose(alone.evaluate(x[row : row + 1])[1][0], g[row], rtol=1e-11, atol=1e-13)


def test_compiled_gradients_are_those_of_numpy(problem: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    x = np.random.default_rng(8).normal(size=(3, problem.d))
    index = np.array([[0, 3], [5, 1], [2, 9]]) if problem.sizes[0] > 1 else np.zeros((3, 2), np.int64)
    fast = gradient(problem, x), problem.combine(problem.coefficients(x, index), index)
    monkeypatch.setattr(kernels, "c", None)
    np.testing.assert_allclose(fast[0], gradient(problem, x), rtol=1e-12, atol=1e-14)
    np.testing.assert_allclose(fast[1], problem.combine(problem.coefficients(x, index), index), rtol=1e-12, atol=1e-14)


ROUNDS = 4000


@pytest.mark.slow
@pytest.mark.parametrize(
    "estimator",
    [SGD(2), SAGA(2), SAGA(2, reset=True), SVRG(2), LooplessSVRG(2)],
    ids=["sgd", "saga", "saga-reset", "svrg", "l-svrg"],
)
def test_estimators_are_unbiased(estimator: Any) -> None:
    """Mean of 4000 draws within 5 standard errors of the full gradient (failure probability below 1e-4 for all entries)."""
    problem = problems()["logistic"]
    rng = np.random.default_rng(10)
    x0, x = rng.normal(size=(2, 3, 4))
    draws = []
    for k in range(ROUNDS):
        memory, _ = estimator.init(problem, x0)
        key = Key(1, Purpose.BATCH, k, np.arange(3), 1)
        if estimator.name != "sgd":
            estimator.begin(problem, memory, x0, Key(1, Purpose.BATCH, 0, np.arange(3)))
        draws.append(estimator.estimate(problem, memory, x, 1, key)[0])
    draws = np.array(draws)
    z = (draws.mean(axis=0) - gradient(problem, x)) / (draws.std(axis=0) / np.sqrt(ROUNDS))
    assert draws.std() > 1e-3
    assert np.abs(z).max() < 5


def test_saga_keeps_one_number_a_sample_and_its_mean_is_that_of_the_table() -> None:
    problem = problems()["logistic"]
    oracle = Oracle(problem, SAGA(3), np.arange(3))
    x = np.zeros((3, 4))
    memory = oracle.init(x)
    for k in range(50):
        oracle.begin(memory, x, k)
        x = x - 0.1 * oracle(memory, x, k)
    assert memory is not None and memory.table.shape == (40,)
    np.testing.assert_allclose(memory.mean, problem.combine(memory.table) / problem.sizes[:, None], atol=1e-14)
    assert oracle.evaluations.tolist() == [7 + 150, 12 + 150, 21 + 150]


def test_a_reset_table_costs_what_the_model_says() -> None:
    problem = problems()["logistic"]
    oracle = Oracle(problem, SAGA(2, reset=True), np.arange(3))
    x = np.zeros((3, 4))
    memory = oracle.init(x)
    for k in range(3):
        oracle.begin(memory, x, k)
        for t in range(5):
            oracle(memory, x, k, t)
    assert oracle.evaluations.tolist() == [3 * (m + 4 * 2) for m in (7, 12, 21)]
    assert SAGA(2, reset=True).cost(21, 5) == 29 and SGD(100).cost(21, 5) == 105


@pytest.mark.parametrize("spec", [
    {"name": "full"}, {"name": "sgd", "batch": 2}, {"name": "saga", "batch": 2}, {"name": "saga", "batch": 2, "reset": True},
    {"name": "svrg", "batch": 2, "every": 2}, {"name": "l-svrg", "batch": 2},
    {"name": "adamw", "batch": 2, "steps": 3}, {"name": "momentum", "batch": 2, "steps": 3},
], ids=str)  # fmt: skip
def test_who_is_silent_computes_nothing(spec: dict[str, Any]) -> None:
    """The others compute what they compute when all do, and the memory of agent 1 stays as it is."""
    problem, x, who = (
        problems()["logistic"],
        np.random.default_rng(2).normal(size=(3, 4)),
        np.array([True, False, True]),
    )
    some, every = (Oracle(problem, build(spec), np.arange(3)) for _ in range(2))
    memory, whole = some.init(x), every.init(x)
    before = some.evaluations.copy()
    for k in range(4):
        some.begin(memory, x, k, who)
        every.begin(whole, x, k)
        for t in range(2):
            g, expected = some(memory, x[who], k, t), every(whole, x, k, t)
            np.testing.assert_array_equal(g, expected[who])
            x = x - 0.1 * expected
    np.testing.assert_array_equal(some.evaluations, np.where(who, every.evaluations, before))
    if memory is not None and memory.moment is not None:
        assert memory.moment[0].any() and not memory.moment[1].any()
    elif memory is not None:
        start = every.init(np.random.default_rng(2).normal(size=(3, 4)))
        np.testing.assert_array_equal(memory.table[7:19], start.table[7:19])
        np.testing.assert_array_equal(memory.table[:7], whole.table[:7])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["logistic", "softmax"])
@pytest.mark.parametrize("spec", [
    {"name": "sgd"}, {"name": "saga"}, {"name": "saga", "reset": True}, {"name": "svrg", "every": 2}, {"name": "l-svrg"},
    {"name": "adamw", "steps": 3},
], ids=str)  # fmt: skip
def test_a_batch_larger_than_the_samples_is_all_of_them(spec: dict[str, Any], name: str) -> None:
    """Agents of 7, 12 and 21 samples and batches of 12: each agent does what it does alone, and the first has its full gradient."""
    problem, x, ids = problems()[name], np.random.default_rng(2).normal(size=(3, problems()[name].d)), np.arange(3)
    together, alone = Oracle(problem, build({**spec, "batch": 12}), ids), [
        Oracle(problem.some(ids == i), build({**spec, "batch": 12}), ids[i : i + 1]) for i in ids
    ]  # fmt: skip
    memory, each = together.init(x), [oracle.init(x[i : i + 1]) for i, oracle in enumerate(alone)]
    for k in range(3):
        together.begin(memory, x, k)
        for i, oracle in enumerate(alone):
            oracle.begin(each[i], x[i : i + 1], k)
        for t in range(2):
            g = together(memory, x, k, t)
            np.testing.assert_array_equal(
                g, np.concatenate([o(each[i], x[i : i + 1], k, t) for i, o in enumerate(alone)])
            )
            if spec["name"] != "adamw":
                np.testing.assert_allclose(g[:2], gradient(problem, x)[:2], rtol=1e-12, atol=1e-14)
            x = x - 0.1 * g
    assert together.evaluations.tolist() == [int(oracle.evaluations[0]) for oracle in alone]
    if spec["name"] == "sgd":
        assert together.evaluations.tolist() == [6 * 7, 6 * 12, 6 * 12]


@pytest.mark.parametrize("name", ["logistic", "least-squares", "softmax"])
def test_reference_optimum_is_stationary(name: str) -> None:
    problem = problems()[name]
    hood = hood_of(nx.path_graph(3))
    x, f = optimum(problem, hood)
    loss, slope = problem.evaluate(x[None])
    assert np.linalg.norm(slope) / 3 < 1e-12
    assert abs(loss[0] / 3 - f) < 1e-14


def test_reference_optimum_of_p100() -> None:
    problem = p100()
    x, _ = optimum(problem, hood_of(nx.cycle_graph(10)))
    assert np.linalg.norm(problem.evaluate(x[None])[1]) / 10 < 1e-13


@pytest.mark.slow
def test_the_reference_solver_warns_if_it_stops_at_its_limit() -> None:
    """L-BFGS cannot minimize a quadratic with a condition number of 1e14 in its iterations."""
    curvature = np.geomspace(1e-14, 1, NEWTON_LIMIT + 1)

    def evaluate(x: Any) -> tuple[Any, Any]:
        slope = curvature * x - np.sqrt(curvature)
        return 0.5 * (slope**2 / curvature).sum(axis=1), slope

    problem: Any = SimpleNamespace(d=len(curvature), evaluate=evaluate)
    warnings: list[str] = []
    with logs.listening(lambda level, text: warnings.append(text)):
        optimum(p100(), hood_of(nx.cycle_graph(10)))
        assert not warnings
        _, value = optimum(problem, hood_of(nx.path_graph(1)))
    assert value > 1 and "stopped at its iteration limit" in warnings[0]


def test_bad_estimators_say_so() -> None:
    with pytest.raises(ConfigError, match='did you mean "saga"'):
        build({"name": "sagaa"})
    with pytest.raises(ConfigError, match="batch"):
        build({"name": "saga", "bach": 2})
    with pytest.raises(ConfigError, match="batch = 0"):
        build({"name": "sgd", "batch": 0})
    with pytest.raises(ProblemError, match="labels"):
        Logistic(np.ones((4, 2)), np.arange(4.0), np.array([0, 4]))
    with pytest.raises(ProblemError, match="no samples"):
        Logistic(np.ones((4, 2)), np.ones(4), np.array([0, 4, 4]))
    with pytest.raises(ConfigError, match="beta2 = 1.0"):
        build({"name": "adamw", "beta2": 1.0})
    with pytest.raises(ConfigError, match="steps = 0"):
        build({"name": "momentum", "steps": 0})
    assert set(estimators.NAMES) == {"full", "sgd", "saga", "svrg", "l-svrg", "adamw", "momentum"}


def test_quadratics_with_a_stated_noise() -> None:
    """The variance of a sampled gradient is σ² at every x, and so is what an agent has wherever it is."""
    check_problem("quadratic", noise=2.0, samples=7)
    whole = random_quadratic(QuadraticLoss(d=6, noise=2.0, samples=50), 3, np.arange(4), "float64")
    for x in np.random.default_rng(0).normal(size=(2, 4, 6)):
        each = np.stack([whole.estimate(x, np.full((4, 1), h)) for h in range(50)])
        np.testing.assert_allclose(each.mean(axis=0), whole.estimate(x), atol=1e-12)
        np.testing.assert_allclose(((each - whole.estimate(x)) ** 2).sum(axis=2).mean(axis=0), 2.0)


@pytest.mark.parametrize("alike", [False, True])
def test_quadratics_with_a_stated_distance_and_heterogeneity(alike: bool) -> None:
    """Whatever the rank: each makes its own agents."""
    table = QuadraticLoss(d=6, mu=0.25, distance=100.0, heterogeneity=3.0, alike=alike)
    whole = random_quadratic(table, 7, np.arange(5), "float64", 5)
    optimum = np.linalg.solve(whole.Q.sum(axis=0), whole.c.sum(axis=0))
    assert np.linalg.norm(optimum) == pytest.approx(100)
    assert (gradient(whole, np.tile(optimum, (5, 1))) ** 2).sum() / 5 == pytest.approx(3)
    assert (np.ptp(whole.Q, axis=0).max() == 0) == alike
    part = random_quadratic(table, 7, np.array([3, 1]), "float64", 5)
    np.testing.assert_array_equal(part.Q, whole.Q[[3, 1]])
    np.testing.assert_array_equal(part.c, whole.c[[3, 1]])


@pytest.mark.parametrize("kind", [Logistic, Softmax])
def test_a_snapshot_of_few_agents_reads_their_samples_alone(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the same bits."""
    rng = np.random.default_rng(0)
    X, y = rng.normal(size=(160, 4)), rng.integers(0, 2, 160)
    problem = (
        Logistic(X, 2 * y - 1, np.arange(0, 161, 10))
        if kind is Logistic
        else Softmax(X, y, np.arange(0, 161, 10), classes=2)
    )
    points, coefficients, read, found = rng.normal(size=(30, 16, problem.d)), kind.coefficients, [], []
    monkeypatch.setattr(
        kind,
        "coefficients",
        lambda self, x, at=None: (at is None and read.append(self.n), coefficients(self, x, at))[1],
    )
    for large in (svrg.MAX_WASTED_ENTRIES, 0):
        monkeypatch.setattr(svrg, "MAX_WASTED_ENTRIES", large)
        oracle = Oracle(problem, LooplessSVRG(1), np.arange(16))
        memory = oracle.init(points[0])
        read.clear()
        found.append(([oracle.begin(memory, x, k) or oracle(memory, x, k) for k, x in enumerate(points)], sum(read)))
    np.testing.assert_array_equal(found[0][0], found[1][0])
    assert found[1][1] < found[0][1] / 3
