"""Check and hash samples that are given as Python objects."""

from collections.abc import Mapping
from decimal import Decimal
from hashlib import sha256
from typing import Any

import numpy as np

from decentral.data import byte_strings, lazy, masks, npz, sample_weights, sparse
from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.state import Array


def checked_samples(objects: Mapping[str, Any], on_demand: bool = False) -> Raw:
    """Convert the objects "X" and "y", and optionally "agent", "group", "sample_weight" and "columns". Raises DataError.

    With `on_demand`, a large dense X becomes `lazy.Rows`, which converts only the rows that are read.
    """
    from decentral.data.files import checked  # loads all readers

    if not {"X", "y"} <= objects.keys():
        raise DataError(f"data has only {' and '.join(objects)}: give both X (rows, features) and y (rows,)")
    objects = dict(objects)
    names = objects.pop("columns", [])
    for key, values in objects.items():
        masks.refuse(values, f"data: {key}")
    given = {key: as_array(values) for key, values in objects.items() if key not in ("X", "y", sample_weights.KEY)}
    given["y"] = as_labels(objects["y"], "data: y")
    for key, array in given.items():
        if sparse.is_sparse(array):
            raise DataError(f"data: {key} is a sparse matrix: give an array with one entry for each row")
    y = given["y"]
    if y.shape[1:] == (1,):
        y = y[:, 0]
    X = as_array(objects["X"])
    if on_demand:
        X = lazy.of_array(X)
    raw = checked(Raw(X, y, owner=given.get("agent"), group=given.get("group")), "data")
    if len(set(names)) == len(names):
        raw.columns = tuple(names)
    if sample_weights.KEY in objects:
        raw.weights = sample_weights.checked(objects[sample_weights.KEY], len(y), f"data: {sample_weights.KEY}")
    return raw


def by_name(raw: Raw) -> dict[str, Array]:
    """Return the arrays of an .npz file with these samples. `lazy.Rows` stay unread."""
    found = {**npz.arrays_of(raw.X), "y": raw.labels, "agent": raw.owner, "group": raw.group}
    found[sample_weights.KEY] = raw.weights
    if raw.columns:
        found["columns"] = np.array(raw.columns)
    return {name: _in_c_order(array) for name, array in found.items() if array is not None}


def _in_c_order(array: Any) -> Any:
    if isinstance(array, lazy.Rows):
        return array
    return np.asarray(array, order="C")


def digest(arrays: Mapping[str, Array]) -> str:
    hashed = sha256()
    for name, array in arrays.items():
        hashed.update(f"{name} {array.dtype.str} {array.shape}".encode())
        for block in lazy.blocks(array):
            hashed.update(block.reshape(-1).view(np.uint8).data)
    return hashed.hexdigest()


def as_array(values: Any) -> Array:
    """Convert a list, pandas object or tensor to an array. Entries of dtype object or StringDType become text or numbers."""
    if sparse.is_sparse(values):
        return values  # type: ignore[no-any-return]
    array = np.asarray(values)
    if array.dtype.kind not in "OT":
        return array
    if any(isinstance(cell, Decimal) for cell in array.flat):
        return array.astype(np.float64)
    return np.array(array.tolist())


def as_labels(values: Any, name: str) -> Array:
    """Like `as_array`, with text in place of byte strings. Raises DataError, which begins with `name`."""
    if sparse.is_sparse(values):
        return as_array(values)
    return as_array(byte_strings.decoded(np.asarray(values), name))
