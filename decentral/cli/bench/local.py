"""The processor time of a local SAGA step on one sample, beside that of scikit-learn's SAGA on the same samples."""

import time
import warnings
from typing import Any, NamedTuple

import numpy as np

from decentral import algorithms
from decentral.data.sparse import canonical
from decentral.errors import ConfigError, install_command
from decentral.estimators import SAGA, Oracle
from decentral.experiment.graphs import topologies
from decentral.graph.weights import mixing
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess
from decentral.problems.linear_models import Logistic
from decentral.problems.softmax import Softmax
from decentral.problems.sparse_models import SparseLogistic
from decentral.state import Array

STEPS = 2000
L2 = 1e-4


class Shape(NamedTuple):
    """`entries` are those of a sparse sample, or 0 for dense data."""

    name: str
    samples: int
    features: int
    entries: int = 0
    classes: int = 2


SHAPES = (
    Shape("a9a", 32_560, 123, entries=14),
    Shape("covtype", 100_000, 54),
    Shape("rcv1", 20_242, 47_236, entries=75),
    Shape("Fashion-MNIST", 6000, 784, classes=10),
)


def rows(seconds: float) -> list[dict[str, Any]]:
    table = []
    for shape in SHAPES:
        X, y = _generated(shape)
        theirs = _their_step(X, y)
        ours = _our_step(X, y, shape, seconds)
        table.append(
            {
                "data shaped like": shape.name,
                "ns per step": 1e9 * ours,
                "scikit-learn": 1e9 * theirs,
                "ratio": ours / theirs,
            }
        )
    return table


def _generated(shape: Shape) -> tuple[Any, Array]:
    from scipy.sparse import coo_array

    rng = np.random.default_rng(0)
    y = rng.integers(shape.classes, size=shape.samples)
    if not shape.entries:
        return rng.normal(size=(shape.samples, shape.features)), y
    samples = np.repeat(np.arange(shape.samples), shape.entries)
    columns = rng.integers(shape.features, size=len(samples))
    return canonical(coo_array((rng.random(len(samples)), (samples, columns)), (shape.samples, shape.features))), y


def _our_step(X: Any, y: Array, shape: Shape, seconds: float) -> float:
    """Time whole rounds of LT-ADMM-CC with two agents, so that their exchange counts too."""
    ptr = np.array([0, len(y) // 2, len(y)])
    problem: Any
    if shape.classes > 2:
        problem = Softmax(X, y, ptr, shape.classes, L2)
    elif shape.entries:
        problem = SparseLogistic(X, 2 * y - 1, ptr, L2)
    else:
        problem = Logistic(X, 2 * y - 1, ptr, L2)
    steps = {"local_steps": STEPS, "step_size": 1e-5, "dual_step": 1e-4, "reference_step": 1.0, "relaxation": 0.5}
    method = algorithms.build({"name": "lt-admm-cc", "form": "A", **steps})
    graph = topologies.build("complete:2")
    times = []
    for k, _ in rounds(Setup(method, InProcess(graph, mixing(graph)), Oracle(problem, SAGA(), np.arange(2)))):
        times.append(time.process_time())
        if k >= 3 and times[-1] - times[0] > seconds:
            break
    return float(np.median(np.diff(times))) / (2 * STEPS)


def _their_step(X: Any, y: Array) -> float:
    try:
        from sklearn.exceptions import ConvergenceWarning
        from sklearn.linear_model import LogisticRegression
    except ImportError:
        raise ConfigError(f"bench local needs scikit-learn: {install_command('scikit-learn')}") from None
    model = LogisticRegression(solver="saga", alpha=L2 * len(y), fit_intercept=False, max_iter=10, tol=0)
    began = time.process_time()
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        model.fit(X, y)
    return (time.process_time() - began) / (int(model.n_iter_[0]) * len(y))
