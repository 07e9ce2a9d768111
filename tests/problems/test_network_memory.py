"""Beside its parameters, `problem.model` holds one row for a gradient, and none for a metric."""

import tracemalloc
from itertools import accumulate

import numpy as np
import pytest

from decentral.estimators.oracle import Oracle, in_parts
from decentral.estimators.sgd import SGD
from decentral.networks.array_problem import TorchModule, cross_entropy
from decentral.random import Key, Purpose

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


def peak_bytes(call):
    """The peak of PyTorch's allocations plus that of NumPy's."""
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        tracemalloc.start()
        call()
        of_numpy = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    events = [event for event in profile.kineto_results.events() if event.name() == "[memory]"]
    events.sort(key=lambda event: event.start_ns())
    return of_numpy + max(accumulate((event.nbytes() for event in events), initial=0))


@pytest.mark.parametrize("normalized", [False, True])
def test_copies_of_the_model(normalized):
    layers = [torch.nn.Linear(400, 400) for _ in range(10)]
    module = torch.nn.Sequential(*layers, *[torch.nn.BatchNorm1d(400)] * normalized, torch.nn.Linear(400, 3))
    X = np.random.default_rng(0).standard_normal((6, 400), np.float32)
    y = np.arange(6) % 3
    problem = TorchModule(X, y, np.array([0, 6]), module, cross_entropy, 0.1, classes=3)
    assert layers[0].weight.data_ptr() == problem.start.ctypes.data
    x = problem.start[None]
    batch = np.array([[0, 2, 5]])
    final = {"x": x, "statistics": np.ones((1, 801), np.float32)}

    def copies(call, *arguments):
        return peak_bytes(lambda: call(*arguments)) / x.nbytes

    if normalized:
        assert 1 < copies(problem.train, x, batch, Key(0, Purpose.TRAINING, 0, np.arange(1), 0), None) < 1.3
    else:
        assert 1 < copies(problem.estimate, x, batch) < 1.3
        assert copies(problem.estimate, x) < 1.3
    assert copies(problem.evaluate, x) < 1.3
    assert copies(problem.mean_module, final) < 1.3
    assert copies(problem.loss_sums, x) < 0.1
    assert copies(problem.error_rate, x) < 0.1
    assert copies(problem.judge, x, X, y) < 0.1
    assert problem.loss_sums(x) == problem.evaluate(x)[0]
    assert copies(problem._check) < 1.3


@pytest.mark.core
@pytest.mark.parametrize("kind", ["vmap", "loop", "training mode"])
def test_a_gradient_in_parts_has_the_bits_of_a_flat_one(kind):
    nn = torch.nn
    middle = {
        "vmap": [nn.Tanh()],
        "loop": [nn.Unflatten(1, (4, 100)), nn.Conv1d(4, 4, 1), nn.Flatten()],
        "training mode": [nn.BatchNorm1d(400), nn.Dropout()],
    }
    module = nn.Sequential(nn.Linear(400, 400), *middle[kind], nn.Linear(400, 3))
    module.unused = nn.Parameter(torch.ones(5))
    X = np.random.default_rng(0).standard_normal((9, 400), np.float32)
    problem = TorchModule(X, np.arange(9) % 3, np.array([0, 9]), module, cross_entropy, 0.1, classes=3)
    flat, parted = (Oracle(problem, SGD(4), np.array([5]), seed=3) for _ in range(2))
    x = 1.5 * problem.start[None]
    flat_memory, memory = flat.init(x), parted.init(x)
    expected = x - flat(flat_memory, x, 2, 1)
    for part, gradient in in_parts(parted, memory, x, 2, 1):
        assert gradient.size < x.size
        x[part] -= gradient
    np.testing.assert_array_equal(x, expected)
    assert parted.evaluations == flat.evaluations
    if memory:
        np.testing.assert_array_equal(memory.statistics, flat_memory.statistics)
