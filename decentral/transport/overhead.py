"""Count the bytes that this rank sends besides the messages of the method."""

from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

SETUP = "setup"
"""The purpose of all that precedes the rounds of the last attempt, including trials and earlier attempts."""
PURPOSES = ("metrics", "control", "storage", SETUP)
_account: ContextVar[tuple[dict[str, float], str] | None] = ContextVar("account", default=None)


class Overhead:
    """The bytes that this rank has `sent` for each of the `PURPOSES`."""

    def __init__(self, before: Mapping[str, float]):
        self.sent = {purpose: float(before.get(purpose, 0)) for purpose in PURPOSES}

    def counting(self, purpose: str) -> _Counting:
        """Attribute the collective calls of a `with` block to a purpose. The innermost block decides."""
        return _Counting(self.sent, purpose)


class _Counting:
    """Every row of the trace needs several of these, and `contextmanager` is slower."""

    def __init__(self, sent: dict[str, float], purpose: str):
        self._account = sent, purpose

    def __enter__(self) -> None:
        self._token = _account.set(self._account)

    def __exit__(self, *error: object) -> None:
        _account.reset(self._token)


def add(sent_bytes: float) -> None:
    """Count bytes for the current purpose, if there is one."""
    if account := _account.get():
        sent, purpose = account
        sent[purpose] += sent_bytes


def add_trial(sent_bytes: float) -> None:
    """Count a message of the method if it belongs to a trial of the set-up. Otherwise it is no overhead."""
    if account := _account.get():
        sent, purpose = account
        if purpose == SETUP:
            sent[purpose] += sent_bytes


def count(comm: Any, call: str, buffer: Any) -> None:
    """Count an MPI call, by the bytes that a rank sends on average in a bandwidth-optimal algorithm."""
    if _account.get() is None:
        return
    others = comm.size - 1
    match call:
        case "Allreduce" | "Iallreduce":
            copies = 2 * others / comm.size
        case "Bcast" | "Alltoall":
            copies = others / comm.size
        case "Allgather" | "Allgatherv":
            copies = others
        case "Gatherv" | "Send" if comm.rank > 0:
            copies = 1
        case _:
            return
    add(copies * buffer.nbytes)
