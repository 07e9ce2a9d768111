"""Turn arrays or a pandas frame into a file and the table [data] that names it."""

from __future__ import annotations

import zipfile
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np

from decentral.data import data_frames, decoding, sample_weights, sparse
from decentral.data.arrays import as_array, by_name, checked_samples, digest
from decentral.data.data_frames import name_of, names_of
from decentral.data.rank_samples import is_per_rank
from decentral.data.sites import is_per_agent
from decentral.errors import DataError
from decentral.experiment.object_files import write_once
from decentral.experiment.paths import expanded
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
    table = {key: value for key, value in data.items() if key != sample_weights.KEY or value is not None}
    has_weight_array = sample_weights.is_array(table.get(sample_weights.KEY))
    if is_per_rank(table):  # `out` may be on a shared disk. `configure` keeps these arrays in memory.
        if has_weight_array:
            table[sample_weights.KEY] = sample_weights.KEY
        return {key: value for key, value in table.items() if key not in ("X", "y")}
    if "path" in table and "X" not in table:  # its `group` names a column
        return table
    if "X" in table:
        table["X"] = data_frames.as_pandas(table["X"])
    if _is_labeled_frame(table):
        table = _with_sparse(table)
    if "y" in table and data_frames.is_frame(table.get("X")):
        table = _with_labels(table)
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
    if sample_weights.is_array(table.get(sample_weights.KEY)):
        frame, table[sample_weights.KEY] = data_frames.with_weights(frame, table[sample_weights.KEY])
    numbers = frame.astype({name: int for name, kind in frame.dtypes.items() if kind == np.bool_})
    for key in {"label", "group"} & table.keys():
        table[key] = name_of(table[key])
    for key in {"drop", "categorical"} & table.keys():
        table[key] = names_of(table[key])
    numbers = data_frames.decoded(numbers, table.get("drop", []))
    typed = _declare_categories(numbers, table)
    text = numbers.to_csv(index=False, header=[*map(name_of, frame.columns)])
    if typed:
        table["categorical"] = [*table.get("categorical", []), *typed]
    path = out / f"data-{sha256(text.encode()).hexdigest()[:16]}.csv"
    return {"name": "file", "path": write_once(path, lambda: write_text(path, text)), **table}


def _save_arrays(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the arrays of a table, if it has any, to an .npz file, and return the table that names this file in their place."""
    given = {key: table.pop(key) for key in ARRAYS if key in table}
    if not given:
        return table
    if sample_weights.is_array(table.get(sample_weights.KEY)):
        given[sample_weights.KEY] = table[sample_weights.KEY]
        table[sample_weights.KEY] = sample_weights.KEY
    arrays = by_name(checked_samples(given))
    path = out / f"data-{digest(arrays)[:16]}.npz"
    return {"name": "file", "path": write_once(path, lambda: save_arrays(path, arrays)), **table}


def _declare_categories(frame: Any, table: dict[str, Any]) -> list[str]:
    """Return the features of a categorical type that a CSV file would turn into numbers."""
    settled = [table["label"], table.get("group"), "agent", *table.get("drop", []), *table.get("categorical", [])]
    typed = []
    for position, name in enumerate(map(name_of, frame.columns)):
        if name in settled:
            continue
        if data_frames.has_numbered_categories(frame.iloc[:, position]):
            typed.append(name)
    return typed + data_frames.plain_categories(frame, table, others=[*settled, *typed])


def _with_sparse(table: dict[str, Any]) -> dict[str, Any]:
    """If the features of the frame X are sparse, return the table with arrays X and y, because a CSV file would be dense."""
    frame, drop = table["X"], table.get("drop", [])
    columns = {"y": table["label"]} | ({"agent": "agent"} if "agent" in frame.columns else {})
    others = [*columns.values(), *(drop if isinstance(drop, list) else [drop])]
    if table.keys() & {"group", "categorical", "missing", "header", "agent", sample_weights.KEY} or not all(
        isinstance(name, str | int) and name in frame.columns for name in others
    ):
        return table
    if not sparse.is_sparse(X := sparse.of_frame(frame.drop(columns=others))):
        return table
    keys = {key: value for key, value in table.items() if key not in ("label", "drop")}
    return keys | {"X": X} | {key: frame[name] for key, name in columns.items()}


def _with_labels(table: dict[str, Any]) -> dict[str, Any]:
    """If the frame X needs encoding, add y, agent and group to it as columns. Otherwise apply the keys that name columns."""
    frame = table["X"]
    if arrays := data_frames.as_arrays(frame, table["y"], table):
        applied = {*data_frames.given_keys(table)} - {"label"}
        return {key: value for key, value in table.items() if key not in applied} | arrays
    if "agent" in table and "agent" in data_frames.header_of(frame):
        raise DataError('data has both the array agent and a column "agent" of X: rename the column, or remove one')
    keys = {key: value for key, value in table.items() if key not in ARRAYS}
    frame, keys["label"] = data_frames.with_column(frame, table["y"], "y", "label")
    if "agent" in table:
        frame, _ = data_frames.with_column(frame, table["agent"], "agent", "agent")
    if "group" in table:
        frame, keys["group"] = data_frames.with_column(frame, table["group"], "group", "group")
    return keys | {"X": frame}
