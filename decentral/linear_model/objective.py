"""The objective of a fit. It reads the rows in place, and converts vectors to the coordinates of a preconditioned run."""

from functools import cache
from typing import Any

import numpy as np

from decentral.data import agreement, lazy, scratch, sparse
from decentral.data.dataset import with_ones
from decentral.experiment import Experiment
from decentral.experiment.from_python import configure
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import preconditioning
from decentral.problems.linear_models import LeastSquares, Logistic
from decentral.problems.linear_objective import Block, InOriginalCoordinates, Sums
from decentral.problems.softmax import Softmax
from decentral.problems.sparse_coordinates import AnyCoordinates, SparseCoordinates

CHEAP_ROTATION = 1024
"""More columns are decorrelated only if there are as many rows. Else that costs more than the Newton steps it saves."""
FAR = 1e9
"""Beside a value that is this many times the usual ones of its column, their squares are lost in rounding."""


class Objective(InOriginalCoordinates):
    """The objective for `keys` of `configure`, with models in the original coordinates. Its constructor is COLLECTIVE."""

    def __init__(self, rows: Rows, keys: dict[str, Any], ranks: Ranks, pooled_rows: int):
        has_intercept = bool(keys["data"]["intercept"])
        with scratch.in_memory():
            coordinates = _coordinates(rows, keys, ranks, most_rotated=max(CHEAP_ROTATION, pooled_rows))
        problem = _empty_problem(keys["problem"]["name"])
        y = rows.y
        if problem.targets == "signs":
            y = 2.0 * y - 1
        sums = Sums(problem, Block(rows.X, y, rows.weights), has_intercept, ranks)
        super().__init__(sums, coordinates, float(keys["problem"]["l2"]), has_intercept)
        self.may_lack_direction = False
        """Whether far values in one row may have made columns look collinear. Only a curved loss would reveal that."""
        if not sums.is_curved and coordinates.directions < coordinates.features:
            self.may_lack_direction = any(ranks.all_gather(_has_far_value(rows.X, coordinates)))


def _has_far_value(X: Any, coordinates: AnyCoordinates) -> bool:
    if isinstance(coordinates, SparseCoordinates):
        X = X[:, coordinates.heavy[coordinates.heavy < X.shape[1]]].toarray()
    magnitudes = (np.abs(column[column != 0]) for column in X.T)
    return any(len(column) and column.max() > FAR * np.median(column) for column in magnitudes)


def _empty_problem(name: str) -> Any:
    """Return a problem without agents, which has the loss. One with the rows might copy them."""
    kinds = {kind.name: kind for kind in (LeastSquares, Logistic, Softmax)}
    return kinds[name](np.zeros((0, 1)), np.zeros(0), np.zeros(1, np.int64))


class QuickRows(preconditioning.Rows):
    """Rows whose moments take one pass. Unlike those of a configured run, their bits depend on the blocks."""

    def moments(self) -> agreement.Summary:
        origin = self.X[0 if self.weights is None else int(self.weights.argmax())]
        sums = np.zeros(len(origin))
        squares = np.zeros(len(origin))
        for block, roots in self.blocks():
            deviations = block - origin  # They are exactly 0 in a constant column.
            weights = np.square(roots[:, 0])
            sums += weights @ deviations
            squares += weights @ np.square(deviations, out=deviations)
        shift = sums / (self.total_weight or 1)
        return {"rows": self.total_weight, "mean": origin + shift, "squares": (squares - sums * shift).clip(min=0)}


def _coordinates(rows: Rows, keys: dict[str, Any], ranks: Ranks, most_rotated: int) -> AnyCoordinates:
    """Return the coordinates of a run on these rows. They depend on neither its graph nor its method. COLLECTIVE."""
    data = keys["data"]
    experiment = _any_experiment(keys["problem"]["name"], data["regression"], data["intercept"])
    l2 = float(keys["problem"]["l2"])
    X = rows.X
    if data["intercept"] and sparse.is_sparse(X):
        X = sparse.with_ones(X)
    elif data["intercept"]:
        X = with_ones(lazy.of_array(X))
    own = QuickRows(X, rows.weights, data["fewest_rows"])
    with np.errstate(over="ignore", invalid="ignore"):
        return preconditioning.coordinates_of(experiment, l2, {ranks.rank: own}, ranks, most_rotated=most_rotated)


@cache
def _any_experiment(problem: str, regression: bool, intercept: bool) -> Experiment:
    """Return an experiment with this kind of model on arrays. Coordinates do not depend on its rows."""
    data = {"X": np.zeros((1, 1)), "y": np.zeros(1), "per_rank": True, "regression": regression, "intercept": intercept}
    return configure(data=data, problem=problem, graph="path:2", algorithm="nids")
