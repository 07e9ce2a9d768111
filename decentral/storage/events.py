"""The rows of the trace and of training.csv as TensorBoard events, in FOLDER/tensorboard."""

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from decentral.errors import need
from decentral.storage.records import TRAINING, read_rows

FOLDER = "tensorboard"


def import_writer() -> Any:
    """Return TensorBoard's writer of event files. Raises ConfigError."""
    return need("tensorboard.summary.writer.event_file_writer", "record.tensorboard").EventFileWriter


class Events:
    """Writes a scalar for each column, with the round as its step. All methods raise OSError."""

    def __init__(self, run_folder: Path, earlier: Iterable[Mapping[str, float]]):
        """Replace the folder's events by the `earlier` rows and those of training.csv, so that no round appears twice."""
        folder = run_folder / FOLDER
        old_files = list(folder.glob("events.out.tfevents.*"))
        self._writer = import_writer()(str(folder.absolute()))
        self.add(sorted([*earlier, *read_rows(run_folder / TRAINING)], key=lambda row: row["round"]))
        for file in old_files:
            file.unlink()

    def add(self, rows: Iterable[Mapping[str, float]]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        for row in rows:
            event = Event(wall_time=time.time(), step=int(row["round"]))
            for name, value in row.items():
                if name != "round":
                    event.summary.value.add(tag=name, simple_value=value)
            self._writer.add_event(event)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()
