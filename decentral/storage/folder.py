"""Atomic file writes, and the lock that lets only one run at a time write to a folder."""

import errno
import fcntl
import json
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import IO, Any
from weakref import WeakSet

from decentral.errors import ConfigError
from decentral.state import Array
from decentral.storage import npz

PRIVATE = 0o600
"""The mode of a file that may hold a number for each sample. The signs in a table of SAGA are the labels."""
LOCK = ".lock"
LOCK_TIMEOUT = 3.0
"""Seconds to wait for a lock. Ranks exit a second after their launcher was killed."""
LOCK_FAILURES = (errno.EAGAIN, errno.EACCES, errno.EIO)
"""The errors of `flock` after which another process may hold the lock.

Any other means that the file system has no locks. Its number varies: ENOSYS, ENOLCK, EINVAL, 524 and more.
"""


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


# --- files ------------------------------------------------------------------------------------------------------------


@contextmanager
def replaced(path: Path, is_private: bool = False, is_synced: bool = True) -> Iterator[IO[bytes]]:
    """Open a temporary file that atomically replaces `path` once it is on disk, so a crash leaves the old or the new content.

    Processes that replace the same file, on any machine, do not mix their bytes. No other user can ever open a private file.
    Unless `is_synced`, nothing waits for the disk, so the file survives the end of the process, but not that of the machine.
    """
    part = path.with_name(f".{path.name}.part{os.urandom(4).hex()}")
    try:
        with open(part, "xb", opener=partial(os.open, mode=PRIVATE if is_private else 0o666)) as file:
            yield file
            if is_synced:
                file.flush()
                os.fsync(file.fileno())
        os.replace(part, path)
    except BaseException:
        part.unlink(missing_ok=True)
        raise
    if is_synced:
        with suppress(OSError):  # not every file system does it for folders
            sync(path.parent)


