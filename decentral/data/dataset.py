"""The `Dataset` class, and the options that all data sets share, such as classes, rows, scale and intercept."""

import json
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec import Struct, field
from msgspec.structs import replace

from decentral.data import lazy, limits, scratch, sparse
from decentral.errors import DataError, listed_with_last, nearest, unknown
from decentral.logs import byte_text
from decentral.random import permutation
from decentral.state import Array

USE_TASK = "use decentral.torch.Task (problem.task)"
"""The remedy for data and models that do not fit into arrays."""
FREE = "free"
"""The value of data.intercept that exempts the intercept from the penalty."""
PENALIZED = "penalized"
"""The value for a constant feature, whose weight is penalized like any other."""
SCALES = ("none", "standard", "unit", "maxabs")
"""In this order: no scaling, columns with mean 0 and variance 1, rows with norm 1, columns with largest magnitude 1."""
ROUNDING = 64 * float(np.finfo(np.float64).eps)
"""The relative variation up to which a column counts as constant."""


class Dataset(Struct, frozen=True, eq=False):
    """Samples with their labels. The arrays are read-only, and X may be a memory-mapped file that processes share.

    X has shape (rows, features) and is a C-contiguous float64 array, or a `scipy.sparse.csr_array` for sparse data.
    Images and large sets keep a smaller type, and `partition` divides them by `unit`. y has shape (rows,). It holds float64 values
    -1 and +1 for two classes, int64 values 0 to C-1 for more, and float64 targets for regression. `classes` lists the
    original labels in the order of these values, and is empty for regression.

    With `load(on_demand=True)`, X of a large file is a `lazy.Rows`, which reads the rows that are indexed.

    For text, `unit` is 0 and `classes` is the alphabet. X holds the uint8 character codes, with shape (rows, block),
    and y holds the code of the next character at each position.

    `load(name, **parameters)` returns the same data set again.
    """

    X: Array
    y: Array
    name: str
    source: str
    classes: tuple[Any, ...] = ()
    owner: Array | None = None
    """The int64 agent of each row, if the data specify it. It may hold node names if `load` was called without `nodes`."""
    group: Array | None = None
    """(rows,) group of each row, for the split by group."""
    notes: tuple[str, ...] = ()
    parameters: dict[str, Any] = field(default_factory=dict)
    test: tuple[Array, Array] | None = None
    """X and y of the rows that no agent trains on."""
    public: tuple[Array, Array] | None = None
    """X and y of the rows that all agents share."""
    unit: float = 1.0
    shift: Array | None = None
    """If the columns are scaled, a row of the source becomes (row − shift) / size."""
    size: Array | None = None
    columns: tuple[str, ...] = ()
    """The names of the features, if the source has them."""
    inputs: tuple[dict[str, Any], ...] = ()
    """The columns of a table, if any is encoded: "name", and "values" if it is one-hot encoded or "boolean" if it is True/False.

    A numeric column whose empty cells were filled has their "mean".
    """

    by_name: bool = False
    """Whether `owner` comes from matching a column to the names of the nodes."""
    codings: str = ""
    """A message that names the sites and their labels, if they seem to write the same classes differently."""
    from_floats: bool = False
    """Whether the classes are whole numbers that a user's function returned as floats."""
    weights: Array | None = None
    """(rows,) weight of each training row, from data.sample_weight."""

    @property
    def text(self) -> bool:
        return self.unit == 0

    def signs(self) -> Array:
        """Return the labels as float64 values -1 and +1. Raises DataError unless there are two classes."""
        if len(self.classes) != 2 or self.text:
            self._refuse_text()
            has = f"{len(self.classes)} classes" if self.classes else "regression targets"
            hint = ""
            if self.classes and self.codings:  # data.classes would remove a class of some sites
                hint = f', and {self.codings}; otherwise set problem.name = "softmax"'
            elif self.classes:  # the rarest may be a typing error
                most = np.sort(np.argsort(-np.bincount(self.y.astype(np.int64)), kind="stable")[:2])
                two = json.dumps([self.classes[i] for i in most], ensure_ascii=False)
                hint = f': choose two, e.g. data.classes = {two}, or set problem.name = "softmax"'
            if not self.classes or len(self.classes) > 20:
                hint += '. For regression, set problem.name = "least-squares"'
            raise DataError(f'data "{self.name}" has {has} where two classes are needed{hint}')
        return self.y

    def numbers(self) -> Array:
        """Return float64 targets: ±1 for two classes, and otherwise the labels. Raises DataError if they are not numbers."""
        self._refuse_text()
        if len(self.classes) < 3:
            return self.y
        if isinstance(self.classes[0], str):
            raise DataError(
                f'data "{self.name}" has {len(self.classes)} classes where numbers are needed: set problem.name = "softmax"'
            )
        return np.array(self.classes, np.float64)[self.y]

    def with_numeric_targets(self) -> Dataset:
        """Return the data with their labels as regression targets, unless these are text."""
        if self.text or not self.classes or isinstance(self.classes[0], str):
            return self
        values = np.array(self.classes, np.float64)

        def converted(y: Array) -> Array:
            return values[replace(self, y=y).indices()]

        test = self.test and (self.test[0], converted(self.test[1]))
        public = self.public and (self.public[0], converted(self.public[1]))
        return replace(self, y=converted(self.y), classes=(), test=test, public=public)

    def indices(self) -> Array:
        """Return the class of each row as an int64 from 0 to C-1. Raises DataError for regression targets."""
        self._refuse_text()
        if not self.classes:
            raise DataError(f'data "{self.name}" has regression targets where classes are needed')
        return (self.y > 0).astype(np.int64) if len(self.classes) == 2 else self.y

    def _refuse_text(self) -> None:
        if self.text:
            raise DataError(
                f'data "{self.name}" is text, which needs a language model: set problem = {{ name = "torch", model = "gpt" }}'
            )


