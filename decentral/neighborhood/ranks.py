"""This module coordinates the processes of a run: it broadcasts data, propagates errors, and assigns threads."""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sized
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np

from decentral import errors, host, kernels, launcher, logs
from decentral._version import __version__
from decentral.errors import ConfigError, DecentralError, DivergedError, counted, install_command, rebuild_mpi4py
from decentral.launcher import exits, launched_rank, survivable
from decentral.neighborhood import InProcess, Neighborhood, launched
from decentral.state import Array
from decentral.transport import collectives, finalization, serialization
from decentral.transport.watchdog import watch

if TYPE_CHECKING:
    from decentral.graph import Graph
    from decentral.graph.weights import MixingMatrix
    from decentral.transport import mpi as _mpi

type Comm = _mpi.Comm
"""A communicator of mpi4py. The alias is lazy, because importing that package starts MPI."""

log = logs.Logger(__name__, stderr=True)

AT_MOST = 16
"""By default a rank uses at most this many threads, because starting more would cost as much time as they save."""
YIELDS = "OMPI_MCA_mpi_yield_when_idle"
"""This environment variable makes waiting Open MPI ranks yield their core."""
HEAD = 512
"""So many bytes of `Ranks.share` travel with their count, so that a short message takes one call."""
SLOW = 5e-3
"""An all-reduce of one number that takes more seconds than this causes a warning."""


