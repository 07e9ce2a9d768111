"""What the estimators share: their parameters, the course of `fit`, and the scores of new rows."""

import copy
import inspect
import math
import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from numbers import Integral, Real
from typing import Any, Self

import numpy as np

from decentral import algorithms, logs
from decentral.data import agreement, typed_columns
from decentral.errors import EstimatorError, RunWarning, counted, nearest, unknown
from decentral.experiment.graphs import topologies
from decentral.linear_model import (
    callers,
    centering,
    communicators,
    copies,
    frames,
    messages,
    overlap,
    own_range,
    pooling,
    samples,
    sizes,
    solver,
)
from decentral.linear_model.objective import Objective
from decentral.linear_model.pooling import Share, on_each
from decentral.linear_model.rows import Rows
from decentral.linear_model.scikit_learn import BaseEstimator, ConvergenceWarning, NotFittedError
from decentral.linear_model.solver import Solution
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

AGENTS = 4
"""The size of a graph without one, such as "ring", in a single process."""
COMPRESSOR = "quantize:8"
TOLERANCE = 1e-7
NEWTON = "newton"
MAX_ROUNDS = 10_000
MAY_DIFFER = ("ranks", "random_state", "solver", "verbose", "copy_X")
"""The parameters in which the ranks need not agree."""
ALLOWANCES = (callers.OWN_PREPROCESSING, overlap.SHARED_ROWS)


@dataclass
class Fit:
    """A call of `fit` on one rank.

    Attributes:
        shortfall: Why the result has not converged, or "".
    """

    ranks: Ranks
    shortfall: str = ""


