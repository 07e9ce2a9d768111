"""Read a data file as the first release did, to resume runs that it started.

A digest covers the bytes of a file but not how they are read, and a run can resume only with the same rows and features.
Here a column "agent" is a feature, "NA" may be a class, and a first line with a number is a sample unless the
configuration names a column. The file is not validated again, because that release accepted the same bytes.
"""

import csv
from pathlib import Path

import numpy as np

from decentral.data import files
from decentral.data.dataset import Raw
from decentral.data.table_migration import FLAT_READER
from decentral.data.table_source import as_list
from decentral.state import Array

MISSING = ("", "na", "n/a", "nan", "null", "?")
Column = str | int


def read_file(
    path: str | Path,
    label: Column | None = None,
    group: Column | None = None,
    regression: bool = False,
    drop: list[Column] | Column | None = None,
    missing: str = "refuse",
    size: int | None = None,
    reader: str = FLAT_READER,
) -> Raw:
    """The samples of a file; the arguments are those of `files.read_file`."""
    path = Path(path).expanduser()
    if path.is_dir() or path.suffix.lower() not in (".csv", ".tsv"):
        return files.read_file(path, regression=regression, size=size, sparse=False, reader=reader)
    raw = _read_table(path, "label" if label is None else label, group, as_list(drop), missing == "drop")
    if regression:
        raw.labels = raw.labels.astype(np.float64)
    raw = files.checked(raw, path)
    raw.regression = regression or raw.labels.dtype.kind == "f"
    return raw


def _read_table(path: Path, label: Column, group: Column | None, drop: list[Column], drop_missing: bool) -> Raw:
    with path.open(encoding="utf-8-sig") as file:
        lines = [line for line in file if not line.isspace()]
    delimiter = max(",;\t", key=lines[0].count)
    first_cells = _cells(lines[0], delimiter)
    names_a_column = any(isinstance(column, str) for column in (label, group, *drop))
    has_header = names_a_column or not any(_is_number(cell) for cell in first_cells)
    if has_header:
        del lines[0]

    label_column = _position(label, first_cells)
    group_column = None if group is None else _position(group, first_cells)
    dropped = [_position(column, first_cells) for column in drop]
    features = [column for column in range(len(first_cells)) if column not in (label_column, group_column, *dropped)]
    if drop_missing:
        needed = [*features, label_column]
        lines = [line for line in lines if _is_complete(_cells(line, delimiter), needed)]

    labels = _texts(lines, delimiter, label_column)
    if _are_numbers(np.unique(labels).tolist()):
        labels = labels.astype(np.float64)
    return Raw(
        _numbers(lines, delimiter, features),
        labels,
        group=None if group_column is None else _texts(lines, delimiter, group_column),
        columns=tuple(first_cells[column] for column in features) if has_header else (),
    )


def _cells(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line], delimiter=delimiter))
    return [cell.strip() for cell in cells]


def _position(column: Column, first_cells: list[str]) -> int:
    """The number of a column, from its name or its number; −1 is the last."""
    if isinstance(column, str):
        return first_cells.index(column)
    return column % len(first_cells)


def _is_complete(cells: list[str], needed: list[int]) -> bool:
    return all(cells[column].lower() not in MISSING for column in needed)


def _numbers(lines: list[str], delimiter: str, columns: list[int]) -> Array:
    """(rows, columns) float64. Between semicolons, a comma is a decimal mark."""
    if delimiter == ";":
        lines = [line.replace(",", ".") for line in lines]
    return np.loadtxt(lines, np.float64, comments=None, delimiter=delimiter, quotechar='"', usecols=columns, ndmin=2)


def _texts(lines: list[str], delimiter: str, column: int) -> Array:
    """(rows,) the cells of a column."""
    return np.array([_cells(line, delimiter)[column] for line in lines])


def _are_numbers(labels: list[str]) -> bool:
    """Return whether the labels are numbers. Digits with leading zeros, such as postal codes, are not: 07 differs from 7."""
    all_digits = all(label.isdecimal() for label in labels)
    if all_digits and any(len(label) > 1 and label[0] == "0" for label in labels):
        return False
    return all(_is_number(label) for label in labels)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True
