"""Load data from a user-defined function or a folder of images.

    data = { name = "my_data.py:people", params = { year = 2020 } }

The function returns a map-style `torch.utils.data.Dataset` of (sample, target), a pair of them for training and testing, or arrays
(X, y) or (X, y, agent), where X may be a SciPy sparse matrix. It gets the run's `agents` and `seed` if it names them.
Targets are classes or numbers. For text, they are the code of the next character at each position.

A function of Hugging Face's `datasets` also works if DECENTRAL_TRUST lists that package:

    data = { name = "datasets:load_dataset", params = { path = "ylecun/mnist" } }
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.data import byte_strings, image_folders, lazy, limits, masks, pixels, scratch, sparse
from decentral.data.dataset import USE_TASK, Raw
from decentral.data.rules import Rules
from decentral.errors import DataError, need
from decentral.registry import objects, own_files, own_function
from decentral.registry.seeding import call_seeded
from decentral.state import Array

log = logs.Logger(__name__)
REREAD = 64
"""About this many samples of a Dataset are read twice, to see whether they are random."""


def own(
    name: str,
    params: dict[str, Any],
    seed: int = 0,
    regression: bool = False,
    on_demand: bool = False,
    agents: int | None = None,
) -> Raw:
    """Call the user's data function with the keyword arguments `params`, and return its samples and targets as arrays in a `Raw`.

    `name` is "file.py:function" or "package.module:function". Whole numbers are classes, unless `regression` is set.
    With `on_demand`, a large Dataset or read-only `numpy.memmap` becomes `lazy.Rows`. Raises ConfigError or DataError.
    """
    what = f'data.name = "{objects.shown(name)}"'
    if not isinstance(params, dict):
        raise DataError(f"data.params = {params!r}: give a table with the keyword arguments of the function")
    if not isinstance(regression, bool):
        raise DataError(f"data.regression = {regression!r}: give true or false")
    function = call_seeded(seed, lambda: own_function(name, what))
    try:
        arguments = _of_the_run(function, agents, seed) | deepcopy(params)
        with own_files.running(name):
            sets, owner = call_seeded(seed, lambda: _sets(function(**arguments), on_demand))
    except DataError as error:
        raise DataError(f"{what}: {error}") from None
    except Exception as error:  # User code may raise anything.
        raise DataError(f"{what} failed: {type(error).__name__}: {' '.join(str(error).split())[:300]}") from error
    raw = _joined(sets, regression, what)
    if owner is not None:
        raw.owner = np.append(owner, owner[:1].repeat(raw.held))  # Test rows belong to no agent, but need an entry.
    return raw


def _of_the_run(function: Callable[..., Any], agents: int | None, seed: int) -> dict[str, int]:
    """Return those of `agents` and `seed` that a function names, unless `functools.partial` has set them."""
    named = set(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters)
    if isinstance(function, partial):
        named -= function.keywords.keys()
    values = {"agents": agents, "seed": seed}
    return {key: value for key, value in values.items() if key in named and value is not None}


def _joined(sets: list[tuple[Array, Array]], regression: bool, what: str) -> Raw:
    """Return the training set followed by the test set, with targets as classes or as numbers."""
    (X, y), *test = sets
    held = len(test[0][1]) if test else 0
    if held:
        if X.shape[1] != test[0][0].shape[1]:
            raise DataError(
                f"{what}: the test set has {test[0][0].shape[1]} features, and the training set {X.shape[1]}"
            )
        X, y = sparse.stacked((X, test[0][0])), np.concatenate((y, test[0][1]))
    if y.shape == X.shape and X.dtype.kind in "iu" and y.dtype.kind in "iu" and not regression:
        return Raw(X, y, held=held, unit=0.0, alphabet=tuple(map(str, range(int(max(X.max(), y.max())) + 1))))
    is_float = y.dtype.kind == "f"
    if is_float and y.ndim == 1 and not np.isfinite(y).all():
        raise DataError(f"{what}: target {int(np.isfinite(y).argmin())} is not finite. To mask it, {USE_TASK}")
    if regression or y.ndim > 1 or (is_float and (y != np.rint(y)).any()):
        if y.dtype.kind not in "iufb":
            raise DataError(f"{what}: it returned targets {y.shape} of {y.dtype}: return numbers, or {USE_TASK}")
        return Raw(X, y, regression=True, held=held)
    return Raw(X, y.astype(np.int64) if is_float else y, held=held, from_floats=is_float)


def _sets(found: Any, on_demand: bool) -> tuple[list[tuple[Array, Array]], Array | None]:
    """Return (X, y) for each set in the result of a data function, and the agent of each training row if it has that."""
    if hasattr(found, "column_names"):
        found = splits(found)
    parts = found if isinstance(found, tuple) and not hasattr(found[0], "shape") else (found,)
    if len(parts) > 2:
        log.warning(
            f"the data function returned {len(parts)} sets: the second is the test set, and later ones are unused"
        )
    train, agent = parts[0], None
    if isinstance(train, tuple) and len(train) == 3:
        agent = train[2]
        train = train[:2]
    sets = [arrays(train, on_demand)]
    if len(parts) > 1:
        try:
            sets.append(arrays(parts[1], on_demand))
        except DataError as error:
            raise DataError(f"in the test set, {error}") from None
    return sets, None if agent is None else _owners(agent, len(sets[0][1]))


def _owners(agent: Any, rows: int) -> Array:
    """Return the third array of (X, y, agent). `nodes.assigned` matches its values to the graph."""
    masks.refuse(agent, "agent")
    owner = byte_strings.decoded(np.asarray(agent), "agent")
    if owner.dtype == object:  # as a column of text in pandas has
        owner = np.array(owner.tolist())
    if owner.shape != (rows,) or owner.dtype.kind not in "iufU":
        raise DataError(
            f"it returned (X, y, agent) with {rows} rows, but agent has shape {owner.shape} and type {owner.dtype}: "
            "return the number or the name of a node for each row"
        )
    return owner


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
                    f'column "{name}" is not numeric, or its rows differ in length: '
                    f"load the data with a function that removes it, or {USE_TASK}"
                )
            if type(part.features[name]).__name__ == "Image":
                column = np.moveaxis(column, 3, 1) if column.ndim == 4 else column
                white = {"uint8": 255, "uint16": 65535}.get(column.dtype.name, 1)
                column = column / np.float32(white)
            columns.append(column.reshape(len(part), -1))
        found.append((np.concatenate(columns, axis=1), content["label"]))
    return tuple(found)


def arrays(data: Any, on_demand: bool = False) -> tuple[Array, Array]:
    """Convert a Dataset or a pair (X, y) to X of shape (rows, features) and y."""
    if isinstance(data, tuple):
        if len(data) != 2:
            raise DataError(f"it returned {len(data)} arrays: return (X, y), or (X, y, agent) for the training rows")
        for name, values in zip(("X", "y"), data, strict=False):
            masks.refuse(values, name)
        data = (sparse.of_frame(data[0]), *data[1:])
    if isinstance(data, tuple) and sparse.is_sparse(data[0]):
        X, y = data[0], np.asarray(data[1])
        if X.ndim != 2 or 0 in X.shape or y.shape != X.shape[:1] or X.dtype.kind not in "iufb":
            raise DataError(
                f"it returned sparse samples {X.shape} of {X.dtype} and targets {y.shape}: return (X, y), with a target for each row"
            )
        return sparse.checked(X, "its sparse matrix"), byte_strings.decoded(y, "y")
    if isinstance(data, tuple):
        X, y = (np.asarray(part) for part in data)
    else:
        is_dataset = hasattr(data, "__len__") and hasattr(data, "__getitem__") and not isinstance(data, Mapping)
        if not is_dataset or not len(data):
            raise DataError(
                f"it returned {type(data).__name__}: return a Dataset with __len__ and __getitem__, or arrays (X, y) or (X, y, agent)"
            )
        X, y = _read(data, scratch.zeros if on_demand else np.empty)
    X = X.reshape(len(X), -1)
    if len(X) != len(y) or X.dtype.kind not in "iufb":
        raise DataError(
            f"it returned samples {X.shape} of {X.dtype} and {len(y)} targets: return numbers, and a target for each sample"
        )
    if on_demand and X.flags.c_contiguous and y.shape != X.shape:
        if not isinstance(data, tuple):
            X = lazy.of_mapped(X, lazy.Origin.TEMPORARY)
        elif isinstance(data[0], np.memmap) and data[0].mode in ("r", "c"):
            X = lazy.of_mapped(X)
    if X.dtype.kind == "f":
        X = lazy.applied(X, lambda rows: rows.astype(np.promote_types(rows.dtype, np.float32), copy=False))
        if place := lazy.first_not_finite(X):
            raise DataError(f"sample {place[0]} has entries that are not finite")
    return X, byte_strings.decoded(y, "y")


def _read(data: Any, empty: Callable[..., Array]) -> tuple[Array, Array]:
    """Read a Dataset's targets, and its samples into an array from `empty`. Warn if they are random."""
    first, first_target = _pair(data, 0)
    limits.require(len(data) * first.nbytes, f"an array of its {len(data):,} samples", f"To read on demand, {USE_TASK}")
    X = empty((len(data), *first.shape), first.dtype)
    targets = []
    for i in range(len(data)):
        sample, target = _pair(data, i)
        if sample.shape != first.shape or target.shape != first_target.shape:
            raise DataError(f"items 0 and {i} differ in shape: pad them, or {USE_TASK} with a collate_fn")
        X = X.astype(np.promote_types(X.dtype, sample.dtype), copy=False)
        X[i] = sample
        targets.append(target.copy())
    for i in range(0, len(data), max(1, len(data) // REREAD)):
        sample, target = _pair(data, i)
        if not np.array_equal(sample, X[i], equal_nan=True) or target.tobytes() != targets[i].tobytes():
            log.warning(
                f"the Dataset has random items, but each is drawn only once. To augment in every step, {USE_TASK}"
            )
            break
    return X, np.stack(targets)


def _pair(data: Any, i: int) -> tuple[Array, Array]:
    item = data[i]
    if isinstance(item, list | tuple):
        for name, values in zip(("sample", "target"), item, strict=False):
            masks.refuse(values, f"the {name} of item {i}", "leave out such items, or fill in values of your choice")
    if not isinstance(item, Mapping):
        with suppress(TypeError, ValueError):
            sample, target = map(np.asarray, item)
            if sample.dtype.kind in "iufb" and target.dtype.kind != "O":
                return sample, target
    raise DataError(f"item {i} ({type(item).__name__}) is not a pair of a numeric array and a target: {USE_TASK}")


def pictures(folder: Path, rules: Rules, size: int = 32, on_demand: bool = False) -> Raw:
    """Read a subfolder of images for each class, resized to shape (3, size, size) and flattened. Raises DataError."""
    Image = need("PIL.Image", "a folder of images", error=DataError)
    if isinstance(size, bool) or not isinstance(size, int) or size < 1:
        raise DataError(f"data.size = {size!r}: give the side length in pixels, such as 32")
    suffixes = Image.registered_extensions()
    files = [file for file in image_folders.files_in(folder, rules) if file.suffix.lower() in suffixes]
    if not files:
        raise DataError(f"{folder} has no images: it must hold a folder for each class, with its images")
    if rules.refuses_parts:
        image_folders.refuse_parts(folder, files)

    @contextmanager
    def opened(file: Path) -> Iterator[Any]:
        try:
            with Image.open(file) as picture:
                yield picture
        except (OSError, ValueError, Image.DecompressionBombError) as error:
            raise DataError(f"{file} cannot be read: {error}") from error

    unit = pixels.EIGHT_BITS
    examples: dict[str, Path] = {}
    for file in files:
        if file.suffix.lower() not in (".jpg", ".jpeg"):  # These have 8 bits, and a large set is slow to open.
            with opened(file) as picture:
                unit = pixels.common_unit([unit, pixels.unit_of(picture)])
                examples.setdefault(pixels.caution(picture), file)
    notes = tuple(f"images such as {file} {caution}" for caution, file in examples.items() if caution)

    def read(index: Array) -> Array:
        X: Array = np.empty((len(index), 3, size, size), pixels.TYPES[unit])
        for place, file in zip(X, (files[i] for i in index), strict=True):
            with opened(file) as picture:
                own_unit = pixels.unit_of(picture)
                if pixels.common_unit([unit, own_unit]) != unit:
                    raise ValueError(f"it is a {picture.format} file with more than 8 bits: correct its suffix")
                place[:] = pixels.converted(pixels.resized(picture, size), own_unit, unit)
        return X.reshape(len(X), 3 * size**2)

    labels = np.array([image_folders.class_of(file, folder) for file in files])
    image_bytes = 3 * size**2 * np.dtype(pixels.TYPES[unit]).itemsize
    if on_demand and len(files) * image_bytes > lazy.SMALL:
        limits.require(image_bytes, f"{folder}: an image of {size} x {size} pixels", "Give a smaller data.size")
        rows: Any = lazy.Rows(len(files), read, lazy.Origin.DECODED)
        return Raw(rows, labels, unit=unit, notes=notes)
    what = f"{folder}: an array of {len(files):,} images of {size} x {size} pixels"
    limits.require(len(files) * image_bytes, what, "Give a smaller data.size")
    return Raw(read(np.arange(len(files))), labels, unit=unit, notes=notes)
