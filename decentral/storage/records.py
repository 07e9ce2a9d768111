"""Readers of the files in a run folder: run.json, trace.csv and final.npz."""

import csv
import json
import sys
import tomllib
import zipfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import IO, Any

import numpy as np

from decentral.errors import ConfigError
from decentral.roles import flat
from decentral.state import Array
from decentral.storage import formats
from decentral.storage.folder import abandoned
from decentral.storage.record_migration import upgrade
from decentral.storage.run_record import RunRecord

COLUMNS = (
    "round", "gradients", "wire_bytes", "ideal_bits", "vectors", "modelled_seconds", "seconds",
    "grad_norm_sq", "consensus", "gap", "loss",
)  # fmt: skip
COUNTS = ("round", "wire_bytes", "vectors")
"""Columns of integers."""
REPLACING = ".replacing"
"""A run that replaces the result of another version has its folder here until it is complete."""
DONE = ("finished", "target", "diverged")
"""Final statuses: running the same configuration again would give the same result."""
BEST = "best.npz"
TRAINING = "training.csv"
TRAINING_COLUMNS = ("round", "train_loss", "train_loss_worst", "train_grad_norm", "train_grad_norm_worst")
Row = dict[str, float]
"""A row of the trace, by column name."""


def reached(row: Row, target: dict[str, float], maximized: Collection[str] = ()) -> bool:
    """Whether a row meets every level of the target, from below for the `maximized` columns. An empty target is never met."""
    for name, level in target.items():
        value = row.get(name, np.nan)
        if name in maximized:
            is_met = value >= level
        else:
            is_met = value <= level
        if not is_met:
            return False
    return bool(target)


def load_record(folder: Path) -> dict[str, Any]:
    """Return the content of run.json, in which a killed run has the status "interrupted".

    Raises OSError or ValueError if it is unreadable, and FormatError if a newer release wrote it.
    """
    try:
        record = json.loads((folder / "run.json").read_text(encoding="utf-8"))
    except RecursionError:
        raise ValueError("run.json is nested too deeply") from None
    if not isinstance(record, dict):
        raise ValueError("run.json is not a JSON object")
    formats.check("run folder", record, folder)
    stored = RunRecord.of(record)
    with suppress(ConfigError):  # A damaged status is reported where it is needed.
        if stored.status == "running" and abandoned(folder):
            stored.status = "interrupted"
            stored.why = "the process was killed, or its machine was lost"
    return record


def read_record(folder: Path) -> dict[str, Any] | None:
    """Like `load_record`, but None if run.json is missing or unreadable."""
    with suppress(OSError, ValueError):
        return load_record(folder)
    return None


def read_run_record(folder: Path) -> RunRecord:
    """Like `load_record`, but the record is empty, and so false, if run.json is missing or unreadable."""
    content = read_record(folder)
    if not content:
        return RunRecord()
    return upgrade(content, folder)


def _lines(path: Path) -> Iterator[list[str]]:
    """The cells of each complete line of a CSV file. Lines are parsed singly, so that damage does not spread."""
    if path.is_file():
        with path.open(encoding="utf-8") as file:
            for line in file:
                if line.endswith("\n") and line != "\n":
                    yield next(csv.reader([line])) if '"' in line else line[:-1].split(",")


def read_trace(path: Path) -> dict[str, Array]:
    """Read trace.csv as float64 columns by name. Empty cells are NaN, and a missing file gives empty columns.

    A last line that is still being written is left out. Raises ConfigError for a damaged file.
    """
    header, *rows = list(_lines(path)) or [list(COLUMNS)]
    for number, row in enumerate(rows, start=1):
        if len(row) != len(header):
            raise ConfigError(f"{path}, row {number}: {len(row)} cells under {len(header)} headings")
    trace: dict[str, Array] = {}
    for k, name in enumerate(header):
        try:
            trace[name] = np.array([row[k] or "nan" for row in rows], dtype=np.float64)
        except ValueError as error:
            if name in COLUMNS:
                raise ConfigError(f"{path}, column {name}: {error}") from error
    if "round" not in trace:
        raise ConfigError(f'{path} has no column "round"; its columns: {", ".join(header)}')
    return trace


