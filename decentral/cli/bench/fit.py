"""The processor time of `LogisticRegression.fit`, beside a script that a user of MPI would write in its place.

The script runs L-BFGS on whitened columns, with an all-reduce for each gradient. All reach the same gradient norm on the
same ranks. The times include the set-up, and are the sums over the ranks.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import ConfigError, install_command
from decentral.linear_model import LogisticRegression
from decentral.linear_model.base import TOLERANCE
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

SHAPES = ((1_000_000, 20, 2), (100_000, 100, 10))
"""The rows, columns and classes of the generated tables."""
ALGORITHMS = ("newton", "lt-admm-cc")


class Table(NamedTuple):
    """The rows of this rank."""

    name: str
    X: Array
    y: Array
    classes: int


def rows(seconds: float) -> list[dict[str, Any]]:
    ranks = Ranks.start()
    measured = []
    for table in _tables(ranks):
        right, theirs = _timed(partial(_script, table, ranks), seconds, ranks)
        for algorithm in ALGORITHMS:
            fit = partial(LogisticRegression(algorithm=algorithm).fit, table.X, table.y)
            model, ours = _timed(fit, seconds, ranks)
            measured.append(
                {
                    "table": table.name,
                    "algorithm": algorithm,
                    "rounds": int(model.n_iter_[0]),
                    "seconds": ours,
                    "L-BFGS": theirs,
                    "ratio": ours / theirs,
                    "coefficients apart": float(np.linalg.norm(model.coef_ - right) / np.linalg.norm(right)),
                }
            )
    return measured if ranks.rank == 0 else []


def _tables(ranks: Ranks) -> Iterator[Table]:
    """Digits comes first, so that a missing scikit-learn is noticed at once."""
    try:
        from sklearn.datasets import load_digits
    except ImportError:
        raise ConfigError(f"bench fit needs scikit-learn: {install_command('scikit-learn')}") from None
    X, y = load_digits(return_X_y=True)
    own = slice(ranks.rank, None, ranks.size)
    for algorithm in ALGORITHMS:  # The first fit imports modules, which must not count.
        LogisticRegression(algorithm=algorithm, tol=0.1).fit(X[own], y[own])
    yield Table("digits", X[own].copy(), y[own].copy(), 10)
    for count, columns, classes in SHAPES:
        yield _generated(count, columns, classes, ranks)


def _generated(count: int, columns: int, classes: int, ranks: Ranks) -> Table:
    """The columns are correlated, and the labels follow a softmax model."""
    common = np.random.default_rng(0)
    coefficients = common.normal(size=(columns, classes)) / columns**0.5
    rotation, _ = np.linalg.qr(common.normal(size=(columns, columns)))
    own = np.random.default_rng((1, ranks.rank))
    plain = own.normal(size=(count // ranks.size, columns))
    scores = plain @ coefficients + own.gumbel(size=(len(plain), classes))
    X = plain * np.logspace(0, -1.5, columns) @ rotation
    return Table(f"{count:,} × {columns}, {classes} classes", X, scores.argmax(axis=1), classes)


def _timed(work: Callable[[], Any], seconds: float, ranks: Ranks) -> tuple[Any, float]:
    """Repeat the work for `seconds`, at least twice. Return its result and its least processor time. COLLECTIVE."""
    times: list[float] = []
    while len(times) < 2 or sum(times) < seconds:
        ranks.meet()
        began = time.process_time()
        result = work()
        times.append(sum(ranks.all_gather(time.process_time() - began)))
    return result, min(times)


def _script(table: Table, ranks: Ranks) -> Array:
    """Return the coefficients for C = 1. COLLECTIVE."""
    from scipy.optimize import minimize
    from scipy.special import expit, softmax

    X = table.X
    is_binary = table.classes == 2
    outputs = 1 if is_binary else table.classes
    truth = table.y[:, None] == np.arange(table.classes)[-outputs:]
    sums = X.sum(axis=0)[:, None]
    moments = ranks.sum(np.block([[X.T @ X, sums], [sums.T, np.array(len(X))]]))
    count = moments[-1, -1]
    penalty = np.append(np.ones(X.shape[1]), 0)[:, None]
    curvature = 0.25 if is_binary else 0.5
    basis = np.linalg.inv(np.linalg.cholesky((curvature * moments + np.diagflat(penalty)) / count)).T

    def objective(v: Array) -> tuple[float, Array]:
        w = basis @ v.reshape(-1, outputs)
        scores = X @ w[:-1] + w[-1]
        if is_binary:
            chances = expit(scores)
            likelihoods = np.where(truth, chances, 1 - chances)
        else:
            chances = softmax(scores, axis=1)
            likelihoods = chances[truth]
        errors = chances - truth
        total = ranks.sum(np.append(np.vstack([X.T @ errors, errors.sum(axis=0)]), -np.log(likelihoods).sum()))
        gradient = basis.T @ (total[:-1].reshape(w.shape) + penalty * w) / count
        if np.linalg.norm(gradient) <= TOLERANCE:
            gradient[...] = 0  # SciPy has no test of the Euclidean norm.
        return (total[-1] + (penalty * w**2).sum() / 2) / count, gradient.ravel()

    start = np.zeros(len(basis) * outputs)
    result = minimize(objective, start, jac=True, method="L-BFGS-B", options={"gtol": 0, "ftol": 0})
    coefficients: Array = (basis @ result.x.reshape(-1, outputs))[:-1].T
    return coefficients