def sync(path: str | Path) -> None:
    """Wait until a file or a folder is on disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def write_text(path: Path, text: str, is_synced: bool = True) -> None:
    """Write a text file atomically."""
    with replaced(path, is_synced=is_synced) as file:
        file.write(text.encode())


def save_arrays(path: Path, arrays: Mapping[str, Array | npz.Stream]) -> None:
    """Write an .npz file atomically."""
    with replaced(path) as file:
        npz.write(file, arrays)


def save_private_arrays(path: Path, arrays: Mapping[str, Array | npz.Stream]) -> None:
    """Like `save_arrays`, for a file that only its owner may read."""
    with replaced(path, is_private=True) as file:
        npz.write(file, arrays)


def make_private(folder: Path) -> None:
    """Close the checkpoints and tables in a run folder to other users. Old ones have the usual mode."""
    for path in (*folder.glob("checkpoint/*"), *folder.glob("unused/*/round-*"), *folder.glob("tables/*/*")):
        with suppress(OSError):  # Some file systems have no modes.
            if path.is_file():
                path.chmod(PRIVATE)


def remove_parts(folder: Path) -> None:
    """Remove what `replaced` left in a folder and below it when its process was killed."""
    for part in folder.rglob(".*.part*"):
        part.unlink(missing_ok=True)


# --- one run at a time ------------------------------------------------------------------------------------------------


class Lock:
    """The right to write to a folder, which one process has at a time.

    It is `flock` on FOLDER/.lock. The kernel releases it when the process ends, however that happens. On NFS it is a lock
    of the server, which takes a minute or two to notice that a machine was lost. The file says who had it last, and stays.
    """

    def __init__(self, folder: Path):
        self.folder, self.path = folder, folder / LOCK
        self.trouble = ""
        """A warning if the file system does not support locks, in which case nothing stops a second run."""
        self._file: IO[bytes] | None = None
        self._created: list[Path] = []  # folders that `take` has created

    def take(self, patience: float = LOCK_TIMEOUT) -> None:
        """Create and lock the folder, waiting up to `patience` seconds.

        Raises:
            OSError: If the folder cannot be created.
            ConfigError: If another process holds the lock.
        """
        self._close()
        self._created = [folder for folder in (self.folder, *self.folder.parents) if not folder.exists()]
        end = time.monotonic() + patience
        while self._file is None:
            self._make_folder()
            with suppress(FileNotFoundError):  # a process whose set-up failed may have removed the folder
                file = self.path.open("ab+")
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    file.close()
                    if time.monotonic() > end:
                        raise ConfigError(self._busy_message()) from None
                    time.sleep(0.05)
                    continue
                except OSError as error:
                    if error.errno in LOCK_FAILURES:
                        file.close()
                        raise
                    self.trouble = f"{self.folder} is on a file system without locks: do not start this run twice"
                if self._is_current(file):
                    self._file = file
                    _taken.add(self)
                else:
                    file.close()
        with suppress(OSError):  # on a full disk the lock works, but does not name its holder
            self._file.truncate(0)
            self._file.write(json.dumps({"process": os.getpid(), "host": os.uname().nodename, "since": now()}).encode())
            self._file.flush()

    def _make_folder(self) -> None:
        """Make the folder. mkdir fails if another process removes it or a parent meanwhile, as `release` does."""
        for _ in range(10):
            with suppress(FileExistsError, FileNotFoundError):
                return self.folder.mkdir(parents=True, exist_ok=True)
        self.folder.mkdir(parents=True, exist_ok=True)

    def _is_current(self, file: IO[bytes]) -> bool:
        """Return whether the open file is still the lock file of the folder."""
        try:
            return os.path.samestat(os.fstat(file.fileno()), self.path.stat())
        except FileNotFoundError:
            return False

    @property
    def lost(self) -> bool:
        """Whether the folder was removed, or the lock in it."""
        return self._file is None or not self._is_current(self._file)

    def _busy_message(self) -> str:
        """Return the error message that names the process which holds the lock."""
        try:
            who: dict[str, Any] = json.loads(self.path.read_text(encoding="utf-8"))
            by = f"process {who['process']} on {who['host']}, since {who['since']}"
        except OSError, ValueError, KeyError, TypeError:
            by = "another process"
        return (
            f"{self.folder} is being written by {by}: wait for it to finish, or set another name. "
            f"If that machine was lost, remove {self.path}"
        )

    def release(self) -> None:
        """Release the lock, and remove the folders that `take` created if nothing was written to them."""
        if self._file is None:
            return
        with suppress(OSError):
            if self.trouble:  # Without locks, `busy` goes by the holder that the file names.
                self._file.truncate(0)
            if self._created and not self.lost and os.listdir(self.folder) == [LOCK]:
                self.path.unlink()
                for folder in self._created:
                    folder.rmdir()
        self._close()

    def _close(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                self._file.close()
            self._file = None


_taken: WeakSet[Lock] = WeakSet()


def _close_inherited_locks() -> None:
    """A forked process, such as a DataLoader's worker, would keep the locks of its parent after that is killed."""
    for lock in _taken:
        lock._close()


os.register_at_fork(after_in_child=_close_inherited_locks)


def busy(folder: Path) -> bool:
    """Whether a process has the lock of this folder now."""
    try:
        with (folder / LOCK).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno in LOCK_FAILURES or _holder_may_live(folder)
    return False


def _holder_may_live(folder: Path) -> bool:
    """Whether the lock file names a process that exists, or one on another host."""
    try:
        holder = json.loads((folder / LOCK).read_text(encoding="utf-8"))
        if holder["host"] == os.uname().nodename:
            with suppress(PermissionError):  # another user's process
                os.kill(holder["process"], 0)
    except OSError, ValueError, KeyError, TypeError:
        return False
    return True


def abandoned(folder: Path) -> bool:
    """Whether a process had the lock of this folder and has it no more."""
    try:
        with (folder / LOCK).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            return True
    except OSError:  # locked, or there is no lock
        return False
