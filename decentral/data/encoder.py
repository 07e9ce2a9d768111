"""Turn typed columns into features. Runs, sites, the estimators and `predict` all use this encoder.

An *input* describes how a column is encoded, as in `Dataset.inputs`. It has a "name". It may have the "values" that get
a feature each, or "boolean", or the "mean" that fills its gaps.
"""

import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

from decentral.data import lazy, limits, scratch, sparse
from decentral.data.typed_table import EXACT, Column, Kind, as_float, is_marker
from decentral.errors import DataError, nearest
from decentral.state import Array

Input = dict[str, Any]
GAP = "(missing)"
"""The value that data.missing = "fill" gives to the empty cells of a text column."""
FRACTION = re.compile(r"[-+]?\d+[.,]\d+")


def meaning(value: str) -> str:
    """Return what the spellings of one category have in common, such as "1" for "1.00", and "2.5" for "2,50"."""
    value = unicodedata.normalize("NFKC", value).strip().removesuffix(" 00:00:00")
    if FRACTION.fullmatch(value):
        return value.replace(",", ".").rstrip("0").removesuffix(".")
    return value


def common_spellings(values: Iterable[str], key: Callable[[str], str] = meaning) -> dict[str, str]:
    """Map each value to the shortest one with the same `key`."""
    keys = {value: key(value) for value in values}
    shortest: dict[str, str] = {}
    for value in sorted(keys, key=lambda value: len(unicodedata.normalize("NFKC", value))):
        shortest.setdefault(keys[value], value)
    return {value: shortest[keys[value]] for value in keys}


def common_values(lists: Sequence[list[str]], key: Callable[[str], str] = meaning) -> list[str]:
    """Return the sorted categories of several sites. Two spellings are one category, unless some site has both."""
    common = common_spellings((value for values in lists for value in values), key)
    distinct: set[str] = set()
    for values in lists:
        seen: dict[str, str] = {}
        for value in values:
            if (other := seen.setdefault(common[value], value)) != value:
                distinct |= {other, value}
    return sorted(distinct | set(common.values()))


def input_of(name: str, column: Column) -> Input:
    """Return the input of a column that is `typed` and has no gaps."""
    if column.is_categorical or column.kind in (Kind.TEXT, Kind.CELLS):
        return {"name": name, "values": column.coded().texts}
    if column.kind is Kind.BOOLEANS:
        return {"name": name, "boolean": True}
    return {"name": name}


def feature_names(inputs: Iterable[Input]) -> list[str]:
    """A one-hot encoded column has a feature "name=value" for each value."""
    names = []
    for one in inputs:
        names += [f"{one['name']}={value}" for value in one.get("values", ())] or [one["name"]]
    return names


def dense_features(columns: Iterable[Column], inputs: Sequence[Input], rows: int, what: object) -> Array:
    """Encode a column for each input. Raises DataError for cells that do not suit them, or if the array does not fit."""
    width = len(feature_names(inputs))
    advice = "Text columns take one feature per value: leave out large ones with data.drop"
    limits.require(8.0 * rows * width, f"{what}: a dense {rows} x {width} array", advice)
    X = scratch.zeros((width, rows), np.float64).T  # Each column is written to one place of a file.
    for features, entries in _entries(columns, inputs):
        X[slice(None) if isinstance(features, int) else np.arange(rows), features] = entries
    C_ordered: Array = scratch.loaded(lazy.Rows(rows, X.__getitem__))
    return C_ordered


def sparse_features(columns: Iterable[Column], inputs: Sequence[Input], rows: int) -> Any:
    """Like `dense_features`, as a sparse matrix with one entry for each cell."""
    from scipy.sparse import csr_array

    indices = np.zeros((rows, len(inputs)), np.int64)
    data = np.zeros(indices.shape)
    for position, (features, entries) in enumerate(_entries(columns, inputs)):
        indices[:, position] = features
        data[:, position] = entries
    starts = np.arange(rows + 1) * len(inputs)
    return sparse.canonical(
        csr_array((data.ravel(), indices.ravel(), starts), shape=(rows, len(feature_names(inputs))))
    )


def _entries(columns: Iterable[Column], inputs: Sequence[Input]) -> Iterator[tuple[Array | int, Array | float]]:
    """Yield the feature and the entry of each column's rows. At the end, one error names each column's first unfit cell."""
    first = 0
    faults = []
    for position, (column, wanted) in enumerate(zip(columns, inputs, strict=True)):
        if "values" in wanted:
            places = _places(column.coded(), wanted["values"])
            is_unfit = places < 0
            yield first + np.maximum(places, 0), 1.0
        else:
            numbers = _numbers(column, wanted)
            is_unfit = ~np.isin(numbers, (0, 1)) if "boolean" in wanted else ~np.isfinite(numbers)
            yield first, numbers
        if is_unfit.any():
            row = int(is_unfit.argmax())
            name = f'"{wanted["name"]}"' if wanted["name"] else position
            cell = column.cell(row) or "nan"
            faults.append(f'row {row}, column {name}: "{cell}" is not {_allowed(cell, wanted)}')
        first += len(wanted.get("values", [None]))
    if faults:
        raise DataError("; ".join(faults))


def _numbers(column: Column, wanted: Input) -> Array:
    numbers = column.numbers()
    if "mean" not in wanted:
        return numbers
    is_gap = column.nulls()
    if column.values is not None:
        is_gap = column.by_row((value == GAP or is_marker(value) for value in column.values), True)
    return np.where(is_gap, wanted["mean"], numbers)


def _places(column: Column, values: list[str]) -> Array:
    """Return the index of each row's value in `values`, or −1. pandas reads the categories 07 and true as 7 and True."""
    if column.values == values and not column.nulls().any():
        return column.cells
    known: dict[str | float, int] = {value: place for place, value in enumerate(values)}
    for place, value in enumerate(values):
        known.setdefault(meaning(value), place)
        known.setdefault(as_float(value), place)
    gap = known.get(GAP, -1)
    places = []
    for value in column.texts:
        spellings: list[str | float] = [value, meaning(value)]
        if abs(as_float(value)) < EXACT:
            spellings.append(as_float(value))
        places.append(next((known[one] for one in spellings if one in known), gap if is_marker(value) else -1))
    return column.by_row(places, gap)


def _allowed(cell: str, wanted: Input) -> str:
    if values := wanted.get("values"):
        more = ", …" if len(values) > 20 else ""
        return f"one of {', '.join(values[:20])}{more}{nearest(cell, values)}"
    return "True or False" if "boolean" in wanted else "a number"
