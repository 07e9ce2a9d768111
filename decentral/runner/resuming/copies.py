"""The copies of a run folder on the disks that rank 0 does not see. On a shared disk, nothing here does anything.

A copy follows rank 0's folder at the start, at each checkpoint and at the end. So each host can export the model, and be
the first host of a resume. ARCHITECTURE.md#private-disks explains the order of the steps.
"""

import io
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any

from decentral.errors import ConfigError
from decentral.runner.resuming.checkpoint_choice import move_to_unused, set_aside_models, set_aside_round
from decentral.runner.resuming.resume import move_outdated, take
from decentral.state import Array
from decentral.storage import layout, npz
from decentral.storage.checkpoint import Checkpoint, checkpoints, opened, remove_checkpoints, round_of
from decentral.storage.disks import Disks
from decentral.storage.folder import LOCK, Lock, make_private, remove_parts, replaced, save_arrays, save_private_arrays
from decentral.storage.recorder import record_text, unwritable
from decentral.storage.records import BEST, DONE, TRAINING, read_arrays, read_best, read_run_record
from decentral.storage.run_record import RunRecord
from decentral.transport.overhead import Overhead

APPENDED = ("trace.csv", TRAINING)
FILES = ("config.toml", layout.FILE, BEST, *APPENDED)
"""The files that are the same in every copy."""


