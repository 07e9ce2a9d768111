"""A watchdog thread in each process detects unresponsive ranks, and aborts the run with an error that names them.

Code that waits for other ranks records this in `waiting`. During a long wait, the thread asks some ranks for a heartbeat.
Their watchdogs answer whatever the main threads are doing, which distinguishes a stopped rank from one that computes or
waits. The timeout depends on what this rank waits for:

    for a message of a round     the run ends after `limit` seconds
    for everything else          a rank may work as long as it likes; the run ends when one has been silent for `limit` seconds

On several hosts, a message may also be late because of an outage, here or further along the graph. There the run ends only
when a rank has been silent for longer than an outage of `limit` seconds explains, or when the sender has worked all the time.

The time that any rank spends in compiled local steps does not count toward the wait for a message.

Below MPI_THREAD_MULTIPLE the thread makes no MPI call. Then only the first limit holds, and the second for ranks of this machine.
"""

import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral.launcher import launched_here, launched_rank, survivable
from decentral.launcher.exits import HYDRA_PROXY
from decentral.transport.host_names import HostNames
from decentral.transport.liveness import STEPS, WAITS, WORKS, Liveness, local_work, silence_of_outage
from decentral.transport.status import Event, Status, report_of_script
from decentral.transport.tags import Tag
from decentral.transport.thread_gpu import thread_gpu

GRACE_FACTOR = 10
"""The timeout is multiplied by this while no fault is visible, as in a large transfer or a slow start elsewhere."""

START = 10
"""After this many seconds, the launcher is assumed to have started all ranks of a host."""
DAEMONS = ("prterun", "prted", "orterun", "orted", "mpirun", "mpiexec", HYDRA_PROXY)
"""The names of the processes whose children are the ranks of a host."""
TURN = 3
"""Waiting ranks give the lowest of them this many seconds to report a timeout, because aborting is slow on a busy host."""


