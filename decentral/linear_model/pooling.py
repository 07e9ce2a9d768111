"""What the ranks of a fit must agree on: the parameters, the columns, the classes, and how the rows are stored."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from numbers import Real
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import agreement, encoder, limits, names, sparse
from decentral.errors import DataError, DecentralError, EstimatorError
from decentral.linear_model import frames
from decentral.linear_model.frames import Table
from decentral.neighborhood.ranks import Ranks
from decentral.problems.coordinates import MOST_ROTATED
from decentral.state import Array

log = logs.Logger(__name__)
MOST_DENSE_ENTRIES = 1 << 25
"""Sparse samples with few features are made dense up to this size on each rank, because only dense ones are rotated whole."""
SAME_CHOICE = (
    "GridSearchCV scores only this rank's rows. To choose on all ranks together, give it "
    'refit=lambda results: MPI.COMM_WORLD.allreduce(len(y) * results["mean_test_score"]).argmax()'
)


@dataclass(frozen=True)
class Share:
    """The samples of this rank, in the form that all ranks have.

    Attributes:
        X: The features, as an array or a sparse matrix.
        columns: The number of columns that the user gave.
        names: Their names, or [].
        inputs: If some have text or categories, how each was encoded, as in `Dataset.inputs`.
        feature_names: The name of each column of X.
    """

    X: Any
    columns: int
    names: list[str]
    inputs: tuple[dict[str, Any], ...]
    feature_names: list[str]


def on_each[T](ranks: Ranks, function: Callable[[], T]) -> T:
    """Like `Ranks.together`, for any exception. A script may catch it, as `GridSearchCV` does, and go on. COLLECTIVE."""

    def guarded() -> T:
        try:
            return function()
        except DecentralError:
            raise
        except Exception as error:
            if ranks.size == 1:
                raise
            raise EstimatorError(f"{type(error).__name__}: {error}") from error

    return ranks.together(guarded)


def total(values: Array, ranks: Ranks) -> float:
    """Return the sum of the values of all ranks. COLLECTIVE."""
    return float(sum(ranks.all_gather(float(values.sum()))))


def require_same_parameters(parameters: Mapping[str, Any], ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks unless they fit the same model. COLLECTIVE."""
    of_ranks = ranks.all_gather({name: _described(value) for name, value in parameters.items()})
    for rank, other in enumerate(of_ranks):
        for name, first in of_ranks[0].items():
            if other.get(name) == first:
                continue
            message = (
                f"{name} is {first} on rank 0 and {other.get(name)} on rank {rank}: all ranks must fit the same model"
            )
            if name in ("C", "alpha"):
                message += f". {SAME_CHOICE}"
            raise EstimatorError(message)


def _described(value: Any) -> str:
    """Objects such as graphs are compared by the run, since their text may be an address."""
    if isinstance(value, bool | np.bool_):
        return str(value)
    if isinstance(value, Real):
        return repr(float(value)).removesuffix(".0")
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, Mapping):
        return "{" + ", ".join(sorted(f"{_described(key)}: {_described(one)}" for key, one in value.items())) + "}"
    if isinstance(value, list | tuple | set) and all(isinstance(one, str) for one in value):
        return "[" + ", ".join(sorted(map(_described, value))) + "]"
    if value is None:
        return "None"
    return f"a {type(value).__name__}"


def share_of(table: Table, ranks: Ranks) -> Share:
    """Bring a table into the columns of rank 0, and into a common form. A rank is a site of data/agreement.py. COLLECTIVE."""
    own: dict[str, Any] = {"path": f"rank {ranks.rank}", "shape": table.shape, "names": table.names}
    own |= {"has_text": table.matrix is None, "is_dense": isinstance(table.matrix, np.ndarray)}
    of_ranks = ranks.all_gather(own)
    _require_same_layout(of_ranks)
    try:
        agreement.check_names(of_ranks, [other["names"] for other in of_ranks], advises_keys=False)
    except DataError as error:
        raise EstimatorError(
            f"{error}. Pass text as it is, without get_dummies: fit encodes it alike on all ranks"
        ) from None
    column_names = of_ranks[0]["names"]
    table = table.in_order(column_names)
    feature_names = column_names or [f"x{position}" for position in range(table.shape[1])]
    X = table.matrix
    inputs: tuple[dict[str, Any], ...] = ()
    if any(other["has_text"] for other in of_ranks):
        inputs = _inputs(table, feature_names, ranks)
        feature_names = encoder.feature_names(inputs)
        X = on_each(ranks, lambda: frames.encoded(table, inputs))

    largest = max(other["shape"][0] for other in of_ranks) * X.shape[1]
    is_small = X.shape[1] <= MOST_ROTATED and largest <= MOST_DENSE_ENTRIES
    if is_small or any(other["is_dense"] for other in of_ranks):
        X = as_dense(X, ranks, "another rank has a dense X")
    return Share(X, table.shape[1], column_names, inputs, feature_names)


def as_dense(X: Any, ranks: Ranks, reason: str) -> Array:
    """Return the samples as an array, or say that it does not fit, and for which reason it is needed. COLLECTIVE."""

    def convert() -> Any:
        if not sparse.is_sparse(X):
            return X
        limits.require(8.0 * X.shape[0] * X.shape[1], "X as a dense array", f"It is needed because {reason}")
        return X.toarray()

    return np.asarray(on_each(ranks, convert))


def _inputs(table: Table, column_names: list[str], ranks: Ranks) -> tuple[dict[str, Any], ...]:
    """Return how to encode each column, with the values of all ranks. COLLECTIVE."""
    columns = dict(zip(column_names, table.columns, strict=False))  # A matrix has none.
    own = [encoder.input_of(name, columns[name]) if columns else {"name": name} for name in column_names]
    values = {one["name"]: one["values"] for one in own if "values" in one}
    declared = {name for name, column in columns.items() if column.is_categorical}
    if refusal := names.among_sites({ranks.rank: names.Texts(table.shape[0], values, declared)}, ranks.gather):
        raise EstimatorError(
            f'the column "{refusal.column}" of X {refusal.reason}: leave it out, as with X.drop(columns=…), or give it '
            'the dtype "category"'
        )
    sites = ranks.all_gather({"path": f"rank {ranks.rank}", "layout": "a table", "inputs": own})
    notes: list[str] = []
    inputs = agreement.inputs(sites, notes, advises_keys=False)
    for note in notes:
        log.warning(note)
    return tuple(inputs)


def _require_same_layout(of_ranks: list[dict[str, Any]]) -> None:
    """Arrays have no names by which the sites could match their columns."""
    first = of_ranks[0]
    for rank, other in enumerate(of_ranks):
        if bool(first["names"]) != bool(other["names"]):
            raise EstimatorError(
                f"X has column names on only one of ranks 0 and {rank}: give all ranks the same columns"
            )
        if not first["names"] and first["shape"][1] != other["shape"][1]:
            raise EstimatorError(
                f"X has {first['shape'][1]} columns on rank 0 and {other['shape'][1]} on rank {rank}: "
                "give all ranks the same columns"
            )
