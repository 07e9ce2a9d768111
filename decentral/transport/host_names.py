"""The host of each rank, for messages about ranks that cannot be asked."""

import ctypes
import os
from collections.abc import Sequence

PMIX_STRING = 3


class _Process(ctypes.Structure):
    """PMIx's pmix_proc_t."""

    _fields_ = (("namespace", ctypes.c_char * 256), ("rank", ctypes.c_uint32))


class _Value(ctypes.Structure):
    """The start of PMIx's pmix_value_t."""

    _fields_ = (("type", ctypes.c_uint16), ("string", ctypes.c_char_p))


class HostNames:
    """What this process knows about the hosts of a job. Ranks are numbered as in MPI_COMM_WORLD.

    Attributes:
        ranks: The ranks of the job, or of a group within it.
        library: The MPI library, or None before MPI has started.
        own: The name of this host.
        known: The host of each rank that has told it, or that is known to run here.
    """

    def __init__(self, size: int = 0, library: ctypes.CDLL | None = None):
        self.ranks: Sequence[int] = range(size)
        self.library = library
        self.own = os.uname().nodename
        self.known: dict[int, str] = {}

    def is_remote(self, rank: int) -> bool:
        """Return whether a rank may run on another host."""
        return self.known.get(rank) != self.own

    def are_several(self) -> bool:
        """Return whether any rank may run on another host."""
        return any(self.is_remote(rank) for rank in self.ranks)

    def of(self, rank: int) -> str:
        """Return the name of a rank's host, or a description if nobody has told it."""
        return self.known.get(rank) or self._ask_launcher(rank) or f"the host of rank {rank}"

    def _ask_launcher(self, rank: int) -> str:
        """Look a host up in the table that a launcher with PMIx gives to each process. Return "" without one."""
        get = getattr(self.library, "PMIx_Get", None)
        namespace = os.environ.get("PMIX_NAMESPACE")
        if get is None or namespace is None:
            return ""
        process = _Process(namespace.encode(), rank)
        value = ctypes.POINTER(_Value)()
        status = get(ctypes.byref(process), b"pmix.hname", None, ctypes.c_size_t(0), ctypes.byref(value))
        if status != 0 or value.contents.type != PMIX_STRING:
            return ""
        return os.fsdecode(value.contents.string or b"")
