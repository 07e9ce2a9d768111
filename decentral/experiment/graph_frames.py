"""Data frames of pandas, polars or Arrow that hold a graph: a matrix with labels, or a table of edges."""

import csv
import io
from typing import Any

from decentral.errors import ConfigError, listed
from decentral.experiment.graphs import topologies
from decentral.state import Array


def is_frame(value: Any) -> bool:
    return hasattr(value, "columns") and hasattr(value, "shape")


def cells(frame: Any) -> list[tuple[Any, ...]]:
    """The rows of a frame, without its labels."""
    return list(_wrapped(frame).iter_rows())


def names_ends(frame: Any) -> bool:
    """Whether two columns are called source and target, or the like."""
    return topologies.named_ends(_column_labels(frame), topologies.CLEAR_ENDS) is not None


def has_row_labels(frame: Any) -> bool:
    """Whether the rows have the labels of the columns, and these are not just their positions."""
    labels = _row_labels(frame)
    return labels != _positions(labels) and set(labels) == set(_column_labels(frame))


def labeled(frame: Any, matrix: Array) -> tuple[list[str], Array]:
    """Return the names of the rows of a square frame, and its `matrix` with the columns in that order.

    Raises:
        ConfigError: If the rows and the columns name different nodes.
    """
    rows, columns = _row_labels(frame), _column_labels(frame)
    if set(rows) == set(columns) and hasattr(frame, "index"):
        place = {name: i for i, name in enumerate(columns)}
        return rows, matrix[:, [place[name] for name in rows]]
    if rows == _positions(rows):
        return columns, matrix
    if columns == _positions(columns) and len(set(rows)) == len(rows):
        return rows, matrix
    raise ConfigError(
        f"graph: a matrix has the rows {listed(rows, 5)}, but the columns {listed(columns, 5)}. "
        "Give each node one row and one column with its name"
    )


def as_csv(frame: Any) -> str:
    """Return the file of a frame that is no plain matrix. Unless the names of a narrow one say more, its edges come first."""
    header = _column_labels(frame)
    has_times = len(header) == 3 and any(len(name) > 1 and topologies.columns.TIME.fullmatch(name) for name in header)
    if len(header) in (2, 3) and not topologies.named_ends(header) and not has_times:
        third = ["weight"] if header[2:] == ["2"] else header[2:]
        header = ["source", "target", *third]
    text = io.StringIO()
    csv.writer(text, lineterminator="\n", quoting=csv.QUOTE_ALL).writerows([header, *cells(frame)])
    return text.getvalue()


def _wrapped(frame: Any) -> Any:
    import narwhals.stable.v2 as nw

    if hasattr(frame, "to_batches") or not hasattr(frame, "column_names"):
        return nw.from_native(frame, eager_only=True)
    import pyarrow  # a RecordBatch

    return nw.from_native(pyarrow.table(frame), eager_only=True)


def _column_labels(frame: Any) -> list[str]:
    """The names of the columns. Those that polars makes up count as positions."""
    labels = [str(name) for name in _wrapped(frame).columns]
    return _positions(labels) if labels == [f"column_{i}" for i in range(len(labels))] else labels


def _row_labels(frame: Any) -> list[str]:
    """The index of a pandas frame. The rows of other frames have only their positions."""
    return [str(label) for label in getattr(frame, "index", range(frame.shape[0]))]


def _positions(labels: list[str]) -> list[str]:
    return [str(i) for i in range(len(labels))]
