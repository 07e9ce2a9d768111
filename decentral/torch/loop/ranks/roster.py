"""This module tracks which ranks are alive and training, and detects failures by timeouts.

The *membership view* is a table of counters that only grow. Every control message carries it, and two views are merged by
taking the maximum of each counter. So all ranks converge to the same view, in whatever order its changes arrive. Each
counter stands for a fact, which is true while the counter is odd:

    (LOST, rank)              The rank has died or timed out. If it wakes up, it clears this fact itself.
    (AWAY, rank)              The rank was lost, and has not caught up yet.
    (RESTING, model, rank)    The rank does not train this model, and its weights are stale.
    (CLOSED, model)           The training of the model was closed.
    (SHARED, model)           Several optimizers update the same parameter.
    (THAWED, model, name)     The parameter was unfrozen after `join`.
    (COPY, model, name, key)  This entry of an optimizer's state is a copy of the weights.
    (LOADED, model, rank, n)  The rank has loaded other weights for the n-th time.

Ranks work together only while their views are equal.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from zlib import crc32

from decentral import logs
from decentral.errors import several
from decentral.torch.loop.ranks.link import Timer
from decentral.transport.watchdog import Watchdog, watch

if TYPE_CHECKING:
    from decentral.transport.mailbox import Mailbox

log = logs.Logger(__name__, stderr=True)

LOST, AWAY, RESTING, CLOSED, THAWED, COPY = "lost", "away", "resting", "closed", "thawed", "copy"
SHARED = "shared"
LOADED = "loaded"
Fact = tuple[Any, ...]
Clock = tuple[int, int]
"""A clock value is a position in the training script, and later positions compare as greater.