class Raw(Struct, eq=False):
    """Samples as a reader returns them, before `prepare`. Other fields are as in `Dataset`.

    Attributes:
        X: The dense or sparse samples, shape (rows, features).
        labels: The labels as written in the source.
        held: The number of trailing rows that form the test set.
        alphabet: For text, the characters that X and `labels` index.
        indexed: Whether X is one site's LibSVM text, whose column numbers are the indices as written.
        absent: The names in data.drop that one site's table lacks.
        known: For each entry of `inputs` that has a "mean", by its position, the number of cells that had a value.
        typed_columns: Of a site's table, a function for each of its inputs, which returns the `Column` behind it.
        counters: Of a site's table, the columns that may number the rows; see `counters.among_sites`.
        weights: The weight of each row, if the source has any; see `sample_weights`.
    """

    X: Array
    labels: Array
    regression: bool = False
    owner: Array | None = None
    group: Array | None = None
    notes: tuple[str, ...] = ()
    held: int = 0
    unit: float = 1.0
    alphabet: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    inputs: tuple[dict[str, Any], ...] = ()
    indexed: bool = False
    codings: str = ""
    absent: tuple[str, ...] = ()
    known: dict[int, int] = field(default_factory=dict)
    from_floats: bool = False
    weights: Array | None = None
    typed_columns: tuple[Callable[[], Any], ...] = ()
    counters: tuple[Any, ...] = ()

    def without(self, name: str) -> Raw:
        """Return the samples without the numeric feature of this name."""
        names = [one["name"] for one in self.inputs] or [*self.columns]
        place = names.index(name)
        others = np.delete(np.arange(len(self.columns)), self.columns.index(name))
        if sparse.is_sparse(self.X):
            X = sparse.applied(self.X, lambda rows: sparse.canonical(rows[:, others]))
        else:
            X = lazy.applied(self.X, lambda rows: rows.take(others, axis=1))
        return replace(
            self,
            X=X,
            columns=tuple(self.columns[other] for other in others),
            inputs=self.inputs[:place] + self.inputs[place + 1 :],
            known={at - (at > place): count for at, count in self.known.items()},
            typed_columns=self.typed_columns[:place] + self.typed_columns[place + 1 :],
            counters=tuple(one for one in self.counters if one.name != name),
        )


