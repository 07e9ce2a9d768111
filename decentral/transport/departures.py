"""A rank that leaves the script publishes a name in MPI's name service. Import this only after MPI has started.

Before the first run on a communicator there is no private duplicate, and the script could receive a message on its own.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from mpi4py import MPI

from decentral import launcher


def announce() -> None:
    """Make `has_left` true for this rank."""
    if _has_name_service():
        with _errors_ignored():
            MPI.Publish_name(_name(MPI.COMM_WORLD.rank), "left")


def has_left(world_rank: int) -> bool:
    if _has_name_service():
        with _errors_ignored():  # An unknown name is an error.
            return bool(MPI.Lookup_name(_name(world_rank)))
    return False


def _has_name_service() -> bool:
    """Other launchers may have none. Under Hydra, the worlds of MPI_Comm_spawn would use the same names."""
    is_spawned = os.environ.get("PMI_SPAWNED", "0") != "0"
    return launcher.find() in (launcher.OPEN_MPI, launcher.HYDRA) and not is_spawned and MPI.COMM_WORLD.size > 1


def _name(world_rank: int) -> str:
    return f"decentral-{os.environ.get('PMIX_NAMESPACE', 'job')}-{world_rank}"


@contextmanager
def _errors_ignored() -> Iterator[None]:
    """The script may have made errors fatal. Libraries differ in the communicator on which they raise these."""
    handlers = [(comm, comm.Get_errhandler()) for comm in (MPI.COMM_WORLD, MPI.COMM_SELF)]
    for comm, _ in handlers:
        comm.Set_errhandler(MPI.ERRORS_RETURN)
    try:
        with suppress(MPI.Exception):
            yield
    finally:
        for comm, handler in handlers:
            comm.Set_errhandler(handler)
            handler.Free()