def read_rows(path: Path, last: int = sys.maxsize) -> Iterator[dict[str, float]]:
    """The rows of trace.csv or training.csv up to round `last`, without their empty cells. Damaged lines are skipped."""
    lines = _lines(path)
    header = next(lines, [])
    for cells in lines:
        with suppress(ValueError):
            pairs = zip(header, cells, strict=True)
            row = {name: int(cell) if name in COUNTS else float(cell) for name, cell in pairs if cell}
            if row.get("round", last + 1) <= last:
                yield row


def read_last(path: Path) -> dict[str, float]:
    """The last row of trace.csv without its empty cells; {} where there is none."""
    row = {name: column[-1].item() for name, column in read_trace(path).items() if len(column)}
    return {name: int(value) if name in COUNTS else value for name, value in row.items() if value == value}


def read_final(path: Path) -> Array | None:
    """Return the models (N, d) in final.npz, or None if there are none. Raises ConfigError for a damaged file."""
    return read_arrays(path).get("x")


def read_best(folder: Path) -> dict[str, Any] | None:
    """Return the "metric", "round" and "value" of the model in best.npz, or None. Raises ConfigError."""
    return best_facts(read_arrays(folder / BEST, without=("x", "statistics"))) or None


def best_facts(arrays: Mapping[str, Array]) -> dict[str, Any]:
    """Return the "metric", "round" and "value" among the arrays of a best.npz."""
    return {name: array.item() for name, array in arrays.items() if not array.ndim}


def final_rows(path: Path, name: str) -> Iterator[Array]:
    """Yield the rows of an array of final.npz, one in memory at a time. Raises ConfigError for a damaged file."""
    try:
        with zipfile.ZipFile(path) as archive:
            if f"{name}.npy" not in archive.namelist():
                return
            with archive.open(f"{name}.npy") as file:
                np.lib.format.read_magic(file)
                (count, width), by_columns, dtype = np.lib.format.read_array_header_1_0(file)
                if by_columns:
                    yield from read_arrays(path)[name]
                    return
                for _ in range(count):
                    yield np.frombuffer(file.read(width * dtype.itemsize), dtype, width)
    except OSError, EOFError, ValueError, zipfile.BadZipFile:
        raise ConfigError(f"{path} is damaged: run again with --force") from None


def read_with_mean(path: Path) -> dict[str, Array]:
    """Like `read_arrays`, but "x" is the mean model, of shape (1, d) and type float64, and "statistics" is left out."""
    arrays = read_arrays(path, without=("x", "statistics"))
    total: Any = np.float64(0)
    count = 0
    for row in final_rows(path, "x") if path.exists() else ():
        total = np.add(total, row, out=total if count else None, dtype=np.float64)
        count += 1
    if count:
        total /= count
        arrays["x"] = total[None]
    return arrays


def read_arrays(path: Path, without: tuple[str, ...] = (), file: IO[bytes] | None = None) -> dict[str, Array]:
    """The arrays of final.npz by name; none where there is no file. Raises ConfigError for a damaged one.

    `without` names arrays to leave out, and `file` is the file if it is open already.
    """
    try:
        with nullcontext(file) if file else path.open("rb") as opened, np.load(opened, allow_pickle=False) as arrays:
            return {name: arrays[name] for name in arrays if name not in without}
    except FileNotFoundError:
        return {}
    except OSError, EOFError, ValueError, zipfile.BadZipFile:
        raise ConfigError(f"{path} is damaged: run again with --force") from None


def read_settings(folder: Path) -> dict[str, Any]:
    """Return the settings that a run used, by dotted key. Those that the data have settled are not in its config.toml."""
    return read_configured(folder) | read_run_record(folder).problem.settled


def read_configured(folder: Path) -> dict[str, Any]:
    """Return config.toml with dotted keys, or {} if it cannot be read. It identifies a run; see also `read_settings`."""
    try:
        return flat(tomllib.loads((folder / "config.toml").read_text(encoding="utf-8")))
    except OSError, ValueError, RecursionError:
        return {}


def replacement_folder(folder: Path) -> Path:
    return folder.parent / REPLACING / folder.name


def folder_to_resume(folder: Path) -> Path:
    """Return the replacement of a run folder if it has begun, and otherwise that folder. One that was refused has not."""
    new = replacement_folder(folder)
    has_begun = (new / "run.json").exists() and not read_run_record(new).refused
    return new if has_begun else folder
