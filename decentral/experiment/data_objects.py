"""Turn arrays or a frame into a file and the table [data] that names it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decentral.data import frame_samples, sample_weights, sparse, table_files, typed_columns
from decentral.data.arrays import by_name, checked_samples, digest
from decentral.data.rank_samples import is_per_rank
from decentral.data.table_source import places_of
from decentral.errors import DataError
from decentral.experiment import frame_migration
from decentral.experiment.object_files import save_privately
from decentral.state import Array

ARRAYS = ("X", "y", "agent", "group")


def table_of_data(data: Any, out: Path) -> Any:
    """The table of a data set; arrays go to a file."""
    if typed_columns.is_frame(data):
        raise DataError('data is a frame: name its label column, as in data = {"X": frame, "label": "…"}')
    if isinstance(data, list | tuple):
        if len(data) not in (2, 3):
            raise DataError(f"data has {len(data)} parts: give (X, y), or (X, y, agent)")
        data = dict(zip(ARRAYS, data, strict=False))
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
    if typed_columns.is_frame(table.get("X")):
        return _save_frame(table, out)
    if table.keys().isdisjoint(ARRAYS):
        return table
    return _saved(*_arrays_and_keys(table), out, ".npz")


def _save_frame(table: dict[str, Any], out: Path) -> dict[str, Any]:
    """Write the frame X to a file, without the columns in `drop`. Return the table that names this file in its place."""
    frame = table["X"]
    if ("y" in table) == ("label" in table):
        raise DataError("data has a frame X: give either its labels as y, or the name of their column as label")
    if "label" in table:
        table = _with_sparse(table)
        if table["X"] is not frame:
            return _saved(*_arrays_and_keys(table), out, ".npz")
    elif plain := frame_samples.plain(frame, table["y"], table, "X"):
        applied = frame_samples.given_keys(table)
        arrays, keys = _arrays_and_keys({key: table[key] for key in table if key not in applied} | plain.objects)
        if plain.is_matrix or _path(arrays, out, ".npz").exists():
            return _saved(arrays, keys, out, ".npz")
    if released := frame_migration.released_table(table, out):
        return released
    source, keys = frame_samples.with_arrays(frame, {key: table[key] for key in table if key != "X"}, "X")
    needed = [place for key in ("label", "group") if key in keys for place in places_of(keys[key], source.first)]
    drop = keys.pop("drop", [])
    dropped = {source.number(name, "drop") for name in drop} - {*needed}
    if "categorical" in keys:
        keys["categorical"] = [
            name for name in keys["categorical"] if source.number(name, "categorical") not in dropped
        ]
    chosen = [position for position in range(len(source.first)) if position not in dropped]
    copy = table_files.arrays_of_copy(source, chosen)
    if not _path(copy, out, ".table").exists():  # An old copy has no captions, and names the folders of its runs.
        copy |= table_files.captions_of_copy(source, chosen)
    return _saved(copy, keys, out, ".table")


def _arrays_and_keys(table: dict[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """Divide a table into the arrays of an .npz file, and the other keys."""
    keys = dict(table)
    given = {key: keys.pop(key) for key in (*ARRAYS, "columns") if key in keys}
    if sample_weights.is_array(keys.get(sample_weights.KEY)):
        given[sample_weights.KEY] = keys[sample_weights.KEY]
        keys[sample_weights.KEY] = sample_weights.KEY
    return by_name(checked_samples(given)), keys


def _path(arrays: Mapping[str, Array], out: Path, suffix: str) -> Path:
    return out / f"data-{digest(arrays)[:16]}{suffix}"


def _saved(arrays: Mapping[str, Array], keys: dict[str, Any], out: Path, suffix: str) -> dict[str, Any]:
    return {"name": "file", "path": save_privately(_path(arrays, out, suffix), arrays), **keys}


def _with_sparse(table: dict[str, Any]) -> dict[str, Any]:
    """If the features of the frame X are sparse, return the table with arrays X and y, because a typed table would be dense."""
    frame, drop = table["X"], table.get("drop", [])
    if not hasattr(frame, "iloc"):
        return table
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
