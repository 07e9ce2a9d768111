"""This module reads and writes checkpoint files, one for each rank, named FOLDER/STEPS-DONE-RANKofRANKS[.REPEAT].pt.

No file is ever overwritten, and none is deleted before a newer state is complete on all ranks.

They are read with PyTorch's restricted loader (`weights_only=True`), so a folder from somewhere else cannot run code.
"""

import collections
import io
import os
import pickle
import re
import shutil
import warnings
import zipfile
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch

from decentral import logs
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.storage import formats
from decentral.storage.folder import replaced
from decentral.storage.newest import state_to_continue
from decentral.torch.loop.ranks.sites import WITH_ALL
from decentral.transport import collectives

log = logs.Logger(__name__, stderr=True)

KIND = "training state"
_FROZEN = re.compile(r"\.?frozen-[0-9a-f]{16}\.pt(\.part\w*)?")
_NAME = re.compile(r"(\d+)-(-?\d+)-(\d+)of(\d+)(?:\.(\d+))?\.pt")
_TEMPORARY = re.compile(rf"\.{_NAME.pattern}\.part\w*")


class Saved(NamedTuple):
    """The identifier of the checkpoint that one call of `Peers.save` has written.

    Attributes:
        done: The user's progress counter, which was passed to `Peers.save`.
        repeat: A number that distinguishes saves whose other fields are equal, so that their files are never mixed.
    """

    steps: int
    done: int
    ranks: int
    repeat: int = 0

    def path(self, folder: Path, rank: int) -> Path:
        suffix = f".{self.repeat}" if self.repeat else ""
        return folder / f"{self.steps}-{self.done}-{rank}of{self.ranks}{suffix}.pt"

    @property
    def progress(self) -> tuple[int, int]:
        return self.steps, self.done

    @property
    def parts(self) -> list[str]:
        return [self.path(Path(), rank).name for rank in range(self.ranks)]


class File(NamedTuple):
    """One rank's file of a checkpoint.

    `whole` is false for the temporary file of an unfinished write.
    """

    saved: Saved
    rank: int
    whole: bool
    name: str


