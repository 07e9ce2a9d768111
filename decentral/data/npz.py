"""Samples in an .npz file: X and y, or the arrays of `scipy.sparse.save_npz` in place of X."""

from __future__ import annotations

import math
import zipfile
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import limits, sparse
from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.state import Array

SPARSE = ("data", "indices", "indptr", "row", "col", "coords")
"""The large arrays of SciPy's formats."""


def read(path: Path) -> Raw:
    """Read the arrays without validating them. Raise DataError if one is missing or they would not fit in memory."""
    if not zipfile.is_zipfile(path):
        raise DataError(
            f"{path} cannot be read: it is damaged, or it is not an .npz file. numpy.savez(path, X=X, y=y) writes one"
        )
    with path.open("rb") as file, np.load(file, allow_pickle=False) as arrays:
        is_sparse = "X" not in arrays and all(name in arrays for name in ("format", "shape", "data"))
        if is_sparse and "y" not in arrays:
            how = "numpy.savez(new_path, y=y, **numpy.load(path))"
            raise DataError(f"{path} has a sparse matrix and no labels: add them with {how}")
        if "y" not in arrays or not (is_sparse or "X" in arrays):
            raise DataError(f"{path} has {', '.join(arrays) or 'no arrays'}; it must hold X and y")
        names = [*(SPARSE if is_sparse else ["X"]), "y", "agent", "group", "columns"]
        limits.require(sum(_bytes(arrays.zip, name, path) for name in names), f"the content of {path}")
        X = _matrix(path) if is_sparse else arrays["X"]
        owner, group = (arrays[name] if name in arrays else None for name in ("agent", "group"))
        return Raw(X, arrays["y"], owner=owner, group=group, columns=_columns(arrays, X.shape))


def arrays_of(X: Any) -> dict[str, Array]:
    """Return the arrays that store dense or sparse samples in an .npz file."""
    if not sparse.is_sparse(X):
        return {"X": X}
    shape = np.array(X.shape, np.int64)
    return {"format": np.array(b"csr"), "shape": shape, "data": X.data, "indices": X.indices, "indptr": X.indptr}


def _bytes(archive: zipfile.ZipFile, name: str, path: Path) -> float:
    """Return the memory that an array needs, from its header. Samples count as float64."""
    if f"{name}.npy" not in archive.namelist():
        return 0.0
    with archive.open(f"{name}.npy") as member:
        if np.lib.format.read_magic(member) == (1, 0):
            shape, _, dtype = np.lib.format.read_array_header_1_0(member)
        else:
            shape, _, dtype = np.lib.format.read_array_header_2_0(member)
    if name == "X" and dtype.hasobject and not shape:
        how = "scipy.sparse.save_npz(path, X), and add the labels with numpy.savez(new_path, y=y, **numpy.load(path))"
        raise DataError(f"{path} cannot be read: X is a pickled object. Save a sparse matrix with {how}")
    itemsize = max(dtype.itemsize, 8) if name in ("X", "data") else dtype.itemsize
    return float(math.prod(shape)) * itemsize


def _matrix(path: Path) -> Any:
    from scipy.sparse import load_npz

    X = load_npz(path)
    limits.require(8.0 * X.shape[0], f"{path}, with {X.shape[0]:,} rows,")
    if hasattr(X, "check_format"):  # SciPy's products trust the indices
        X.check_format(full_check=True)
    return X


def _columns(arrays: Any, shape: tuple[int, ...]) -> tuple[str, ...]:
    """Return the feature names if the array "columns" holds one string for each column of X."""
    with suppress(ValueError):  # an array of objects
        if "columns" in arrays and arrays["columns"].dtype.kind == "U" and arrays["columns"].shape == shape[1:]:
            return tuple(arrays["columns"].tolist())
    return ()
