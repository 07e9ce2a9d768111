"""The one writer of run folders: config.toml, run.json, trace.csv, training.csv, checkpoint/, best.npz and final.npz.

A run uses it through `RunFolder`, on rank 0. Another rank writes only why it has failed. Files are replaced whole, so that a
reader never sees half of one; the CSV files are appended to, and after a kill at most their last line is incomplete.
"""

import io
import json
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import IO, Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, FolderError, Notice, Topic, unknown
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint, remove_checkpoints
from decentral.storage.folder import LOCK, Lock, make_private, now, remove_parts, save_arrays, sync, write_text
from decentral.storage.npz import Stream
from decentral.storage.records import (
    BEST,
    COLUMNS,
    TRAINING,
    TRAINING_COLUMNS,
    Row,
    best_facts,
    read_arrays,
    read_rows,
    read_run_record,
)
from decentral.storage.run_record import BestModel, RunRecord

log = logs.Logger(__name__)


RETRY = 5.0
"""Seconds from a write that failed to the next attempt."""
TRAINING_HEAD = (",".join(TRAINING_COLUMNS) + "\n").encode()


class Recorder:
    """Writes a run folder on one disk, and has its `lock`.

    If the folder cannot be written after `begin`, it logs a warning. The run continues, and pending rows are written later.

    Attributes:
        record: The content of run.json since `begin`. Changes to it are written with the next best model, or at the end.
        trouble: Why the folder cannot be written.
    """

    def __init__(self, folder: Path):
        self.folder = folder
        self.lock = Lock(folder)
        self.record = RunRecord()
        self.trouble = ""
        self._trace: IO[bytes] = io.BytesIO()
        self._trace.close()

    def write(self, record: RunRecord, is_synced: bool = True) -> None:
        """Replace run.json. Raises OSError."""
        write_text(self.folder / "run.json", record_text(record), is_synced)

    def note(self, config: str, identity: RunRecord, news: RunRecord) -> None:
        """Lock the folder, and add `news` to its record, which has at least the `identity`. Raises ConfigError."""
        try:
            self.lock.take()
            write_text(self.folder / "config.toml", config)
            self.write(RunRecord.of(identity.content | read_run_record(self.folder).content | news.content))
        except OSError as error:
            raise unwritable(self.folder, error) from None
        finally:
            self.lock.release()

    def begin(
        self,
        config: str,
        record: RunRecord,
        columns: Sequence[str] = COLUMNS,
        start: Checkpoint | None = None,
        rows: Iterable[Row] = (),
        best: Mapping[str, Array] | None = None,
    ) -> None:
        """Write run.json, config.toml and the start of the trace, for an attempt in the locked folder. Raises OSError.

        Args:
            start: The checkpoint that the run continues from. Without it, the folder's old checkpoints are removed.
            rows: The first rows of the trace.
            best: The arrays of best.npz at that checkpoint.
        """
        self.record = record
        self.trouble = ""
        self._columns = columns
        self._config = config
        self._waiting = bytearray()  # rows that are not in the trace yet
        self._waiting_best: Mapping[str, Array] | None = None
        self._training = bytearray(_lines(_training_rows(start), TRAINING_COLUMNS))  # all its rows
        self._failed = -RETRY
        self._kept = [start.path] if start is not None and start.folder == self.folder else []  # checkpoints
        # In a new folder a crash can lose nothing, until a checkpoint or a result needs the first files.
        self._is_synced = os.listdir(self.folder) != [LOCK]
        remove_parts(self.folder)
        make_private(self.folder)
        if best:
            record.best = BestModel.of(best_facts(best))
        record.status = "running"
        self.write(record, self._is_synced)
        (self.folder / "final.npz").unlink(missing_ok=True)
        if start is None:
            remove_checkpoints(self.folder)
        if best:
            save_arrays(self.folder / BEST, best)
        else:
            (self.folder / BEST).unlink(missing_ok=True)
        if self._training:
            write_text(self.folder / TRAINING, (TRAINING_HEAD + self._training).decode())
        else:
            (self.folder / TRAINING).unlink(missing_ok=True)
        self._open((",".join(columns) + "\n").encode() + _lines(rows, columns))

    def best(self, arrays: Mapping[str, Array]) -> None:
        """Replace best.npz by a model with its "metric", "round" and "value". If that fails, later writes retry it."""
        self._waiting_best = arrays
        self.record.best = BestModel.of(best_facts(arrays))
        self._write()

    def _open(self, trace: bytes) -> None:
        """Write config.toml and the trace so far."""
        write_text(self.folder / "config.toml", self._config, self._is_synced)
        write_text(self.folder / "trace.csv", trace.decode(), self._is_synced)
        self._trace = (self.folder / "trace.csv").open("ab+", buffering=0)

    def _write(self, write: Callable[[], object] | None = None, at_once: bool = True) -> None:
        """Write the pending rows and best model, and then call `write`. If that fails, warn once.

        Unless `at_once` is true, nothing is tried for `RETRY` seconds after a failure.
        """
        if self.trouble and not at_once and time.monotonic() < self._failed + RETRY:
            return
        try:
            if self.lock.lost:  # The folder may have been removed, but the open trace can still be read.
                with self._trace as old:
                    old.seek(0)
                    content = old.read()
                self.lock.take()
                self._open(content)
                self.write(self.record)
            while self._waiting:
                del self._waiting[: self._trace.write(self._waiting)]
            self._complete_training()
            if self._waiting_best:
                save_arrays(self.folder / BEST, self._waiting_best)
                self.write(self.record)
                self._waiting_best = None
            if write is not None:
                write()
            self.trouble = ""
        except (OSError, ConfigError) as error:
            if not self.trouble:
                trouble = f"{unwritable(self.folder, error)}. The run continues, and retries later"
                log.warning(Notice.of(Topic.FOLDER, trouble))
            self.trouble, self._failed = str(unwritable(self.folder, error)), time.monotonic()

    def _complete_training(self, is_synced: bool = False) -> None:
        """Append to training.csv whatever it lacks, also after a write that has failed halfway."""
        if not self._training:
            return
        with (self.folder / TRAINING).open("ab") as file:
            file.write(TRAINING_HEAD[file.tell() :])
            file.write(self._training[file.tell() - len(TRAINING_HEAD) :])
            if is_synced:
                file.flush()
                os.fsync(file.fileno())

    def _sync_rows(self) -> None:
        """The configuration and the rows must reach the disk before a checkpoint or the last record does."""
        if not self._is_synced:
            sync(self.folder / "config.toml")
            self._is_synced = True
        os.fsync(self._trace.fileno())
        self._complete_training(is_synced=True)

    def rows(self, rows: Iterable[Row], training: Iterable[Row] = ()) -> None:
        """Append rows to the trace and to training.csv."""
        self._training += _lines(training, TRAINING_COLUMNS)
        self._waiting += _lines(rows, self._columns)
        self._write(at_once=False)

    def checkpoint(self, checkpoint: Checkpoint, trouble: str = "") -> None:
        """Write a checkpoint. Older ones stay until `prune`.

        `trouble` says why another rank could not write its part. If it is given, the checkpoint is not written.
        """
        path = self.folder / "checkpoint" / f"round-{checkpoint.round}.npz"

        def write() -> None:
            if trouble:
                raise OSError(trouble)
            if not self._is_synced:
                sync(self.folder / "run.json")
                with suppress(OSError):  # not every file system does it for folders
                    sync(self.folder)
            self._sync_rows()
            path.parent.mkdir(exist_ok=True)
            checkpoint.save(path, read_arrays(self.folder / BEST))
            self._kept = [*(old for old in self._kept if old != path), path]

        self._write(write)

    def prune(self, parts: list[str], keep: int) -> list[str]:
        """Remove all but the last `keep` checkpoints, of which the newest has `parts`. Return the names and stems that stay."""
        self._kept = self._kept[-keep:]
        *older, newest = self._kept
        kept = [newest.name, *parts, *(old.stem for old in older)]
        with suppress(OSError):
            remove_checkpoints(self.folder, kept)
        return kept

    def models(self, x: Array | Stream, more: Mapping[str, Array | Stream]) -> str:
        """Write the models x (N, d) and the arrays `more` to final.npz. Return why that failed, or ""."""
        self._write(lambda: save_arrays(self.folder / "final.npz", {"x": x, **more}))
        return self.trouble

    def finish(self, ending: RunRecord, trouble: str = "") -> None:
        """Write the fields of `ending` to run.json. If that fails, or the models had `trouble`, the run has failed."""

        def write() -> None:
            self._sync_rows()
            self.record.content.update(ending.content)
            self.record.end = now()
            self.write(self.record)

        if trouble:
            self.trouble = trouble
        else:
            self._write(write)
        if self.trouble:
            for attempt in self.record.attempts[-1:]:
                attempt.reason = "failed"
                attempt.detail = self.trouble
            self.record.status = "failed"
            self.record.why = self.trouble
            with suppress(OSError):
                self.write(self.record)

    def close(self) -> None:
        if self.trouble and not self._trace.closed:
            self._write()  # The next attempt reads the rows and the best model from the folder.
        self._trace.close()


