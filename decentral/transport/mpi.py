"""This module starts MPI when it is imported, watches its calls, and lets a job continue after ranks have died."""

import ctypes
import math
import os
import signal
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache
from typing import Any

import mpi4py
import numpy as np

from decentral import launcher
from decentral.launcher import survivable

with warnings.catch_warnings():  # `world` reports a launcher of another MPI library more clearly.
    warnings.filterwarnings("ignore", "suspicious MPI", RuntimeWarning)
    # `_begin` initializes MPI. Open MPI may hang in MPI_Finalize after ranks were lost.
    mpi4py.rc(initialize=False, finalize=not survivable())
    from mpi4py import MPI

from decentral.errors import TransportError, rebuild_mpi4py
from decentral.kernels.cuda_aware import supports_cuda
from decentral.state import Array
from decentral.transport import collectives, departures, finalization, fragments, overhead
from decentral.transport.farewell import Farewell, end_receives, meet_first
from decentral.transport.host_names import HostNames
from decentral.transport.progress import progress
from decentral.transport.roll_call import call_roll
from decentral.transport.watchdog import Watchdog, watch

Comm = MPI.Comm
SURVIVES = survivable()
"""Whether the job can continue after ranks die."""
in_flight: set[Any] = set()
"""The transfers whose buffers MPI may write to. Each has a method `abandon`. After a failure they stay here."""
LEVELS = {
    "single": MPI.THREAD_SINGLE, "funneled": MPI.THREAD_FUNNELED, "serialized": MPI.THREAD_SERIALIZED,
    "multiple": MPI.THREAD_MULTIPLE,
}  # fmt: skip


def library() -> str:
    """Return the name and version of the MPI library in one line."""
    first = MPI.Get_library_version().splitlines()[0].split(",")[0].strip("\x00 ")
    return " ".join(first.replace("Version:", "").split())  # MPICH says "MPICH Version:      4.0.2".


def has_parameter(name: str) -> bool:
    """Return whether the library is Open MPI and has this parameter. It drops those of the components that it does not use."""
    find = getattr(ctypes.CDLL(MPI.__file__), "mca_base_var_find_by_name", None)
    return find is not None and find(name.encode(), ctypes.byref(ctypes.c_int())) == 0


@cache
def may_use_tcp() -> bool:
    """Return whether Open MPI may use its own TCP transport, that is, whether it has loaded both ob1 and btl/tcp."""
    return has_parameter("pml_ob1_priority") and has_parameter("btl_tcp_eager_limit")


_private_world: list[MPI.Comm] = []
"""The communicator of all ranks that decentral uses, once `watch_world` has made it."""


def watch_world(has_just_started: bool = False) -> None:
    """Give the watchdog a private communicator of all ranks, once all are known to take part.

    The first call is COLLECTIVE. With fault tolerance the communicator is MPI_COMM_WORLD itself, because a rank that
    dies during MPI_Comm_dup would leave the others without a common one.

    Args:
        has_just_started: Whether decentral has just started MPI. The script then has no receive pending, and the roll
            call can come first, which names the hosts that would block MPI_Comm_dup.
    """
    if _private_world:
        return
    comm: MPI.Comm = MPI.COMM_WORLD
    if SURVIVES and not has_just_started:
        with suppress(MPI.Exception):  # The next collective call deals with a dead rank.
            meet_first(comm)
    if has_just_started or SURVIVES:
        call_roll(comm)
    if not SURVIVES:
        comm = _duplicate_world(has_just_started)
    _private_world.append(comm)
    watch.heartbeats = MPI.Query_thread() == MPI.THREAD_MULTIPLE


def _duplicate_world(has_just_started: bool) -> MPI.Comm:
    """Duplicate MPI_COMM_WORLD for the watchdog. Ranks that come from the script's own code may be late."""
    waiting: AbstractContextManager[None] = nullcontext()
    if has_just_started:
        waiting = watch("for MPI to start")
    with waiting:
        meet_first(MPI.COMM_WORLD)
        duplicate = MPI.COMM_WORLD.Dup()
        duplicate.Set_errhandler(MPI.ERRORS_RETURN)
        watch.use(duplicate)
        if not has_just_started:
            call_roll(duplicate)
        watch.farewell = Farewell(watch)
    return duplicate


def _leave() -> None:
    """Stop the watchdog. A script that is known to have failed then aborts the job, as under `python -m mpi4py`."""
    watch.stop()
    end_receives()
    if watch.barrier_at_exit or SURVIVES or MPI.COMM_WORLD.size == 1:
        return
    if not launcher.exit_status():
        departures.announce()
    if finalization.is_explicit:
        return
    has_caught_ctrl_c = launcher.exits.stopped_by == signal.SIGINT and not launcher.exit_status()
    if finalization.patience is not None and not has_caught_ctrl_c:
        # MPI_Finalize waits for the others, and the alarm ends that.
        finalization.set_abort_status(0)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(math.ceil(finalization.patience))
    elif status := launcher.exit_status():
        finalization.set_abort_status(status)
        if launcher.launched_rank():
            time.sleep(1)  # If all ranks exit, rank 0 can still print why.


