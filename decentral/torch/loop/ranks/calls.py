"""This module implements fault-tolerant collective calls among the ranks that are not lost.

Each attempt belongs to one membership view (see `roster`), and all ranks retry if the view changes. A rank that has
finished tells all others, and the first that has heard from all commits the call. Every rank forwards the commit before
it returns. So a call takes effect on all ranks that are not lost, or on none. A rank that was lost meanwhile executes
the call alone.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.errors import DecentralError
from decentral.neighborhood.coded_mean import sum_by_columns
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.torch.loop.ranks.roster import AWAY, Clock, Commit, Interrupted, Roster, Wait
from decentral.transport import serialization

CALL = "call"


class Group:
    """A substitute for an MPI communicator, whose collectives use point-to-point messages and can be interrupted.

    A group serves one attempt of a collective call. Its methods raise `Interrupted` if the membership view (the record
    of which ranks are alive and training) changes, or if another rank has declared the call complete.
    """

    def __init__(self, roster: Roster, lenient: bool):
        self._roster = roster
        self._lenient = lenient
        self.epoch = roster.commit.serial, roster.view
        self.names = roster.present()
        self.rank = self.names.index(roster.name)
        self.size = len(self.names)
        self._others = [name for name in self.names if name != roster.name]
        self._round = 0

    def _swap(self, outgoing: dict[int, Array], senders: list[int], serving: bool = False) -> dict[int, Array]:
        """Send each buffer of `outgoing` to its rank, then wait for one buffer from each of `senders` and return these by rank.

        With `serving`, this rank answers other ranks' offers to exchange parameters while it waits.
        """
        roster, mailbox = self._roster, self._roster.mailbox
        self._check_epoch()
        self._round += 1
        topic = CALL, *self.epoch, self._round
        for name, letter in outgoing.items():
            mailbox.send(name, topic, letter)
        letters: dict[int, Array] = {}
        wait = Wait(roster, self._lenient)
        while True:
            for name in senders:
                if name not in letters and (arrived := mailbox.take(name, topic)) is not None:
                    letters[name] = arrived
            missing = [name for name in senders if name not in letters]
            if not missing:
                return letters
            self._check_epoch()
            wait.pause(missing, serving)

    def _check_epoch(self) -> None:
        if self.epoch != (self._roster.commit.serial, self._roster.view):
            raise Interrupted

    def allgather(self, value: Any, serving: bool = False) -> list[Any]:
        own = serialization.encode(value)
        letters = self._swap(dict.fromkeys(self._others, own), self._others, serving)
        return [serialization.decode(letters[name].data) if name in letters else value for name in self.names]

    def Allgather(self, own: Array, every: Array) -> None:
        every[...] = np.reshape(self.allgather(own), every.shape)

    def Allreduce(self, own: Array, total: Array) -> None:
        total[...] = sum_by_columns(own.copy()[None], self.size, self._reduce_and_share, lambda x: x.sum(axis=0))[0]

    def _reduce_and_share(self, outgoing: list[Array], results: list[Array], reduce: Callable[[Array], Array]) -> None:
        own = reduce(np.array(self._all_to_all([rows[0] for rows in outgoing])))
        for result, arrived in zip(results, self._all_to_all([own] * self.size), strict=True):
            result[...] = arrived

    def _all_to_all(self, outgoing: list[Array]) -> list[Array]:
        by_name = dict(zip(self.names, outgoing, strict=True))
        own = by_name.pop(self._roster.name)
        letters = self._swap(by_name, self._others)
        return [letters.get(name, own).view(own.dtype) for name in self.names]

    def Bcast(self, buffer: Array, root: int) -> None:
        if self.rank == root:
            self._swap(dict.fromkeys(self._others, buffer.copy()), [])
        else:
            letter = self._swap({}, [self.names[root]])[self.names[root]]
            buffer[...] = letter.view(buffer.dtype).reshape(buffer.shape)


@dataclass
class Outcome[T]:
    """The result of a collective call, or the error that the call raised on all ranks."""

    value: T | None = None
    error: DecentralError | None = None


class Calls:
    """The runner of this rank's collective calls, which retries a call when ranks crash, hang or respond again.

    Attributes:
        place: The position of this rank in the training script: (2k, step) inside the k-th loop over `Peers.range`, and
            (2k + 1, 0) after that loop.
    """

    def __init__(self, roster: Roster, ranks: Ranks):
        self.roster = roster
        self.place: Clock = (0, 0)
        self._ranks = ranks
        self._calls_here = 0
        self._attended = 0  # This is the serial number of the last call that this rank took part in.

    def move_to(self, place: Clock) -> None:
        self.place = place
        self._calls_here = 0
        self.roster.clock = max(self.roster.clock, place)

    def new_ticket(self) -> tuple[int, ...]:
        self._calls_here += 1
        return *self.place, self._calls_here

    def run[T](
        self, ticket: tuple[int, ...], own: Any, work: Callable[[list[Any]], tuple[T, bool]], lenient: bool = False
    ) -> Outcome[T] | None:
        """Retry a collective call until all responsive ranks have finished the same attempt, and return its outcome.

        The result is None if the other ranks completed the call without this one.

        Args:
            ticket: The call's identifier from `new_ticket`, or an empty tuple for gradient clipping and for the
                synchronization before a first step.
            own: The value that this rank sends to the others when it enters the call.
            work: The body of the call, which receives the `own` of each participant. It returns the result, and a flag that
                is false if it only ran the synchronization before a first step. While it runs, the collectives of the job's
                `Ranks` include only the participants.
            lenient: Whether to wait beyond the timeout for a busy rank, as long as that rank answers heartbeats.
        """
        roster = self.roster
        outcomes: dict[tuple[int, int], Outcome[T]] = {}
        while True:
            roster.poll()
            commit = roster.commit
            if (outcome := outcomes.get((commit.serial - 1, commit.view))) is not None:
                self._conclude()
                return outcome
            if self._has_missed(ticket):
                return None
            group = Group(roster, lenient)
            try:
                arrivals = group.allgather((ticket, own), serving=True)
                outcome, counts = self._work(group, [its_own for _, its_own in arrivals], work)
                outcomes[group.epoch] = outcome
                group.allgather(None)
            except Interrupted:
                continue
            latest = max(its_ticket for its_ticket, _ in arrivals) if counts else ()
            done = Commit(commit.serial + 1, max(latest, commit.ticket), group.epoch[1])
            roster.commit = max(roster.commit, done)

    @property
    def is_behind(self) -> bool:
        """Return whether the other ranks have already completed the next collective call of this rank's script."""
        return self._has_missed((*self.place, self._calls_here + 1))

    def _has_missed(self, ticket: tuple[int, ...]) -> bool:
        roster = self.roster
        if roster.commit.serial == self._attended:
            return False
        if not ticket:
            # A rank that has caught up learns from the sender of its state whether to synchronize. One that is behind
            # must not attend, because it would then take the others' next call for the one that it has missed.
            return roster.holds(AWAY, roster.name) or self.is_behind
        return ticket <= roster.commit.ticket

    def _work[T](
        self, group: Group, every: list[Any], work: Callable[[list[Any]], tuple[T, bool]]
    ) -> tuple[Outcome[T], bool]:
        try:
            with self._ranks.replaced(group, group.names):
                value, counts = work(every)
        except DecentralError as error:
            return Outcome(error=error), True
        return Outcome(value), counts

    def _conclude(self) -> None:
        roster = self.roster
        self._attended = serial = roster.commit.serial
        roster.note_call()
        roster.broadcast(roster.present())
        roster.declare({(AWAY, roster.name): False})
        roster.mailbox.discard(lambda topic: topic[0] == CALL and topic[1] < serial)
