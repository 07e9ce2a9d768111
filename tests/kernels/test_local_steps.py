"""The compiled local steps against the loop over the oracle and against NumPy, and sampling by smoothness."""

import itertools
import signal

import numpy as np
import pytest
from scipy.special import expit

import decentral
from decentral import estimators, kernels
from decentral.data.sparse import canonical
from decentral.errors import ConfigError
from decentral.estimators import SAGA, Oracle, compiled_steps, sampling, steps
from decentral.problems.linear_models import LeastSquares, Logistic
from decentral.problems.softmax import Softmax
from decentral.problems.sparse_models import KINDS
from decentral.random import Key, Purpose, sample_batches
from tests.all_cases import covering

pytestmark = [pytest.mark.core, pytest.mark.skipif(kernels.c is None, reason=kernels.why)]
PTR = np.array([0, 90, 93, 163])
ESTIMATORS = [
    {"name": "sgd"},
    {"name": "saga"},
    {"name": "saga", "reset": True},
    {"name": "saga", "sampling": "smoothness"},
    {"name": "svrg", "sampling": "smoothness"},
    {"name": "l-svrg"},
]


class Looping(Oracle):
    def __call__(self, *arguments):
        return super().__call__(*arguments)


def problem_of(kind=Logistic, form="dense", dtype="float64", l2=0.05):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(PTR[-1], 45)) / 4
    X[::17] *= 5
    if form != "dense":
        X *= rng.random(X.shape).argsort(axis=1) < rng.integers(10, size=(len(X), 1))
    if form == "mixed":  # Only a rank without the first agent packs its rows.
        X[0] = 0.1
    y = rng.choice([-1, 1], len(X))
    keys = {"l2": l2}
    if kind is Softmax:
        y, keys["classes"] = rng.integers(3, size=len(X)), 3
    if form == "sparse":
        return KINDS[kind](canonical(X).astype(dtype), y, PTR, **keys)
    return kind(X.astype(dtype), y, PTR, **keys)


def trained(problem, estimator, kind=Oracle, agents=(0, 1, 2), count=6, step=0.03):
    agents = np.array(agents)
    x, correction = np.random.default_rng(1).normal(size=(2, 3, problem.d)).astype(problem.X.dtype)[:, agents].copy()
    oracle = kind(problem, estimator, agents, seed=7)
    assert steps.is_compiled(oracle, count) == (kind is Oracle)
    memory = oracle.init(x)
    for k in range(2):
        oracle.begin(memory, x, k)
        steps.take_steps(oracle, memory, x, k, count, step, correction, 0.01)
    return [x, oracle.evaluations, *([memory.mean, memory.table] if memory else [])]


@pytest.mark.parametrize(
    "kind, form, dtype, table, batch",
    covering(
        [Logistic, LeastSquares, Softmax], ["dense", "packed", "sparse"], ["float64", "float32"], ESTIMATORS, [1, 6, 70]
    ),
)
def test_the_kernel_computes_what_the_loop_does(kind, form, dtype, table, batch):
    problem, estimator = problem_of(kind, form, dtype), estimators.build(table | {"batch": batch})
    for found, expected in zip(trained(problem, estimator), trained(problem, estimator, Looping), strict=True):
        np.testing.assert_allclose(found, expected, rtol=0, atol=50 * np.finfo(dtype).eps * np.abs(expected).max())


@pytest.mark.parametrize("l2", [0.0, 1e-5, 9.0, 10.0, 15.0])
def test_many_sparse_steps_are_those_of_saga_in_numpy(l2):
    """With a large l2, the scale of the lazy model underflows, vanishes or changes its sign."""
    problem = problem_of(form="sparse", l2=l2)
    A = problem.X.toarray()[:90] * problem.y[:90, None]
    x, correction = np.random.default_rng(1).normal(size=(2, 3, 45))[:, 0]
    table = -expit(-A @ x)
    for k, t in itertools.product(range(2), range(600)):
        h = sample_batches(Key(7, Purpose.BATCH, k, np.arange(1), t), np.array([90]), 1).item()
        new = -expit(-A[h] @ x)
        x = x - 0.1 * ((new - table[h]) * A[h] + table @ A / 90 + l2 * x) - 0.01 * correction
        table[h] = new
    np.testing.assert_allclose(trained(problem, SAGA(), count=600, step=0.1)[0][0], x, rtol=0, atol=1e-11)


@pytest.mark.parametrize("form, dtype, batch", covering(["mixed", "sparse"], ["float64", "float32"], [1, 6]))
def test_the_bits_of_an_agent_do_not_depend_on_the_others(form, dtype, batch):
    problem, estimator = problem_of(form=form, dtype=dtype), SAGA(batch, sampling="smoothness")
    alone = type(problem)(problem.X[93:], problem.y[93:], np.array([0, 70]), problem.l2)
    assert alone.linear_samples.columns is not None
    assert np.array_equal(trained(alone, estimator, agents=[2])[0][0], trained(problem, estimator)[0][2])