class Folder:
    """The checkpoint files that any rank sees in a folder, which need not be on a shared file system.

    All ranks must create it together.
    """

    def __init__(self, path: Path, ranks: Ranks):
        self.path = path
        self._ranks = ranks
        self._visible = ranks.together(lambda: _list(path))
        names = [file.name for file in self._visible]
        self._disk_of = ranks.all_gather(crc32(repr(names).encode()))
        is_first = self._disk_of.index(self._disk_of[ranks.rank]) == ranks.rank
        reports = ranks.all_gather(names if is_first else [])  # Equal lists are sent once.
        self._disks = {disk: _parsed(listed) for disk, listed in zip(self._disk_of, reports, strict=True) if listed}
        self.files = {file for files in self._disks.values() for file in files}

    def seen_by(self, rank: int, saved: Saved) -> set[int]:
        """Return the numbers of the files of a checkpoint that a rank can read."""
        files = self._disks.get(self._disk_of[rank], ())
        return {file.rank for file in files if file.saved == saved and file.whole and file.rank < saved.ranks}

    def earlier_files(self, saved: Saved) -> list[Path]:
        """Return this disk's files of other checkpoints, the newest first. Ranks that share a disk begin with different ones."""
        files = [file for file in self._visible if file.whole and file.saved != saved]
        files.sort(key=lambda file: file.saved, reverse=True)
        turn = self._disk_of[: self._ranks.rank].count(self._disk_of[self._ranks.rank])
        return [self.path / file.name for file in files[turn:] + files[:turn]]

    def complete(self) -> list[Saved]:
        """Return the checkpoints for which the files of all ranks exist."""
        counts = Counter(file.saved for file in self.files if file.whole and file.rank < file.saved.ranks)
        return [saved for saved, count in counts.items() if count == saved.ranks]

    def newest(self, allow_missing: bool = False) -> Saved | None:
        """Return the checkpoint to continue from, or None if no disk has one. Raise ConfigError if it lacks files."""
        disks = []
        for files in self._disks.values():
            states = {file.saved for file in files if file.whole and file.rank < file.saved.ranks}
            disks.append(sorted(states, key=lambda saved: (saved.ranks != self._ranks.size, -saved.repeat, saved)))
        saved, missing = state_to_continue(disks, {file.name for file in self.files})
        if missing and not allow_missing:
            raise ConfigError(
                f'"{self.path}" has files of a training state, but no complete state: {missing[0]} is missing on the hosts '
                "of this job. Bring back its host or restore that file, or continue from the other files with "
                "peers.resume(..., allow_missing=True)"
            )
        later = [file.saved.steps for file in self.files if saved is None or file.saved.progress > saved.progress]
        if later and self._ranks.rank == 0:
            log.info(f'the save of step {max(later)} in "{self.path}" was interrupted, and is not used')
        if saved is not None:
            return saved
        if self._ranks.rank == 0 and (other := next(chain(self.path.glob("*.pt"), self.path.glob("*/*of*.pt")), None)):
            log.warning(f'"{self.path}" has no state of peers.save, so training starts at step 0. It has {other}')
        return None

    def unused(self, steps: int, done: int) -> Saved:
        """Return an identifier for a new checkpoint, such that its file names differ from all existing ones."""
        wanted = Saved(steps, done, self._ranks.size)
        repeats = [file.saved.repeat for file in self.files if file.saved._replace(repeat=0) == wanted]
        return wanted._replace(repeat=max(repeats, default=-1) + 1)

    def replace(
        self, new: Saved, content: Callable[[], dict[str, Any]], frozen: str | None, with_all: tuple[int, ...] = ()
    ) -> None:
        """Write this rank's checkpoint file, and delete the earlier checkpoints once all ranks have written theirs.

        This call is COLLECTIVE. A complete checkpoint with a later step and a different number of ranks is kept,
        because it belongs to another job.

        Args:
            frozen: The name of the file with the new checkpoint's frozen weights, or None.
            with_all: The fields of a checkpoint that moves to `WITH_ALL` and is not deleted.
        """
        path = new.path(self.path, self._ranks.rank)
        try:
            self._ranks.together(lambda: write(path, content()))
        except ConfigError:
            with suppress(OSError):
                path.unlink()
            raise
        kept = [saved for saved in self.complete() if saved.ranks != new.ranks and saved.progress > new.progress]
        if kept and self._ranks.rank == 0:
            log.warning(
                f'"{self.path}" has a state of step {kept[0].steps} from a job of {kept[0].ranks} ranks. It is kept, and '
                f"peers.resume prefers it to this one of step {new.steps}"
            )
        if any(file.saved == with_all for file in self.files):
            self._ranks.together(lambda: self._set_aside(Saved(*with_all)))
        superseded = [file for file in self._visible if file.saved not in kept]
        for file in superseded:
            if file.rank % new.ranks == self._ranks.rank:
                (self.path / file.name).unlink(missing_ok=True)
        needed = self._ranks.all_gather(frozen)
        for file in set(superseded).intersection(_list(self.path)):  # On a private disk, any number may be left.
            (self.path / file.name).unlink(missing_ok=True)
        for name in [] if kept else os.listdir(self.path):
            if _FROZEN.fullmatch(name) and name not in needed:
                (self.path / name).unlink(missing_ok=True)
        self._ranks.all_gather(None)  # no rank begins the next state while another still deletes

    def _set_aside(self, saved: Saved) -> None:
        """Move this disk's files of a checkpoint to `WITH_ALL`, in place of the previous one. Several ranks may do so at once."""
        names = [file.name for file in self._visible if file.saved == saved and file.whole]
        if not names:
            return
        place = self.path / WITH_ALL
        try:
            place.mkdir(exist_ok=True)
            for weights in self.path.glob("frozen-*.pt"):
                if not (place / weights.name).exists():
                    with weights.open("rb") as source, replaced(place / weights.name) as copy:
                        shutil.copyfileobj(source, copy)
            for name in names:
                with suppress(FileNotFoundError):
                    (self.path / name).rename(place / name)
            for file in _list(place):
                if file.saved != saved:
                    (place / file.name).unlink(missing_ok=True)
        except OSError as error:
            raise ConfigError(f'cannot keep the last state of all sites in "{place}": {error.strerror}') from None


def _list(folder: Path) -> list[File]:
    try:
        names = os.listdir(folder)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f'cannot use "{folder}" as the folder of a training state: {error.strerror}') from None
    return sorted(_parsed(names))