It is (2k, step) inside the k-th loop over `Peers.range`, and (2k + 1, 0) after that loop.
"""
PING_AFTER = 1.0
"""A silent rank is asked whether it is alive after this many seconds, or after a quarter of the timeout if that is less."""


class Interrupted(Exception):
    """This exception ends a wait for a message that will not arrive, for example because a rank was declared lost."""


@dataclass(frozen=True, order=True)
class Commit:
    """A record of the most recent collective call that has completed.

    Attributes:
        serial: The number of calls that have completed.
        ticket: The call's identifier: its position in the script (a `Clock`), and its number among the calls there.
        view: The hash of the membership view (which ranks are alive and training) under which the call was made.
    """

    serial: int = 0
    ticket: tuple[int, ...] = ()
    view: int = 0


class Roster:
    """This rank's membership view: its record of which ranks are lost (crashed or timed out), and which train each model.

    In all methods, a `name` is a rank as the launcher numbered it.

    Args:
        meanwhile: A function that is called repeatedly while this rank waits; see `Job.poll`.
        timer: The source of time for all waits, including those of `Calls` and `Matchmaker`. The default is real time.
        watchdog: The object that asks for heartbeats and aborts the job.

    Attributes:
        view: A hash of the membership view, by which ranks check that their views are equal.
        clock: The farthest position in the script that any rank is known to have reached.
        positions: The last status message (a `matchmaking.Position`) for each pair of a model's number and a rank.
        timeout: The seconds of silence after which a rank is declared lost, or 0 for no timeout.
        survives: Whether the other ranks continue when one is lost. Otherwise the job is aborted.
        waited: The total time in seconds that this rank has waited for others.
        heard: The number of messages and heartbeats received from each rank.
        silence: The seconds that this rank has spent waiting for each other rank since it last heard from that rank.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        meanwhile: Callable[[bool], None],
        timer: Timer | None = None,
        watchdog: Watchdog = watch,
    ):
        self.mailbox = mailbox
        self.timer = timer or Timer()
        self.watchdog = watchdog
        self.name = mailbox.name
        self.meanwhile = meanwhile
        self.counters: dict[Fact, int] = {}
        self.view = 0
        self.commit = Commit()
        self.clock: Clock = (0, 0)
        self.positions: dict[tuple[int, int], Any] = {}
        self.models: set[int] = set()
        self.timeout = 0.0
        self.survives = False
        self.waited = 0.0
        self.heard = Counter[int]()
        self.silence: dict[int, float] = {}
        self._at_last_call: dict[Fact, int] = {}
        self._reported: list[int] = []

    def move(self, mailbox: Mailbox) -> None:
        """Switch to the mailbox of a new communicator, and record the ranks that are missing from it as lost (crashed)."""
        gone = set(self.mailbox.names) - set(mailbox.names)
        self.mailbox = mailbox
        for name in sorted(gone):
            self.declare({(LOST, name): True} | self._absence(name))

    def holds(self, *fact: Any) -> bool:
        return self.counters.get(fact, 0) % 2 == 1

    def present(self) -> list[int]:
        """Return the ranks that are not known to have crashed or timed out, as the launcher numbered them."""
        return [name for name in self.mailbox.names if not self.holds(LOST, name)]

    def hanging(self) -> list[int]:
        """Return the ranks that have timed out, but that MPI has not reported as dead."""
        return [name for name in self.mailbox.names if self.holds(LOST, name) and name not in self.mailbox.dead]

    def note_call(self) -> None:
        """Remember which ranks train each model at the end of a collective call, for comparison in `has_stalled`."""
        self._at_last_call = dict(self.counters)

    def has_stalled(self, name: int) -> bool:
        """Return whether rank `name` has stopped training some model since the last collective call, and not resumed."""
        facts = [(RESTING, model, name) for model in self.models]
        return any(self.holds(*fact) and self.counters[fact] != self._at_last_call.get(fact) for fact in facts)

    def numbering(self) -> list[int]:
        """Return the launcher's numbers of the ranks, in the order that defines `Peers.rank`.

        Ranks that crashed or timed out are omitted. One that returns after a timeout lists itself last, and the others
        omit it, until it has an up-to-date model again.
        """
        names = [name for name in self.mailbox.names if not self.holds(AWAY, name)]
        return names if self.name in names else [*names, self.name]

    def report_absences(self, silently: bool = False) -> None:
        """Log which ranks have crashed, timed out or returned since the last report. Only the lowest remaining rank logs.

        With `silently`, the changes count as reported, but nothing is logged.
        """
        absent = [name for name in self.mailbox.names if self.holds(AWAY, name)]
        lost = [name for name in absent if name not in self._reported]
        back = [name for name in self._reported if not self.holds(AWAY, name)]
        self._reported = absent
        numbering = self.numbering()
        if silently or numbering[0] != self.name or self.name in absent:
            return
        if lost:
            who = several("rank", lost, "was", "were")
            log.warning(f"{who} lost; the other {len(numbering)} go on, as ranks 0 to {len(numbering) - 1}")
        if back:
            log.info(f"{several('rank', back, 'has', 'have')} returned")

    def declare(self, facts: dict[Fact, bool]) -> None:
        """Record each of `facts`, such as `(LOST, rank)`, as true or false in the membership view.

        If this changes the view, the view is sent to all ranks that were not known to have crashed or timed out.
        """
        audience = self.present()
        changed = {fact: self.counters.get(fact, 0) + 1 for fact, truth in facts.items() if self.holds(*fact) != truth}
        if changed:
            self.merge(changed)
            self.broadcast(audience, ping=(LOST, self.name) in changed)

    def merge(self, counters: dict[Fact, int]) -> None:
        larger = {fact: count for fact, count in counters.items() if count > self.counters.get(fact, 0)}
        if larger:
            self.counters |= larger
            self.view = crc32(repr(sorted(self.counters.items(), key=repr)).encode())

    def broadcast(self, names: Iterable[int], ping: bool = False) -> None:
        for name in names:
            if name != self.name:
                self.tell(name, ping=ping)

    def tell(self, name: int, model: int = -1, position: Any = None, ping: bool = False) -> int:
        """Send the membership view to rank `name`, and return the number of bytes sent.

        `position` is an optional report of this rank's progress in the exchanges of the model with the number `model`.
        With `ping`, the receiver is asked to reply.
        """
        commit = self.commit.serial, self.commit.ticket, self.commit.view
        return self.mailbox.send_note(name, (self.counters, commit, self.clock, model, position, ping))

    def poll(self) -> None:
        """Merge the control messages that have arrived into the membership view, answer pings, and exclude dead ranks."""
        self.mailbox.advance()
        for sender, (counters, commit, clock, model, position, ping) in self.mailbox.take_notes():
            self.merge(counters)
            self.commit = max(self.commit, Commit(*commit))
            self.clock = max(self.clock, clock)
            if position is not None:
                self.positions[model, sender] = position
            if ping or self.holds(LOST, sender):  # it may not know yet
                self.tell(sender)
        if self.holds(LOST, self.name):
            self.declare({(LOST, self.name): False} | self._absence(self.name))
        for name in sorted(self.mailbox.dead):
            self.exclude(name, "has died")

    def exclude(self, name: int, why: str) -> None:
        """Declare rank `name` lost and continue without it, or abort the job unless `on_loss="continue"` was given.

        `why` is a phrase for the error message, such as "has died".
        """
        if self.holds(LOST, name):
            return
        if not self.survives:
            self.watchdog.end(
                f'decentral: rank {name} {why}, which ends all ranks. With on_loss="continue" the others would go on'
            )
        self.declare({(LOST, name): True} | self._absence(name))

    def _absence(self, name: int) -> dict[Fact, bool]:
        """Return the facts for `declare` that exclude rank `name` from all training until it has an up-to-date model again."""
        facts: list[Fact] = [(AWAY, name), *((RESTING, model, name) for model in self.models)]
        return dict.fromkeys(facts, True)


