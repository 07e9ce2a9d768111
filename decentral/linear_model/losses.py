"""The loss of a linear model on the rows that `fit` got, for Newton's method. It reads them in place.

A model is a matrix (outputs, features), whose last column has the intercepts if there are any.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from decentral.data import lazy, sparse
from decentral.linear_model.rows import Rows
from decentral.problems.coordinates import LEAST_BLOCK
from decentral.state import Array


class Expansion(NamedTuple):
    """The losses (rows,) at some scores (outputs, rows), their slopes, and the change of these for a change of the scores."""

    losses: Array
    slopes: Array
    change: Callable[[Array], Array]


def _squares(scores: Array, y: Array) -> Expansion:
    errors = scores - y
    return Expansion(errors[0] ** 2 / 2, errors, lambda step: step)


def _logistic(scores: Array, y: Array) -> Expansion:
    signs = 2.0 * y - 1
    margins = signs * scores
    odds = np.exp(-np.abs(margins))  # of the less likely class
    losses = np.log1p(odds) + np.maximum(-margins, 0)
    less_likely = odds / (1 + odds)
    curvatures = less_likely * (1 - less_likely)
    slopes = -signs * np.where(margins > 0, less_likely, 1 - less_likely)
    return Expansion(losses[0], slopes, lambda step: curvatures * step)


def _softmax(scores: Array, y: Array) -> Expansion:
    scores = scores - scores.max(axis=0)
    probabilities = np.exp(scores)
    totals = probabilities.sum(axis=0)
    probabilities /= totals
    labels = y, np.arange(len(y))
    slopes = probabilities.copy()
    slopes[labels] -= 1

    def change(step: Array) -> Array:
        weighted: Array = probabilities * step
        weighted -= probabilities * weighted.sum(axis=0)
        return weighted

    return Expansion(np.log(totals) - scores[labels], slopes, change)


EXPANSIONS = {"least-squares": _squares, "logistic": _logistic, "softmax": _softmax}


class Loss:
    """The weighted sum of the losses of this rank's rows. Dense rows are read in blocks that stay in the cache."""

    def __init__(self, rows: Rows, problem: str, has_intercept: bool):
        self.expand = EXPANSIONS[problem]
        self.has_intercept = has_intercept
        self.columns = rows.X.shape[1]
        self.blocks = [rows]
        if not sparse.is_sparse(rows.X):
            height = max(LEAST_BLOCK, lazy.BLOCK // self.columns)
            self.blocks = [rows.taken(slice(first, first + height)) for first in range(0, len(rows.y), height)]
        self._changes: list[Callable[[Array], Array]] = []

    def at(self, model: Array) -> tuple[float, Array]:
        """Return the loss and its gradient."""
        loss = 0.0
        gradient = np.zeros_like(model)
        self._changes = []
        for block in self.blocks:
            expansion = self.expand(self._scores(model, block.X), block.y)
            loss += _weighted(expansion.losses, block).sum()
            self._add(gradient, _weighted(expansion.slopes, block), block.X)
            self._changes.append(expansion.change)
        return loss, gradient

    def hessian_times(self, direction: Array) -> Array:
        """Multiply by the Hessian at the model of the last call of `at`."""
        product = np.zeros_like(direction)
        for block, change in zip(self.blocks, self._changes, strict=True):
            self._add(product, _weighted(change(self._scores(direction, block.X)), block), block.X)
        return product

    def _scores(self, model: Array, X: Any) -> Array:
        scores = np.ascontiguousarray((X @ model[:, : self.columns].T).T)
        if self.has_intercept:
            scores += model[:, -1:]
        return scores

    def _add(self, gradient: Array, slopes: Array, X: Any) -> None:
        gradient[:, : self.columns] += slopes @ X
        if self.has_intercept:
            gradient[:, -1] += slopes.sum(axis=1)


def _weighted(values: Array, rows: Rows) -> Array:
    if rows.weights is None:
        return values
    weighted: Array = values * rows.weights
    return weighted