def _begin() -> str:
    """Start the watchdog and, if necessary, MPI. Return the thread level that MPI grants.

    This call is COLLECTIVE only if it starts MPI. Some ranks of a script that has done so may never use decentral.

    MPI is initialized through ctypes, because mpi4py's own call would block the watchdog while it waits for other
    ranks.
    """
    finalization.refuse_if_finalized()
    watch.start()
    starts_mpi = not MPI.Is_initialized()
    if starts_mpi:
        launcher.warn_of_foreign_library(library())
        asked = os.environ.get("MPI4PY_RC_THREAD_LEVEL", mpi4py.rc.thread_level)
        level = LEVELS.get(asked.lower(), MPI.THREAD_MULTIPLE)
        with watch("for MPI to start"):
            ctypes.CDLL(MPI.__file__).MPI_Init_thread(None, None, level, ctypes.byref(ctypes.c_int()))
        for comm in (MPI.COMM_WORLD, MPI.COMM_SELF):
            comm.Set_errhandler(MPI.ERRORS_RETURN)  # mpi4py then raises them as exceptions.
    granted = next(name for name, level in LEVELS.items() if level == MPI.Query_thread())
    watch.heartbeats = False  # until `watch_world`
    watch.hosts = HostNames(MPI.COMM_WORLD.size, ctypes.CDLL(MPI.__file__))
    watch.use(MPI.COMM_WORLD)
    if starts_mpi:
        watch_world(has_just_started=True)
    finalization.watch_finalize()
    finalization.Cleanup(_leave)
    finalization.is_watched = True
    if granted == "multiple":
        progress.start()
    return granted


THREAD_LEVEL = _begin()
THREADS = THREAD_LEVEL == "multiple"
"""Whether a second thread may call MPI."""


def wants_fragments() -> bool:
    """Return whether Open MPI may use TCP, and the background thread, which posts the `fragments`, may call MPI."""
    return THREADS and may_use_tcp()


def without_threads() -> str:
    """Return the warning for a thread level below MPI_THREAD_MULTIPLE."""
    return (
        f"MPI grants the thread level {THREAD_LEVEL.upper()}, so no background thread calls it. Results are the same, but a "
        "rank that hangs on another host is noticed only during a round, and messages may not overlap "
        "with computation. To get MULTIPLE, ask for it where the script starts MPI, unset MPI4PY_RC_THREAD_LEVEL, or on a "
        "Cray set MPICH_MAX_THREAD_SAFETY=multiple"
    )


