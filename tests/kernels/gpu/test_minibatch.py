"""The minibatch kernels against NumPy, and the estimators that use them against the CPU."""

import numpy as np
import pytest
from scipy.special import expit, softmax

import decentral
from decentral import estimators
from decentral.errors import ConfigError
from decentral.kernels import gpu
from decentral.problems import Logistic, NonconvexLogistic, Softmax
from decentral.problems.linear_samples import Loss
from decentral.self_check import gpu_kernels
from decentral.self_check.operations import OPERATIONS
from tests.kernels.gpu import strict
from tests.support.device import experiment
from tests.support.operations import launchers

PTR = np.array([0, 4, 10, 30])
SIZES = np.diff(PTR)[:, None]


def coefficient(loss, products, target):
    if loss == Loss.SQUARES:
        return products - target
    if loss == Loss.LOGISTIC:
        return -target * expit(-target * products)
    return softmax(products) - (np.arange(len(products)) == target)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    "loss, outputs, features, batch, scale",
    [
        (Loss.SQUARES, 1, 1, 1, 1),
        (Loss.LOGISTIC, 1, 2100, 5, 1),
        (Loss.LOGISTIC, 1, 3, 1100, 1),
        (Loss.LOGISTIC, 1, 3, 32, 1e6),
        (Loss.SOFTMAX, 3, 1030, 33, 1),
        (Loss.SOFTMAX, 35, 2, 3, 1),
        (Loss.SOFTMAX, 2, 3, 4, 1e6),
    ],
)
@pytest.mark.parametrize("is_free", [False, True])
def test_a_weighted_saga_step_with_repeated_samples(device, dtype, loss, outputs, features, batch, scale, is_free):
    rng = np.random.default_rng(0)
    X = (rng.standard_normal((PTR[-1], features)) / features**0.5).astype(dtype)
    targets = rng.choice(range(outputs) if loss == Loss.SOFTMAX else [-1, 1], len(X)).astype(dtype)
    x, mean = rng.standard_normal((2, 3, outputs * features)).astype(dtype)
    x *= scale
    l2 = 0.1 / scale
    table = rng.standard_normal((len(X), outputs)).astype(dtype)
    samples = np.sort(rng.integers(PTR[:-1, None], PTR[1:, None], (3, batch)), axis=1)
    weights = rng.random(samples.shape).astype(dtype)

    model = map(device.give, (X, targets, SIZES.astype(dtype)))
    found = [device.give(a) for a in (table, mean, np.full_like(x, np.nan))]
    launchers.minibatch_estimate(
        *model, loss, l2, *map(device.give, (samples, weights, x)), *found[:2], True, found[2], is_free
    )

    X, x, table, mean = (a.astype(np.float64) for a in (X, x, table, mean))
    penalties = np.full((outputs, features), l2)
    if is_free:
        penalties[:, -1] = 0
    g, old = mean + penalties.ravel() * x, table.copy()
    for (agent, draw), h in np.ndenumerate(samples):
        new = coefficient(loss, x[agent].reshape(outputs, -1) @ X[h], targets[h])
        g[agent] += weights[agent, draw] * np.outer(new - old[h], X[h]).ravel() / batch
        mean[agent] += np.outer(new - table[h], X[h]).ravel() / SIZES[agent]
        table[h] = new
    for a, expected in zip(found, (table, mean, g), strict=True):
        np.testing.assert_allclose(device.take(a), expected, rtol=0, atol=64 * np.finfo(dtype).eps)


class Doubled(Logistic):
    def derivative(self, t, b):
        return 2 * super().derivative(t, b)


def problem_of(kind):
    rng = np.random.default_rng(0)
    X = rng.standard_normal((PTR[-1], 5)) * rng.lognormal(size=(PTR[-1], 1))
    if kind is Softmax:
        return Softmax(X, rng.integers(3, size=len(X)), PTR, classes=3)
    return kind(X, rng.choice([-1, 1], len(X)), PTR)


@pytest.mark.parametrize(
    "kind, batch, launches",
    [(Logistic, 3, 2), (Logistic, 6, 2), (NonconvexLogistic, 4, 2), (Softmax, 9, 2), (Doubled, 4, 0)],
)
@pytest.mark.parametrize(
    "keys",
    [{"name": "sgd"}, {"name": "saga"}, *({"name": name, "sampling": "smoothness"} for name in ("saga", "svrg"))],
)
def test_estimators_agree_with_the_cpu_on_unequal_shares(cuda, kind, batch, launches, keys):
    problem, estimator = problem_of(kind), estimators.build(keys | {"batch": batch})
    start, *points = np.random.default_rng(1).standard_normal((4, 3, problem.d))
    on_cpu, on_gpu = (estimators.Oracle(p, estimator, np.arange(3)) for p in (problem, problem.to_device(cuda)))
    cpu_memory, gpu_memory = on_cpu.init(start), on_gpu.init(cuda.give(start))
    for t, x in enumerate(points):
        strict.counts.clear()
        with gpu.recording() as launched:
            g = on_gpu(gpu_memory, cuda.give(x), 0, t)
        assert len(launched) == launches and not strict.counts["waited"]
        np.testing.assert_allclose(g.get(), on_cpu(cpu_memory, x, 0, t), rtol=1e-12, atol=1e-12)
    np.testing.assert_array_equal(on_gpu.evaluations, on_cpu.evaluations)


def test_a_problem_without_kernels_needs_whole_batches(cuda):
    with pytest.raises(ConfigError, match="on a GPU give at most 4"):
        estimators.Oracle(
            problem_of(Doubled).to_device(cuda), estimators.build({"name": "saga", "batch": 5}), np.arange(3)
        )


@pytest.mark.parametrize("case", list(OPERATIONS["minibatch_estimate"].cases(())))
def test_the_check_does_not_depend_on_the_order_of_sums(case, monkeypatch):
    rng = np.random.default_rng(0)

    def shuffled_matmul(a, b):
        terms = a[..., None] * b[:, None]
        return rng.permuted(terms, axis=2).cumsum(axis=2)[:, :, -1]

    operation = OPERATIONS["minibatch_estimate"]
    for call, shuffled in zip(operation.calls(case), operation.calls(case), strict=True):
        operation.numpy(*call)
        with monkeypatch.context() as patch:
            patch.setattr(np, "matmul", shuffled_matmul)
            operation.numpy(*shuffled)
        for a, b in zip(call, shuffled, strict=True):
            if isinstance(a, np.ndarray):
                np.testing.assert_allclose(a, b, rtol=16 * np.finfo(case[0]).eps)


def test_a_wrong_kernel_is_replaced(cupy):
    cupy({"minibatch_finish": -1})
    device, problem = gpu_kernels.choose("cuda"), problem_of(Softmax)
    device.functions.quiet = True
    x, index = np.random.default_rng(1).standard_normal((3, problem.d)), np.array([[3, 0], [1, 5], [19, 2]])
    found = problem.to_device(device).estimate(device.give(x), index)
    np.testing.assert_allclose(found.get(), problem.estimate(x, index), rtol=1e-12, atol=1e-12)
    assert device.functions.record["fallback"] == ["minibatch_estimate"]


def test_automatic_rounds_reach_the_target(cuda, tmp_path):
    method = {"name": "lt-admm-cc", "estimator": {"name": "saga", "sampling": "smoothness"}}
    keys = {"graph": "ring:3", "algorithm": method, "target": {"grad_norm_sq_worst": 1e-8}}
    outcome = decentral.run(experiment(tmp_path, rounds="auto", device="cuda", **keys))
    assert outcome.status == "target"
