"""Ridge regression with the interface of scikit-learn."""

from __future__ import annotations

import math
from numbers import Real
from typing import Any, Self

import numpy as np

from decentral.errors import EstimatorError
from decentral.linear_model import samples
from decentral.linear_model.base import COMPRESSOR, MAX_ROUNDS, TOLERANCE, LinearEstimator
from decentral.linear_model.scikit_learn import RegressorMixin
from decentral.state import Array


class Ridge(RegressorMixin, LinearEstimator):  # type: ignore[misc]
    """Least squares with an l2 penalty on the rows of all ranks.

    It minimizes the objective of scikit-learn's class of this name, ‖y − X coef − intercept‖² + alpha ‖coef‖², for one
    target. The other parameters and the attributes are those of `LogisticRegression`. Here `tol` is relative to the
    standard deviation of y, `coef_` has the shape (features,), and `intercept_` is a number.

    Args:
        alpha: The strength of the penalty. 0 gives ordinary least squares.

    Examples:
        >>> import numpy as np
        >>> from decentral.linear_model import Ridge
        >>> year = np.arange(2005, 2025)[:, None]
        >>> model = Ridge(alpha=0).fit(year, 3.0 * year[:, 0] - 5000)
        >>> model.coef_.round(3).tolist(), round(model.intercept_)
        ([3.0], -5000)
    """

    def __init__(
        self,
        alpha: float = 1.0,
        *,
        fit_intercept: bool = True,
        tol: float = TOLERANCE,
        max_iter: int = MAX_ROUNDS,
        standardize: bool = False,
        graph: Any = "ring",
        algorithm: str | dict[str, Any] = "lt-admm-cc",
        compressor: str | dict[str, Any] = COMPRESSOR,
        ranks: Any = None,
    ):
        self.alpha = alpha
        self.fit_intercept = fit_intercept
        self.tol = tol
        self.max_iter = max_iter
        self.standardize = standardize
        self.graph = graph
        self.algorithm = algorithm
        self.compressor = compressor
        self.ranks = ranks

    def fit(self, X: Any, y: Any) -> Self:
        """Fit the model to the rows of all ranks, as `LogisticRegression.fit` does. y has a number for each row."""
        with self._fitting() as ranks:
            if not isinstance(self.alpha, Real) or not 0 <= self.alpha < math.inf:
                raise EstimatorError(f"alpha = {self.alpha!r}: give a finite number, at least 0")
            share, given = self._share(X, y, ranks)
            targets = ranks.together(lambda: samples.numbers(given, "y"))

            # The solution is linear in y, so the run may see it centered and scaled.
            mean = 0.0
            if self.fit_intercept:
                mean = float(ranks.sum(targets.sum(keepdims=True))[0]) / share.total_rows
            squares = float(ranks.sum(np.square(targets - mean).sum(keepdims=True))[0])
            size = math.sqrt(squares / share.total_rows) or 1.0
            solution = self._solve(share, (targets - mean) / size, "least-squares", float(self.alpha), ranks)
        self.coef_ = size * solution.coef
        self.intercept_ = mean + size * solution.intercept
        return self

    def predict(self, X: Any) -> Array:
        """Return the predicted number of each row."""
        return self._scores(X)

    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """Return the coefficient of determination R² on these rows of this rank."""
        predicted = self.predict(X)
        targets = samples.numbers(samples.targets(y, len(predicted)), "y")
        unexplained = np.average(np.square(targets - predicted), weights=sample_weight)
        variance = np.average(np.square(targets - np.average(targets, weights=sample_weight)), weights=sample_weight)
        if not variance:
            return float(not unexplained)
        return float(1 - unexplained / variance)