class Ranks:
    """The processes of a run. If a function given to `share`, `gather` or `together` raises a DecentralError, all ranks do.

    Attributes:
        comm: The communicator, or None for a single process.
        rank: The number of this process.
        size: The number of processes.
    """

    def __init__(self, comm: Any = None):
        self.comm = comm
        self.rank: int = comm.rank if comm else 0
        self.size: int = comm.size if comm else 1
        self.names = list(range(self.size))
        """For each current rank, the rank that the launcher gave its process. The two differ after ranks have died."""
        self.before: tuple[int, list[int], list[int]] = self.rank, self.names, []
        """After ranks have died: this rank's previous number, those of all survivors, and the `names` of the dead ranks."""
        self.all_begun = True
        """Whether all survivors had begun the function that `surviving` ran when ranks died.

        Otherwise some may be a step behind.
        """
        self.is_part = False
        """Whether the script has chosen these among more ranks, which need cores and GPUs too."""
        self._hosts: list[str] = []
        self._hosts_comm: Any = None
        """The communicator whose `_hosts` are known."""

    @classmethod
    def start(cls) -> Ranks:
        """Return the ranks that a launcher started, or a single process. MPI is imported only in the first case.

        Raises:
            LaunchError: If several processes were started together, but each would run alone.
        """
        launcher.refuse_torchrun()
        if launched() <= 1:
            return cls()
        launcher.refuse_worker()
        finalization.refuse_if_finalized()
        try:
            from decentral.transport import mpi
        except (ImportError, RuntimeError) as error:  # mpi4py raises either if it finds no MPI library.
            remedy = install_command("mpi4py")
            if not isinstance(error, ModuleNotFoundError):
                remedy = f"load the cluster's MPI module, or rebuild mpi4py for the MPI on the PATH: {rebuild_mpi4py()}"
            launcher.refuse(
                f"the launcher started {launched()} processes, but this Python cannot import mpi4py "
                f"({str(error).partition(os.linesep)[0]}): use the Python of the installation, or {remedy}",
                reports=launched_rank() == 0,
            )
        ranks = cls(mpi.world())
        if ranks.size == 1:  # Some launchers do not report the size.
            return cls()
        if ranks.rank == 0 and not mpi.THREADS:
            _warn_once(mpi.without_threads())
        return ranks

    @classmethod
    def of(cls, given: Ranks | Comm | None) -> Ranks:
        """Return the processes that the argument `ranks` of `run` or `setup` stands for. This call is COLLECTIVE.

        Raises:
            ConfigError: If `given` cannot be used.
        """
        if given is None:
            ranks = cls.start()
            if ranks.size > 1 and not survivable():  # The user's script may fail on one rank between two runs.
                fail_together()
            return ranks
        if isinstance(given, Ranks):
            return given
        library = sys.modules.get("mpi4py.MPI")
        if library is None or not isinstance(given, library.Comm):
            raise ConfigError(
                f"ranks = {given!r}: give an mpi4py communicator, such as MPI.COMM_SELF, or None for all ranks. "
                "The launcher sets the number of ranks, as in mpirun -n 4"
            )
        return cls._of_communicator(given)

    @classmethod
    def _of_communicator(cls, comm: Comm) -> Ranks:
        finalization.refuse_if_finalized()
        from decentral.transport import groups, mpi

        world = mpi.MPI.COMM_WORLD
        if world.size > 1 and not survivable():
            fail_together()
        if comm == mpi.MPI.COMM_NULL:
            raise ConfigError(
                "ranks = MPI.COMM_NULL: the communicator was freed, or this rank is not in it. Only its members make the call"
            )
        if comm.Is_inter():
            raise ConfigError("ranks is an intercommunicator: give an intracommunicator, such as that of its Merge()")
        if comm.size > 1:
            launcher.refuse_worker()
        if comm == world and (world.size == 1 or survivable()):
            return cls.start()
        if comm.size == 1:
            ranks = cls()
        elif survivable():
            raise ConfigError(
                "with fault tolerance, ranks must be MPI.COMM_WORLD or a single rank: "
                "start the script with mpirun, and without --with-ft"
            )
        else:
            ranks = cls(groups.private(comm))
            ranks.names = list(ranks.comm.watch.names)
            if ranks.rank == 0 and not mpi.THREADS:
                _warn_once(mpi.without_threads())
        ranks.is_part = comm.size < world.size
        return ranks

    def meet(self) -> None:
        """Wait without a time limit until all ranks have come from the user's own code. This call is COLLECTIVE.

        Compiled code that keeps the GIL answers no heartbeat, so the watchdog must not know of this wait. The job ends
        if a rank has left the script.
        """
        if self.comm is None or watch.barrier_at_exit:
            return
        own_watch = self.comm.watch
        if own_watch.farewell is not None and own_watch.comm == self.comm.comm:
            own_watch.farewell.meet()
            return
        try:
            self.comm.comm.Barrier()
        except RuntimeError:  # With fault tolerance, the next collective call deals with a dead rank.
            if not survivable():
                raise

    def share[T](self, make: Callable[[], T]) -> T:
        """Call `make` on rank 0, and broadcast its result, which `serialization` must support. This call is COLLECTIVE.

        A DecentralError from `make` is raised on all ranks.
        """
        if self.comm is None:
            return make()
        content: Any = None
        failure = None
        if self.rank == 0:
            try:
                content = make()
            except DecentralError as error:
                failure = type(error).__name__, str(error)
        data = serialization.encode((content, failure))
        head = np.zeros(8 + HEAD, np.uint8)
        size = head[:8].view(np.int64)
        size[0] = len(data)
        head[8 : 8 + len(data)] = data[:HEAD]
        collectives.broadcast(self.comm, head)
        if self.rank:
            data = np.empty(size[0], np.uint8)
            data[:HEAD] = head[8 : 8 + len(data)]
        collectives.broadcast(self.comm, data[HEAD:])
        if self.rank:
            content, failure = serialization.decode(data.data)
        if failure:
            raise _error(*failure)
        return content

    def gather[T](self, make: Callable[[], dict[int, T]]) -> list[T]:
        """Call `make` on each rank, and return the values of all agents in agent order. This call is COLLECTIVE.

        `make` takes no arguments, and returns plain data or arrays for each local agent, by agent id.
        A DecentralError on any rank is raised on all ranks.
        """
        found: dict[int, T] = {}
        for of_one_rank in self.all_gather(self.together(make)):
            found |= of_one_rank
        return [found[agent] for agent in sorted(found)]

    def together[T](self, make: Callable[[], T]) -> T:
        """Call `make` on each rank, and return this rank's result. This call is COLLECTIVE.

        If any rank raises a DecentralError, all ranks raise the error of the lowest such rank. The message names that
        rank, unless all have failed.
        """
        if self.comm is None:
            return make()
        failure, result = "", None
        try:
            result = make()
        except DecentralError as error:
            failure = f"{type(error).__name__}\n{error}"
        if collectives.on_any_rank(self.comm, bool(failure)):
            failures = self.all_gather(failure.encode(errors="replace")[:2047].decode(errors="replace"))
            failing = [rank for rank, reported in enumerate(failures) if reported]
            kind, _, message = failures[failing[0]].partition("\n")
            alone = "" if len(failing) == self.size else f"rank {failing[0]}: "
            raise _error(kind, alone + message)
        return result  # type: ignore[return-value]

    @contextmanager
    def aborting(self, *kinds: type[Exception]) -> Iterator[None]:
        """End all ranks if this one raises such an error in a collective step, in which the others would wait for it."""
        try:
            yield
        except kinds as error:
            if self.size > 1:
                watch.end(f"decentral: rank {launched_rank()}: {error}")
            raise

    def sum(self, values: Array) -> Array:
        """Return the sum of `values` over all ranks. This call is COLLECTIVE."""
        return values if self.comm is None else collectives.all_reduce(self.comm, values)

    def all_gather[T](self, value: T) -> list[T]:
        """Return the value of every rank, in rank order. This call is COLLECTIVE."""
        return [value] if self.comm is None else self.comm.allgather(value)

    @contextmanager
    def replaced(self, comm: Any, names: list[int]) -> Iterator[None]:
        """Use the communicator `comm` within the `with` block. None stands for this process alone.

        `names` has, for each rank of `comm`, the rank that the launcher gave its process.
        """
        before = self.comm, self.rank, self.size, self.names
        self.comm, self.rank, self.size, self.names = comm, comm.rank if comm else 0, len(names), names
        try:
            yield
        finally:
            self.comm, self.rank, self.size, self.names = before

    def subset(self, member: bool) -> Ranks:
        """Return the group of the ranks that pass `member=True`.

        Every other rank gets a group of itself. This call is COLLECTIVE.
        """
        if self.comm is None:
            return Ranks()
        comm = self.comm.Split(0 if member else 1 + self.rank, self.rank)
        if comm.size > 1:
            return Ranks(comm)
        comm.Free()
        return Ranks()

    @property
    def survive(self) -> bool:
        """Return whether the job can continue after ranks die. This is true for a single process."""
        return self.comm is None or survivable()

    def lost(self, error: BaseException) -> bool:
        """Return whether `error` was caused by the death of ranks, and the survivors can continue."""
        if self.comm is None:
            return False
        from decentral.transport import mpi

        return mpi.lost(error)

    def leave(self, many: int) -> None:
        """End the processes of the ranks from `many` upward at once, with exit status 0.

        The remaining ranks get the MPI exception that a crash of these processes would cause. This call is COLLECTIVE.
        """
        if self.rank >= many:
            os._exit(0)
        self.sum(np.zeros(1))

    def surviving[T](
        self, make: Callable[[], T], go_on: bool = True, begun: Sized | Callable[[], bool] = ()
    ) -> T | None:
        """Call `make`, and shrink this group to the survivors if ranks die meanwhile. This call is COLLECTIVE.

        Args:
            make: The work of this rank.
            go_on: If false, the survivors exit with an error message instead of continuing.
            begun: A function that tells whether `make` has begun its work, or a collection that is empty until then. If
                ranks die, the attribute `all_begun` is set to whether this holds on all survivors.

        Returns:
            The result of `make`, or None if ranks died.
        """
        self.before, self.all_begun = (self.rank, list(range(self.size)), []), True
        if self.comm is None or not self.survive:
            return make()
        from decentral.transport import mpi

        error, result, whole = None, None, True
        try:
            result = make()
        except Exception as raised:
            whole = not self.lost(raised)
            if whole and not isinstance(raised, DecentralError):
                raise
            error = raised
        if mpi.agree(self.comm, whole):
            if error is not None:
                raise error
            return result
        comm, stayed, self.all_begun = mpi.shrink(self.comm, begun() if callable(begun) else len(begun) > 0)
        gone = [name for rank, name in enumerate(self.names) if rank not in stayed]
        if not go_on:
            if comm.rank == 0:
                who = f"{'ranks' if len(gone) > 1 else 'rank'} {', '.join(map(str, gone))}"
                print(f"decentral: {who} died, which ends all ranks", file=sys.stderr, flush=True)
            raise SystemExit(1)
        self.before = self.rank, stayed, gone
        self.names = mpi.watch.names = [self.names[rank] for rank in stayed]
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        return None

    def neighborhood(
        self, graph: Graph, weights: MixingMatrix, placement: Array, experiment: Any, dtype: str = "", run: Any = None
    ) -> Neighborhood:
        """Create this rank's `Neighborhood`, through which its agents exchange messages. This call is COLLECTIVE.

        `placement` has the rank of each agent. The seed, the [transport] table and the default of `dtype` come from `experiment`.
        The ranks compare its canonical form, or that of a `NamedRun`.
        """
        dtype = dtype or experiment.dtype
        if self.comm is None:
            return InProcess(graph, weights, experiment.draws, dtype)
        from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

        table = experiment.transport
        how = (experiment.draws, dtype, table.timeout, table.device_buffers)
        same = {
            "configuration": f"{crc32((run or experiment).canonical.encode()):08x}",
            "version": version(),
            "kernel implementation": kernels.in_words(),
        }
        hood = MPINeighborhood(graph, weights, placement, self.comm, *how, same)
        hood.transport += self.turns()
        return hood

    def local_rank(self) -> int:
        """Return the index of this process among the ranks of its host. This call is COLLECTIVE."""
        if self.is_part:
            return launcher.local_rank()
        hosts = self.hosts()
        return hosts[: self.rank].count(hosts[self.rank])

    def hosts(self) -> list[str]:
        """Return the host name of every rank. This call is COLLECTIVE."""
        here = os.uname().nodename
        if self.comm is None:
            return [here]
        if self._hosts_comm is not self.comm:
            self._hosts = self.comm.allgather(here)
            self._hosts_comm = self.comm
        return list(self._hosts)

    def by_host(self) -> dict[str, list[int]]:
        """Return the ranks of each host. This call is COLLECTIVE."""
        return host.ranks_by(self.hosts())

    def turns(self) -> str:
        """Return a note if this host has more ranks than cores, and otherwise an empty string. This call is COLLECTIVE."""
        beside, cores = host.crowding(_seats_here(self.comm)[0])
        if not beside:
            return ""
        fewer = f"-n {cores}" if beside == self.size else "fewer ranks"
        return f", {beside} ranks take turns on {counted(cores, 'core')}: {fewer}, with more agents each, is faster"

    def all_reduce_seconds(self) -> float:
        """Return the time of an all-reduce of one number, which is the same on all ranks. This call is COLLECTIVE."""
        if self.comm is None:
            return 0.0
        spent, every = np.inf, np.empty(self.size)
        for _ in range(3):
            start = time.perf_counter()
            self.sum(np.zeros(1))
            spent = min(spent, time.perf_counter() - start)
        self.comm.Allgather(np.array([spent]), every)
        return float(every.max())

    def trouble(self) -> str:
        """Return a warning with a remedy if an all-reduce is slow, and otherwise an empty string. This call is COLLECTIVE."""
        if len(set(self.hosts())) > 1:  # A long time may be their latency, and `turns` reports a crowded host.
            return ""
        seconds = self.all_reduce_seconds()
        if seconds <= SLOW:
            return ""
        unset = "Open MPI" in str(self.library()) and os.environ.get(YIELDS) != "1"
        better = f"Set {YIELDS}=1 (decentral launch does), or start" if unset else "Start"
        why = "waiting ranks occupy the cores that other ranks need, or the machine is busy"
        return f"an all-reduce over {self.size} ranks takes {seconds * 1e3:.1f} ms: {why}. {better} fewer ranks"

    def library(self) -> str | None:
        if self.comm is None:
            return None
        from decentral.transport import mpi

        return mpi.library()