class LinearEstimator(BaseEstimator):  # type: ignore[misc]
    """Base class of the estimators. A subclass sets the parameters, and calls `_solve` within `_fitting`."""

    fit_intercept: bool
    tol: float
    max_iter: int | None
    standardize: bool
    fewest_rows: int
    allow: str | Collection[str]
    graph: Any
    algorithm: str | dict[str, Any]
    compressor: str | dict[str, Any]
    ranks: Any
    random_state: Any
    coef_: Array
    intercept_: Array | float

    def __sklearn_tags__(self) -> Any:
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        return tags

    def __sklearn_is_fitted__(self) -> bool:
        return hasattr(self, "coef_")

    def __sklearn_clone__(self) -> Self:
        """A communicator cannot be copied, so the clone shares it."""
        clone: Self = BaseEstimator.__sklearn_clone__(copy.copy(self))
        clone.ranks = self.ranks
        return clone

    def __getstate__(self) -> dict[str, Any]:
        state: dict[str, Any] = super().__getstate__()
        return state | {"ranks": communicators.without_communicator(self.ranks)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """A model of an earlier release gets the defaults of the later parameters."""
        defaults = {name: one.default for name, one in inspect.signature(type(self)).parameters.items()}
        known = {name: value for name, value in defaults.items() if value is not inspect.Parameter.empty}
        super().__setstate__(known | state)

    @contextmanager
    def _fitting(self) -> Iterator[Fit]:
        """Forget the last fit, and check that the ranks have the same parameters. Warn at the end. COLLECTIVE."""
        for name in [name for name in vars(self) if name.endswith("_") and not name.startswith("_")]:
            delattr(self, name)
        with (
            communicators.reserved(self.ranks),
            messages.as_estimator_error(),
            logs.listening(mute=True),
            logs.collecting_warnings() as logged,
        ):
            ranks = communicators.ranks_of(self.ranks)
            ranks.meet()
            parameters = {"the estimator": type(self).__name__} | self.get_params(deep=False)
            pooling.require_same_parameters(
                {key: parameters[key] for key in parameters if key not in MAY_DIFFER}, ranks
            )
            on_each(ranks, self._check_parameters)
            fit = Fit(ranks)
            yield fit
            texts = ranks.share(lambda: messages.relevant(logged))
        for text in texts:
            warnings.warn(text, RunWarning, stacklevel=4)
        if fit.shortfall:
            warnings.warn(f"{type(self).__name__} has not converged {fit.shortfall}", ConvergenceWarning, stacklevel=4)

    def _check_parameters(self) -> None:
        self._allowed()
        self._require_booleans("fit_intercept", "standardize")
        if not isinstance(self.tol, Real) or not 0 <= self.tol < math.inf:
            raise EstimatorError(f"tol = {self.tol!r}: give a finite number, at least 0")
        if self.max_iter is not None and (not isinstance(self.max_iter, Integral) or self.max_iter < 1):
            raise EstimatorError(f"max_iter = {self.max_iter!r}: give a number of rounds, at least 1, or None")
        if not isinstance(self.fewest_rows, Integral) or self.fewest_rows < 1:
            raise EstimatorError(f"fewest_rows = {self.fewest_rows!r}: give a whole number, at least 1")
        if self.standardize and not self.fit_intercept:
            raise EstimatorError("standardize=True centers the columns, and so needs fit_intercept=True")
        is_seed = isinstance(self.random_state, Integral) and 0 <= self.random_state < 2**32
        if not (is_seed or self.random_state is None or isinstance(self.random_state, np.random.RandomState)):
            raise EstimatorError(
                f"random_state = {self.random_state!r}: give an integer from 0 to 2**32 - 1, a RandomState, or None"
            )

    def _require_booleans(self, *names: str) -> None:
        for name in names:
            if not isinstance(getattr(self, name), bool | np.bool_):
                raise EstimatorError(f"{name} = {getattr(self, name)!r}: give True or False")

    def _allowed(self) -> list[str]:
        given = list(self.allow) if isinstance(self.allow, list | tuple | set) else [self.allow]
        for one in given:
            if one not in ALLOWANCES:
                raise EstimatorError(unknown("allow", one, ALLOWANCES))
        return [str(one) for one in given]

    def _arguments(self, X: Any, y: Any, sample_weight: Any, ranks: Ranks) -> tuple[Share, Rows]:
        """Check the arguments of `fit` on all ranks. COLLECTIVE."""
        if callers.OWN_PREPROCESSING not in self._allowed():
            callers.require_same_choices((X, y), ranks)
        table = on_each(ranks, lambda: frames.table_of(X))
        sizes.require_room(table.shape, 1, ranks)
        count = table.shape[0]
        targets = on_each(ranks, lambda: samples.targets(y, count))
        weights = on_each(ranks, lambda: samples.weights(sample_weight, count))
        self._require_enough_rows(Rows(table, targets, weights), ranks)
        if any(ranks.all_gather(weights is not None)):
            if weights is None:
                weights = np.ones(count)
            if not pooling.total(weights, ranks) > 0:
                raise EstimatorError("sample_weight is zero in all rows: give some a positive weight")
        share = pooling.share_of(table, ranks)
        return share, Rows(share.X, targets, weights)

    def _require_enough_rows(self, rows: Rows, ranks: Ranks) -> None:
        """Refuse a rank whose sums would reveal its rows. COLLECTIVE."""

        def check() -> None:
            count = rows.count or len(rows.y)
            if count < self.fewest_rows:
                raise EstimatorError(
                    f"X has {counted(count, 'row')} with a weight above 0, and fewest_rows = {self.fewest_rows}: the sums "
                    f"that this rank sends would reveal them. Give it more rows, or set fewest_rows={count}"
                )

        if ranks.size > 1:
            on_each(ranks, check)

    def _solve(
        self, fit: Fit, share: Share, rows: Rows, problem: str, penalty: float, start: Array | None = None
    ) -> Solution:
        """Minimize all ranks' weighted losses plus penalty · ‖coef‖²/2, and set the common attributes. COLLECTIVE.

        `start` is a warm start for Newton's method, with the coefficients and then the intercept of each output.
        """
        ranks = fit.ranks
        given = rows
        rows = rows.without_zero_weights(keep_labels=not self.fit_intercept and problem != "least-squares")
        fewest_rows = int(self.fewest_rows) if ranks.size > 1 else 1
        if part := copies.part_of_common_table(rows, ranks):
            rows, fewest_rows = part, 1  # Every rank knows these rows.
        elif ranks.size > 1:
            self._refuse_script_for_one_process(given, share, ranks)
        count = sum(ranks.all_gather(rows.count))
        total_weight: float = count
        if rows.weights is not None:
            total_weight = pooling.total(rows.weights, ranks)
        data: dict[str, Any] = {"regression": problem == "least-squares", "intercept": bool(self.fit_intercept)}
        data["fewest_rows"] = fewest_rows
        deviations: Array | float = 1.0
        if self.standardize:
            rows, deviations = _scaled(rows, ranks)
        keys: dict[str, Any] = {
            "data": data,
            "problem": {"name": problem, "l2": penalty / total_weight, "precondition": True},
        }
        objective = Objective(rows, keys, ranks, count)
        goal = solver.goal_of(float(self.tol), int(self.max_iter or MAX_ROUNDS))
        if self.algorithm in (NEWTON, {"name": NEWTON}):
            outputs = 1
            if problem == "softmax":
                outputs += max(ranks.all_gather(int(rows.y.max())))
            if start is not None:
                start = np.column_stack((start[:, :-1] * deviations, start[:, -1]))[:, : objective.coordinates.features]
            solution = solver.by_newton(objective, goal, outputs, start)
        else:
            keys["algorithm"] = on_each(ranks, self._algorithm_table)
            keys["graph"] = self._graph_table(len(rows.y), ranks)
            keys["extrapolate"] = "auto"
            keys["seed"] = ranks.share(self._seed)
            solution = solver.by_gossip(objective, goal, rows, keys, is_wide=rows.X.shape[1] >= count)
        solution = replace(solution, coef=solution.coef / deviations)

        self._set_attributes(share, solution.rounds)
        if solution.shortfall:
            fit.shortfall = f"after {solution.rounds} rounds: {solution.shortfall}"
        return solution

    def _refuse_script_for_one_process(self, rows: Rows, share: Share, ranks: Ranks) -> None:
        """Refuse rows that show a split or a scaler of each rank's own. COLLECTIVE."""
        if overlap.SHARED_ROWS not in self._allowed():
            overlap.refuse_shared_rows(rows, ranks)
        if callers.OWN_PREPROCESSING not in self._allowed():
            centering.refuse_own_centering(rows.X, share.feature_names, ranks)
            own_range.refuse_own_range(rows.X, share.feature_names, ranks)

    def _set_attributes(self, share: Share, rounds: int) -> None:
        self._inputs = share.inputs
        self.n_features_in_ = share.columns
        self.coef_names_ = np.array(share.feature_names, object)
        if share.names:
            self.feature_names_in_ = np.array(share.names, object)
        self.n_iter_ = np.array([rounds], np.int32)

    def _seed(self) -> int:
        if isinstance(self.random_state, np.random.RandomState):
            return int(self.random_state.randint(2**31))
        return int(self.random_state or 0)

    def _graph_table(self, rows: int, ranks: Ranks) -> Any:
        """Give a family of graphs without a size one agent for each rank, or `AGENTS`."""
        if rows < 2 and ranks.size == 1:
            raise EstimatorError("X has 1 sample, and a graph needs at least two agents with a sample each")
        if not isinstance(self.graph, str) or not topologies.family_of(self.graph):
            return self.graph
        agents = ranks.size
        if agents == 1:
            agents = min(AGENTS, rows)
        return f"{self.graph}:{agents}"

    def _algorithm_table(self) -> dict[str, Any]:
        """A method that sends whole vectors, such as NIDS, ignores the default compressor."""
        given = self.algorithm
        if not isinstance(given, dict):
            given = {"name": given}
        table: dict[str, Any] = {"name": "lt-admm-cc", "estimator": "saga"} | given
        name = str(table["name"])
        if ":" not in name and nearest(name, [NEWTON]):  # With a colon, it names a user's class.
            raise EstimatorError(f'algorithm = {self.algorithm!r}: for Newton\'s method, give "{NEWTON}"')
        keys = {field.name for field in fields(algorithms.load(name))}
        if "compressor" in keys or self.compressor != COMPRESSOR:
            table.setdefault("compressor", self.compressor)
        return table

    def _scores(self, X: Any) -> Array:
        """Return X @ coef_.T + intercept_ for rows in the form that `fit` got."""
        if not self.__sklearn_is_fitted__():
            raise NotFittedError(f"This {type(self).__name__} instance is not fitted yet: call fit first")
        with messages.as_estimator_error():
            features = self._features(X)
        scores: Array = features @ self.coef_.T + self.intercept_
        return scores

    def _features(self, X: Any) -> Any:
        """The columns of a frame are selected by name, if the model has names."""
        if self._inputs and not typed_columns.is_frame(X):
            table = frames.table_of_cells(X)
        else:
            table = frames.table_of(X, wanted=list(getattr(self, "feature_names_in_", ())))
        if table.shape[1] != self.n_features_in_:
            raise EstimatorError(
                f"X has {table.shape[1]} features, but {type(self).__name__} is expecting {self.n_features_in_} features as input"
            )
        if self._inputs:
            return frames.encoded(table, self._inputs)
        if table.matrix is None:
            raise EstimatorError("X has text or categories, and the model was fitted to numbers: give the same dtypes")
        return table.matrix


def _scaled(rows: Rows, ranks: Ranks) -> tuple[Rows, Array]:
    """Return the rows divided by the standard deviations of all rows that count, and these. COLLECTIVE.

    The intercept is free, so centering would not change the model.
    """
    X = pooling.as_dense(rows.X, ranks, "standardize=True needs it")
    own = {}
    if rows.count:
        own = {"rows": rows.count} | agreement.moments(X, "standard")
    _, deviations = agreement.scaling([moments for moments in ranks.all_gather(own) if moments], "standard")
    assert deviations is not None
    return Rows(X / deviations, rows.y, rows.weights), deviations