@pytest.mark.parametrize(
    "kind, form, agents, count, threads",
    covering([Logistic, LeastSquares], ["dense", "packed", "sparse"], [2, 8, 9, 81], [2, 600], [1, 3]),
)
def test_agents_that_step_side_by_side_have_the_bits_of_single_ones(kind, form, agents, count, threads):
    """The kernel takes eight agents at a time, and draws 512 samples at a time."""
    whole = problem_of(kind, form)
    ptr = np.linspace(0, PTR[-1], agents + 1).astype(np.int64)
    ptr[1] = 1  # This agent draws nothing.

    def models(first, end):
        rows = slice(ptr[first], ptr[end])
        problem = type(whole)(whole.X[rows], whole.y[rows], ptr[first : end + 1] - ptr[first], whole.l2)
        oracle = Oracle(problem, SAGA(), np.arange(first, end), seed=7)
        x = np.zeros((end - first, problem.d))
        steps.take_steps(oracle, oracle.init(x), x, 0, count, 0.01)
        return x

    before = kernels.threads
    kernels.use_threads(threads)
    try:
        together = models(0, agents)
    finally:
        kernels.use_threads(before)
    assert np.array_equal(together, np.vstack([models(agent, agent + 1) for agent in range(agents)]))


@pytest.mark.parametrize(
    "name",
    "lt-admm-cc lead cedas cold led k-gt nids proxskip choco-sgd fedavg scaffold scaffnew scafflix fedcomloc".split(),
)
def test_the_methods_use_the_kernel(name, tmp_path, monkeypatch):
    problem = problem_of(form="sparse")
    algorithm = {"name": name, "estimator": "saga"} | ({"clients": 2} if name == "scaffold" else {})
    data = problem.X, problem.y, np.repeat(range(3), problem.sizes)
    e = decentral.configure(algorithm=algorithm, graph="complete:3", data=data, weighting="samples", out=tmp_path)
    setup = decentral.setup(e, formulas=True, optimum=False)
    with monkeypatch.context() as patch:
        patch.setattr(SAGA, "estimate", None)
        *_, (_, compiled) = decentral.rounds(setup, 3)
    monkeypatch.setattr("decentral.estimators.compiled_steps.has_kernel", lambda *_: False)
    *_, (_, looped) = decentral.rounds(setup, 3)
    np.testing.assert_allclose(compiled.x, looped.x, rtol=0, atol=1e-14)


def test_a_subclass_keeps_its_own_loss():
    class Shifted(Logistic):
        def regularizer(self, x):
            return x - 1

    assert not compiled_steps.has_kernel(problem_of(Shifted), SAGA())


def test_a_signal_is_handled_within_a_long_round(monkeypatch):
    monkeypatch.setattr(compiled_steps, "ENTRIES_PER_CALL", 1 << 20)
    oracle = Oracle(problem_of(), SAGA(), np.arange(3))
    x = np.zeros((3, 45))
    correction = np.ones_like(x)
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.03)
    with pytest.raises(KeyboardInterrupt):
        steps.take_steps(oracle, oracle.init(x), x, 0, 10**7, 1e-12, correction)
    signal.signal(signal.SIGVTALRM, previous)
    assert -x[0, 0] < 5e6  # It counts the steps.


def test_sampling_by_smoothness_has_no_bias(monkeypatch):
    """The mean over all possible batches is the gradient, also where a batch has one sample twice."""
    X, y = np.array([[9.0, 2], [1, 0], [0, 1], [0, 0], [1, 1]]), np.array([1.0, -2, 3, 1, 0])
    oracle = Oracle(LeastSquares(X, y, np.array([0, 5]), 0.0), SAGA(2, sampling="smoothness"), np.arange(1))
    assert np.bincount(sampling.tickets_of(oracle.problem).samples).tolist() == [5, 1, 1, 1, 1]
    x = np.array([[0.3, -0.7]])
    estimates = []
    for tickets in itertools.combinations(range(9), 2):
        monkeypatch.setattr(sampling, "sample_batches", lambda *_, tickets=tickets: np.array([tickets]))
        memory = oracle.init(np.ones((1, 2)))
        estimates.append(oracle(memory, x, 0)[0])
        np.testing.assert_allclose(memory.mean[0], memory.table @ X / 5)
    np.testing.assert_allclose(np.mean(estimates, axis=0), (X @ x[0] - y) @ X / 5)


@pytest.mark.parametrize(
    "keys, words", [({"problem": "quadratic"}, "needs a linear model"), ({"epochs": 2}, "leave out epochs")]
)
def test_sampling_by_smoothness_says_where_it_does_not_apply(keys, words):
    algorithm = {"name": "lead", "estimator": {"name": "svrg", "sampling": "smoothness"}}
    with pytest.raises(ConfigError, match=words):
        decentral.setup(decentral.configure(algorithm=algorithm, graph="ring:3", **keys))