class Watchdog(threading.Thread):
    """A thread that aborts the run if its process waits too long for another rank.

    Attributes:
        limit: The timeout in seconds. 0 disables it.
        waiting: The current wait, or None. It is a tuple of the start time, the round or a text such as "in set-up",
            and the exchange that is awaited (None in a collective call).
        comm: The communicator of all surviving ranks, or None before MPI has started.
        names: For each rank of `comm`, the rank that the launcher gave its process.
        heartbeats: Whether this thread may call MPI, which it needs to ask the other ranks whether they are alive.
        barrier_at_exit: Whether the ranks watch each other until they exit. Our commands and `join` ask for that.
            A user's script is watched only during its runs.
        setting: The name of the option that sets `limit`, for error messages.
        start_factor: MPI may take this many times `limit` to start.
        hosts: The hosts of the ranks.
        farewell: The `Farewell` of `comm`. There is none with fault tolerance.
    """

    hint_if_busy = ""
    """Further advice for the error message about a rank that is alive, but does not answer."""

    def __init__(self) -> None:
        super().__init__(daemon=True, name="decentral-watch")
        self.limit = 60.0
        self.waiting: tuple[float, str | int, Any] | None = None
        self.comm: Any = None
        self.heartbeats = True
        self.barrier_at_exit = False
        self.answers = Counter[int]()  # It counts heartbeats by the launcher's rank number.
        self.setting = "transport.timeout"
        self.names: Sequence[int] = range(1 << 31)
        self.start_factor = GRACE_FACTOR
        self.hosts = HostNames()
        self.farewell: Any = None
        self._liveness = Liveness()
        self._long_wait: Any = None  # This is the latest wait in which heartbeats were requested.
        self._first_asked = 0.0
        self._last_steps = 0.0  # when another rank was last heard to be in its local steps
        self._has_warned = False
        self._sent: list[Any] = []  # Buffers are kept until sent, and a stopped rank never receives them.
        self._sending = threading.Lock()
        self._seen_batches = local_work.batches
        self._over = threading.Event()

    @contextmanager
    def __call__(self, where: str) -> Iterator[None]:
        """Mark the block as a wait for all ranks. `where` describes it in the error message."""
        before, self.waiting = self.waiting, (time.monotonic(), where, None)
        try:
            yield
        finally:
            self.waiting = before  # The caller may catch an error and continue.

    def use(self, comm: Any) -> None:
        """Watch the ranks of this communicator from now on. Requests on an earlier one will not be answered."""
        self.comm = comm
        self._liveness = Liveness()

    def run(self) -> None:
        while not self._over.wait(min(1.0, self.limit / 10 or 1.0)):
            with suppress(RuntimeError):  # MPI raises it when a rank has died. The survivors get a new communicator.
                if self.comm is None:
                    look = self._before_mpi
                elif self.heartbeats:
                    look = self._look
                    thread_gpu.select()
                    self._listen()
                    self._announce_steps()
                else:
                    look = self._look_without_mpi
                if self.limit and (waiting := self.waiting) is not None:
                    look(*waiting)

    # --- finding unresponsive ranks ---

    def _look(self, since: float, where: str | int, exchange: Any) -> None:
        """Ask for heartbeats during a long wait, and abort the run when the timeout has passed."""
        waiting, now = self.waiting, time.monotonic()
        waited = now - since
        if waited < self.limit / 4:
            return
        if self._long_wait is not waiting:
            self._long_wait, self._first_asked, self._has_warned = waiting, now, False
            self._liveness.heard.clear()
        late = exchange.late() if exchange else {}  # It maps a rank to the arcs of its missing message.
        others = self._ask(late, now)
        if now - self._first_asked < self.limit * 3 / 4 or (exchange and waited < self.limit + exchange.slowest):
            return
        silent = [r for r in others if self._liveness.silence(r, now) >= self.limit * 3 / 4]
        working = [r for r in others if self._liveness.works(r)]
        knows_all = len(others) == self.comm.size - 1
        awaited = [r for r in late if r in silent] or [r for r in late if r in working]
        missing = awaited or silent or working or list(late) or others

        def report() -> str:
            waits = f"rank {self.names[self.comm.rank]} has waited {waited:.0f} s {_place(where)}"
            return f"{waits} for {self._describe(missing, late)}. {self._likely_cause(missing[0], silent, working)}"

        if exchange is None:
            is_overdue = knows_all and not (working or silent) and waited >= GRACE_FACTOR * self.limit
        else:
            is_overdue = self._is_message_overdue(late, min(waited - exchange.slowest, now - self._last_steps))
        if not is_overdue and not any(self._is_lost(rank, now) for rank in silent):
            is_witness = bool(awaited) or self.comm.rank == 0
            if is_witness and missing[0] in silent and self._is_remote(missing[0]) and not self._has_warned:
                print(f"decentral: warning: {report()} Still waiting", file=sys.stderr, flush=True)
                self._has_warned = True
            return
        if any(r < self.comm.rank and r not in silent for r in self._liveness.heard):
            time.sleep(TURN)  # The lowest waiting rank reports first.
        if not (knows_all or silent or working):
            time.sleep(TURN)  # Another rank may know the cause.
        if self.waiting is waiting:
            if missing[0] in silent:
                report_of_script(Status(Event.SILENT))
            self.end(f"decentral: {report()} {self.limit_text()}")

    def _is_remote(self, rank: int) -> bool:
        return self.hosts.is_remote(self.names[rank])

    def _is_lost(self, rank: int, now: float) -> bool:
        """Return whether a rank has been silent for longer than the timeout allows."""
        allowed = self.limit
        if self._is_remote(rank):
            allowed = silence_of_outage(self.limit)
        return self._liveness.silence(rank, now) >= allowed

    def _is_message_overdue(self, late: dict[int, str], waited: float) -> bool:
        """Return whether no outage explains a wait for the ranks `late` that has passed the timeout."""
        if waited < self.limit:
            return False
        if not self.hosts.are_several() or waited >= GRACE_FACTOR * self.limit:
            return True
        return any(self._liveness.works(rank, at_least=self.limit * 3 / 4) for rank in late)

    def _likely_cause(self, rank: int, silent: list[int], working: list[int]) -> str:
        """Explain why a rank is awaited, given the ranks that sent no heartbeat and those that are computing."""
        if rank in silent and self._is_remote(rank):
            return (
                f"{self.hosts.own} gets no heartbeat from {self.hosts.of(self.names[rank])}: the link between them is "
                "down or blocked, that host is down, or the process is stopped."
            )
        if rank in silent:
            return "No heartbeat was received: is the process stopped?"
        if rank in working:
            return (
                "That rank is alive, but busy with something else: do all ranks run the same rounds?"
                + self.hint_if_busy
            )
        return "All ranks wait for one another: do they run the same rounds?"

    def _describe(self, missing: list[int], late: dict[int, str]) -> str:
        """Return text that lists the awaited ranks `missing`, and the first one's arcs from `late` if it has any there."""
        names = [str(self.names[rank]) for rank in missing]
        if len(names) > 8:
            names[8:] = ["…"]
        text = f"rank {names[0]}" if len(names) == 1 else f"ranks {', '.join(names)}"
        if missing[0] in late:
            text += f", whose message on arc {late[missing[0]]} has not arrived"
        return text

    def _look_without_mpi(self, since: float, where: str | int, exchange: Any) -> None:
        """Check a wait without heartbeats. Only late messages and stopped processes on this host can be detected."""
        waiting, spent = self.waiting, time.monotonic() - since
        allowed = self.limit
        if self.hosts.are_several():
            allowed = silence_of_outage(self.limit)
        if spent < allowed + (exchange.slowest if exchange else 0.0):
            return
        beside = {rank: halted for rank, halted in _ranks_on_this_host().items() if rank in self.names}
        stopped = sorted(rank for rank, halted in beside.items() if halted)
        if not stopped and exchange is None:
            return
        if min(beside.keys() - stopped, default=0) != launched_rank():
            time.sleep(TURN)  # The lowest waiting rank reports first.
        if self.waiting is not waiting:
            return
        if stopped:
            report_of_script(Status(Event.SILENT))
            what = f"rank {stopped[0]}, which is stopped"
        elif late := sorted(exchange.late()):
            what = f"rank {self.names[late[0]]}, which is stopped, busy, or waits for another"
            if self._is_remote(late[0]):
                what += f", unless {self.hosts.own} cannot reach {self.hosts.of(self.names[late[0]])}"
        else:
            what = "its neighbors"
        self.end(
            f"decentral: rank {launched_rank()} has waited {spent:.0f} s {_place(where)} for {what}. {self.limit_text()}"
        )

    def limit_text(self) -> str:
        """Return the end of an error message about a timeout."""
        return f"The limit is {self.setting} = {self.limit:g} s"

    def _before_mpi(self, since: float, where: str | int, exchange: Any) -> None:
        """Check a wait for MPI to start. Only dead or stopped processes on this host can be detected."""
        spent, here = time.monotonic() - since, os.uname().nodename
        # Ranks report in turn, until the launcher has heard the first.
        turn = START + launched_rank() % max(launched_here(), 1)
        if spent < min(self.limit, turn):
            return
        if (
            spent > turn and _has_lost_local_rank()
        ):  # A launcher ignores an exit with status 0, or with fault tolerance.
            remedy = "run it again" if survivable() else "let all ranks make the same calls"
            self.end(
                f"decentral: a rank on {here} has left the script or died before MPI had started, and MPI does not start "
                f"without it: {remedy}"
            )
        if spent < self.limit:
            return
        beside = _ranks_on_this_host()
        if stopped := [rank for rank, halted in beside.items() if halted]:
            if min(beside.keys() - stopped) != launched_rank():
                time.sleep(START)  # The lowest running rank reports first, and it may have started later.
            if not _ranks_on_this_host().get(stopped[0]):  # It runs again, or the launcher is ending the job.
                return
            self.end(
                f"decentral: rank {stopped[0]} on {here} is stopped: the others have waited {spent:.0f} s {where}. {self.limit_text()}"
            )
        elif spent > self.start_factor * self.limit:
            self.end(
                f"decentral: after {spent:.0f} s some rank has not started MPI. None is stopped on {here}: look at other "
                "machines, and check that the launcher belongs to mpi4py's MPI library (with srun, see --mpi)"
            )

    # --- heartbeats ---

    def _ask(self, late: dict[int, str], now: float) -> list[int]:
        """Keep asking rank 0, the previous rank and the `late` ones for heartbeats, and return them. Rank 0 asks all.

        The remote ranks of the roll call are asked too, because a collective call may wait on any link.
        """
        liveness = self._liveness
        own = self.comm.rank
        greeted = [name for name in self.hosts.known if self.hosts.is_remote(name) and name in self.names]
        ranks = sorted({0, own - 1, *late, *map(self.names.index, greeted)} if own else range(1, self.comm.size))
        for rank in ranks:
            if liveness.is_due(rank, now, interval=self.limit / 4):
                self._send(rank, Tag.WATCHDOG_ASK, 0)
                liveness.asked[rank] = now
        return ranks

    def _activity(self) -> int:
        """Return WORKS or WAITS. A rank that goes from one short call to the next, as in a long gather, works."""
        if (waiting := self.waiting) is None:
            return WORKS
        since, _, exchange = waiting
        return WORKS if exchange is None and time.monotonic() - since < self.limit / 20 else WAITS

    def ask_for_heartbeat(self, name: int) -> None:
        """Ask the process with world rank `name` whether it is alive. Its reply increments `answers[name]`.

        If this thread may not call MPI, nothing is sent, and the counter is incremented at once.
        """
        if not self.heartbeats:
            self.answers[name] += 1
            return
        with suppress(RuntimeError):  # The rank has died.
            self._send(self.names.index(name), Tag.WATCHDOG_ASK, 0)

    def _listen(self) -> None:
        """Answer heartbeat requests, and record the heartbeats that have arrived."""
        box = np.empty(2, np.int32)
        while self.comm.Iprobe(tag=Tag.WATCHDOG_ASK):
            self.comm.Recv(box, tag=Tag.WATCHDOG_ASK)
            self._send(int(box[0]), Tag.WATCHDOG_ANSWER, self._activity())
        while self.comm.Iprobe(tag=Tag.WATCHDOG_ANSWER):
            self.comm.Recv(box, tag=Tag.WATCHDOG_ANSWER)
            if box[1] == STEPS:
                self._last_steps = time.monotonic()
                continue
            self._liveness.record(int(box[0]), int(box[1]), time.monotonic(), promptly=self.limit / 4)
            self.answers[self.names[int(box[0])]] += 1

    def _announce_steps(self) -> None:
        """Tell all ranks of long local work, because the neighbors' neighbors wait for it too."""
        if self.limit and self._has_long_work():
            for rank in range(self.comm.size):
                if rank != self.comm.rank:
                    self._send(rank, Tag.WATCHDOG_ANSWER, STEPS)

    def _has_long_work(self) -> bool:
        """Return whether this rank has been computing for long, and has made progress since the last call."""
        now = time.monotonic()
        block_since, batches_since = local_work.since, local_work.batches_since
        if block_since is not None and now - block_since > self.limit / 2:
            return True
        seen, self._seen_batches = self._seen_batches, local_work.batches
        return seen != self._seen_batches and batches_since is not None and now - batches_since > self.limit / 4

    def _send(self, rank: int, tag: int, state: int) -> None:
        box = np.array([self.comm.rank, state], np.int32)
        with self._sending:  # `ask_for_heartbeat` runs in another thread, and two threads must not test one request.
            self._sent = [(request, kept) for request, kept in self._sent if not request.Test()]
            self._sent.append((self.comm.Isend(box, rank, tag), box))

    # --- shutting down ---

    def stop(self) -> None:
        """Stop the thread, before MPI is finalized. With `barrier_at_exit`, this call is COLLECTIVE."""
        if self.barrier_at_exit:
            with self("at the end"), suppress(RuntimeError):  # MPI raises it if a rank has died.
                self.comm.Barrier()
        self._over.set()
        self.join()
        if self.farewell is not None:
            self.farewell.leave()

    def unanswered(self) -> list[int]:
        """Receive what has arrived since `stop`, and return the ranks that still owe a heartbeat."""
        if self.heartbeats:
            self._listen()
        return list(self._liveness.asked)

    def end(self, message: str, status: int = 1) -> None:
        """Print an error message and abort all ranks with this exit status."""
        print(message, file=sys.stderr, flush=True)
        time.sleep(0.2)  # On an abort, launchers drop output that they have not forwarded yet.
        if self.comm is None or (threading.current_thread() is self and not self.heartbeats):
            os._exit(status)  # The launcher ends the other ranks.
        self.comm.Abort(status)


