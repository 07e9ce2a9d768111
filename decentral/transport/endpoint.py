"""This rank's end of the connections to the other ranks of a communicator."""

from typing import Any

from decentral.transport.fragments import Courier


class Endpoint:
    """What a transfer needs to send bytes. `remote` has the ranks on other hosts."""

    has_device_buffers = False
    """Whether the MPI buffers are in device memory."""
    serial = 0
    """A number that is the same on all ranks of a neighborhood, and larger than that of their earlier ones."""

    def __init__(self, comm: Any, remote: set[int], wants_fragments: bool):
        self.comm, self.rank, self.ranks = comm, comm.rank, comm.size
        self.remote = remote
        self.courier = Courier(comm.comm)
        self._wants_fragments = wants_fragments

    def is_fragmented(self, rank: int) -> bool:
        """Return whether long messages to and from this rank travel in fragments. Shared memory needs none."""
        return self._wants_fragments and rank in self.remote and not self.has_device_buffers