def stored(raw: Raw, wanted: bool | None, needs_dense: str, name: str) -> Raw:
    """Return `raw` with X converted to sparse or dense storage as required. Raises DataError.

    Args:
        wanted: The value of data.sparse. None keeps the current storage.
        needs_dense: The name of something that needs dense samples, or "". Sparse ones are converted with a warning.
        name: How messages refer to the data.
    """
    if wanted and (needs_dense or raw.alphabet):
        raise DataError(f"data.sparse = true, but {needs_dense or 'text'} needs dense samples: leave one of them out")
    if not sparse.is_sparse(raw.X):
        if wanted:
            return replace(raw, X=sparse.joined(rows / raw.unit for rows in sparse.blocks(raw.X)), unit=1.0)
        return raw
    if wanted is False:
        return replace(raw, X=sparse.dense(raw.X, f"{name} with data.sparse = false"))
    if not needs_dense:
        return raw
    advice = (
        'Samples stay sparse with the built-in linear models on the CPU, and data.scale = "maxabs", "unit" or "none"'
    )
    X = sparse.dense(raw.X, f"{name} is sparse, but {needs_dense} needs dense samples", advice)
    note = f"{name} is sparse, but {needs_dense} needs dense samples, which take {byte_text(X.nbytes)}. {advice}"
    return replace(raw, X=X, notes=(*raw.notes, note))


def prepare(
    raw: Raw,
    *,
    classes: Sequence[Any] | None = None,
    rows: int | None = None,
    scale: str = "none",
    intercept: bool | str = False,
    test: float | None = None,
    public: float | None = None,
    seed: int = 0,
) -> dict[str, Any]:
    """Select, hold out and scale the rows of `raw`, and return the resulting fields of a `Dataset`.

    The options apply in the order below. Rows keep their relative order.

    Args:
        classes: The labels to keep. The first becomes class 0, or −1 if there are two.
        test: The fraction or number of rows to hold out. They are drawn from the data's own test set if there is one.
        public: The fraction or number of the remaining rows that all agents share.
        rows: How many of the remaining rows to keep for training.
        scale: One of `SCALES`. Its statistics come from the training rows.
        intercept: Whether to append a column of ones. "free" does so too.
        seed: The seed with which rows are drawn.
    """
    _check_options(raw, classes, scale, intercept)
    if raw.alphabet:
        names, y, keep = raw.alphabet, raw.labels, np.arange(len(raw.labels))
    else:
        names, y = ((), raw.labels.astype(np.float64)) if raw.regression else _encode(raw.labels, classes)
        keep = np.flatnonzero(y >= 0) if names else np.arange(len(y))
    if raw.owner is not None and raw.owner.dtype.kind == "i":  # −1 marks the rows of a node that is not an agent
        keep = keep[raw.owner[keep] >= 0]
    keep, held = _held_out(keep, len(y) - raw.held, test, seed)
    keep, shared = _held_out(keep, len(y), public, seed, "public")
    if rows is not None:
        keep = _subset(keep, rows, seed)
    count = len(keep)
    last = count + len(shared)
    keep = np.concatenate((keep, shared, held))
    selects = len(keep) < len(y) or len(shared) > 0 or len(held) > raw.held
    is_array = isinstance(raw.X, np.ndarray)
    if selects or scale != "none" or intercept:
        raw = replace(raw, X=lazy.in_blocks(raw.X))
    if selects:
        raw = replace(raw, X=sparse.taken(raw.X, keep))
        y = y[keep]
    owner, group, weights = (a if a is None else a[keep[:count]] for a in (raw.owner, raw.group, raw.weights))
    if len(names) == 2 and not raw.alphabet:
        y = 2.0 * y - 1.0
    features = _features(raw, scale, bool(intercept), count)
    X = features.X
    if is_array and isinstance(X, lazy.Rows):
        limits.require(X.dtype.itemsize * X.size, "a scaled copy of the samples", "Keep a part of them with data.rows")
        X = scratch.loaded(X)
    for array in (X, y, owner, group, weights):
        if isinstance(array, np.ndarray):
            array.setflags(write=False)
    found = {
        "X": X if sparse.is_sparse(X) and count == len(y) else sparse.taken(X, slice(count)),
        "y": y[:count],
        "classes": names,
        "owner": owner,
        "group": group,
        "weights": weights,
        "unit": features.unit,
        "shift": features.shift,
        "size": features.size,
    }
    parts = {"public": slice(count, last), "test": slice(last, None)}
    for name, part in parts.items():
        found[name] = (lazy.for_reuse(sparse.taken(X, part)), y[part]) if len(y[part]) else None
    return found