def _parsed(names: list[str]) -> list[File]:
    files = []
    for name in names:
        if match := _NAME.fullmatch(name) or _TEMPORARY.fullmatch(name):
            steps, done, rank, ranks, repeat = map(int, match.groups(default="0"))
            files.append(File(Saved(steps, done, ranks, repeat), rank, match.re is _NAME, name))
    return files


def write(path: Path, state: dict[str, Any]) -> None:
    """Write a checkpoint file and sync it to disk, or raise ConfigError if that fails."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with replaced(path) as file:
            torch.save(state, file)
    # PyTorch raises RuntimeError if the disk is full, and pickle the others for what it cannot store.
    except (OSError, RuntimeError, pickle.PicklingError, AttributeError, TypeError) as error:
        raise ConfigError(f'cannot write the state to "{path.parent}": {error}') from None
    if classes := _not_allowed(path):
        warnings.warn(f"{path} holds {_remedy(classes)}", RunWarning, stacklevel=2)


def read(path: Path) -> dict[str, Any]:
    """Load a checkpoint file by memory mapping.

    ConfigError is raised if the file is missing or damaged, has a newer format, or holds objects that could run code.
    """
    if not path.is_file():
        raise ConfigError(f"{path} is not visible on this host: copy it from a host that has it")
    try:
        _verify(path)
        with torch.serialization.safe_globals(_harmless()):
            state = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
    except Exception as error:  # a changed byte raises many different ones
        if isinstance(error, pickle.UnpicklingError) and (classes := _not_allowed(path)):
            raise ConfigError(f"{path} is not loaded, because it holds {_remedy(classes)}") from None
        raise ConfigError(f"{path} is damaged. It is kept: to start at step 0, move {path.parent} away") from None
    if not isinstance(state, dict):
        raise ConfigError(f"{path} was not written by peers.save: move it away")
    formats.check(KIND, state, path)
    return state


def broadcast(content: dict[str, Any] | None, ranks: Ranks, root: int) -> dict[str, Any]:
    """Return a copy of what the root has read from a file. This call is COLLECTIVE."""
    buffer = io.BytesIO()
    if ranks.rank == root:
        torch.save(content, buffer)
    size = ranks.all_gather(buffer.tell())[root]
    buffer.write(bytes(size - buffer.tell()))
    if ranks.size > 1:
        collectives.broadcast(ranks.comm, np.frombuffer(buffer.getbuffer(), np.uint8), root)
    buffer.seek(0)
    with torch.serialization.safe_globals(_harmless()):
        return torch.load(buffer, weights_only=True)  # type: ignore[no-any-return]


def _verify(path: Path) -> None:
    """Raise BadZipFile if a CRC checksum in a checkpoint file is wrong.

    PyTorch writes the checksums by default, but does not check them.
    """
    with zipfile.ZipFile(path) as archive:
        if any(member.CRC for member in archive.infolist()) and archive.testzip():
            raise zipfile.BadZipFile


def _harmless() -> list[Any]:
    """Return the additional types that a checkpoint may hold: NumPy scalars and arrays, and a few built-in containers.

    Learning rate schedulers and counters often store these.
    """
    scalar, reconstruct = np.float64(0).__reduce__()[0], np.zeros(0).__reduce__()[0]
    # NumPy 1 and 2 store these functions under different names.
    named = [(f, f"numpy.{core}.multiarray.{f.__name__}") for f in (scalar, reconstruct) for core in ("core", "_core")]  # type: ignore[union-attr]
    dtypes = {type(np.dtype(code)) for code in "?bBhHiIlLqQefdFDU"}
    wanted = [
        *named,
        np.ndarray,
        np.dtype,
        *dtypes,
        collections.defaultdict,
        dict,
        list,
        int,
        float,
        range,
        slice,
        frozenset,
    ]
    allowed = torch.serialization.get_safe_globals()
    return [one for one in wanted if one not in allowed]  # leaving the context would disallow those of the user


def _not_allowed(path: Path) -> list[str]:
    """Return the names of the classes and functions in a checkpoint file that the restricted loader refuses."""
    try:
        with torch.serialization.safe_globals(_harmless()):
            return sorted(torch.serialization.get_unsafe_globals_in_checkpoint(path))
    except Exception:  # damaged
        return []


def _remedy(classes: list[str]) -> str:
    return (
        f"{', '.join(classes)}, which could run code. If you trust the file, call torch.serialization.add_safe_globals([...]) "
        "with these before peers.resume; or let state_dict() return tensors, numbers, strings, lists and dicts only"
    )
