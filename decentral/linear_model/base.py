"""What the estimators share: the configured run behind `fit`, and the scores of new rows."""

from __future__ import annotations

import copy
import math
import signal
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, fields
from numbers import Integral, Real
from typing import Any, Self

import numpy as np

from decentral import algorithms, logs
from decentral.data import duplicates, sparse
from decentral.data.data_frames import is_frame
from decentral.data.new_rows import encode
from decentral.errors import DecentralError, EstimatorError, RunWarning, listed
from decentral.experiment.from_python import configure
from decentral.experiment.graphs import topologies
from decentral.linear_model import pooling, samples
from decentral.linear_model.pooling import Share
from decentral.linear_model.scikit_learn import BaseEstimator, ConvergenceWarning, NotFittedError
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Outcome, run
from decentral.runner.models.linear_model import coefficients
from decentral.state import Array

AGENTS = 4
"""The size of a graph without one, such as "ring", in a single process."""
COMPRESSOR = "quantize:8"
TOLERANCE = 1e-7
MAX_ROUNDS = 10_000
GRADIENT = "grad_norm_sq_worst"
EQUIVALENTS = {
    "a number of rounds": 'choose a method that converges to the optimum, such as "lead"',
    "data.drop": "use X.drop(columns=…)",
    "data.categorical": 'give the column the dtype "category"',
    "data.missing": 'leave out these rows, or rename text such as "NA" or "?" with X.replace(…)',
}
"""What the user of an estimator does if an error message advises a configuration key."""


@dataclass(frozen=True)
class Solution:
    """The result of a run.

    Attributes:
        coef, intercept: As in `Coefficients`.
        gradient_norm: The largest norm of the objective's gradient at any agent's final model.
        warnings: Those of the run that concern the user's data.
    """

    coef: Array
    intercept: Array | float
    rounds: int
    has_converged: bool
    gradient_norm: float
    warnings: list[str]


