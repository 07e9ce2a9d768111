"""The one writer of run folders: config.toml, run.json, trace.csv, training.csv, checkpoint/, best.npz and final.npz.

Only rank 0 makes a `Recorder`; a rank that fails by itself notes why in run.json. Files are replaced whole, so that a
reader never sees half of one; the CSV files are appended to, and after a kill at most their last line is incomplete.
"""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, FolderError, Notice, Topic, unknown
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint, remove_checkpoints
from decentral.storage.folder import Lock, make_private, now, remove_parts, save_arrays, write_text
from decentral.storage.npz import Stream
from decentral.storage.records import BEST, COLUMNS, TRAINING, TRAINING_COLUMNS, best_facts, read_arrays
from decentral.storage.run_record import BestModel, RunRecord

log = logs.Logger(__name__)


RETRY = 5.0
"""Seconds from a write that failed to the next attempt."""
TRAINING_HEAD = (",".join(TRAINING_COLUMNS) + "\n").encode()


class Recorder:
    """Writes one run folder, which is locked.

    If the folder cannot be written, it logs a warning. The run continues, and pending rows are written later.

    Attributes:
        record: The content of run.json. Changes to it are written with the next `update`.
    """

    def __init__(
        self,
        lock: Lock,
        config: Mapping[str, Any],
        record: RunRecord,
        metrics: Iterable[str] = (),
        rows: Iterable[Mapping[str, float]] = (),
        begun: Path | None = None,
        best: Mapping[str, Array] | None = None,
        training: Iterable[Mapping[str, float]] = (),
    ):
        """Write run.json, config.toml and the start of the trace.

        Args:
            metrics: Additional columns of the trace.
            rows: The first rows of the trace.
            begun: The checkpoint that the run continues from. Without it, the folder's old checkpoints are removed.
            best: The arrays of best.npz at that checkpoint.
            training: The first rows of training.csv, which exists only if it has rows.

        Raises:
            ConfigError: If the folder cannot be written.
        """
        import tomli_w

        self.lock, self.folder, self.record = lock, lock.folder, record
        self.columns = (*COLUMNS, *(m for m in metrics if m not in COLUMNS))
        self.trouble = ""
        """Why the folder cannot be written."""
        self.last = -1  # round of the trace
        self._config = tomli_w.dumps(dict(config))
        self._waiting = bytearray()  # rows that are not in the trace yet
        self._waiting_best: Mapping[str, Array] | None = None
        self._training = bytearray(b"".join(map(_training_line, training)))  # all its rows
        self._failed = -RETRY
        self._kept = [begun] if begun is not None and begun.parents[1] == self.folder else []  # checkpoints
        try:
            remove_parts(self.folder)
            make_private(self.folder)
            if best:
                self.record.best = BestModel.of(best_facts(best))
            self.record.status = "running"
            self.update()
            (self.folder / "final.npz").unlink(missing_ok=True)
            if begun is None:
                remove_checkpoints(self.folder)
            if best:
                save_arrays(self.folder / BEST, best)
            else:
                (self.folder / BEST).unlink(missing_ok=True)
            if self._training:
                write_text(self.folder / TRAINING, (TRAINING_HEAD + self._training).decode())
            else:
                (self.folder / TRAINING).unlink(missing_ok=True)
            head = ",".join(self.columns) + "\n"
            self._open(head.encode() + b"".join(map(self._line, rows)))
        except OSError as error:
            raise unwritable(self.folder, error) from None

    def best(self, arrays: Mapping[str, Array]) -> None:
        """Replace best.npz by a model with its "metric", "round" and "value". If that fails, later writes retry it."""
        self._waiting_best = arrays
        self.record.best = BestModel.of(best_facts(arrays))
        self._write()

    def _open(self, trace: bytes) -> None:
        """Write config.toml and the trace so far."""
        write_text(self.folder / "config.toml", self._config)
        write_text(self.folder / "trace.csv", trace.decode())
        self._trace = (self.folder / "trace.csv").open("ab+", buffering=0)

    def _line(self, row: Mapping[str, float]) -> bytes:
        """Format a row of the trace, or return b"" if the trace already has its round."""
        if row["round"] <= self.last:
            return b""
        self.last = int(row["round"])
        return (",".join(_cell(row.get(column)) for column in self.columns) + "\n").encode()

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
                self.update()
            while self._waiting:
                del self._waiting[: self._trace.write(self._waiting)]
            self._complete_training()
            if self._waiting_best:
                save_arrays(self.folder / BEST, self._waiting_best)
                self.update()
                self._waiting_best = None
            if write is not None:
                write()
            self.trouble = ""
        except (OSError, ConfigError) as error:
            if not self.trouble:
                trouble = f"{unwritable(self.folder, error)}. The run continues, and retries later"
                log.warning(Notice.of(Topic.FOLDER, trouble))
            self.trouble, self._failed = str(unwritable(self.folder, error)), time.monotonic()

    def _complete_training(self, sync: bool = False) -> None:
        """Append to training.csv whatever it lacks, also after a write that has failed halfway."""
        if not self._training:
            return
        with (self.folder / TRAINING).open("ab") as file:
            file.write(TRAINING_HEAD[file.tell() :])
            file.write(self._training[file.tell() - len(TRAINING_HEAD) :])
            if sync:
                file.flush()
                os.fsync(file.fileno())

    def update(self) -> None:
        """Write `record` to run.json."""
        write_record(self.folder, self.record)

    def rows(self, rows: Iterable[Mapping[str, float]], training: Iterable[Mapping[str, float]] = ()) -> None:
        """Append rows to the trace and to training.csv. Those of rounds that the trace has already are left out."""
        self._training += b"".join(map(_training_line, training))
        self._waiting += b"".join(map(self._line, rows))
        self._write(at_once=False)

    def checkpoint(self, checkpoint: Checkpoint, trouble: str = "") -> None:
        """Write a checkpoint. Older ones stay until `prune`.

        `trouble` says why another rank could not write its part. If it is given, the checkpoint is not written.
        """
        path = self.folder / "checkpoint" / f"round-{checkpoint.round}.npz"

        def write() -> None:
            if trouble:
                raise OSError(trouble)
            os.fsync(self._trace.fileno())  # the rows up to the checkpoint must reach the disk before it
            self._complete_training(sync=True)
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
            self.record.content.update(ending.content)
            self.record.end = now()
            self.update()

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
                self.update()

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


def write_record(folder: Path, record: RunRecord) -> None:
    """Write run.json atomically."""
    write_text(folder / "run.json", record_text(record))


def record_text(record: RunRecord) -> str:
    """Return the content of run.json, with one line per key."""
    lines = (
        f"  {json.dumps(k)}: {json.dumps(v, ensure_ascii=False, default=_plain)}" for k, v in record.content.items()
    )
    return "{\n" + ",\n".join(lines) + "\n}\n"


def _training_line(row: Mapping[str, float]) -> bytes:
    return (",".join(_cell(row.get(column)) for column in TRAINING_COLUMNS) + "\n").encode()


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
