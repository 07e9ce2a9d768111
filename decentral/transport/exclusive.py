"""One thread at a time may run on a communicator, because MPI would pair the collective calls of two threads at random."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from decentral.launcher import launched, launched_rank
from decentral.transport.watchdog import watch

_users: list[tuple[Any, int]] = []
"""The communicator and the thread of each call in progress. None stands for all ranks."""
_lock = threading.Lock()


@contextmanager
def exclusively(ranks: Any) -> Iterator[None]:
    """Reserve the value of an argument `ranks` for this thread. If another thread has it, end the job.

    An exception would not do: the other ranks may have let the other thread go first, and would pair different fits.
    """
    library = sys.modules.get("mpi4py.MPI")
    is_communicator = library is not None and isinstance(ranks, library.Comm)
    if library is not None and is_communicator and ranks == library.COMM_WORLD:
        ranks = None
    user = ranks, threading.get_ident()
    with _lock:
        is_taken = any(other == ranks and thread != user[1] for other, thread in _users)
        if is_taken and (launched() > 1 if ranks is None else is_communicator and ranks.size > 1):
            watch.end(
                f"decentral: two threads of rank {launched_rank()} train on the same ranks at once, which MPI does not "
                "allow: leave n_jobs unset, or make the calls one after another",
                status=2,
            )
        _users.append(user)
    try:
        yield
    finally:
        with _lock:
            _users.remove(user)