class Watched:
    """A proxy for a communicator that reports each call to the watchdog thread, which aborts the run after a timeout."""

    def __init__(self, comm: Any, where: Callable[[], str] = lambda: "in set-up", watch: Watchdog = watch):
        self.comm, self.where, self.watch = comm, where, watch

    def allgather(self, value: Any) -> list[Any]:
        """Return the values of all ranks, which must be plain data: see `serialization`."""
        return collectives.all_gather_values(self, value)

    def start_max(self, values: Array) -> Callable[[], Array]:
        """Start a maximum over the ranks, and return a function that waits for it. This call is COLLECTIVE."""
        buffers = np.array([values, values])  # The function keeps both alive.
        requests = [self.Iallreduce(buffers[0], buffers[1], op=MPI.MAX)]
        courier = fragments.Courier(self.comm)
        courier.follow(requests)
        courier.hand_over()  # Otherwise each step of the reduction would wait for some rank's next MPI call.

        def wait() -> Array:
            with self.watch(self.where()):
                courier.wait(requests)
            return np.asarray(buffers[1])

        return wait

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Watch a block that waits for all ranks, and raise an error if ranks are lost before its end."""
        raise_if_revoked(self.comm)
        with self.watch(self.where()):
            yield
        raise_if_revoked(self.comm)

    def __getattr__(self, name: str) -> Any:
        finalization.refuse_if_finalized()
        found = getattr(self.comm, name)
        if not callable(found):
            return found

        def call(*arguments: Any, **named: Any) -> Any:
            if arguments:
                overhead.count(self.comm, name, arguments[0])
            with self.watch(self.where()):
                result = found(*arguments, **named)
            if name not in AFTER:
                raise_if_revoked(self.comm)
            return Watched(result, self.where, self.watch) if isinstance(result, MPI.Comm) else result

        return call


def raise_if_revoked(comm: Any) -> None:
    if SURVIVES and comm.Is_revoked():  # The data may be missing.
        raise MPI.Exception(MPI.ERR_REVOKED)


def takes_device_memory(comm: MPI.Comm) -> bool:
    """Return whether the library reports support for CUDA memory, through MPI 4.1 or an extension."""
    info = comm.Get_info()
    kinds = [kind.strip().split(":") for kind in (info.Get("mpi_memory_alloc_kinds") or "").split(",")]
    info.Free()
    return any(name == "cuda" and (not which or "device" in which) for name, *which in kinds) or supports_cuda(MPI)


def check_thread() -> None:
    """Raise TransportError if this thread may not call MPI."""
    if THREAD_LEVEL in ("single", "funneled") and not MPI.Is_thread_main():
        raise TransportError(
            f"MPI grants the thread level {THREAD_LEVEL.upper()}: call decentral from the thread that started MPI"
        )


def world() -> Watched:
    """Return the private communicator of all ranks, after checking that it has those that the launcher started.

    Raises:
        LaunchError: If several processes were started but MPI sees only one. This happens with the `mpirun` of another
            library than mpi4py's, or with `srun` and the wrong `--mpi` protocol.
        TransportError: If this thread may not call MPI.
    """
    check_thread()
    watch_world()
    comm, started, by = _private_world[0], launcher.launched_at_least(), launcher.find()
    if comm.size == 1 and started > 1 and by is not None:
        says_size = by.size in os.environ
        if by in (launcher.SRUN, launcher.PMI) and "SLURM_STEP_NUM_TASKS" in os.environ:
            why = (
                f"srun does not use the protocol of mpi4py's MPI ({library()}). Open MPI needs pmix, and MPICH and Intel MPI "
                "usually pmi2. Choose another of srun --mpi=list with --mpi, or for decentral launch with DECENTRAL_SRUN_MPI"
            )
        else:
            why = f"it belongs to another MPI than mpi4py's ({library()}). Use that library's mpirun"
        # Where the launcher tells no size, rank 0 may not know that there are others.
        first = 0 if says_size or launcher.launched_here() > 1 else 1
        launcher.refuse(
            f"the launcher started {started if says_size else 'several'} processes but each sees a world of size 1: {why}, "
            f"or rebuild mpi4py for the MPI on the PATH: {rebuild_mpi4py()}",
            reports=launcher.launched_rank() == first,
        )
    return Watched(comm)


# --- fault tolerance: `watch.comm` holds the surviving ranks ----------------------------------------------------------------

AFTER = ("Agree", "Shrink")
"""These methods are valid on a revoked communicator."""
NEWS = 1.0
"""After an error, a rank waits this many seconds for MPI to report that another rank has died."""
FURTHER_DEATHS = 0.5
"""The survivors wait this many seconds before `Shrink`, in which Open MPI 5.0.11 may crash if another rank dies.

Ranks that die of the same cause, such as a lack of memory, may do so in quick succession.
"""


def lost(error: BaseException) -> bool:
    """Return whether fault tolerance is on and MPI reports a dead rank, or a revoked communicator, within `NEWS` seconds.

    The caller then attributes `error` to that, whatever its type, because a partly received message can cause any
    exception. For KeyboardInterrupt and SystemExit the result is False.
    """
    if not SURVIVES or not isinstance(error, Exception):
        return False
    end = time.monotonic() + NEWS
    while not (found := watch.comm.Is_revoked() or watch.comm.Get_failed().size > 0) and time.monotonic() < end:
        time.sleep(0.01)
    return bool(found)


def agree(comm: Watched, whole: bool) -> bool:
    """Return whether all ranks are alive and passed `whole=True`.

    A rank passes False if it has noticed a dead rank. That revokes the communicator, which wakes the ranks that are
    blocked in MPI. All survivors get the same answer. This call is COLLECTIVE.
    """
    if not whole:
        watch.comm.Revoke()  # This wakes all ranks that are blocked in MPI calls.
        for transfer in in_flight:
            transfer.abandon()  # MPI aborts if requests are left pending.
    try:
        return bool(comm.Agree(int(whole)))
    except MPI.Exception:  # It is raised on all ranks.
        return False


def shrink(comm: Watched, begun: bool) -> tuple[Watched, list[int], bool]:
    """Build a communicator of the surviving ranks. This call is COLLECTIVE.

    Returns:
        The new communicator, the number that each of its ranks had in `comm`, and whether all of them passed
        `begun=True`, which says that a rank had begun the interrupted work.
    """
    small = comm
    while True:
        time.sleep(FURTHER_DEATHS)
        small = small.Shrink()
        small.comm.Set_errhandler(MPI.ERRORS_RETURN)
        watch.use(small.comm)
        with suppress(MPI.Exception):  # It is raised on all ranks if a further rank has died.
            begun = bool(small.Agree(int(begun)))
            return small, MPI.Group.Translate_ranks(small.comm.group, None, comm.comm.group), begun
