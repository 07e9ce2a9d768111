"""One launch makes all local steps, on the batches of the CPU."""

from importlib.util import find_spec

import numpy as np
import pytest

import decentral
from decentral import estimators, kernels
from decentral.errors import ConfigError
from decentral.estimators import Oracle, steps
from decentral.kernels import gpu
from decentral.kernels.gpu.steps import LARGEST_BATCH, NEARBY
from decentral.problems.linear_models import LeastSquares, Logistic
from decentral.problems.softmax import Softmax
from tests.all_cases import covering
from tests.kernels.gpu import strict
from tests.support.operations import choose_unchecked

pytestmark = pytest.mark.skipif(kernels.c is None, reason=kernels.why)
ESTIMATORS = [
    {"name": "sgd"},
    {"name": "saga"},
    {"name": "saga", "reset": True},
    {"name": "saga", "sampling": "smoothness"},
    {"name": "svrg", "sampling": "smoothness"},
    {"name": "l-svrg"},
]
PENALTIES = ["common", "free intercept", "by feature"]


@pytest.fixture(params=["emulator", "cuda"] if find_spec("cupy") else ["emulator"])
def selected(request, monkeypatch):
    if request.param == "emulator":
        return request.getfixturevalue("cuda")
    monkeypatch.setattr(kernels, "device", None)
    try:
        return choose_unchecked("cuda")
    except ConfigError as error:
        pytest.skip(f"no CUDA device ({error})")


def problem_of(kind=Logistic, dtype="float64", penalty="common", sizes=(90, 3, 70), features=45):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(sum(sizes), features)) / features**0.5
    X[::17] *= 5
    y = rng.choice([-1, 1], len(X))
    keys = {"l2": 0.05, "has_free_intercept": penalty == "free intercept"}
    if penalty == "by feature":
        keys["l2_by_feature"] = rng.integers(50, size=features) / 1024
    if kind is Softmax:
        y, keys["classes"] = rng.integers(3, size=len(X)), 3
    return kind(X.astype(dtype), y, np.cumsum([0, *sizes]), **keys)


def trained(problem, estimator, count):
    """Return the state after two rounds, and the kernels of the last steps."""
    x, correction = np.random.default_rng(1).normal(size=(2, problem.n, problem.d)).astype(problem.X.dtype)
    x, correction = problem.give(x), problem.give(correction / problem.d**0.5)
    oracle = Oracle(problem, estimator, 5 + np.arange(problem.n), seed=7)
    memory = oracle.init(x)
    for k in range(2):
        oracle.begin(memory, x, k)
        with gpu.recording() as launched:
            steps.take_steps(oracle, memory, x, k, count, 0.03, correction, 0.01)
    arrays = [x, oracle.evaluations, *([memory.mean, memory.table] if memory else [])]
    return [a if isinstance(a, np.ndarray) else a.get() for a in arrays], launched


def launches_that_agree_with_the_cpu(device, problem, table, count):
    estimator = estimators.build(table)
    found, launched = trained(problem.to_device(device), estimator, count)
    for a, b in zip(found, trained(problem, estimator, count)[0], strict=True):
        np.testing.assert_allclose(a, b, rtol=0, atol=50 * np.finfo(problem.X.dtype).eps * np.abs(b).max())
    return [name.partition("<")[0] for name in launched]


@pytest.mark.parametrize(
    "kind, dtype, penalty, table, batch",
    covering([Logistic, LeastSquares, Softmax], ["float64", "float32"], PENALTIES, ESTIMATORS, [1, 6, 70]),
)
def test_the_steps_are_those_of_the_cpu(selected, kind, dtype, penalty, table, batch):
    problem = problem_of(kind, dtype, penalty)
    launched = launches_that_agree_with_the_cpu(selected, problem, table | {"batch": batch}, 3)
    assert launched == ["blend"] * table.get("reset", 0) + ["local_steps"]


@pytest.mark.parametrize("batch, count", [(1, 520), (60, 19)])
def test_batches_are_drawn_in_several_parts(selected, batch, count):
    """Sixty of 61 samples need long chains of Floyd's algorithm."""
    problem = problem_of(sizes=(61,), features=3)
    assert launches_that_agree_with_the_cpu(selected, problem, {"name": "saga", "batch": batch}, count)


@pytest.mark.parametrize("features", [NEARBY // 2 - 3, NEARBY // 2 - 2, 5 * NEARBY])
def test_a_model_in_and_beyond_shared_memory(selected, features):
    problem = problem_of(sizes=(5, 4), features=features)
    assert launches_that_agree_with_the_cpu(selected, problem, {"name": "saga", "batch": 2}, 2) == ["local_steps"]


@pytest.mark.parametrize("batch", [LARGEST_BATCH, LARGEST_BATCH + 1])
def test_a_larger_batch_takes_a_loop(selected, batch):
    problem = problem_of(sizes=(600,), features=3)
    launched = launches_that_agree_with_the_cpu(selected, problem, {"name": "saga", "batch": batch}, 2)
    assert (launched == ["local_steps"]) == (batch == LARGEST_BATCH)


def test_later_rounds_copy_nothing(cuda):
    problem = problem_of().to_device(cuda)
    oracle = Oracle(problem, estimators.build({"name": "saga", "sampling": "smoothness"}), np.arange(3))
    x = cuda.give(np.zeros((3, problem.d)))
    memory = oracle.init(x)
    steps.take_steps(oracle, memory, x, 0, 5, 0.03)
    before = strict.counts.copy()
    steps.take_steps(oracle, memory, x, 1, 5, 0.03)
    assert strict.counts == before


@pytest.mark.parametrize("extrapolate", [False, True])
def test_automatic_rounds_are_those_of_the_cpu(cupy, tmp_path, extrapolate):
    cupy()
    problem = problem_of(sizes=(120,), features=4)
    table = {"data": (problem.X, problem.y), "graph": "ring:3", "rounds": "auto", "target": {"grad_norm_sq": 1e-9}}
    table |= {"algorithm": {"name": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:7"}}
    table |= {"extrapolate": extrapolate, "out": str(tmp_path)}
    on_cpu, on_gpu = (decentral.run(table | {"device": device}) for device in ("cpu", "cuda"))
    assert on_gpu.status == "target" and on_gpu.rounds == on_cpu.rounds
    for key in "local_steps", "estimator":
        assert on_gpu.record["parameters"][key] == on_cpu.record["parameters"][key]
    np.testing.assert_allclose(on_gpu.x, on_cpu.x, atol=1e-9)
