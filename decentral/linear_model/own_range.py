"""Notice that each rank has scaled its columns to its own range, as a `MinMaxScaler` before the fit does.

On every rank, such a column reaches 1, 0 or −1, the ends of its range, in a single row. Honest columns differ. Shares and
clipped values rest on an end in many rows, or miss it on some rank. In a table that was scaled as a whole, only ties bring
an end to all ranks, and the rounding that causes these gives all ranks the same least step between values.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from decentral.data import sparse
from decentral.errors import EstimatorError
from decentral.linear_model.callers import OWN_PREPROCESSING
from decentral.linear_model.centering import FIRST_ROWS, MANY_VALUES
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array

ROUNDING = 1e-6
"""That of a scaler in float32."""
SAME_STEP = 1e-3
"""Steps that differ by less than this share are equal."""
LEAST_ENDS = 2
LEAST_SHARE = 0.5
"""So many ends must look scaled, and this share of those that any rank reaches in a single row."""


def refuse_own_range(X: Any, names: list[str], ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks if each has scaled its columns to its own range. COLLECTIVE."""
    of_ranks = ranks.all_gather(_ends(X))
    reached = {end for own in of_ranks for end in own if own[end]["is_single"]}
    scaled = [end for end in of_ranks[0] if _looks_scaled([own.get(end) for own in of_ranks])]
    if len(scaled) >= max(LEAST_ENDS, LEAST_SHARE * len(reached)):
        name = names[of_ranks[0][scaled[0]]["column"]]
        raise EstimatorError(
            f'the column "{name}" has the same range on every rank, as if each had fitted its own scaler, so a '
            "value would mean something else on each. Pass the unscaled columns: standardize=True scales by the rows "
            f'of all ranks. If scaling by site is meant, pass allow="{OWN_PREPROCESSING}"'
        )


def _looks_scaled(of_ranks: list[Any]) -> bool:
    """Judge one end of a column by what each rank has found, which is None if it does not reach that end."""
    if None in of_ranks:
        return False
    steps = [own["step"] for own in of_ranks]
    singles = sum(own["is_single"] for own in of_ranks)
    return bool(2 * singles > len(of_ranks) and max(steps) > (1 + SAME_STEP) * min(steps))


def _ends(X: Any) -> dict[str, dict[str, Any]]:
    """Describe the ends of the columns with the largest magnitude 1. Few values, or equal steps, are a design."""
    ends = {}
    for column, entries in _columns_up_to_one(X):
        values, counts = np.unique(entries, return_counts=True)
        steps = np.diff(values)
        if len(values) <= MANY_VALUES or np.ptp(steps) <= ROUNDING:
            continue
        for side, place in (("least", 0), ("largest", -1)):
            if abs(values[place] - round(values[place])) <= ROUNDING:
                is_single = bool(counts[place] == 1)
                ends[f"{side} of {column}"] = {"column": column, "is_single": is_single, "step": float(steps.min())}
    return ends


def _columns_up_to_one(X: Any) -> Iterator[tuple[int, Array]]:
    """Yield the number and the entries of each column that has fractions, and the largest magnitude 1."""
    if not sparse.is_sparse(X):
        magnitudes = np.maximum(X.max(axis=0), -X.min(axis=0))
        has_fractions = (X[:FIRST_ROWS] != np.rint(X[:FIRST_ROWS])).any(axis=0)  # One-hot columns need no sorting.
        for column in np.flatnonzero(has_fractions & (np.abs(magnitudes - 1) <= ROUNDING)).tolist():
            yield column, X[:, column]
        return
    magnitudes = np.zeros(X.shape[1])
    np.maximum.at(magnitudes, X.indices, np.abs(X.data))
    fractions = np.bincount(X.indices[X.data != np.rint(X.data)], minlength=X.shape[1])
    columns = np.flatnonzero((fractions > 0) & (np.abs(magnitudes - 1) <= ROUNDING))
    chosen = X[:, columns].tocsc()
    for column, stored in zip(columns.tolist(), np.split(chosen.data, chosen.indptr[1:-1]), strict=False):
        zeros = min(X.shape[0] - len(stored), 2)  # Two show that they are tied.
        yield column, np.append(stored, np.zeros(zeros))
