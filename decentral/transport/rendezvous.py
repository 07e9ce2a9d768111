"""A rendezvous is a non-blocking all-gather of a few integers, made of point-to-point messages through rank 0.

MPI requires all ranks to start their collectives in one order. A rank that waits in a rendezvous can still take part in any.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from decentral.state import Array
from decentral.transport.tags import Tag


class Rendezvous:
    """A rendezvous is one non-blocking all-gather. Creating it announces that this rank has arrived.

    Attributes:
        rows: The integer vector `own` of every rank, one row per rank. It is valid once `complete` has returned True.
    """

    def __init__(self, ranks: Any, own: Array):
        self.rows = np.empty((ranks.size, len(own)), own.dtype)
        self.rows[0] = own
        self._comm: Any = ranks.comm and ranks.comm.comm
        self._others = list(range(1, ranks.size)) if ranks.rank == 0 else []
        self._sends: list[Any] = []
        self._receives: list[Any] = []
        with self.abandoned_on_error():
            for rank in self._others:
                self._receives.append(self._comm.Irecv(self.rows[rank], rank, Tag.RENDEZVOUS))
            if ranks.rank > 0:
                self._receives.append(self._comm.Irecv(self.rows, 0, Tag.RENDEZVOUS))
                self._sends.append(self._comm.Isend(own, 0, Tag.RENDEZVOUS))

    def complete(self) -> bool:
        """Return whether all ranks have arrived."""
        with self.abandoned_on_error():
            while self._receives and self._receives[-1].Test():
                self._receives.pop()
            if self._receives:
                return False
            while self._others:
                self._sends.append(self._comm.Isend(self.rows, self._others.pop(), Tag.RENDEZVOUS))
        return True

    def close(self) -> Array:
        """Wait until this rank's messages have left, and return the gathered integers, one row per rank."""
        with self.abandoned_on_error():
            for request in self._sends:
                request.Wait()
        return self.rows

    @contextmanager
    def abandoned_on_error(self) -> Iterator[None]:
        """If ranks die within the block, revoke the communicator and wait for the pending requests, then raise the error.

        MPI would abort if any request were left pending.
        """
        try:
            yield
        except Exception as error:
            from decentral.transport import mpi

            if mpi.lost(error):
                self._comm.Revoke()
                for request in self._sends + self._receives:
                    with suppress(mpi.MPI.Exception):
                        request.Wait()
            raise
