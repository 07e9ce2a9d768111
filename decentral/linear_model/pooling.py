"""What the ranks of a fit must agree on: the parameters, the columns, the classes, and how the rows are stored."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from numbers import Real
from typing import Any

import numpy as np

from decentral.data import Dataset, lazy, sites, sparse
from decentral.data.data_frames import is_frame
from decentral.data.rank_samples import RankSamples, TableWithSamples
from decentral.errors import EstimatorError, listed
from decentral.neighborhood.ranks import Ranks
from decentral.problems.coordinates import MOST_ROTATED

MOST_DENSE_ENTRIES = 1 << 25
"""Sparse samples with few features are made dense up to this size on each rank, because only dense ones are preconditioned."""
SAME_CHOICE = (
    "GridSearchCV scores only this rank's rows. To choose on all ranks together, give it "
    'refit=lambda results: MPI.COMM_WORLD.allreduce(len(y) * results["mean_test_score"]).argmax()'
)


@dataclass(frozen=True)
class Share:
    """The samples of this rank, in the form that all ranks have.

    Attributes:
        X: The features, as an array or a sparse matrix.
        total_rows: The number of rows on all ranks.
        columns: The number of columns that the user gave.
        names: Their names, or [].
        inputs: If some have text or categories, how each was encoded, as in `Dataset.inputs`.
        feature_names: The name of each column of X.
    """

    X: Any
    total_rows: int
    columns: int
    names: list[str]
    inputs: tuple[dict[str, Any], ...]
    feature_names: list[str]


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
    return f"a {type(value).__name__}"


def share_of(X: Any, names: list[str], ranks: Ranks) -> Share:
    """Bring the result of `samples.features` into the columns of rank 0, and into a common form. COLLECTIVE."""
    own = {"shape": X.shape, "names": names, "is_frame": is_frame(X), "is_sparse": sparse.is_sparse(X)}
    of_ranks = ranks.all_gather(own)
    _require_same_columns(of_ranks)
    common_names = of_ranks[0]["names"]
    X = _in_order(X, names, common_names)
    if sparse.is_sparse(X):
        largest = max(other["shape"][0] for other in of_ranks) * X.shape[1]
        is_small = X.shape[1] < MOST_ROTATED and largest <= MOST_DENSE_ENTRIES
        if is_small or not all(other["is_sparse"] for other in of_ranks):
            X = X.toarray()
    total_rows = sum(other["shape"][0] for other in of_ranks)
    columns = X.shape[1]
    feature_names = common_names or [f"x{position}" for position in range(columns)]
    if not any(other["is_frame"] for other in of_ranks):
        return Share(X, total_rows, columns, common_names, (), feature_names)
    encoded = _encoded(X, feature_names, ranks)
    return Share(lazy.loaded(encoded.X), total_rows, columns, common_names, encoded.inputs, list(encoded.columns))


def _encoded(X: Any, names: list[str], ranks: Ranks) -> Dataset:
    """One-hot encode text and categories as the files of sites are, with the values of all ranks. COLLECTIVE."""
    import pandas

    if sparse.is_sparse(X):
        X = X.toarray()
    frame = pandas.DataFrame(X).set_axis(names, axis=1)
    table = {"name": "file", "per_rank": True, "regression": True}
    with_samples = TableWithSamples(table, RankSamples(frame, np.zeros(len(frame))))
    agents = {rank: str(rank) for rank in range(ranks.size)}
    dataset, _ = sites.load(with_samples, agents, [ranks.rank], ranks.gather)
    return dataset


def _in_order(X: Any, names: list[str], wanted: list[str]) -> Any:
    """Return the columns of X, which have these names, in the wanted order."""
    if names == wanted:
        return X
    if is_frame(X):
        return X[wanted]
    position = {name: number for number, name in enumerate(names)}
    return X[:, [position[name] for name in wanted]]


def _require_same_columns(of_ranks: list[dict[str, Any]]) -> None:
    first = of_ranks[0]
    for rank, other in enumerate(of_ranks):
        if first["names"] and other["names"]:
            if unshared := sorted({*first["names"]} ^ {*other["names"]}):
                raise EstimatorError(
                    f"only one of ranks 0 and {rank} has the columns {listed(unshared)}: give all ranks the same columns. "
                    "Pass text as it is, without get_dummies, since fit encodes it in the same way on all ranks"
                )
        elif first["names"] or other["names"]:
            raise EstimatorError(
                f"X has column names on only one of ranks 0 and {rank}: give all ranks the same columns"
            )
        if first["shape"][1] != other["shape"][1]:
            raise EstimatorError(
                f"X has {first['shape'][1]} columns on rank 0 and {other['shape'][1]} on rank {rank}: "
                "give all ranks the same columns"
            )


def classes_of(labels: Any, ranks: Ranks) -> Any:
    """Return the sorted labels that occur on any rank. COLLECTIVE."""
    classes = np.unique(labels)
    if ranks.size > 1:
        own = {"labels": classes.tolist(), "dtype": classes.dtype.str}
        of_ranks = ranks.all_gather(own)
        if len({isinstance(other["labels"][0], str) for other in of_ranks}) > 1:
            raise EstimatorError("y has text on some ranks and numbers on others: give labels of one type")
        classes = np.unique(np.concatenate([np.array(other["labels"], other["dtype"]) for other in of_ranks]))
    if len(classes) < 2:
        raise EstimatorError(f"y has only one class, {classes.tolist()[0]!r}: a classification needs at least two")
    return classes