def check_intercept(intercept: object) -> None:
    """Raise DataError unless this is a value of data.intercept."""
    if not isinstance(intercept, bool) and intercept not in (FREE, PENALIZED):
        raise DataError(f'data.intercept = {intercept!r}: give true, false, "{FREE}" or "{PENALIZED}"')


def _check_options(raw: Raw, classes: Sequence[Any] | None, scale: str, intercept: bool | str) -> None:
    if scale not in SCALES:
        raise DataError(unknown("data.scale", scale, SCALES))
    check_intercept(intercept)
    if raw.regression and classes is not None:
        raise DataError("data.classes chooses among classes, but this data has regression targets")


def _subset(keep: Array, rows: int, seed: int) -> Array:
    """Draw as many of the rows `keep` as data.rows asks for, and return them in their order."""
    if isinstance(rows, bool) or not isinstance(rows, int) or not 1 <= rows <= len(keep):
        raise DataError(f"data.rows = {rows!r}: give an integer from 1 to {len(keep)}")
    return np.sort(keep[permutation(seed, len(keep), stream=1)[:rows]])


@dataclass(frozen=True)
class _Features:
    """The fields of a `Dataset` that depend on its scaling."""

    X: Array
    unit: float
    shift: Array | None
    size: Array | None


def _features(raw: Raw, scale: str, intercept: bool, count: int) -> _Features:
    """Scale the samples with the statistics of the first `count` rows, and append a column of ones if `intercept`."""
    X, unit = raw.X, raw.unit
    if sparse.is_sparse(X):
        X, shift, size = sparse.scaled(X, scale, count)
        return _Features(sparse.with_ones(X) if intercept else X, unit, shift, size)
    if unit and (scale != "none" or intercept):
        if not isinstance(X, lazy.Rows):
            limits.require(8.0 * X.size, "a scaled copy of the samples", "Keep a part of them with data.rows")
        X = divided(X, unit)
        unit = 1.0
    X, shift, size = _scaled(X, scale, count)
    if intercept:
        X = with_ones(X)
    return _Features(X, unit, shift, size)


def _held_out(keep: Array, first: int, test: float | None, seed: int, key: str = "test") -> tuple[Array, Array]:
    """Split the row indices `keep` into the remaining rows and the held-out rows.

    Args:
        first: The index at which the data's own test set starts.
        test: The fraction or number of rows to hold out, or None for that test set.
        key: The key of [data] that error messages name.
    """
    own = int(np.searchsorted(keep, first))
    keep, held = keep[:own], keep[own:]
    if test is None:
        return keep, held
    pool = held if len(held) else keep
    most = len(pool) if len(held) else len(pool) - 1
    is_fraction = isinstance(test, float) and 0 <= test < 1
    count = round(test * len(pool)) if is_fraction else test
    if not isinstance(count, int) or isinstance(count, bool) or not 0 <= count <= most:
        raise DataError(
            f"data.{key} = {test!r}: give a fraction of the rows, such as 0.1, or their number, up to {most}"
        )
    drawn = np.zeros(len(pool), bool)
    drawn[permutation(seed, len(pool), stream=3)[:count]] = True
    return (keep if len(held) else pool[~drawn]), pool[drawn]


