"""Ridge regression with the interface of scikit-learn."""

import math
from collections.abc import Collection
from numbers import Real
from typing import Any, Self

import numpy as np

from decentral.data.sites import FEWEST_ROWS
from decentral.errors import EstimatorError, unknown
from decentral.linear_model import pooling, samples
from decentral.linear_model.base import COMPRESSOR, TOLERANCE, LinearEstimator
from decentral.linear_model.rows import Rows
from decentral.linear_model.scikit_learn import RegressorMixin
from decentral.state import Array

SOLVERS = ("auto", "cholesky", "lsqr", "sag", "saga", "sparse_cg", "svd")


class Ridge(RegressorMixin, LinearEstimator):  # type: ignore[misc]
    """Least squares with an l2 penalty on the rows of all ranks.

    It minimizes the objective of scikit-learn's class of this name, ‖y − X coef − intercept‖² + alpha ‖coef‖², for one
    target. The other parameters and the attributes are those of `LogisticRegression`. Here `tol` is relative to the
    standard deviation of y, `coef_` has the shape (features,), and `intercept_` is a number.

    Args:
        alpha: The strength of the penalty. 0 gives ordinary least squares.
        copy_X: It has no effect. X is never changed.
        solver: It has no effect.
        positive: Only False is supported.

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
        copy_X: bool = True,
        tol: float = TOLERANCE,
        max_iter: int | None = None,
        random_state: Any = None,
        solver: str = "auto",
        positive: bool = False,
        standardize: bool = False,
        fewest_rows: int = FEWEST_ROWS,
        allow: str | Collection[str] = (),
        graph: Any = "ring",
        algorithm: str | dict[str, Any] = "lt-admm-cc",
        compressor: str | dict[str, Any] = COMPRESSOR,
        ranks: Any = None,
    ):
        self.alpha = alpha
        self.fit_intercept = fit_intercept
        self.copy_X = copy_X
        self.tol = tol
        self.max_iter = max_iter
        self.random_state = random_state
        self.solver = solver
        self.positive = positive
        self.standardize = standardize
        self.fewest_rows = fewest_rows
        self.allow = allow
        self.graph = graph
        self.algorithm = algorithm
        self.compressor = compressor
        self.ranks = ranks

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Fit the model to the rows of all ranks, as `LogisticRegression.fit` does. y has a number for each row."""
        with self._fitting() as fit:
            ranks = fit.ranks
            share, given = self._arguments(X, y, sample_weight, ranks)
            targets = pooling.on_each(ranks, lambda: samples.numbers(given.y, "y"))
            weights = given.weights
            if weights is None:
                weights = np.ones(len(targets))

            # The solution is linear in y, so the run may see it centered and scaled.
            total_weight = pooling.total(weights, ranks)
            mean = 0.0
            if self.fit_intercept:
                mean = pooling.total(weights * targets, ranks) / total_weight
            size = math.sqrt(pooling.total(weights * np.square(targets - mean), ranks) / total_weight) or 1.0
            rows = Rows(given.X, (targets - mean) / size, given.weights)
            solution = self._solve(fit, share, rows, "least-squares", float(self.alpha))
            self.coef_ = size * solution.coef[0]
            self.intercept_ = mean + size * float(solution.intercept[0])
        return self

    def _check_parameters(self) -> None:
        super()._check_parameters()
        if not isinstance(self.alpha, Real) or not 0 <= self.alpha < math.inf:
            raise EstimatorError(f"alpha = {self.alpha!r}: give a finite number, at least 0")
        self._require_booleans("positive")
        if self.positive:
            raise EstimatorError(
                "positive = True is not supported: leave it out, or use a configured run with problem.box = [0, inf]"
            )
        if self.solver not in SOLVERS:
            raise EstimatorError(unknown("solver", self.solver, SOLVERS))

    def predict(self, X: Any) -> Array:
        """Return the predicted number of each row."""
        return self._scores(X)
