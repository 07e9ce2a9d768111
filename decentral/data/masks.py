"""Refuse entries that are marked as absent. `numpy.asarray` drops a mask, and exposes the fill values under it."""

import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import typed_columns
from decentral.errors import DataError, DecentralError
from decentral.state import Array

FOR_SAMPLES = "leave out these rows from all arrays, or replace the entries by values of your choice"
NUMBERS = (int, float, np.number, np.bool_)
TEXT = (str, bytes)


@dataclass(frozen=True)
class Gaps:
    """The absent entries of a part of an array: their number, and the index of the first."""

    count: int
    first: tuple[int, ...]


def refuse(values: Any, name: str, remedy: str = FOR_SAMPLES, error: type[DecentralError] = DataError) -> None:
    """Raise `error` if an array, a pandas object or nested lists of them have masked or missing entries.

    NaN among numbers is left to the check that they are finite.
    """
    found = list(_gaps(values, ()))
    if not found:
        return
    count = sum(gaps.count for gaps in found)
    first = list(min(gaps.first for gaps in found))
    if not first:
        raise error(f"{name} is masked or missing: {remedy}")
    if count == 1:
        raise error(f"{name} has 1 masked or missing entry, at {first}: {remedy}")
    raise error(f"{name} has {count:,} masked or missing entries, the first at {first}: {remedy}")


def _gaps(values: Any, place: tuple[int, ...]) -> Iterator[Gaps]:
    """Yield the gaps of `values`, which has the index `place` in the whole array."""
    if _is_missing(values):
        yield Gaps(1, place)
    elif isinstance(values, list | tuple):
        yield from _gaps_of_list(values, place)
    elif hasattr(values, "isna"):
        yield from _gaps_of_pandas(values, place)
    elif (is_null := typed_columns.null_rows(values)).any():
        yield from _marked(is_null, place)
    elif hasattr(values, "__array__"):
        array = np.asanyarray(values)  # A variable of a netCDF file becomes a masked array here.
        if array.dtype.kind in "OT":
            yield from _gaps(array.tolist(), place)  # Masked entries become None.
        elif hasattr(array, "mask") and array.dtype.names is None:
            yield from _marked(np.asarray(array.mask), place)


def _is_missing(value: Any) -> bool:
    if value is None:
        return True
    return "pandas" in sys.modules and value is getattr(sys.modules["pandas"], "NA", None)


def _gaps_of_list(values: Iterable[Any], place: tuple[int, ...]) -> Iterator[Gaps]:
    types = set(map(type, values))
    if all(issubclass(kind, NUMBERS) for kind in types):
        return
    has_text = any(issubclass(kind, TEXT) for kind in types)
    for index, value in enumerate(values):
        if has_text and isinstance(value, float) and np.isnan(value):  # NumPy would make it the text "nan".
            yield Gaps(1, (*place, index))
        elif not isinstance(value, TEXT):
            yield from _gaps(value, (*place, index))


def _gaps_of_pandas(values: Any, place: tuple[int, ...]) -> Iterator[Gaps]:
    if values.ndim == 1:
        if _is_nullable(values.dtype):
            yield from _marked(np.asarray(values.isna()), place)
        return
    for column, dtype in enumerate(values.dtypes):
        if _is_nullable(dtype):
            for gaps in _gaps_of_pandas(values.iloc[:, column], place):
                yield Gaps(gaps.count, (*gaps.first, column))


def _is_nullable(dtype: Any) -> bool:
    """Whether a column of this type can have missing entries other than NaN among numbers."""
    if isinstance(dtype, np.dtype):
        return dtype.kind == "O"
    is_sparse = hasattr(dtype, "fill_value")
    return not is_sparse


def _marked(mask: Array, place: tuple[int, ...]) -> Iterator[Gaps]:
    if mask.any():
        first = np.unravel_index(mask.argmax(), mask.shape)
        yield Gaps(int(mask.sum()), (*place, *map(int, first)))