@cache
def _warn_once(message: str) -> None:
    log.warning(errors.Notice.of(errors.Topic.SPEED, message))


def _error(kind: str, message: str) -> DecentralError:
    found = getattr(errors, kind, DecentralError)
    return DivergedError(message) if issubclass(found, DivergedError) else found(message)


def version() -> str:
    return __version__


def fail_together() -> None:
    """Make an uncaught exception abort all ranks at once. An orderly exit of the failed one would wait for the others."""
    exits.rank, exits.abort = launched_rank(), watch.end
    exits.install_hook()


@contextmanager
def interruptible() -> Iterator[None]:
    """Make Ctrl-C end this process within a second, unless a run has installed its own signal handler.

    Python alone would wait for the current library call, which may take minutes. Use this in the main thread.
    """
    if launched() > 1:  # The launcher ends the other ranks.
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        yield
        return
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    over = threading.Event()

    def listen() -> None:
        while number := os.read(read_end, 1):  # Each signal writes one byte.
            if number[0] != signal.SIGINT:  # A DataLoader, for example, handles SIGCHLD.
                continue
            if signal.getsignal(signal.SIGINT) is signal.default_int_handler and not over.wait(1):
                os._exit(130)
        os.close(read_end)

    before = signal.set_wakeup_fd(write_end)
    threading.Thread(target=listen, daemon=True).start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(before)
        over.set()
        os.close(write_end)