def _as_spelled(label: Any, names: list[Any]) -> Any:
    """Return the only name that looks like the label, such as one with a no-break space, or else the label."""
    if label in names or not isinstance(label, str):
        return label
    plain = unicodedata.normalize("NFKC", label)
    alike = [name for name in names if isinstance(name, str) and unicodedata.normalize("NFKC", name) == plain]
    return alike[0] if len(alike) == 1 else label


def _encode(labels: Array, wanted: Sequence[Any] | None) -> tuple[tuple[Any, ...], Array]:
    """Class names and (rows,) int64 classes, -1 for the rows of a class that is not wanted."""
    order = np.argsort(labels, kind="stable")
    first = np.ones(len(labels), bool)  # marks the first row of each class in sorted order
    first[1:] = labels[order[1:]] != labels[order[:-1]]
    names = labels[order[first]].tolist()
    inverse = np.empty(len(labels), np.int64)
    inverse[order] = np.cumsum(first) - 1
    if wanted is not None:
        chosen = list(wanted) if isinstance(wanted, (list, tuple)) else [wanted]
        chosen = [_as_spelled(label, names) for label in chosen]
        for label in chosen:
            if label not in names:
                guess = nearest(str(label), map(str, names))
                raise DataError(f'unknown class "{label}"{guess}; known: {listed_with_last(names, 30)}')
        if len(set(chosen)) < max(2, len(chosen)):
            raise DataError(f"data.classes = {chosen}: give at least two different classes")
        place = np.full(len(names), -1)
        place[[names.index(label) for label in chosen]] = np.arange(len(chosen))
        return tuple(chosen), place[inverse]
    if len(names) < 2:
        raise DataError(f"all rows have the label {names[0]}: a classification needs two classes")
    return tuple(names), inverse


def is_rounding(variation: Array, value: Array) -> Array:
    """Whether each column varies about its value only by rounding errors, which scaling must not blow up to 1."""
    return np.asarray(variation <= ROUNDING * np.abs(value))


def _scaled(X: Array, scale: str, count: int) -> tuple[Array, Array | None, Array | None]:
    """Scale X with the statistics of its first `count` rows. Return it with `Dataset.shift` and `Dataset.size`."""
    if scale == "none":
        return lazy.applied(X, np.ascontiguousarray), None, None
    if scale == "unit":
        return lazy.applied(X, _normalized_among_others if len(X) > 1 else _normalized), None, None
    training = lazy.taken(X, slice(count))
    low, high = lazy.column_range(training)
    if scale == "maxabs":
        size = np.maximum(-low, high)
        size = np.where(size > 0, size, 1.0)
        return divided(X, size), np.zeros(1), size
    mean = lazy.column_means(training)
    centered = lazy.applied(X, lambda rows: rows - mean)
    deviation = np.sqrt(lazy.column_squares(lazy.taken(centered, slice(count))) / count)
    constant = is_rounding(high - low, high)
    size = np.where(constant, 1.0, deviation)

    def standardize(rows: Array) -> Array:
        rows[:, constant] = 0.0
        rows /= size
        return rows

    return lazy.applied(centered, standardize), np.where(constant, low, mean), size


def _normalized(X: Array) -> Array:
    norms = np.sqrt(np.einsum("rf,rf->r", X, X))[:, None]
    return X / np.where(norms > 0, norms, 1.0)


def _normalized_among_others(rows: Array) -> Array:
    """einsum adds a single long row in another order than one of several."""
    return _normalized(rows[[0, 0]])[:1] if len(rows) == 1 else _normalized(rows)


def divided(X: Any, divisor: Array | float) -> Any:
    return lazy.applied(X, lambda rows: rows / divisor)


def with_ones(X: Any) -> Any:
    return lazy.applied(X, lambda rows: np.concatenate([rows, np.ones((len(rows), 1))], axis=1))
