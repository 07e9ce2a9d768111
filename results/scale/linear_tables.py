"""Time default runs on drawn tables beside `algorithm="newton"`, and compare their coefficients with scikit-learn's.

    python results/scale/linear_tables.py [FIRST_SEED [COUNT]]

docs/performance.md has the summary. The times are processor seconds after the imports. A run is *slow* if it takes more
than ten times as long as Newton's method, plus a second.
"""

import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from sklearn import linear_model as peer
from sklearn.datasets import load_digits

import decentral
from decentral import linear_model

KINDS = ("separable", "digits", "wide", "tall", "collinear", "classes")


class Table(NamedTuple):
    kind: str
    X: np.ndarray
    y: np.ndarray
    problem: str
    graph: str


def drawn(seed: int) -> Table:
    rng = np.random.default_rng(seed)
    kind = KINDS[seed % len(KINDS)]
    graph = str(rng.choice(["ring:4", "ring:8", "ring:8", "torus:16"]))
    if kind == "digits":
        X, y = load_digits(return_X_y=True, n_class=int(rng.choice([2, 3, 5, 10])))
        rows = rng.permutation(len(y))[: rng.integers(300, 1798)]
        return Table(kind, X[rows], y[rows], "softmax" if y.max() > 1 else "logistic", graph)
    X = _features(kind, rng)
    classes = int(rng.integers(8, 30)) if kind == "classes" else 2
    weights = rng.normal(size=(X.shape[1], classes)) * rng.uniform(1, 3) / np.sqrt(X.shape[1])
    scores = (X - X.mean(axis=0)) / X.std(axis=0) @ weights
    if kind in ("wide", "tall", "collinear") and rng.random() < 0.5:
        return Table(
            kind, X, (scores[:, 0] + rng.normal(size=len(X))) * 10 ** rng.uniform(-3, 6), "least-squares", graph
        )
    if kind != "separable":
        scores += rng.gumbel(size=scores.shape)
    return Table(kind, X, scores.argmax(axis=1), "softmax" if classes > 2 else "logistic", graph)


def _features(kind: str, rng: np.random.Generator) -> np.ndarray:
    rows, columns = rng.integers(500, 4000), rng.integers(3, 30)
    if kind == "wide":
        rows, columns = rng.integers(60, 250), rng.integers(400, 4000)
    if kind == "tall":
        rows = rng.integers(30_000, 150_000)
    X = rng.normal(size=(rows, columns))
    if kind == "wide":
        return X + rng.normal(size=(rows, 1))
    if kind == "collinear":
        X = np.column_stack([X, X[:, :2] + 1e-3 * rng.normal(size=(rows, 2)), X[:, :3].sum(axis=1)])
    return (X + rng.uniform(0, 4, X.shape[1])) * 10 ** rng.uniform(0, 3, X.shape[1])


def by_default(table: Table, **keys: Any) -> tuple[decentral.Outcome, np.ndarray]:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        job = {"problem": table.problem, "data": (table.X, table.y), "algorithm": "lt-admm-cc", "graph": table.graph}
        outcome = decentral.run(decentral.configure(**job | keys))
        return outcome, decentral.coefficients(outcome).coef


def by_newton(table: Table) -> np.ndarray:
    kind = linear_model.Ridge if table.problem == "least-squares" else linear_model.LogisticRegression
    return kind(algorithm="newton").fit(table.X, table.y).coef_


def by_scikit_learn(table: Table) -> np.ndarray:
    """The optimum lies in the span of the centered rows, which keeps the Hessian of a wide table small."""
    centered = table.X - table.X.mean(axis=0)
    axes = np.linalg.svd(centered, full_matrices=False)[2]
    model = peer.LogisticRegression(solver="newton-cholesky", tol=1e-13, max_iter=500)
    if table.problem == "least-squares":
        model = peer.Ridge(solver="svd")
    return model.fit(centered @ axes.T, table.y).coef_ @ axes


def timed[T](work: Callable[[], T]) -> tuple[float, T]:
    start = time.process_time()
    result = work()
    return time.process_time() - start, result


def main(first: int = 0, count: int = 60) -> None:
    small = Table("", np.random.default_rng(0).normal(size=(50, 2)), np.arange(50) % 2, "logistic", "ring:4")
    by_default(small)
    by_newton(small)
    print("seed kind      problem         rows columns rounds steps    run newton   error")
    for seed in range(first, first + count):
        table = drawn(seed)
        seconds, (outcome, coef) = timed(partial(by_default, table))
        newton_seconds, _ = timed(partial(by_newton, table))
        right = by_scikit_learn(table)
        error = np.linalg.norm(coef - right) / np.linalg.norm(right)
        steps = outcome.record.get("newton", {}).get("steps", "-")
        verdict = "slow" if seconds > 10 * newton_seconds + 1 else ""
        print(
            f"{seed:4} {table.kind:9} {table.problem:13} {len(table.X):6} {table.X.shape[1]:7} {outcome.rounds:6} "
            f"{steps:>5} {seconds:6.2f} {newton_seconds:6.2f} {error:7.0e} {verdict}",
            flush=True,
        )


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