# --- threads ---------------------------------------------------------------------------------------------------------


def kernel_threads(asked: int, ranks: Ranks) -> int:
    """Return the number of threads for the compiled kernels. This call is COLLECTIVE.

    The number is the environment variable DECENTRAL_THREADS if that is set, and otherwise `asked`. The value 0 selects
    the rank's share of the cores, at most 16, except that a process without a launcher prefers OMP_NUM_THREADS.

    Raises:
        ConfigError: On all ranks, if the value is not a valid number of threads.
    """
    # A launcher may not pass the variable to all ranks.
    number = ranks.together(lambda: _number(asked))
    if number and ranks.comm is None:
        return number
    share = _share(ranks.comm)
    if ranks.is_part and launcher.launched_here():  # The other ranks of the host cannot be asked for their cores.
        share = min(share, max(1, (os.cpu_count() or 1) // launcher.launched_here()))
    return number or min(share, AT_MOST)


def binding_warning(threads: int, ranks: Ranks, workers: int = 0) -> str:
    """Return a warning if a launcher has bound a rank to fewer cores than it has threads and `workers`. COLLECTIVE."""
    of_openmp = os.environ.get("OMP_NUM_THREADS", "")
    if of_openmp.isdecimal():
        threads = max(threads, int(of_openmp))
    cores = len(host.own_cores())
    own = ""
    if launched() and cores < min(threads + workers, os.cpu_count() or 1):
        busy = f"{threads} threads"
        if workers:
            busy = f"{threads + workers} threads and data loader workers"
        own = (
            f"rank {ranks.rank} has {busy}, but is bound to {cores} of the {os.cpu_count()} cores of its host: "
            "give mpirun --bind-to none, or Slurm a larger --cpus-per-task"
        )
    return next(filter(None, ranks.all_gather(own)), "")


def _number(asked: int) -> int:
    given = os.environ.get("DECENTRAL_THREADS") or str(asked)
    if not given.isdecimal() or int(given) > kernels.MOST_THREADS:
        raise ConfigError(
            f"DECENTRAL_THREADS or transport.threads = {given}: give the number of threads per rank, at most {kernels.MOST_THREADS}, "
            "or 0 to use the rank's share of the cores"
        )
    if int(given) == 0 and not launched():  # Under a launcher, OMP_NUM_THREADS is 1 for the sake of BLAS.
        others = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()
        return min(int(others), kernels.MOST_THREADS) if others.isdecimal() else 0
    return int(given)


def _share(comm: Any) -> int:
    """Return this rank's share of the cores, which are divided among the ranks that may run on them.

    This call is COLLECTIVE.
    """
    if comm is None:
        return host.count()
    seats, own = _seats_here(comm)
    return max(1, int(host.shares(seats)[own]))


def _seats_here(comm: Any) -> tuple[list[host.Seat], int]:
    """Return the CPU bindings of the ranks on this host, and the index of this rank among them. This call is COLLECTIVE."""
    own = host.seat()
    seats = [one for one in ([own] if comm is None else comm.allgather(own)) if one.host == own.host]
    return seats, seats.index(own)
