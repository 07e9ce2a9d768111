"""Read byte strings, in which HDF5 and other binary formats return their text, as UTF-8."""

from typing import Any

import numpy as np

from decentral.errors import DataError
from decentral.state import Array


def decoded(array: Array, name: str) -> Array:
    """Return labels with text of a fixed width in place of other strings. Raises DataError, which begins with `name`."""
    if array.dtype.kind == "T":  # NumPy's StringDType
        return np.array(array.tolist())
    if not _has_bytes(array):
        return array
    return np.array(texts(array.ravel().tolist(), name)).reshape(array.shape)


def _has_bytes(array: Array) -> bool:
    if array.dtype == object:
        return any(isinstance(cell, bytes) for cell in array.flat)
    return array.dtype.kind == "S"


def texts(cells: list[Any], name: str) -> list[Any]:
    """Replace the byte strings in a list by text, and return it."""
    for row, cell in enumerate(cells):
        if not isinstance(cell, bytes):
            continue
        try:
            cells[row] = cell.decode()
        except UnicodeDecodeError:
            raise DataError(
                f"{name} has {cell!r:.60} in row {row}, which is not UTF-8 text: decode the values with their "
                'encoding, as in [value.decode("latin-1") for value in values]'
            ) from None
    return cells
