"""Logistic and softmax regression with the interface of scikit-learn."""

import math
from collections.abc import Collection, Mapping
from numbers import Real
from typing import Any, Final, Literal, Self

import numpy as np

from decentral.data.sites import FEWEST_ROWS
from decentral.errors import EstimatorError, unknown
from decentral.linear_model import pooling, samples, sizes
from decentral.linear_model.base import COMPRESSOR, MAX_ROUNDS, TOLERANCE, Fit, LinearEstimator
from decentral.linear_model.classes import weighted_classes
from decentral.linear_model.pooling import Share
from decentral.linear_model.rows import Rows
from decentral.linear_model.scikit_learn import ClassifierMixin
from decentral.state import Array

SOLVERS = ("auto", "lbfgs", "newton-cd", "newton-cd-gram", "newton-cg", "newton-cholesky", "sag", "saga")
DEPRECATED: Final = "deprecated"
"""scikit-learn's default of a parameter that it will remove."""
IMPOSSIBLE = -40.0
"""The score of a class without weight. Its probability is then below the rounding error of the others."""


class LogisticRegression(ClassifierMixin, LinearEstimator):  # type: ignore[misc]
    """Logistic regression with an l2 penalty on the rows of all ranks, multinomial for more than two classes.

    It minimizes the objective of scikit-learn's class of this name, Σ weight · loss + alpha ‖coef‖²/2, where the sum runs over the
    rows of all ranks. Under MPI, all of `ranks` call `fit` with their own rows, and each gets the same model. If all
    pass the same rows, they divide them. The other methods, such as `score`, do not communicate.
    In a single process, the rows are divided among the agents of `graph`.

    It takes the parameters of scikit-learn 1.10, and their defaults except for `tol` and `max_iter`, which measure other things here.

    Args:
        alpha: The strength of the penalty. 0 gives no penalty.
        C: The inverse of `alpha`, which scikit-learn 1.10 has deprecated. Give only one of the two.
        l1_ratio: Only 0 and None are supported.
        dual: Only False is supported.
        fit_intercept: Whether to fit an intercept, which is not penalized.
        intercept_scaling: It has no effect, because the intercept is not penalized.
        class_weight: A dictionary with a factor on the loss of each class, or "balanced" for factors that give all
            classes the same total weight on the rows of all ranks. They multiply `sample_weight`.
        tol: The gradient norm of the mean loss at which the fit stops. It is measured in preconditioned coordinates,
            so it does not depend on the units of the columns. Newton steps then estimate the relative error of `coef_` and
            of the rows' scores, and go on until it is below the larger of 0.05 % and 5,000 `tol`.
        max_iter: The largest number of rounds and Newton steps; None stands for 10,000. Gossip leaves the last 100,
            and at most half, to Newton steps. A fit that has not converged gives a `ConvergenceWarning`.
        random_state: The seed of the minibatches and of the compressor, which rank 0 gives. None stands for 0.
        solver: It has no effect. "liblinear" is refused, because its optimum is another.
        verbose: It has no effect.
        warm_start: Whether `algorithm="newton"` starts from the last fit on rank 0, if that has the same classes and number
            of features, and a smaller gradient than zero has. Other algorithms always start from zero.
        standardize: Whether the penalty applies to columns with mean 0 and variance 1 on the rows of all ranks.
            Use it in place of a `StandardScaler`, which would scale each rank by its own rows.
            Weights do not enter these statistics. `coef_` is in the units of the original columns in either case.
        fewest_rows: On several ranks, a rank with fewer rows is refused, because its sums would reveal them.
            Rows with the weight 0 do not count.
        allow: What the ranks may do although it is usually a mistake, as one name or a list. With "own_preprocessing",
            each rank may fit its own steps or center its own columns. With "shared_rows", the ranks' rows may overlap.
        graph: Any graph that `configure` accepts. A family without a size gets one agent for each rank, or four
            agents in a single process. An object, unlike a name or a file, needs a writable temporary folder.
        algorithm: The name or the table of a method that converges to the optimum. The gradient estimator is
            SAGA unless the table names another. "newton" takes Newton-CG steps with an all-reduce for each pass over
            the rows. `graph`, `compressor` and `random_state` then have no effect.
        compressor: The compressor of the messages.
        ranks: An mpi4py communicator whose ranks fit the model. By default, all ranks that the launcher started.
            A pickled or copied model lacks it, and needs `set_params(ranks=…)` before a new fit.

    Attributes:
        classes_: The labels that occur on any rank, sorted. They include those whose rows have the weight 0.
        coef_: The coefficients, of shape (1, features) for two classes, and otherwise (classes, features).
            A text or category column of a frame has a feature for each of its values.
        coef_names_: The name of each feature, such as "age" or "ward=east".
        intercept_: The intercept of each row of `coef_`.
        n_iter_: The number of rounds and Newton steps, in an array of shape (1,).
        n_features_in_: The number of columns of X.
        feature_names_in_: Their names, if X was a frame.

    Examples:
        >>> import pandas as pd
        >>> from decentral.linear_model import LogisticRegression
        >>> X = pd.DataFrame({"income": [21e3, 34e3, 48e3, 52e3, 67e3, 90e3], "ward": ["east", "west"] * 3})
        >>> model = LogisticRegression().fit(X, ["no", "no", "yes", "no", "yes", "yes"])
        >>> model.coef_names_.tolist(), model.predict(X[-1:]).tolist()
        (['income', 'ward=east', 'ward=west'], ['yes'])
    """

    classes_: Array

    def __init__(
        self,
        *,
        alpha: float = 1.0,
        C: float | Literal["deprecated"] = DEPRECATED,
        l1_ratio: float | None = 0.0,
        dual: bool | Literal["deprecated"] = DEPRECATED,
        fit_intercept: bool = True,
        intercept_scaling: float | Literal["deprecated"] = DEPRECATED,
        class_weight: Mapping[Any, float] | str | None = None,
        tol: float = TOLERANCE,
        max_iter: int | None = MAX_ROUNDS,
        random_state: Any = None,
        solver: str = "auto",
        verbose: int = 0,
        warm_start: bool = False,
        standardize: bool = False,
        fewest_rows: int = FEWEST_ROWS,
        allow: str | Collection[str] = (),
        graph: Any = "ring",
        algorithm: str | dict[str, Any] = "lt-admm-cc",
        compressor: str | dict[str, Any] = COMPRESSOR,
        ranks: Any = None,
    ):
        self.alpha = alpha
        self.C = C
        self.l1_ratio = l1_ratio
        self.dual = dual
        self.fit_intercept = fit_intercept
        self.intercept_scaling = intercept_scaling
        self.class_weight = class_weight
        self.tol = tol
        self.max_iter = max_iter
        self.random_state = random_state
        self.solver = solver
        self.verbose = verbose
        self.warm_start = warm_start
        self.standardize = standardize
        self.fewest_rows = fewest_rows
        self.allow = allow
        self.graph = graph
        self.algorithm = algorithm
        self.compressor = compressor
        self.ranks = ranks

    def __setstate__(self, state: dict[str, Any]) -> None:
        """A pickled model may have None for the default of `C`."""
        super().__setstate__(state)
        if self.C is None:
            self.C = DEPRECATED

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Self:
        """Fit the model to the rows of all ranks. Under MPI, all of `ranks` must call this.

        Args:
            X: This rank's rows: an array, a SciPy sparse matrix, or a frame of pandas, polars or pyarrow.
                A frame may have text and categories, and its columns are matched by name.
            y: Their labels. A rank may lack some classes.
            sample_weight: A factor on the loss of each row. A row with the weight 0 is left out.

        Raises:
            ValueError: If the parameters or the data of any rank cannot be used, or the ranks differ in their
                parameters or columns. All ranks raise the same error.
        """
        last_classes, last_model = self._last_fit()
        with self._fitting() as fit:
            ranks = fit.ranks
            share, given = self._arguments(X, y, sample_weight, ranks)
            labels = pooling.on_each(ranks, lambda: samples.labels(given.y))
            classes, totals, rows = weighted_classes(Rows(given.X, labels, given.weights), self.class_weight, ranks)
            self._require_enough_rows(rows, ranks)
            if len(classes) > 2:
                sizes.require_room(rows.X.shape, len(classes), ranks)
            is_fitted = (totals > 0) | (not self.fit_intercept)
            start = None
            if self.warm_start:
                suits = last_classes == classes.tolist() and last_model.shape[1] == rows.X.shape[1] + 1
                start = ranks.share(lambda: last_model[is_fitted] if suits else None)
            coef, intercept = self._fit_classes(fit, share, rows, is_fitted, start)
            self.classes_ = classes
            if len(classes) == 2:
                self.coef_ = np.diff(coef, axis=0)
                self.intercept_ = np.diff(intercept)
            else:  # A common shift of all classes changes no probability, and the optimum has none.
                self.coef_ = coef
                self.intercept_ = intercept - intercept.mean()
        return self

    def _last_fit(self) -> tuple[list[Any], Array]:
        """Return the classes of the fitted model, if any, and for each a row with its coefficients and its intercept."""
        if not self.__sklearn_is_fitted__():
            return [], np.zeros((0, 0))
        model = np.column_stack((self.coef_, self.intercept_))
        if len(self.classes_) == 2:
            model = np.vstack((np.zeros_like(model), model))
        return self.classes_.tolist(), model

    def _fit_classes(
        self, fit: Fit, share: Share, rows: Rows, is_fitted: Array, start: Array | None
    ) -> tuple[Array, Array]:
        """Return the coefficients and the intercept of each class. COLLECTIVE.

        The intercept of a class without weight has no finite optimum, so the run sees only the other classes.
        `start` has a row for each of these.
        """
        coef = np.zeros((len(is_fitted), rows.X.shape[1]))
        intercept = np.where(is_fitted, 0.0, IMPOSSIBLE)
        count = np.count_nonzero(is_fitted)
        if count == 1:
            self._set_attributes(share, rounds=0)
            return coef, intercept
        renumbered = np.maximum(np.cumsum(is_fitted) - 1, 0)
        rows = Rows(rows.X, renumbered[rows.y], rows.weights)
        penalty = float(self.alpha) if _is_default(self.C) else 1 / float(self.C)
        if start is not None:
            start = start - start.mean(axis=0) if count > 2 else np.diff(start, axis=0)
        if count > 2:
            solution = self._solve(fit, share, rows, "softmax", penalty, start)
            coef[is_fitted] = solution.coef - solution.coef.mean(axis=0)
            intercept[is_fitted] = solution.intercept - np.mean(solution.intercept)
            return coef, intercept
        if len(is_fitted) > 2:  # The multinomial model penalizes the two halves of the log-odds.
            penalty /= 2
        solution = self._solve(fit, share, rows, "logistic", penalty, start)
        halves = np.array([-0.5, 0.5])
        coef[is_fitted] = halves[:, None] * solution.coef
        intercept[is_fitted] = halves * solution.intercept
        return coef, intercept

    def _check_parameters(self) -> None:
        super()._check_parameters()
        if not isinstance(self.alpha, Real) or not 0 <= self.alpha < math.inf:
            raise EstimatorError(f"alpha = {self.alpha!r}: give a finite number, at least 0")
        if not _is_default(self.C):
            if not isinstance(self.C, Real) or not self.C > 0:
                raise EstimatorError(f"C = {self.C!r}: give a positive number, or numpy.inf for no penalty")
            if self.alpha != 1:
                raise EstimatorError(
                    f"alpha = {self.alpha!r} and C = {self.C!r} both set the penalty: "
                    'give only alpha, with C="deprecated"'
                )
        self._require_booleans("warm_start")
        if not _is_default(self.dual):
            self._require_booleans("dual")
            if self.dual:
                raise EstimatorError(
                    "dual = True is not supported, because the fit solves the primal problem: leave it out"
                )
        scaling = self.intercept_scaling
        if not _is_default(scaling) and not (isinstance(scaling, Real) and scaling > 0):
            raise EstimatorError(f"intercept_scaling = {scaling!r}: give a positive number, or leave it out")
        if self.l1_ratio not in (0, None):
            raise EstimatorError(f"l1_ratio = {self.l1_ratio!r} is not supported, because the penalty is l2: give 0")
        if self.solver == "liblinear":
            raise EstimatorError(
                'solver = "liblinear" penalizes the intercept, and so has another optimum: leave it out'
            )
        if self.solver not in SOLVERS:
            raise EstimatorError(unknown("solver", self.solver, SOLVERS))

    def decision_function(self, X: Any) -> Array:
        """Return the score of each class, shape (rows, classes), or for two classes the log-odds of the second, shape (rows,)."""
        scores = self._scores(X)
        if len(self.classes_) == 2:
            return scores[:, 0]
        return scores

    def predict(self, X: Any) -> Array:
        """Return the most probable class of each row."""
        most_probable = self._logits(X).argmax(axis=1)
        labels: Array = self.classes_[most_probable]
        return labels

    def predict_proba(self, X: Any) -> Array:
        """Return the probabilities, shape (rows, classes), with the columns in the order of `classes_`."""
        return np.exp(self.predict_log_proba(X))

    def predict_log_proba(self, X: Any) -> Array:
        """Return the logarithms of the probabilities."""
        logits = self._logits(X)
        logarithms: Array = logits - np.logaddexp.reduce(logits, axis=1, keepdims=True)
        return logarithms

    def _logits(self, X: Any) -> Array:
        scores = self._scores(X)
        if len(self.classes_) == 2:
            return np.column_stack((np.zeros(len(scores)), scores))
        return scores


def _is_default(value: object) -> bool:
    return isinstance(value, str) and value == DEPRECATED
