"""This module coordinates all ranks and models of a script: their collective calls, recovery from failures, and exit."""

import gc
import math
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, IntEnum, auto
from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from decentral import launcher, logs
from decentral.errors import ConfigError, DecentralError, TransportError, several
from decentral.neighborhood.ranks import Ranks, fail_together
from decentral.state import Array
from decentral.torch.loop.ranks import ending
from decentral.torch.loop.ranks.agents import Layout
from decentral.torch.loop.ranks.calls import Calls
from decentral.torch.loop.ranks.membership import Member, Phase
from decentral.torch.loop.ranks.roster import Clock, Roster, Wait
from decentral.transport import collectives, finalization
from decentral.transport.progress import POLL
from decentral.transport.rendezvous import Rendezvous
from decentral.transport.watchdog import watch

if TYPE_CHECKING:
    from decentral.transport.mailbox import Mailbox

log = logs.Logger(__name__, stderr=True)

CLIP = "clip_grad_norm_"
REFUSE = "refuse"
CALLS = ("join", "average", "mean", "state_dict", "load_state_dict", "save", "resume", "close", "step", CLIP, REFUSE)
"""These are the names of the collective calls. "step" stands for the synchronization of all ranks before a first step."""
CLIP_MESSAGE = 1023
"""The entries of a message of `Job.sum_sketches`."""
ANY = -1
"""This value replaces a model's number in a collective call that concerns all models, such as closing them at exit."""
GRACE = 2.0
"""A rank whose script has exited waits this many seconds for the others, before it aborts them or reports that they continue."""


def empty_message() -> Array:
    return np.zeros(CLIP_MESSAGE, np.float32)


class Script(Enum):
    """The state of this rank's script: running, ended or failed.

    Only under `decentral launch` can a process tell whether it exits with an error. Otherwise the state is
    `ENDED_OR_FAILED`.
    """

    RUNNING = auto()
    ENDED = auto()
    FAILED = auto()
    ENDED_OR_FAILED = auto()


class Closing(IntEnum):
    """The model that a rank wants to be left with. One whose script has ended does not care."""

    ANY_MODEL = auto()
    OWN_MODEL = auto()
    MEAN_MODEL = auto()


@cache
def the_job() -> Job:
    """Return the single `Job` of this process. The first call creates it, and must be made on all ranks."""
    return Job(Ranks.start())


