"""Tables on which a small gradient misleads, and their optimum by exact Newton steps in extended precision."""

from typing import NamedTuple

import numpy as np

KINDS = ("far values", "rare class", "separable", "mixed units")


class Case(NamedTuple):
    X: np.ndarray
    y: np.ndarray
    C: float
    weights: np.ndarray
    new_rows: np.ndarray


def drawn(seed):
    rng = np.random.default_rng(seed)
    kind = KINDS[seed % 4]
    rows, columns, classes = rng.choice([40, 100, 300]), rng.choice([3, 6, 10]), rng.choice([2, 2, 3, 4])
    X = rng.normal(size=(2 * rows, columns))
    noise = rng.gumbel(size=(rows, classes)) * (kind != "separable")
    y = (X[:rows] @ rng.normal(size=(columns, classes)) * rng.choice([0.3, 1, 3]) + noise).argmax(axis=1)
    weights = np.ones(rows)
    if kind == "rare class":
        y[y == classes - 1] = 0
        y[: rng.integers(1, 3)] = classes - 1
    y[-classes + 1 :] = np.arange(classes - 1)
    y[0] = classes - 1
    if kind == "rare class" and rng.random() < 0.5:
        weights = (rows / classes / np.bincount(y))[y]
    if kind == "separable":
        X = (X + rng.choice([0, 4])) * 10.0 ** rng.integers(2, 10)
    elif kind != "far values" or rng.random() < 0.5:
        X = (X + rng.choice([0, 3, 100], columns)) * 10.0 ** rng.integers(-3, 6, columns)
    if kind == "far values":
        code = rng.choice([-1, 1]) * (10.0 ** rng.choice([6, 8, 9, 10]) - 1)
        far_rows = rng.choice(rows, rng.choice([1, 1, 2, 5]), replace=False)
        X[np.ix_(far_rows, rng.choice(columns, rng.choice([1, 1, 2]), replace=False))] = code
    return Case(X[:rows], y, float(rng.choice([0.1, 1, 100])), weights, X[rows:])


def probabilities(scores):
    odds = np.exp(scores - scores.max(axis=1, keepdims=True))
    return odds / odds.sum(axis=1, keepdims=True)


def solved(matrix, vector):
    """Gaussian elimination for a positive definite matrix. LAPACK has no extended precision."""
    system = np.column_stack([matrix, vector])
    for pivot in range(len(vector)):
        row = system[pivot] / system[pivot, pivot]
        system -= np.outer(system[:, pivot], row)
        system[pivot] = row
    return system[:, -1]


def optimum(case):
    """Return the coefficients (classes, columns) with the sum 0 over the classes, and the probabilities of the new rows."""
    classes = case.y.max() + 1
    center = np.median(case.X, axis=0)
    A, new = (np.column_stack([X - center.astype(np.longdouble), np.ones(len(X))]) for X in (case.X, case.new_rows))
    is_label = np.eye(classes, dtype=bool)[case.y]
    # The last class has the scores 0. scikit-learn penalizes the log-odds of two classes, and otherwise centered weights.
    coupling = np.eye(classes - 1, dtype=np.longdouble) - np.longdouble(classes > 2) / classes
    penalty = np.kron(coupling, np.diag(np.append(np.ones(A.shape[1] - 1), 0))) / case.C

    def chances(w, rows=A):
        return probabilities(np.column_stack([rows @ w.reshape(classes - 1, -1).T, np.zeros(len(rows))]))

    def gradient(w):
        wrong = np.where(is_label, 0, chances(w))
        errors = wrong - is_label * wrong.sum(axis=1, keepdims=True)
        return ((case.weights[:, None] * errors[:, :-1]).T @ A).ravel() + penalty @ w

    def hessian(w):
        p = chances(w)
        others = p @ (1 - np.eye(classes))
        free = range(classes - 1)
        curvatures = [[p[:, a] * (others[:, a] if a == b else -p[:, b]) for b in free] for a in free]
        return np.block([[A.T * (case.weights * one) @ A for one in row] for row in curvatures]) + penalty

    w = np.zeros(len(penalty), np.longdouble)
    for _ in range(500):
        step = solved(hessian(w), gradient(w))
        changes, scores = (np.abs(A @ v.reshape(classes - 1, -1).T) for v in (step, w))
        if (changes < 1e-7 * np.maximum(scores, 1)).all() and np.abs(chances(w - step) - chances(w)).max() < 1e-7:
            break
        length = 1.0
        while gradient(w - length * step) @ step < 0:  # It has passed the minimum along the step.
            length /= 2
        w -= length * step
    else:
        raise AssertionError("the test's own solver has not converged")
    coef = np.vstack([w.reshape(classes - 1, -1), np.zeros(A.shape[1])])[:, :-1]
    return (coef - coef.mean(axis=0)).astype(float), chances(w, new).astype(float)


def errors(model, case):
    """Return the relative error of the coefficients, and the largest error of a new row's probability."""
    coef, chances = optimum(case)
    if len(coef) == 2:
        coef = np.diff(coef, axis=0)
    of_coefficients = np.linalg.norm(model.coef_ - coef) / np.linalg.norm(coef)
    return of_coefficients, np.abs(model.predict_proba(case.new_rows) - chances).max()
