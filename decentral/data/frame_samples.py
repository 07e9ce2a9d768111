"""A user's frame with the keys of [data]. It is read as a table, unless it is only a matrix."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import encoder, masks, sample_weights, sparse, typed_columns
from decentral.data.columns import check_missing
from decentral.data.table_source import places_of
from decentral.data.typed_columns import TypedSource, name_of
from decentral.data.typed_table import Kind, is_marker
from decentral.errors import DataError

KEYS = ("label", "drop", "missing", "totals", "categorical", "numeric")
"""The keys of [data] that apply to a frame, and not to arrays."""


@dataclass(frozen=True)
class Plain:
    """A frame that needs no encoding.

    Attributes:
        objects: "X" and "y" for `arrays.checked_samples`, and the names of the "columns".
        is_matrix: Whether it is sparse, or only numbers its columns. Earlier versions took the arrays of other frames too.
    """

    objects: dict[str, Any]
    is_matrix: bool


def given_keys(table: Mapping[str, Any]) -> list[str]:
    """Return those of `KEYS` that have another value than their default."""
    defaults: dict[str, object] = {
        "drop": [],
        "categorical": [],
        "numeric": [],
        "missing": "refuse",
        "totals": "refuse",
    }
    return [key for key in KEYS if key in table and table[key] != defaults.get(key)]


def with_names(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys with the names that the columns have in a table. A number is a frame's name, and no position."""
    keys = dict(table)
    for key in ("drop", "categorical", "numeric"):
        if key in keys:
            keys[key] = [*map(name_of, keys[key] if isinstance(keys[key], list | tuple) else [keys[key]])]
    for key in ("label", "group"):
        if key in keys and np.isscalar(keys[key]):
            keys[key] = name_of(keys[key])
    return keys


def plain(frame: Any, y: Any, table: Mapping[str, Any], what: str) -> Plain | None:
    """Return the arrays of a frame whose features are numbers without gaps. If y is None, data.label names its column."""
    table = with_names(table)
    keys = given_keys(table)
    check_missing(table.get("missing", "refuse"))
    source = typed_columns.source_of(frame, what)
    if 0 in (source.rows, len(source.first)):
        raise DataError(
            f"data: X has shape {source.rows, len(source.first)}; it must have at least one row and one column"
        )
    left_out = [places_of(name, source.first) for name in table.get("drop", [])]
    if y is None:
        left_out.append(places_of(table["label"], source.first))
    if "categorical" in keys or "totals" in keys or any(len(places) != 1 for places in left_out):
        return None
    if y is None:
        y = source.series(left_out[-1][0])
    if keys and _has_gaps(y):
        return None
    kept = [position for position in range(len(source.first)) if [position] not in left_out]
    names = [source.first[position] for position in kept]
    are_named = [isinstance(name, str) for name in frame.columns] if hasattr(frame, "iloc") and not keys else [True]
    objects = {"y": y, "columns": names if all(are_named) else []}
    if hasattr(frame, "iloc") and sparse.is_sparse(
        stored := sparse.of_frame(frame.iloc[:, kept] if left_out else frame)
    ):
        return Plain(objects | {"X": stored, "columns": []}, is_matrix="agent" not in names)

    columns = []
    for position in kept:
        column = source.loaders[position]()
        is_plain = column.values is None or column.kind is Kind.BOOLEANS
        if not is_plain or column.is_categorical or column.nulls().any():
            return None
        if column.kind is Kind.BOOLEANS and table.get("missing") == "fill" and table.get("per_rank"):
            return None  # Another rank may have gaps in it, which make it text.
        columns.append(column)
    if not columns:
        return None
    X = encoder.dense_features(columns, [{"name": name} for name in names], source.rows, what)
    return Plain(objects | {"X": X}, is_matrix=not any(are_named))


def _has_gaps(y: Any) -> bool:
    column = typed_columns.column_of(y, "data: y")
    return bool(column.nulls().any()) or any(map(is_marker, column.texts))


def with_arrays(frame: Any, table: Mapping[str, Any], what: str) -> tuple[TypedSource, dict[str, Any]]:
    """Return the source of a frame with the arrays among the keys as further columns, and keys that name these."""
    source = typed_columns.source_of(frame, what)
    keys = with_names(table)
    arrays: dict[str, Any] = {key: keys.pop(key) for key in ("y", "agent") if key in keys}
    if "y" in arrays and "group" in keys:
        arrays["group"] = keys.pop("group")
    if "agent" in arrays and "agent" in source.first:
        raise DataError('data has both the array agent and a column "agent" of X: rename the column, or remove one')
    weights = sample_weights.KEY
    if sample_weights.is_array(keys.get(weights)):
        arrays[weights] = sample_weights.checked(keys[weights], source.rows, f"data: {weights}")
    for key, values in arrays.items():
        if isinstance(values, list | tuple | np.ma.MaskedArray):  # None and NaN are left to data.missing.
            masks.refuse([cell if isinstance(cell, np.ma.MaskedArray) else 0 for cell in values], f"data: {key}")
        role = "label" if key == "y" else key
        name = source.append(values, key, role)
        if role != "agent":
            keys[role] = name
    return source, keys