class Job:
    """The coordinator of the collective calls of all ranks, for all models that the script has passed to `join`.

    If several ranks share a model through FSDP or DDP, each lane (the ranks that hold the same shard) has a further
    job; see `agents`.

    Attributes:
        ranks: The group of the surviving ranks that exchange with each other, one for each replica of the model.
        world: The group of the ranks of all lanes. It is `ranks` if no ranks share a model.
        siblings: The ranks of this rank's agent, if they are `Siblings`, and otherwise this rank alone.
        members: The open trainings, by the numbers that `admit` gave them.
        calls: The object that makes fault-tolerant collective calls, or None until a training needs them.
        current_call: The name of the collective call in progress, or an empty string.
        refusal: Why a rank that waits in a collective call is refused, until the others have come to it with `REFUSE`.
        meetings: The number of collective calls at which all ranks have arrived, since the last `join` or loss of ranks.
        loops: The number of loops over `Peers.range` that have started.
        waited: The seconds in the collective calls that a script may make in every step: clipping and `Peers.mean`.
        was_advised: Whether the user has been told of `agent="host"`.
        round_trips: About how many round trips these calls have needed.
    """

    def __init__(self, ranks: Ranks, world: Ranks | None = None, layout: Layout | None = None) -> None:
        self.ranks = ranks
        self.world = world or ranks
        self.siblings = Ranks()
        self._layout = layout
        self._lanes: dict[Layout, Job] = {}
        self.members: dict[int, Member] = {}
        self.joined = self.loops = self.meetings = 0
        self.waited = 0.0
        self.round_trips = 0
        self.was_advised = False
        self.calls: Calls | None = None
        self.current_call = ""
        self.refusal = ""
        self._outer_call = ""
        self._mailbox: Mailbox | None = None
        self._called = ANY  # This is the model that the last collective call named, on any rank.
        self._closing = Closing.ANY_MODEL
        self._script = Script.RUNNING
        self._ended_at = math.inf
        if self.ranks.comm is not None:
            import decentral.transport.channel  # noqa: F401  its thread must outlive `_end`

            if not launcher.survivable():  # `MPINeighborhood` explains why fault tolerance forbids a duplicate.
                self.ranks.comm = self.ranks.comm.Dup()
            if layout is None:
                fail_together()
            watch.barrier_at_exit = True
            finalization.Cleanup(self._end)
            watch.hint_if_busy = (
                " A rank that has skipped optimizer.step() must not wait in torch.distributed: use peers.mean there, "
                "or keep DDP and use decentral.torch.compress."
            )

    @property
    def layout(self) -> Layout:
        return self._layout or Layout.one_rank_each(self.ranks.size)

    @property
    def is_lane(self) -> bool:
        return self._layout is not None

    def lane(self, layout: Layout) -> Job:
        """Return the job of this rank's lane, which consists of the rank at the same position in each group that shares a model.

        This call is COLLECTIVE.
        """
        if layout not in self._lanes:
            agent, lane = layout.place(self.ranks.rank)
            ranks = Ranks(self.ranks.comm.Split(lane, agent)) if len(layout.agents) > 1 else Ranks()
            self._lanes[layout] = Job(ranks, self.ranks, layout)
            hosts = self.ranks.hosts()
            if not layout.sharded and all(hosts[rank] == hosts[one[0]] for one in layout.agents for rank in one):
                self._lanes[layout].siblings = Ranks(self.ranks.comm.Split(agent, lane))
        return self._lanes[layout]

    def with_lanes(self) -> list[Job]:
        """Return the jobs of this rank's lanes, and then this one. Ranks of a lane may be waiting for this rank's exchanges."""
        return [*self._lanes.values(), self]

    def admit(self) -> int:
        """Return the number for a new training, and free the trainings that the script no longer references.

        This call is COLLECTIVE.
        """
        for job in self.with_lanes():
            job.collective("join", ANY, job._settle)
        if self.members:
            held = weakref.WeakValueDictionary(self.members)
            self.members = {}
            gc.collect()
            self.members = dict(sorted(held.items()))
        self.joined += 1
        self.meetings = 0
        return self.joined - 1

    def mailbox(self) -> Mailbox:
        if self._mailbox is None:
            from decentral.transport.mailbox import Mailbox  # it starts MPI

            self._mailbox = Mailbox(self.ranks.comm.comm, self.ranks.names)
        return self._mailbox

    def become_elastic(self, timeout: float, survives: bool) -> Calls:
        """Enable collective calls that do not wait for ranks that have crashed or hang, and return the object that makes them.

        These calls are used only while no synchronous training is open. A rank counts as hanging after `timeout` seconds of
        silence. The other ranks then continue if `survives` is true, and otherwise the job is aborted.
        """
        if self.calls is None:
            self.calls = Calls(Roster(self.mailbox(), self.poll), self.ranks)
        self.calls.roster.timeout, self.calls.roster.survives = timeout, survives
        return self.calls

    def _elastic_calls(self) -> Calls | None:
        return None if any(member.membership.is_synchronous for member in self.members.values()) else self.calls

    def numbering(self) -> tuple[int, int]:
        """Return `Peers.rank` and `Peers.ranks`: this rank's index among the remaining ranks, and the number of those ranks.

        Ranks that have crashed or timed out are left out. A rank that returns after a timeout lists itself last until it has caught up.
        """
        calls = self._elastic_calls()
        if calls is None:
            return self.world.rank, self.world.size
        names = calls.roster.numbering()
        return names.index(calls.roster.name), len(names)

    def move_to(self, place: Clock) -> None:
        if self.calls is not None:
            self.calls.move_to(place)

    def poll(self, serving: bool = False) -> None:
        """Let the trainings of all models answer other ranks while this rank waits; see `Member.poll`."""
        for member in list(self.members.values()):
            member.membership.poll(serving)
        if time.monotonic() > self._ended_at + GRACE:
            self._act_on_exit()

    def _settle(self) -> None:
        for member in self.members.values():
            member.membership.settle()

    # --- calls that all ranks make ---

    def collective[T](self, call: str, number: int, work: Callable[[], T]) -> T:
        """Wait until all ranks have reached this collective call, and return `work()`.

        `call` names the operation, such as "save", and `number` identifies the model. All ranks must pass the same two. If
        ranks die meanwhile, the survivors start again, so `work` may run more than once.
        """
        if self.world.comm is not None:
            finalization.refuse_if_finalized()
        self.current_call = call
        begun = time.monotonic()
        try:
            calls = self._elastic_calls()
            if calls is None:
                return self._call_on_all(call, number, work)
            if call == "join":
                self._gather_the_living(calls)
                return self._call_on_all(call, number, work)
            return self._call_elastically(calls, call, number, work)
        finally:
            self.current_call = ""
            if call == "mean":
                self.waited += time.monotonic() - begun
                self.round_trips += 3

    def sum_sketches(self, own: Array) -> Array:
        """Return the sum of the ranks' messages for `clipping`.

        A rank that waits in another collective call adds zeros, so the ranks may make different numbers of these calls.
        """
        calls = self._elastic_calls()
        if calls is not None:
            return self._call_elastically(calls, CLIP, ANY, lambda: self.world.sum(own))
        begun = time.monotonic()
        total = self._call_on_all(CLIP, ANY, lambda: self.world.sum(own))
        self.waited += time.monotonic() - begun
        self.round_trips += 2
        return total

    def _serve_clipping(self, call: str, every: Array) -> bool:
        """Take part in the `sum_sketches` of other ranks, and return whether there was one. `call` must then start again."""
        if call == CLIP or CALLS.index(CLIP) not in every[:, 0]:
            return False
        self.world.sum(empty_message())
        return True

    @contextmanager
    def named(self, call: str) -> Iterator[None]:
        """Let messages about the collective calls in this block name `call`, such as "trainer.save_model"."""
        before = self._outer_call
        for job in self.with_lanes():
            job._outer_call = before or call
        try:
            yield
        finally:
            for job in self.with_lanes():
                job._outer_call = before

    def _gather_the_living(self, calls: Calls) -> None:
        """Wait until all living ranks have arrived and none hangs, so that MPI's own collectives can be used.

        MPI's collectives revoke the communicator if a rank has died, which would break point-to-point messages that are still needed.
        """
        roster = calls.roster

        def all_are_here() -> bool:
            self._settle()
            missed = self.ranks.names != roster.present()
            return not any(self.ranks.all_gather(missed or bool(roster.hanging())))

        while not self._call_elastically(calls, "join", ANY, all_are_here):
            wait = Wait(roster)
            with watch("in join()"):
                while roster.hanging():
                    wait.pause([], serving=True)
        if self.ranks.surviving(lambda: True, self._survives) is None:  # a barrier that revokes nothing
            self._recover()

    def _call_elastically[T](self, calls: Calls, call: str, number: int, work: Callable[[], T]) -> T:
        """Run a collective call among the ranks that have neither crashed nor timed out, and return `work()`.

        If some ranks are about to make a first step instead, their synchronization runs first, and the call is then
        retried.
        """

        def when_met(rows: list[list[int]]) -> tuple[tuple[T] | None, bool]:
            every = np.array(rows)
            self._depart(every)
            if CALLS.index("step") in every[:, 0]:
                self._start(stepping=call == "step")
                return None, False
            if self._serve_clipping(call, every):
                return None, False
            self._refuse_other_calls(call, number, every)
            return (work(),), call != CLIP

        ticket = () if call in ("step", CLIP) else calls.new_ticket()
        while True:
            outcome = calls.run(ticket, self._arrive(call, number).tolist(), when_met, lenient=call == "close")
            if outcome is None:
                return self._call_alone(calls, call, number, work)
            self._conclude(attended=True)
            if outcome.error is not None:
                raise outcome.error
            if outcome.value is not None:
                return outcome.value[0]
            if call == "step":
                return work()

    def _call_alone[T](self, calls: Calls, call: str, number: int, work: Callable[[], T]) -> T:
        """Run on this rank alone a collective call that the others completed without it, because it had timed out.

        The result is `work()`, except that a save is skipped and returns None.
        """
        self._called = number
        if call in ("mean", "average") or self._closing is Closing.MEAN_MODEL:
            log.warning(
                f"rank {calls.roster.name} was lost during peers.{call}(), so it gets its own value instead of the mean"
            )
        try:
            with self.ranks.replaced(None, [calls.roster.name]):
                return None if call == "save" else work()  # type: ignore[return-value]
        finally:
            self._conclude(attended=False)

    def _conclude(self, attended: bool) -> None:
        for member in list(self.members.values()):
            member.membership.conclude(attended)

    def _call_on_all[T](self, call: str, number: int, work: Callable[[], T]) -> T:
        def attempt() -> tuple[T]:
            with self._revoking():
                self._meet(call, number)
                return (work(),)

        while (done := self.ranks.surviving(attempt, self._survives)) is None:
            self._recover()
        if self.ranks.size > 1:
            self._conclude(attended=True)
        return done[0]

    def roll_call(self, stepping: bool = True, call: str = "optimizer.step") -> None:
        """Wait for all ranks, and call `Member.start` for each training that has not started.

        If all trainings have started, this returns without communication. A rank that is in a collective call takes
        part with `stepping=False`. If no rank is about to step, the start is postponed.
        """
        if all(member.phase is Phase.TRAINING for member in self.members.values()):
            return
        if (calls := self._elastic_calls()) is not None:
            if stepping:
                self._call_elastically(calls, "step", ANY, lambda: None)
            return
        rendezvous = Rendezvous(self.ranks, np.array([stepping], np.int64))
        self._wait(rendezvous, call, serving=False)
        if rendezvous.close().any():
            self._start(stepping)

    def _start(self, stepping: bool) -> None:
        """Call `Member.start` for each training that has not started on at least one rank. This call is COLLECTIVE."""
        waiting = self.ranks.all_gather({key for key, member in self.members.items() if member.phase is Phase.STARTING})
        for key in sorted(set().union(*waiting)):
            self.members[key].start(stepping)

    def _arrive(self, call: str, number: int) -> Array:
        """Prepare for a collective call, and return the vector that announces it to the other ranks.

        The vector holds the index of the call in `CALLS`, the number of its model, and the step count of each model.
        """
        row = np.zeros(2 + self.joined, np.int64)
        row[:2] = CALLS.index(call), number
        for key, member in self.members.items():
            member.arrive()
            row[2 + key] = member.steps
        return row

    def _depart(self, every: Array) -> None:
        self.meetings += 1
        for key, member in self.members.items():
            member.membership.depart(int(every[:, 2 + key].max()))
        self._called = int(every[:, 1].max())

    def _meet(self, call: str, number: int) -> None:
        """Wait until all ranks have reached a collective call, and check that it is the same call.

        Meanwhile this rank makes steps without gradients, until each model has as many steps here as on any other rank.
        """
        self._called = number
        if self.ranks.size == 1:
            return
        begun = time.monotonic()
        warned = False
        every = self._meet_once(call, number)
        while self._serve_clipping(call, every):
            warned = self._check_wait(warned, f"peers.{call}", time.monotonic() - begun)
            every = self._meet_once(call, number)
        self._refuse_other_calls(call, number, every)

    def _meet_once(self, call: str, number: int) -> Array:
        """Wait until all ranks are in some collective call, and return their results of `_arrive`."""
        self.roll_call(False, f"peers.{call}")
        rendezvous = Rendezvous(self.ranks, self._arrive(call, number))
        self._wait(rendezvous, f"peers.{call}", serving=True)
        most = rendezvous.rows[:, 2:].max(axis=0)
        while behind := {
            key: most[key] - m.steps
            for key, m in self.members.items()
            if m.membership.is_synchronous and m.connected and m.steps < most[key]
        }:
            self._idle(self.awaited() or self.members[max(behind, key=behind.__getitem__)], f"peers.{call}")
        every = rendezvous.close()
        # Without a barrier, a message of a rank that left early would look like a request for a step.
        if CALLS.index(CLIP) not in every[:, 0]:  # The sum of the sketches is one.
            collectives.on_any_rank(self.ranks.comm, False)
        self._depart(every)
        refusal, self.refusal = self.refusal, ""
        if CALLS.index(REFUSE) in every[:, 0]:
            raise ConfigError(max(self.ranks.all_gather(refusal)))
        return every

    def _refuse_other_calls(self, call: str, number: int, every: Array) -> None:
        if call == CLIP:
            return
        for rank, (code, model) in enumerate(every[:, :2]):
            other = CALLS[code]
            if other == call and (model == number or ANY in (model, number)):
                continue
            what = {"join": "join()", "close": "peers.close(), or has ended"}.get(other, f"peers.{other}()")
            if other == call:
                what = f"peers.{other}() for another model"
            raise TransportError(
                f"rank {self.ranks.rank} called {self._outer_call or call}(), but rank {rank} called {what}: call it on all ranks"
            )

    def _wait(self, rendezvous: Rendezvous, call: str, serving: bool) -> None:
        """Wait until all ranks have arrived.

        If `serving`, make steps without gradients for neighbors that are still training.
        """
        begun = time.monotonic()
        warned = False
        while not rendezvous.complete():
            # The others may train for hours. Each watch is long enough to notice a rank that hangs.
            renewal = time.monotonic() + 2 * watch.limit
            with watch(f"in {self._outer_call or call}()"), rendezvous.abandoned_on_error():
                while not rendezvous.complete() and not (serving and self.awaited()):
                    self.poll(serving)
                    waited = time.monotonic() - begun
                    time.sleep(min(1e-4 + waited / 10, POLL))
                    warned = self._check_wait(warned, call, waited)
                    if watch.limit and time.monotonic() > renewal:
                        break
            if serving and not rendezvous.complete() and (member := self.awaited()):
                with rendezvous.abandoned_on_error():
                    self._idle(member, call)
                warned = self._check_wait(warned, call, time.monotonic() - begun)

    def _check_wait(self, has_warned: bool, call: str, waited: float) -> bool:
        """Warn once of a long wait, and return whether that has happened.

        Under a framework all ranks make the same steps, and the others may wait for this one in `torch.distributed`.
        So there the timeout ends the wait of rank 0. The other ranks may be waiting for its own work, such as an export.
        """
        if call == "peers.close" or not 0 < 0.9 * watch.limit < waited:
            return has_warned
        waits = f"rank {self.world.rank} has waited {waited:.0f} s in {self._outer_call or call}()"
        advice = "All ranks must make this call: do not put it under `if rank == 0`"
        if not has_warned:
            log.warning(f"{waits}, and its data are not used meanwhile. {advice}")
        if self._outer_call and self.world.rank == 0 and waited > watch.limit:
            watch.end(f"decentral: {waits}. {advice}. {watch.limit_text()}")
        return True

    def awaited(self) -> Member | None:
        """Return a training in which a neighbor is waiting for this rank's next exchange, or None."""
        return next((member for member in self.members.values() if member.membership.is_awaited()), None)

    def _idle(self, member: Member, call: str) -> None:
        self._act_on_exit()
        # A rank that waits for the mean still counts in it, if the others need only a few more steps.
        member.membership.idle_step(finished=call == "peers.close" and self._closing is not Closing.MEAN_MODEL)

    def _act_on_exit(self) -> None:
        """Abort all ranks if this rank's script has failed.

        If the script has exited with an unknown status, log that the other ranks continue without this one.
        """
        if self._script is Script.FAILED:
            status = 1
            if launcher.exit_status() == 2:  # The launcher does not restart after bad input.
                status = 2
            watch.end(f"decentral: rank {self.ranks.rank} exited with an error, which ends all ranks", status)
        if self._script is Script.ENDED_OR_FAILED and self.members:
            log.info(f"rank {self.ranks.rank} has ended its script, and the other ranks continue without it")
            self._script = Script.ENDED

    # --- ranks that die ---

    @property
    def _survives(self) -> bool:
        return all(member.survives for member in self.members.values())

    @contextmanager
    def _revoking(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if self.ranks.lost(error):
                for member in self.members.values():
                    member.membership.team.revoke()
            raise

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Skip the rest of the block and recover if ranks die during it.

        The survivors restart their methods at the next step.
        """
        if self._elastic_calls() is not None:
            yield
            return
        try:
            with self._revoking():
                yield
        except Exception as error:
            if not self.ranks.lost(error):
                raise

            def fail(error: Exception = error) -> None:
                raise error

            self.ranks.surviving(fail, self._survives)
            self._recover()

    def _recover(self) -> None:
        if self.ranks.rank == 0 and self._elastic_calls() is None:
            _, _, dead = self.ranks.before
            lost = several("rank", dead, "was", "were")
            log.warning(
                f"{lost} lost; the other {self.ranks.size} go on from their mean model, as ranks 0 to {self.ranks.size - 1}"
            )
        self._mailbox = None
        self.meetings = 0
        if self.calls is not None:
            self.calls.roster.move(self.mailbox())
            self.calls.roster.report_absences(silently=self._elastic_calls() is None)
        for member in self.members.values():
            member.membership.team.revoke()
            member.membership.abandon()

    # --- the end ---

    def _end(self) -> None:
        """Close all trainings when the interpreter exits, or the script calls `MPI.Finalize()`.

        This waits for ranks that still train, or aborts them if this script failed.
        """
        self._ended_at = time.monotonic()
        states = {None: Script.ENDED_OR_FAILED, 0: Script.ENDED}
        self._script = states.get(launcher.exit_status(), Script.FAILED)
        try:
            with suppress(TransportError):  # The rank that made a different call reports the error.
                self._close_all()
        except DecentralError as error:
            watch.end(f"decentral: {error}", 2 if isinstance(error, ConfigError) else 1)
        if self.calls is not None and (hanging := ending.end(self.calls.roster)):
            if finalization.is_explicit:
                watch.end(f"decentral: MPI.Finalize() would wait forever for {several('rank', hanging)}")
            log.warning(
                f"the script has finished without {several('rank', hanging)}; MPI_Abort will now end the unresponsive processes"
            )

    def _close_all(self) -> None:
        """Take part in the `close` calls of the other ranks until they exit too, and then close the remaining trainings."""
        while self.close(ANY, Closing.ANY_MODEL) != ANY:
            pass

    def close(self, number: int, closing: Closing) -> int:
        """Close the training that a rank names, or else all, and return its number or `ANY`. This call is COLLECTIVE.

        A rank whose script has ended is in this call too, so it takes part in the mean and nobody waits for it.

        Raises:
            ConfigError: After the training is closed, if a rank has ended too early.
        """
        self._closing = closing
        for member in self._selected(number):
            member.before_close()
        try:
            number, refusal = self.collective("close", number, self._prepare_to_close)
        finally:
            self._closing = Closing.ANY_MODEL
        for member in self._selected(number):
            member.close()
        if refusal and self._script is not Script.FAILED:
            raise ConfigError(refusal)
        return number

    def _selected(self, number: int) -> list[Member]:
        return [member for key, member in self.members.items() if number in (key, ANY)]

    def _prepare_to_close(self) -> tuple[int, str]:
        """Return the number that `close` returns, and the message of its error, if there is one."""
        numbers, closings = zip(*self._gather_from_lanes([self._called, self._closing.value]), strict=True)
        wants_mean = Closing.MEAN_MODEL in closings
        if wants_mean and Closing.OWN_MODEL in closings:
            raise TransportError(
                f"rank {closings.index(Closing.OWN_MODEL)} called peers.close(average=False), but rank "
                f"{closings.index(Closing.MEAN_MODEL)} wants the mean: give all ranks the same"
            )
        if wants_mean and self._script is Script.FAILED:
            self._act_on_exit()
        for member in self._selected(max(numbers)):
            if Closing.OWN_MODEL not in closings:
                member.finish(wants_mean)
            member.membership.settle()
        refusals = [self._check_last_gap(member) for member in self._selected(max(numbers))]
        return int(max(numbers)), next(filter(None, self.world.all_gather(max(refusals, default=""))), "")

    def _check_last_gap(self, member: Member) -> str:
        """Return the refusal if this rank has ended a training too early. Where that depends on the timing, only warn."""
        attendance, steps = member.membership.attendance, member.steps
        if member.allows_uneven or self.ranks.size == 1 or not attendance.ends_too_early(steps):
            return ""
        message = (
            f"rank {self.world.rank} has missed the last {attendance.idle} steps of the others, after "
            f"{attendance.own_steps(steps)} of its own, so the model has forgotten some of its data. Give all ranks the "
            "same number of steps, by repeating the shorter loaders. To accept that loss, call join(..., allow_uneven=True)"
        )
        if member.membership.is_synchronous:
            return message
        if not attendance.is_forgotten(steps):  # Otherwise it has warned already.
            log.warning(message)
        return ""

    def _gather_from_lanes(self, own: list[int]) -> list[list[int]]:
        """Return the integers of each rank of `world`, once the ranks of this lane have met."""
        if not self.is_lane:
            return self.ranks.all_gather(own)
        rendezvous = Rendezvous(self.world, np.array(own, np.int64))  # Other lanes may still train, or have failed.
        self._wait(rendezvous, "peers.close", serving=False)
        return list(rendezvous.close().tolist())