class Copies:
    """The copies during one attempt. All methods but `release`, `keep_best` and `best_value` are COLLECTIVE.

    Those that return a text say why a copy could not be written, or return "". The others raise ConfigError.

    Attributes:
        overhead: Where rank 0 counts the bytes of the files that the copies receive.
    """

    def __init__(self, disks: Disks):
        self.disks = disks
        self.ranks = disks.ranks
        self.folder = disks.folder
        self.overhead = Overhead({})
        self._has_copy = disks.is_keeper and self.ranks.rank > 0
        self._lock = Lock(self.folder)
        self._sent: dict[str, int] = {}  # on rank 0, the bytes of each file that the copies have

    def lock(self) -> None:
        self.change_each(lambda: take(self._lock))

    def release(self) -> None:
        """Unlock this rank's copy, and remove it if nothing was written."""
        with suppress(OSError):
            if not self._lock.lost and os.listdir(self.folder) == [LOCK]:
                self._lock.path.unlink()
                self.folder.rmdir()
        self._lock.release()

    def move_results(self) -> None:
        """Move the finished results out of the way of a run that does not continue them."""

        def move() -> None:
            if read_run_record(self.folder).status in DONE:
                move_outdated(self.folder, self._lock, "the run is repeated")

        self.change_each(move)

    def forget_checkpoints(self) -> None:
        """Delete the index of each checkpoint. Its parts stay for as long as rank 0 has its index."""

        def forget() -> None:
            for path in checkpoints(self.folder):
                path.unlink()

        self.change_each(forget)

    def begin(self, record: RunRecord, start: Checkpoint | None, unused: list[str]) -> None:
        """Follow rank 0, which has opened its folder, and has set aside the checkpoints with the stems `unused`.

        A copy also sets aside its checkpoints that are later than `start`, which rank 0 may not know.
        """

        def clear() -> None:
            remove_parts(self.folder)
            make_private(self.folder)
            best = self._best_at(start)
            later = [path.stem for path in checkpoints(self.folder) if start and round_of(path) > start.round]
            for stem in sorted({*unused, *later}):
                set_aside_round(self.folder, stem)
            if later and (self.folder / "final.npz").exists():
                move_to_unused(
                    self.folder, [path for name in ("final.npz", BEST) if (path := self.folder / name).exists()]
                )
            set_aside_models(self.folder, start)
            (self.folder / "run.json").unlink(missing_ok=True)  # It may say that the run has finished.
            (self.folder / "final.npz").unlink(missing_ok=True)
            if start is None:
                remove_checkpoints(self.folder)
            if best:
                save_arrays(self.folder / BEST, best)

        self.change_each(clear)
        if trouble := self.update(record):
            raise ConfigError(trouble)

    def _best_at(self, start: Checkpoint | None) -> dict[str, Array]:
        """Return the best model of a checkpoint from this disk's index. `update` corrects a wrong or missing one."""
        if start is None or not start.kinds:
            return {}
        with suppress(ConfigError):
            return Checkpoint.load(start.path, check=False).best_model()
        return {}

    def keep_best(self, arrays: Mapping[str, Array]) -> None:
        """Write best.npz from this rank's own mean model. If that fails, the next `update` fetches rank 0's."""
        with suppress(OSError):
            if self._has_copy and not self._lock.lost:
                save_arrays(self.folder / BEST, arrays)

    def best_value(self) -> float | None:
        """Return the metric of this copy's best model, if it has one."""
        with suppress(ConfigError):
            return (read_best(self.folder) or {}).get("value")
        return None

    def add_checkpoint(self, record: RunRecord, name: str) -> str:
        """Copy the index of a checkpoint, after the rows and the best model that belong to it."""
        path = self.folder / "checkpoint" / name

        def read() -> dict[str, Any]:
            with opened(path) as file:
                return {key: file[key] for key in file if not key.startswith("best.")}

        def write() -> None:
            best = read_arrays(self.folder / BEST)
            save_private_arrays(path, index | {f"best.{key}": array for key, array in best.items()})

        if self.disks.is_shared:
            return ""
        index = self.ranks.share(read)
        return self.update(record) or self._on_each(write)

    def prune(self, kept: list[str]) -> None:
        """Delete the files of checkpoints that rank 0 has given up. A failure is ignored."""
        if self._has_copy:
            with suppress(OSError):
                remove_checkpoints(self.folder, kept)

    def finish(self, record: RunRecord, mean: Array | None, others: Callable[[], dict[str, Array]]) -> str:
        """Write final.npz from the `mean` that every rank has, if there is one, and then `update`.

        Rank 0 calls `others` for the other arrays of that file.
        """
        if self.disks.is_shared:
            return ""
        if mean is not None:
            try:
                arrays = {"x": mean, **self.ranks.share(others)}
            except ConfigError as error:
                return str(error)
            if trouble := self._restore_removed() or self._on_each(
                partial(save_arrays, self.folder / "final.npz", arrays)
            ):
                return trouble
        return self.update(record)

    def update(self, record: RunRecord) -> str:
        """Send what the copies lack of rank 0's folder, and last rank 0's `record`."""
        if self.disks.is_shared:
            return ""
        if trouble := self._restore_removed():
            return trouble
        best_route = self._route_of_best()
        sources: dict[str, IO[bytes]] = {}

        def announce() -> dict[str, Any]:
            try:
                if len(best_route) > 1:
                    sources[BEST] = stack.enter_context((self.folder / BEST).open("rb"))
                sources.update(self._open_changed(stack))
                sources["run.json"] = self._record_for_copies(record)
            except (OSError, ConfigError) as error:
                return {"trouble": str(error)}
            spans = {name: _span(source) for name, source in sources.items()}
            return {"spans": spans, "absent": [name for name in FILES if not (self.folder / name).exists()]}

        with ExitStack() as stack:
            news = self.ranks.share(announce)
            trouble = news.get("trouble") or self._transfer(sources, news["spans"], news["absent"], best_route)
        if trouble:
            self._sent = {}
        return trouble

    def forget_sent(self) -> None:
        """Send whole files with the next `update`, because rank 0 has replaced its own."""
        self._sent = {}

    def _restore_removed(self) -> str:
        """If a copy was removed, create it again. All copies then get whole files."""
        if not any(self.ranks.all_gather(self._has_copy and self._lock.lost)):
            return ""
        self._sent = {}
        return self._on_each(self._lock.take)

    def _route_of_best(self) -> list[int]:
        """Return rank 0 and the keepers whose best.npz differs from its own."""
        own = []
        if self.disks.is_keeper:
            own = npz.checksums(self.folder / BEST)
        every = self.ranks.all_gather(own)
        if not every[0]:
            return [0]
        return [0, *(rank for rank in self.disks.keepers if every[rank] != every[0])]

    def _open_changed(self, stack: ExitStack) -> dict[str, IO[bytes]]:
        """Open the files that all copies lack, each at its first new byte."""
        sources: dict[str, IO[bytes]] = {}
        for name in FILES:
            path = self.folder / name
            if name != BEST and path.exists() and (name in APPENDED or name not in self._sent):
                sources[name] = stack.enter_context(path.open("rb"))
                sources[name].seek(self._sent.get(name, 0))
                self._sent[name] = path.stat().st_size
        return sources

    def _record_for_copies(self, record: RunRecord) -> IO[bytes]:
        """Return the run.json of a copy, which has only the mean of the final models."""
        if (self.folder / "final.npz").exists():
            record = record.copy()
            record.final = "mean"
        return io.BytesIO(record_text(record).encode())

    def _transfer(
        self, sources: dict[str, IO[bytes]], spans: dict[str, tuple[int, int]], absent: list[str], best_route: list[int]
    ) -> str:
        streams = {}
        for name, (_, size) in spans.items():
            route = self.disks.keepers
            if name == BEST:
                route = best_route
            if self.ranks.rank in route:
                streams[name] = self.disks.relay(sources.get(name), size, route)
            if self.ranks.rank == 0:
                self.overhead.sent["storage"] += (len(route) - 1) * size

        def write() -> None:
            for name in absent:
                (self.folder / name).unlink(missing_ok=True)
            for name, pieces in streams.items():
                offset, _ = spans[name]
                write_pieces(self.folder / name, offset, pieces)

        trouble = self._on_own(write)
        for stream in streams.values():
            for _ in stream:  # Rank 0 sends here, and the others pass on what they could not write.
                pass
        return self._first(trouble)

    def change_each(self, change: Callable[[], object]) -> None:
        """Call `change` on each rank that keeps a copy."""
        if trouble := self._on_each(change):
            raise ConfigError(trouble)

    def _on_each(self, change: Callable[[], object]) -> str:
        if self.disks.is_shared:
            return ""
        return self._first(self._on_own(change))

    def _on_own(self, change: Callable[[], object]) -> str:
        try:
            if self._has_copy:
                change()
        except (OSError, ConfigError) as error:
            return f"{self.disks.hosts[self.ranks.rank]}: {unwritable(self.folder, error)}"
        return ""

    def _first(self, trouble: str) -> str:
        return next(filter(None, self.ranks.all_gather(trouble)), "")


def _span(source: IO[bytes]) -> tuple[int, int]:
    """Return the position of an open file, and the number of bytes that follow."""
    offset = source.tell()
    size = source.seek(0, os.SEEK_END) - offset
    source.seek(offset)
    return offset, size


def write_pieces(path: Path, offset: int, pieces: Iterator[Array], is_private: bool = False) -> None:
    """Replace a file, or continue it from a positive offset."""
    if not offset:
        with replaced(path, is_private) as file:
            file.writelines(piece.data for piece in pieces)
        return
    with path.open("r+b") as file:
        file.seek(offset)
        file.writelines(piece.data for piece in pieces)
        file.flush()
        os.fsync(file.fileno())
