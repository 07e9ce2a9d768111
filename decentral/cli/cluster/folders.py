"""Whether all ranks see the same folders. Rank 0 writes a token into each, and the others look for it."""

import os
import secrets
import signal
import sys
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral.cli.cluster.report import Report, some
from decentral.neighborhood.ranks import Ranks

PATIENCE, PAUSE = 3.0, 0.1
"""Seconds to wait for a token, which a network file system may show late, and seconds between two checks."""


class Folder(NamedTuple):
    """A folder that the ranks use. It need not exist yet.

    Attributes:
        label: Its name in the report.
        path: Its path on this rank.
        if_private: The consequence and the remedy if it is not shared, or "" if that is harmless.
        if_read_only: The consequence and the remedy if it is not writable, or "" if that is harmless.
        needed: Whether a run fails if rank 0, or a host with a folder of its own, cannot write there.
    """

    label: str
    path: Path
    if_private: str
    if_read_only: str = ""
    needed: bool = False


def report_folders(report: Report, ranks: Ranks, folders: Sequence[Folder]) -> None:
    """Test the folders, and leave nothing in them. COLLECTIVE."""
    paths, hosts = [Path(os.path.abspath(folder.path)) for folder in folders], ranks.hosts()
    with _exit_on_sigterm(), ExitStack() as cleanup:
        marks = ranks.share(lambda: [_mark(path, cleanup) for path in paths])
        unseen, end = np.zeros((len(paths), ranks.size + 1)), time.monotonic() + PATIENCE
        while True:
            unseen[:, ranks.rank] = [not _sees(path, mark) for path, mark in zip(paths, marks, strict=True)]
            unseen[:, -1] = time.monotonic() > end
            total = ranks.sum(unseen)
            if total[0, -1] or not total.any():
                break
            time.sleep(PAUSE)
    locked = np.zeros((len(paths), ranks.size))
    locked[:, ranks.rank] = [not os.access(_existing(path)[0], os.W_OK) for path in paths]
    locked = ranks.sum(locked)
    for folder, path, mark, not_shared, unwritable in zip(folders, paths, marks, total[:, :-1], locked, strict=True):
        state = "the same on all ranks" if mark["token"] else "looks the same on all ranks"
        if not_shared.any():
            where = some(hosts[rank] for rank in np.flatnonzero(not_shared))
            state = f"a separate folder on {where}"
            if folder.needed:
                state += " (enough for runs, but studies and tuning need a shared one)"
            if folder.if_private:
                state = f"NOT the same on {where}"
                report.warnings.append(
                    f"ranks on {where} do not share the folder {path} with rank 0. {folder.if_private}"
                )
        if mark["error"]:
            state += "; not writable"
            if folder.if_read_only:
                problems = report.errors if folder.needed else report.warnings
                problems.append(f"cannot write to {path} ({mark['error']}). {folder.if_read_only}")
        elif folder.needed and (read_only := np.flatnonzero(unwritable)).size:
            where = some(hosts[rank] for rank in read_only)
            state += f"; not writable on {where}"
            problems = report.warnings
            if not_shared[read_only].any():
                problems = report.errors
            problems.append(f"ranks on {where} cannot write to {path}. {folder.if_read_only}")
        report.line(folder.label, f"{path}: {state}")


def _existing(path: Path) -> tuple[Path, int]:
    """The path or its nearest parent that exists, and how many levels up that is."""
    return next((one, up) for up, one in enumerate((path, *path.parents)) if os.path.exists(one))


def _mark(path: Path, cleanup: ExitStack) -> dict[str, Any]:
    """Write a token into the folder or its nearest existing parent. If that fails, record a digest of its listing instead."""
    folder, up = _existing(path)
    token = folder / f".decentral-check-{secrets.token_hex(8)}"
    cleanup.callback(_remove, token)
    try:
        with token.open("x") as file:
            file.write(token.name)
            file.flush()
            os.fsync(file.fileno())  # a full quota shows only here
    except OSError as error:
        _remove(token)
        return {"token": "", "up": up, "error": error.strerror or str(error), "listing": _listing(folder)}
    return {"token": token.name, "up": up, "error": ""}


def _remove(token: Path) -> None:
    with suppress(OSError):
        token.unlink()


def _sees(path: Path, mark: dict[str, Any]) -> bool:
    folder, up = _existing(path)
    if up != mark["up"]:
        return False
    if not mark["token"]:
        return bool(_listing(folder) == mark["listing"])
    with suppress(OSError):
        os.close(os.open(folder, os.O_RDONLY))  # makes NFS ask its server again
    return os.path.exists(folder / mark["token"])  # an open file would stay behind on NFS, as .nfsXXXX


def _listing(folder: Path) -> int:
    """A digest of the inode and the names of a folder, without the tokens."""
    try:
        names = sorted(name for name in os.listdir(folder) if not name.startswith(".decentral-check-"))
        return zlib.crc32(ascii((folder.stat().st_ino, names)).encode())
    except OSError:
        return 0


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    """Within it, a cancelled job still removes its tokens."""
    before = signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
