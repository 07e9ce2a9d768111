"""Samples in an .npz file: X and y, or the arrays of `scipy.sparse.save_npz` in place of X. Or two .npy files."""

import math
import struct
import zipfile
import zlib
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np

from decentral.data import lazy, limits, scratch, sparse
from decentral.data.dataset import Raw
from decentral.errors import DataError
from decentral.state import Array

SPARSE = ("data", "indices", "indptr", "row", "col", "coords")
"""The large arrays of SciPy's formats."""


def read(path: Path, on_demand: bool = False) -> Raw:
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
        X = large_member(arrays.zip, "X", path) if on_demand and not is_sparse else None
        if X is not None:
            names.remove("X")
        limits.require(sum(_bytes(arrays.zip, name, path) for name in names), f"the content of {path}")
        if X is None:
            X = _matrix(path, arrays) if is_sparse else arrays["X"]
        owner, group = (arrays[name] if name in arrays else None for name in ("agent", "group"))
        raw = Raw(X, arrays["y"], owner=owner, group=group, columns=_columns(arrays, X.shape))
        with suppress(KeyError, ValueError):  # Only data.sample_weight makes use of it.
            raw.weights = arrays["sample_weight"]
        return raw


def read_pair(path: Path, labels: Path, on_demand: bool) -> Raw:
    """Read samples and their labels from two .npy files."""
    X = _mapped_file(path)
    y = np.array(_mapped_file(labels))
    if y.shape != X.shape[:1]:
        raise DataError(f"{labels} has shape {y.shape}, and {path} has {X.shape}: give one label for each row")
    if on_demand:
        return Raw(lazy.of_mapped(X), y)
    limits.require(8.0 * X.size, f"the content of {path}")
    return Raw(np.array(X), y)


def _mapped_file(path: Path) -> Array:
    try:
        return np.lib.format.open_memmap(path, mode="r")
    except (OSError, ValueError) as error:
        raise DataError(
            f"{path} cannot be read ({error}): give an uncompressed .npy file of numbers or strings, from numpy.save"
        ) from None


def large_member(archive: zipfile.ZipFile, name: str, path: Path) -> Any:
    """Map an array of an .npz file with `lazy.of_mapped`, and verify its checksum. Return None if it is missing or pickled."""
    member = archive.NameToInfo.get(f"{name}.npy")
    if member is None:
        return None
    with archive.open(member) as file:
        shape, is_fortran, dtype = _header(file)
        header_length = file.tell()
        if dtype.hasobject:
            return None
        if member.compress_type != zipfile.ZIP_STORED:
            limits.require(float(math.prod(shape)) * dtype.itemsize, f"the content of {path}")
            X = _unpacked(file, math.prod(shape), dtype)
            return lazy.of_mapped(X.reshape(shape, order="F" if is_fortran else "C"), lazy.Origin.TEMPORARY)
    entry = np.memmap(path, np.uint8, "r", member.header_offset).data
    local_header = struct.Struct("<26xHH")  # It ends with the lengths of the two fields that precede the content.
    first = local_header.size + sum(local_header.unpack_from(entry))
    content = entry[first : first + member.file_size]
    if zlib.crc32(content) != member.CRC:
        raise DataError(f"{path} cannot be read: it is damaged, as the checksum of {name} shows")
    X = np.frombuffer(content, dtype, math.prod(shape), header_length)
    return lazy.of_mapped(X.reshape(shape, order="F" if is_fortran else "C"))


def _unpacked(file: IO[bytes], count: int, dtype: np.dtype[Any]) -> Array:
    entries = scratch.zeros((count,), dtype)
    for first in range(0, count, lazy.BLOCK):
        block = entries[first : first + lazy.BLOCK]
        block[:] = np.frombuffer(file.read(block.nbytes), dtype, len(block))
    return entries


def _header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[Any]]:
    if np.lib.format.read_magic(file) == (1, 0):
        return np.lib.format.read_array_header_1_0(file)
    return np.lib.format.read_array_header_2_0(file)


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
        shape, _, dtype = _header(member)
    if name == "X" and dtype.hasobject and not shape:
        how = "scipy.sparse.save_npz(path, X), and add the labels with numpy.savez(new_path, y=y, **numpy.load(path))"
        raise DataError(f"{path} cannot be read: X is a pickled object. Save a sparse matrix with {how}")
    if name == "y" and dtype.hasobject:
        raise DataError(f"{path} cannot be read: y holds pickled objects. Save it as numpy.array(y.tolist())")
    itemsize = max(dtype.itemsize, 8) if name in ("X", "data") else dtype.itemsize
    return float(math.prod(shape)) * itemsize


def _vector(archive: zipfile.ZipFile, name: str) -> Array:
    with archive.open(f"{name}.npy") as file:
        shape, _, dtype = _header(file)
        if dtype.kind not in "iufbc":
            raise ValueError(f"{name} has the type {dtype}, and must hold numbers")
        return _unpacked(file, math.prod(shape), dtype).reshape(shape)


def _matrix(path: Path, arrays: Any) -> Any:
    from scipy.sparse import csr_array, load_npz

    if arrays["format"].tolist() in (b"csr", "csr"):
        parts = tuple(_vector(arrays.zip, name) for name in ("data", "indices", "indptr"))
        X: Any = csr_array(parts, shape=tuple(arrays["shape"]))
    else:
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