def _place(where: str | int) -> str:
    """Return `where` for an error message: a text unchanged, and a number k as "in round k"."""
    return where if isinstance(where, str) else f"in round {where}"


class _Process(NamedTuple):
    name: str
    state: str
    parent: int


def _processes() -> dict[int, _Process]:
    """Return the processes of this host by their IDs. Without /proc there are none."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has just ended.
            start, _, fields = (folder / "stat").read_text(errors="replace").rpartition(")")
            state, parent = fields.split()[:2]
            found[int(folder.name)] = _Process(start.partition("(")[2], state, int(parent))
    return found


def _ranks_on_this_host() -> dict[int, bool]:
    """Map each rank that the launcher started on this host to whether it is stopped."""
    found = {}
    for pid, process in _processes().items():
        if process.parent == os.getppid():
            with suppress(OSError):
                variables = Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0")
                found[launched_rank(dict(v.split("=", 1) for v in variables if "=" in v))] = process.state in "Tt"
    return found


def _has_lost_local_rank() -> bool:
    """Return whether the launcher has fewer children than ranks on this host. Each child may be a shell that starts its rank."""
    processes = _processes()
    ancestor = os.getppid()
    while ancestor in processes and processes[ancestor].name not in DAEMONS:
        ancestor = processes[ancestor].parent
    living = sum(process.parent == ancestor and process.state != "Z" for process in processes.values())
    return ancestor in processes and living < launched_here()


watch = Watchdog()
"""The watchdog of the whole job. Each of the script's `groups` has another."""
