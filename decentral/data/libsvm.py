"""A streaming reader of LibSVM text: lines ``label index:value index:value ...``, in which what follows # is ignored."""

import re
from array import array
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from decentral.data import limits, sparse, spool
from decentral.errors import DataError
from decentral.state import Array

CHUNK = 1 << 18
"""Characters that are parsed at a time."""
QUERY = re.compile(r"^(\S+)\s+qid:\d+(?!\S)")
"""A label and the query that ranking data have after it."""
SPACES = str.maketrans(dict.fromkeys(":\t\n\r\v\f", " "))


class Entries(NamedTuple):
    """The arrays of a CSR matrix, the labels (rows,), and the number of rows of each text."""

    values: Array
    columns: Array
    ptr: Array
    features: int
    labels: Array
    rows: list[int]

    @property
    def suits_dense(self) -> bool:
        return sparse.suits_dense(len(self.labels) * self.features, len(self.values))

    def matrix(self) -> sparse.Sparse:
        from scipy.sparse import csr_array

        ptr = self.ptr.astype(np.int32 if self.ptr[-1] < 2**31 else np.int64)
        return sparse.canonical(csr_array((self.values, self.columns, ptr), shape=(len(self.labels), self.features)))

    def array(self, name: str) -> Array:
        """The dense matrix, without importing SciPy."""
        rows = len(self.labels)
        what = f"{name}: a dense {rows:,} x {self.features:,} array"
        limits.require(8.0 * rows * self.features, what, "Set data.sparse = true")
        return sparse.dense_of_arrays(self.values, self.columns, self.ptr, self.features)


def read(
    texts: Sequence[tuple[str, Iterable[str]]], notes: list[str], features: int = 0, from_zero: bool = False
) -> Entries:
    """Parse several texts into one matrix. Raises DataError.

    If a line repeats an index, the last value counts. ``qid:`` is ignored. Both cause a warning.

    Args:
        texts: The name and the lines of each text.
        notes: The list to which warnings are appended.
        features: The minimum number of features.
        from_zero: Whether indices start at 0. Otherwise they start at 1, unless some text has the index 0.
    """
    values = spool.Vector()
    columns = spool.Vector()
    lengths, labels, rows = array("q"), array("d"), []
    width, checked = 0, 1 << 20
    for name, text in texts:
        first, warned = len(labels), False
        for numbers, lines in _chunks(text):
            if any("qid:" in line for line in lines):
                lines = [QUERY.sub(r"\1", line) for line in lines]
                if (note := f"{name} has qid fields, the query IDs of ranking data: they are ignored") not in notes:
                    notes.append(note)
            label, row, index, value = _parse(name, numbers, lines)
            if (largest := index.max(initial=0)) > max(width, 1 << 20):
                sparse.require_width(largest, f"{name}, line {numbers[row[index.argmax()]]}")
            width = max(width, int(largest))
            if ((np.diff(index) <= 0) & (np.diff(row) == 0)).any():
                order = np.lexsort((index, row))
                index, value = index[order], value[order]
                last = np.append((np.diff(index) != 0) | (np.diff(row) != 0), True)
                if not last.all() and not warned:
                    at, warned = last.argmin(), True
                    notes.append(
                        f"{name}, line {numbers[row[at]]} repeats index {index[at]:.0f}: the last value counts"
                    )
                row, index, value = row[last], index[last], value[last]
            values.append(value)
            columns.append(index.astype(np.int32))
            labels.frombytes(label.tobytes())
            lengths.frombytes(np.bincount(row, minlength=len(lines)).astype(np.int64).tobytes())
            if (held := sparse.ENTRY * values.length + 16 * len(labels)) > checked:
                limits.require(held, f"{name}, up to line {numbers[-1]:,},", "Use a file with fewer rows")
                checked = held + held // 8
        if len(labels) == first:
            raise DataError(f"{name} is empty")
        rows.append(len(labels) - first)
    column = columns.array(np.int32)
    first_index = int(not from_zero and column.min(initial=1) > 0)
    column -= first_index
    width = max(int(column.max(initial=0)) + 1, features)
    return Entries(values.array(np.float64), column, np.append(0, np.cumsum(lengths)), width, np.array(labels), rows)


def _chunks(text: Iterable[str]) -> Iterator[tuple[list[int], list[str]]]:
    """The numbers and the content of the lines that have samples, about `CHUNK` characters at a time."""
    numbers, lines, length = [], [], 0
    for number, line in enumerate(text, 1):
        if line := line.partition("#")[0].strip():
            numbers.append(number)
            lines.append(line if line.isascii() else " ".join(line.split()))
            length += len(line)
            if length >= CHUNK:
                yield numbers, lines
                numbers, lines, length = [], [], 0
    if lines:
        yield numbers, lines


def _parse(name: str, numbers: list[int], lines: list[str]) -> tuple[Array, Array, Array, Array]:
    """Return the label of each line, and the row, index and value of each entry. Raise DataError for the first bad line."""
    try:
        return _numbers(lines)
    except ValueError:
        for number, line in zip(numbers, lines, strict=True):
            try:
                _numbers([line])
            except ValueError as error:
                raise DataError(f'{name}, line {number}: "{line[:40]}" {_fault(line, error)}') from None
        raise


def _numbers(lines: list[str]) -> tuple[Array, Array, Array, Array]:
    """See `_parse`. Raises ValueError."""
    text = "\n".join(lines) + "\n"
    characters = np.frombuffer(text.encode("ascii", "replace"), np.uint8)
    colon = characters == ord(":")
    gap = colon | (characters <= ord(" "))
    word_ends = np.flatnonzero(gap[1:] & ~gap[:-1])
    words = np.searchsorted(word_ends, np.flatnonzero(characters == ord("\n")))  # the words before each line end
    colons = np.searchsorted(word_ends, np.flatnonzero(colon))  # the words before each colon
    is_label = np.zeros(len(word_ends) + 1, bool)
    is_label[0] = is_label[words] = True
    paired = np.flatnonzero(~is_label)
    if (np.diff(words, prepend=0) % 2 == 0).any() or not np.array_equal(paired[1::2], colons):
        raise ValueError("form")
    found = np.loadtxt([text.translate(SPACES)], comments=None, ndmin=1)
    if len(found) != len(word_ends):
        raise ValueError("form")
    index = found[colons - 1]
    if not (np.isfinite(index) & (index >= 0) & (index == np.floor(index))).all():
        raise ValueError("index")
    return found[is_label[:-1]], np.searchsorted(words, colons, "right"), index, found[colons]


def _fault(line: str, error: ValueError) -> str:
    form = 'is not "label index:value index:value ..."'
    if str(error) == "index":
        return "has an index that is not a non-negative integer"
    if "qid:" in line:
        return f"{form}: qid must be an integer, and follow the label"
    if ":" in line.split()[0]:
        return f"{form}: it has no label"
    if "," in line:
        return f"{form}: give one label, decimal points and no commas"
    if str(error) != "form":
        for word in line.translate(SPACES).split():
            try:
                float(word)
            except ValueError:
                return f'{form}: "{word[:20]}" is not a number in LibSVM text'
    return form