def unwritable(folder: Path, error: Exception) -> ConfigError:
    """Return the error for a folder that cannot be written."""
    if isinstance(error, ConfigError):
        return error
    why = getattr(error, "strerror", None) or error
    return FolderError(f'cannot write the run folder "{folder}": {why}')


def record_text(record: RunRecord) -> str:
    """Return the content of run.json, with one line per key."""
    encode = json.JSONEncoder(ensure_ascii=False, default=_plain).encode
    lines = (f"  {encode(key)}: {encode(value)}" for key, value in record.content.items())
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _training_rows(start: Checkpoint | None) -> list[Row]:
    """Return the rows of training.csv up to a checkpoint."""
    if start is None:
        return []
    rows = [*read_rows(start.folder / TRAINING, start.round), *start.training.get("rows", [])]
    return list({row["round"]: row for row in rows}.values())


def _lines(rows: Iterable[Row], columns: Sequence[str]) -> bytes:
    return "".join(",".join(_cell(row.get(column)) for column in columns) + "\n" for row in rows).encode()


def _cell(value: float | None) -> str:
    return "" if value is None or value != value else repr(value)


def _plain(value: Any) -> Any:
    if isinstance(value, np.generic | np.ndarray):
        return value.tolist()
    return str(value)


@cache
def references() -> dict[str, str]:
    """The entries of references.bib by key."""
    path = Path(__file__).parents[1] / "references.bib"
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    entries = re.findall(r"^@\w+\{([^,\s]+),.*?^\}", text, re.MULTILINE | re.DOTALL)
    bodies = re.findall(r"^@\w+\{[^,\s]+,.*?^\}", text, re.MULTILINE | re.DOTALL)
    return dict(zip(entries, bodies, strict=True))


def bibtex(keys: Iterable[str]) -> list[str]:
    """BibTeX entries of the keys. ConfigError for an unknown one."""
    known, wanted = references(), list(keys)
    for key in wanted:
        if key not in known:
            raise ConfigError(unknown("reference", key, known))
    return [known[key] for key in wanted]