class Wait:
    """One wait for other ranks, during which a rank that stays silent for the timeout is declared lost.

    The silent time is summed in small increments, so that a rank that was itself suspended does not blame the others.

    Args:
        lenient: Whether a rank may be busy for any length of time, as with a final evaluation, provided that it answers
            heartbeats. This does not apply to a rank that has stopped training a model since the last collective call.
    """

    def __init__(self, roster: Roster, lenient: bool = False):
        self._lenient = lenient
        self._roster = roster
        self._begun = self._news = self._last = roster.timer.now()
        self._pinged: set[int] = set()

    @property
    def seconds(self) -> float:
        return self._roster.timer.now() - self._begun

    def pause(self, names: Iterable[int], serving: bool = False) -> None:
        """Sleep briefly, process incoming messages, and check the awaited ranks `names` for a timeout.

        Args:
            serving: Whether to also answer other ranks that offer to exchange parameters or request this rank's model.
                They would otherwise wait for this rank's next training step.
        """
        roster = self._roster
        begun = roster.timer.now()
        roster.timer.rest(begun - self._news)
        roster.poll()
        roster.waited += roster.timer.now() - begun
        roster.meanwhile(serving)
        now = roster.timer.now()
        passed = min(now - self._last, roster.timeout / 10 or PING_AFTER)
        self._last = now
        for name in names:
            heard = roster.mailbox.received[name] + roster.watchdog.answers[name]
            if heard != roster.heard[name]:
                roster.heard[name] = heard
                roster.silence[name] = 0.0
                self._pinged.discard(name)
                self._news = now
            else:
                roster.silence[name] = roster.silence.get(name, 0.0) + passed
                self._act_on_silence(name)

    def _act_on_silence(self, name: int) -> None:
        roster, silence = self._roster, self._roster.silence[name]
        if name not in self._pinged and silence > min(PING_AFTER, roster.timeout / 4 or PING_AFTER):
            self._pinged.add(name)
            if self._lenient and not roster.has_stalled(name):
                roster.watchdog.ask_for_heartbeat(name)
            else:
                roster.tell(name, ping=True)
        if roster.timeout and silence > roster.timeout:
            roster.exclude(name, f"has not answered for {roster.timeout:g} s")
