"""A rank's part in keeping the workers of its data loaders alive while it saves. `fork_server` has their part."""

import atexit
import signal
import sys
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from multiprocessing import set_forkserver_preload
from pathlib import Path

PRELOADED = "decentral.launcher.fork_server"
_preloaded = ["__main__"]  # This is Python's default. It has no function that reads the list.


class Attitude(Enum):
    """What a process does at SIGTERM, unless it exits anyway."""

    DEFAULT = auto()
    CATCHES = auto()
    EXITING = auto()


def protect_loaders() -> Callable[[], None]:
    """Let Python's fork server preload the script and `PRELOADED`, and return a function that undoes this."""
    if sys.platform != "linux":
        return lambda: None
    undo = partial(_preload, _preloaded.copy())
    _preload(["__main__", PRELOADED])
    return undo


def _preload(modules: list[str]) -> None:
    _preloaded[:] = modules
    set_forkserver_preload(modules)


@atexit.register
def _announce_exit() -> None:
    """This runs before `multiprocessing` sends SIGTERM to the workers, and waits for them.

    Their handler cannot tell who has sent a signal. So they read from /proc that this process blocks one that has no use.
    """
    if sys.platform == "linux":
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMAX])


def attitude_of(pid: int | None) -> Attitude:
    try:
        lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
    except OSError:
        return Attitude.EXITING
    masks = dict(line.split(b":") for line in lines if line.startswith(b"Sig"))

    def has(mask: bytes, number: int) -> bool:
        return bool(int(masks[mask], 16) >> (number - 1) & 1)

    if has(b"SigBlk", signal.SIGRTMAX) and not has(b"SigBlk", signal.SIGRTMIN):  # A new thread blocks all for a moment.
        return Attitude.EXITING
    if has(b"SigCgt", signal.SIGTERM) or has(b"SigIgn", signal.SIGTERM):
        return Attitude.CATCHES
    return Attitude.DEFAULT
