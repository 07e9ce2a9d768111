"""Load data from a user-defined function or a folder of images.

    data = { name = "my_data.py:people", params = { year = 2020 } }

The function returns a map-style `torch.utils.data.Dataset` of (sample, target), a pair of them for training and testing, or arrays
(X, y), where X may be a SciPy sparse matrix.
Targets are classes or numbers. For text, they are the code of the next character at each position.

A function of Hugging Face's `datasets` also works if DECENTRAL_TRUST lists that package:

    data = { name = "datasets:load_dataset", params = { path = "ylecun/mnist" } }
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import limits, sparse
from decentral.data.dataset import Raw
from decentral.errors import DataError, install_command
from decentral.registry import own_function
from decentral.state import Array


def own(name: str, params: dict[str, Any]) -> Raw:
    """Call the user's data function with the keyword arguments `params`, and return its samples and targets as arrays in a `Raw`.

    `name` is "file.py:function" or "package.module:function". Raises ConfigError or DataError.
    """
    what = f'data.name = "{name}"'
    try:
        found = own_function(name, what)(**params)
        if hasattr(found, "column_names"):
            found = splits(found)
        parts = found if isinstance(found, tuple) and not hasattr(found[0], "shape") else (found,)
        (X, y), *test = [arrays(part) for part in parts]
    except DataError as error:
        raise DataError(f"{what}: {error}") from None
    except (TypeError, ValueError, LookupError, OSError) as error:
        raise DataError(f"{what} failed: {type(error).__name__}: {' '.join(str(error).split())[:300]}") from error
    held = len(test[0][1]) if test else 0
    if held:
        if X.shape[1] != test[0][0].shape[1]:
            raise DataError(
                f"{what}: the test set has {test[0][0].shape[1]} features, and the training set {X.shape[1]}"
            )
        X, y = sparse.stacked((X, test[0][0])), np.concatenate((y, test[0][1]))
    if y.ndim > 1:
        if X.dtype.kind not in "iu" or y.dtype.kind not in "iu" or y.shape != X.shape:
            raise DataError(
                f"{what}: it returned targets {y.shape} of {y.dtype} for samples {X.shape} of {X.dtype}. "
                "Targets with several dimensions are read as text, which needs integers of the same shape for both"
            )
        return Raw(X, y, held=held, unit=0.0, alphabet=tuple(map(str, range(int(max(X.max(), y.max())) + 1))))
    if y.dtype.kind == "f" and (y == np.rint(y)).all():
        y = y.astype(np.int64)
    return Raw(X, y, regression=y.dtype.kind == "f", held=held)


def splits(data: Any) -> tuple[tuple[Array, Array], ...]:
    """Return (X, y) for a `datasets.Dataset`, or for each of the splits "train" and "test" of a `DatasetDict`.

    The column "label" is y. The others are flattened and concatenated into X. They may hold numbers, lists of equal
    length, or images of equal size, which are stored with the color channel first.
    """
    parts = [data[name] for name in ("train", "test") if name in data] if isinstance(data, dict) else [data]
    if not parts or "label" not in parts[0].column_names:
        raise DataError(
            f'it has {data.column_names}: there must be a column "label", and a split "train" where there are several'
        )
    found = []
    for part in parts:
        content, columns = part.with_format("numpy")[:], []
        for name in part.column_names:
            column = content[name]
            if name == "label":
                continue
            if column.dtype.kind not in "iufb":
                raise DataError(
                    f'column "{name}" is not numeric, or its rows differ in length: load the data with a function that removes it'
                )
            if type(part.features[name]).__name__ == "Image":
                column = np.moveaxis(column, 3, 1) if column.ndim == 4 else column
                column = column / np.float32(255)
            columns.append(column.reshape(len(part), -1))
        found.append((np.concatenate(columns, axis=1), content["label"]))
    return tuple(found)


def arrays(data: Any) -> tuple[Array, Array]:
    """Convert a Dataset or a pair (X, y) to X of shape (rows, features) and y. Dense floats become float32."""
    if isinstance(data, tuple):
        data = (sparse.of_frame(data[0]), *data[1:])
    if isinstance(data, tuple) and sparse.is_sparse(data[0]):
        X, y = data[0], np.asarray(data[1])
        if len(data) != 2 or X.ndim != 2 or 0 in X.shape or y.shape != X.shape[:1] or X.dtype.kind not in "iufb":
            raise DataError(
                f"it returned sparse samples {X.shape} of {X.dtype} and targets {y.shape}: return (X, y), with a target for each row"
            )
        return sparse.checked(X, "its sparse matrix"), y
    if isinstance(data, tuple):
        X, y = (np.asarray(part) for part in data)
    else:
        if not hasattr(data, "__len__") or not hasattr(data, "__getitem__") or not len(data):
            raise DataError(
                f"it returned {type(data).__name__}: return a Dataset with __len__ and __getitem__, or arrays (X, y)"
            )
        first = np.asarray(data[0][0])
        limits.require(len(data) * min(first.nbytes, 4 * first.size), f"an array of its {len(data):,} samples")
        X = np.empty((len(data), *first.shape), np.float32 if first.dtype.kind == "f" else first.dtype)
        targets = []
        for i in range(len(data)):
            sample, target = data[i]
            X[i] = np.asarray(sample)
            targets.append(np.asarray(target))
        y = np.stack(targets)
    X = X.reshape(len(X), -1)
    if len(X) != len(y) or X.dtype.kind not in "iufb":
        raise DataError(
            f"it returned samples {X.shape} of {X.dtype} and {len(y)} targets: return numbers, and a target for each sample"
        )
    if X.dtype.kind == "f":
        X = X.astype(np.float32, copy=False)
        if not np.isfinite(X).all():
            raise DataError(f"sample {int(np.argmin(np.isfinite(X).all(axis=1)))} has entries that are not finite")
    return X, y


def pictures(folder: Path, size: int = 32) -> Raw:
    """Read a subfolder of images for each class, resized to shape (3, size, size) and flattened. Raises DataError."""
    try:
        from PIL import Image
    except ImportError as error:
        raise DataError(f"images are read with Pillow, which is not installed: {install_command('pillow')}") from error
    if isinstance(size, bool) or not isinstance(size, int) or size < 1:
        raise DataError(f"data.size = {size!r}: give the side length in pixels, such as 32")
    files = [file for file in sorted(folder.glob("*/*")) if file.suffix.lower() in Image.registered_extensions()]
    if not files:
        raise DataError(f"{folder} has no images: it must hold a folder for each class, with its images")
    what = f"{folder}: an array of {len(files):,} images of {size} x {size} pixels"
    limits.require(3 * len(files) * size**2, what, "Give a smaller data.size")
    X = np.empty((len(files), 3, size, size), np.uint8)
    for place, file in zip(X, files, strict=True):
        try:
            with Image.open(file) as picture:
                place[:] = np.asarray(picture.convert("RGB").resize((size, size))).transpose(2, 0, 1)
        except (OSError, Image.DecompressionBombError) as error:
            raise DataError(f"{file} cannot be read: {error}") from error
    return Raw(X.reshape(len(X), -1), np.array([file.parent.name for file in files]), unit=255.0)
