"""Turn arrays or a pandas frame into a file and the table [data] that names it."""

from __future__ import annotations

import zipfile
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import byte_strings, decoding, masks, sparse
from decentral.data.arrays import as_array, as_labels, by_name, checked_samples, digest
from decentral.data.rank_samples import is_per_rank
from decentral.data.sites import is_per_agent
from decentral.errors import DataError
from decentral.experiment.object_files import write_once
from decentral.experiment.paths import expanded
from decentral.state import Array
from decentral.storage.folder import save_arrays, write_text

ARRAYS = ("X", "y", "agent", "group")


def table_of_data(data: Any, out: Path) -> Any:
    """The table of a data set; arrays go to a file."""
    if isinstance(data, list | tuple):
        if len(data) not in (2, 3):
            raise DataError(f"data has {len(data)} parts: give (X, y), or (X, y, agent)")
        data = dict(zip(ARRAYS, data, strict=False))
    if hasattr(data, "to_csv"):
        raise DataError('data is a pandas DataFrame: name its label column, as in data = {"X": frame, "label": "…"}')
    if not isinstance(data, dict):
        raise DataError(f"data is of type {type(data).__name__}: give a name, (X, y), (X, y, agent), or a table")
    table = dict(data)
    if is_per_rank(table):  # `out` may be on a shared disk. `configure` keeps these arrays in memory.
        return {key: value for key, value in table.items() if key not in ("X", "y")}
    if "path" in table and "X" not in table:  # its `group` names a column
        return table
    if _is_labeled_frame(table):
        table = _with_sparse(table)
    if "y" in table and hasattr(table.get("X"), "to_csv"):
        table = _with_text(table)
    if _is_labeled_frame(table):
        return _save_frame(table, out)
    return _save_arrays(table, out)


def names_nodes(data: Any) -> bool:
    """Whether the data may refer to nodes by name. Only then does a graph keep its names, which enter the digest."""
    if isinstance(data, list | tuple):
        data = dict(zip(ARRAYS, data, strict=False))
    if not isinstance(data, dict):
        return False
    if "agent" in data:
        agents = as_array(data["agent"])
        if agents.dtype.kind not in "iu":
            return True
        found = np.unique(agents)
        return not np.array_equal(found, np.arange(len(found)))
    if "group" in data or "agent" in getattr(data.get("X"), "columns", ()) or is_per_agent(data):
        return True
    with (
        suppress(Exception),
        decoding.opened(Path(expanded(str(data["path"]), "data.path"))) as file,
    ):  # the run reports what is wrong with the file
        start = file.read(1 << 16)
        if start.startswith(b"PK") and "y.npy" in (members := zipfile.ZipFile(file).namelist()):
            return "agent.npy" in members or "group.npy" in members
        return b"agent" in start or b"\0" in start  # a binary format may have the column
    return False


def _is_labeled_frame(table: dict[str, Any]) -> bool:
    """Return whether X is a pandas frame that holds its labels in a column."""
    return "label" in table and "y" not in table and hasattr(table.get("X"), "to_csv")


def _save_frame(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the frame X to a CSV file, and return the table that names this file in its place."""
    frame = table.pop("X")
    numbers = frame.astype({name: int for name in frame.columns if frame[name].dtype == bool})
    for key in {"label", "group"} & table.keys():
        table[key] = _name(table[key])
    for key in {"drop", "categorical"} & table.keys():
        table[key] = [*map(_name, table[key] if isinstance(table[key], list) else [table[key]])]
    header = [*map(_name, frame.columns)]
    for position, name in enumerate(header):
        if name not in table.get("drop", []):
            byte_strings.decode_column(numbers, position, f'data: the column "{name}"')
    text = numbers.to_csv(index=False, header=header)
    if typed := _numbered_categories(frame, table):
        table["categorical"] = [*table.get("categorical", []), *typed]
    path = out / f"data-{sha256(text.encode()).hexdigest()[:16]}.csv"
    return {"name": "file", "path": write_once(path, lambda: write_text(path, text)), **table}


def _save_arrays(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the arrays of a table, if it has any, to an .npz file, and return the table that names this file in their place."""
    given = {key: table.pop(key) for key in ARRAYS if key in table}
    if not given:
        return table
    arrays = by_name(checked_samples(given))
    path = out / f"data-{digest(arrays)[:16]}.npz"
    return {"name": "file", "path": write_once(path, lambda: save_arrays(path, arrays)), **table}


def _numbered_categories(frame: Any, table: dict[str, Any]) -> list[str]:
    """Return the features of a categorical type whose values are numbers. A CSV file does not keep that type."""
    settled = [table["label"], table.get("group"), "agent", *table.get("drop", []), *table.get("categorical", [])]
    typed = [name for name, kind in frame.dtypes.items() if kind == "category" and kind.categories.dtype.kind in "iuf"]
    return [_name(name) for name in typed if _name(name) not in settled]


def _with_sparse(table: dict[str, Any]) -> dict[str, Any]:
    """If the features of the frame X are sparse, return the table with arrays X and y, because a CSV file would be dense."""
    frame, drop = table["X"], table.get("drop", [])
    columns = {"y": table["label"]} | ({"agent": "agent"} if "agent" in frame.columns else {})
    others = [*columns.values(), *(drop if isinstance(drop, list) else [drop])]
    if table.keys() & {"group", "categorical", "missing", "header", "agent"} or not all(
        isinstance(name, str | int) and name in frame.columns for name in others
    ):
        return table
    if not sparse.is_sparse(X := sparse.of_frame(frame.drop(columns=others))):
        return table
    keys = {key: value for key, value in table.items() if key not in ("label", "drop")}
    return keys | {"X": X} | {key: frame[name] for key, name in columns.items()}


def _with_text(table: dict[str, Any]) -> dict[str, Any]:
    """If the frame X has text columns, add y, agent and group to it as columns, so that the CSV reader encodes the text."""
    frame = table["X"]
    if all(kind.kind in "iufb" for kind in frame.dtypes):
        return table
    has_categories = any(kind == "category" for kind in frame.dtypes)
    if not has_categories and all(as_array(frame[c]).dtype.kind in "iufb" for c in frame):
        return table
    names = {key: name for key, name in (("y", "label"), ("agent", "agent"), ("group", "group")) if key in table}
    columns = {name: _as_column(table[key], f"data: {key}") for key, name in names.items()}
    if any(name in frame.columns or column.shape != (len(frame),) for name, column in columns.items()):
        return table  # refused below
    others = {key: value for key, value in table.items() if key not in names}
    return others | {"X": frame.assign(**columns), "label": "label"} | ({"group": "group"} if "group" in names else {})


def _as_column(values: Any, name: str) -> Array:
    """Convert labels, agents or groups for a CSV file. There, data.missing decides on None, NaN and NA."""
    if np.iterable(values):
        only_masked = [cell if isinstance(cell, np.ma.MaskedArray) else 0 for cell in values]
        masks.refuse(only_masked, name)
    return as_labels(values, name).squeeze()


def _name(column: Any) -> str:
    """The name of a column of a frame in a CSV file, where a number would be taken for data."""
    return f"column {column}" if str(column).replace(".", "", 1).replace("-", "", 1).isdecimal() else str(column)