class LinearEstimator(BaseEstimator):  # type: ignore[misc]
    """Base class of the estimators. A subclass sets the parameters, and calls `_solve` within `_fitting`."""

    fit_intercept: bool
    tol: float
    max_iter: int
    standardize: bool
    graph: Any
    algorithm: str | dict[str, Any]
    compressor: str | dict[str, Any]
    ranks: Any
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
        parameters = self.get_params(deep=False)
        ranks = parameters.pop("ranks")
        return type(self)(**copy.deepcopy(parameters), ranks=ranks)

    @contextmanager
    def _fitting(self) -> Iterator[Ranks]:
        """Forget the last fit, and yield the ranks once they are known to have the same parameters. COLLECTIVE."""
        for name in [name for name in vars(self) if name.endswith("_") and not name.startswith("_")]:
            delattr(self, name)
        with _as_estimator_error(), logs.listening(mute=True):
            ranks = Ranks.of(self.ranks)
            ranks.meet()
            parameters = {"the estimator": type(self).__name__} | self.get_params(deep=False)
            del parameters["ranks"]
            pooling.require_same_parameters(parameters, ranks)
            self._check_parameters()
            yield ranks

    def _check_parameters(self) -> None:
        for name in ("fit_intercept", "standardize"):
            if not isinstance(getattr(self, name), bool | np.bool_):
                raise EstimatorError(f"{name} = {getattr(self, name)!r}: give True or False")
        if not isinstance(self.tol, Real) or not 0 <= self.tol < math.inf:
            raise EstimatorError(f"tol = {self.tol!r}: give a finite number, at least 0")
        if not isinstance(self.max_iter, Integral) or self.max_iter < 1:
            raise EstimatorError(f"max_iter = {self.max_iter!r}: give a number of rounds, at least 1")
        if self.standardize and not self.fit_intercept:
            raise EstimatorError("standardize=True centers the columns, and so needs fit_intercept=True")

    def _share(self, X: Any, y: Any, ranks: Ranks) -> tuple[Share, Array]:
        """Check the arguments of `fit` on all ranks. COLLECTIVE."""
        names = ranks.together(lambda: samples.column_names(X))
        checked = ranks.together(lambda: samples.features(X))
        targets = ranks.together(lambda: samples.targets(y, checked.shape[0]))
        return pooling.share_of(checked, names, ranks), targets

    def _solve(self, share: Share, y: Array, problem: str, penalty: float, ranks: Ranks) -> Solution:
        """Minimize the sum of all ranks' losses plus penalty · ‖coef‖²/2, and set the common attributes. COLLECTIVE."""
        data = {"X": share.X, "y": y, "weighting": "samples", "regression": problem == "least-squares"}
        if self.fit_intercept:
            data["intercept"] = "free"
        if self.standardize:
            data["scale"] = "standard"
        if ranks.size > 1:
            data["per_rank"] = True
        with tempfile.TemporaryDirectory(prefix="decentral-fit-") as out:
            keys = {
                "data": data,
                "problem": {"name": problem, "l2": penalty / share.total_rows, "precondition": True},
                "graph": self._graph_table(share, ranks),
                "target": {GRADIENT: max(float(self.tol) ** 2, np.finfo(float).tiny)},
                "record": {"metrics": [GRADIENT], "final": "mean"},
                "rounds": "auto",
                "max_rounds": int(self.max_iter),
                "out": out,
            }
            experiment = ranks.together(lambda: configure(algorithm=self._algorithm_table(), **keys))
            outcome = run(experiment, ranks=ranks, try_remedies=False)
            _raise_if_interrupted(outcome)
            solution = Solution(**ranks.share(lambda: _read_solution(outcome)))

        self._inputs = share.inputs
        self.n_features_in_ = share.columns
        self.coef_names_ = np.array(share.feature_names, object)
        if share.names:
            self.feature_names_in_ = np.array(share.names, object)
        self.n_iter_ = np.array([solution.rounds], np.int32)
        self._warn(solution, share)
        return solution

    def _graph_table(self, share: Share, ranks: Ranks) -> Any:
        """Give a family of graphs without a size one agent for each rank, or `AGENTS`."""
        if share.total_rows < 2:
            raise EstimatorError("X has 1 sample, and a graph needs at least two agents with a sample each")
        if not isinstance(self.graph, str) or not topologies.family_of(self.graph):
            return self.graph
        agents = ranks.size
        if agents == 1:
            agents = min(AGENTS, share.total_rows)
        return f"{self.graph}:{agents}"

    def _algorithm_table(self) -> dict[str, Any]:
        """A method that sends whole vectors, such as NIDS, ignores the default compressor."""
        given = self.algorithm
        if not isinstance(given, dict):
            given = {"name": given}
        table: dict[str, Any] = {"name": "lt-admm-cc", "estimator": "saga"} | given
        keys = {field.name for field in fields(algorithms.load(str(table["name"])))}
        if "compressor" in keys or self.compressor != COMPRESSOR:
            table.setdefault("compressor", self.compressor)
        return table

    def _warn(self, solution: Solution, share: Share) -> None:
        for text in solution.warnings:
            warnings.warn(text, RunWarning, stacklevel=4)
        if solution.has_converged:
            return
        remedy = "Increase max_iter or tol"
        if sparse.is_sparse(share.X):
            remedy += ". Sparse columns are not preconditioned, so they should have similar magnitudes"
        warnings.warn(
            f"{type(self).__name__} has not converged after {solution.rounds} rounds: the gradient norm is "
            f"{solution.gradient_norm:.1e}, and tol = {self.tol:g}. {remedy}",
            ConvergenceWarning,
            stacklevel=4,
        )

    def _scores(self, X: Any) -> Array:
        """Return X @ coef_.T + intercept_ for rows in the form that `fit` got."""
        if not self.__sklearn_is_fitted__():
            raise NotFittedError(f"This {type(self).__name__} instance is not fitted yet: call fit first")
        with _as_estimator_error():
            X = self._with_fitted_columns(X)
            if self._inputs:
                if is_frame(X):
                    samples.features(X)  # Refuses missing values, as `fit` does.
                X = encode(X, self._inputs)
            X = samples.features(X)
        if is_frame(X):
            raise EstimatorError("X has text or categories, and the model was fitted to numbers: give the same dtypes")
        if X.shape[1] != self.coef_.shape[-1]:
            raise EstimatorError(
                f"X has {X.shape[1]} features, but {type(self).__name__} is expecting {self.n_features_in_} features as input"
            )
        scores: Array = X @ self.coef_.T + self.intercept_
        return scores

    def _with_fitted_columns(self, X: Any) -> Any:
        """Select the columns of a frame by name, if the model has names."""
        fitted = list(getattr(self, "feature_names_in_", ()))
        names = samples.column_names(X)
        if not fitted or not names:
            return X
        if missing := [name for name in fitted if name not in names]:
            raise EstimatorError(f"X lacks the columns {listed(missing)}, which the model was fitted to")
        return X[fitted]


@contextmanager
def _as_estimator_error() -> Iterator[None]:
    """Users of scikit-learn catch ValueError."""
    try:
        yield
    except EstimatorError:
        raise
    except DecentralError as error:
        message = str(error)
        for key, equivalent in EQUIVALENTS.items():
            if key in str(error):
                message += f". In place of {key}, {equivalent}"
        raise EstimatorError(message) from None


def _raise_if_interrupted(outcome: Outcome) -> None:
    """The run has caught the signal, to end on all ranks together."""
    if outcome.signal == signal.SIGINT:
        raise KeyboardInterrupt
    if outcome.signal:
        raise SystemExit(outcome.exit_status)


def _read_solution(outcome: Outcome) -> dict[str, Any]:
    """Return the fields of a `Solution`, on rank 0."""
    if outcome.status not in ("target", "finished"):
        raise EstimatorError(f"the fit has {outcome.status}: {outcome.why}")
    model = coefficients(outcome)
    record = outcome.run_record
    solution = Solution(
        coef=model.coef,
        intercept=model.intercept,
        rounds=outcome.rounds,
        has_converged=outcome.status == "target",
        gradient_norm=math.sqrt(outcome.row[GRADIENT]),
        warnings=[str(text) for text in record.warnings if duplicates.SAME_DATA in text],
    )
    return vars(solution)
