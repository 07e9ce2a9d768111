"""This module decides whether two ranks exchange their models when one of them may be late.

A rank announces to its neighbors which exchange it has reached, and whether it offers that exchange to its partner.
When it sees the partner's offer, it confirms by sending its first message. The exchange takes place only if both
confirm. A rank that gives up moves on without confirming, so both ends always reach the same decision.

With the option `patience`, a rank waits only for a partner that is known to keep up. A straggler skips ahead to the
exchange that its neighbors have reached, and waits there. It meets its neighbors in turn, because stragglers would
otherwise keep meeting each other, and leave a fast rank to train alone.

A straggler cannot skip ahead of neighbors that wait for it in a collective call. If such calls are frequent, it would
never exchange. So a neighbor that a rank has not met between two calls is *overdue*, and the rank waits for it. This
wait is limited by the time between these calls, which includes the steps of the slowest rank.
"""

import statistics
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, NamedTuple

from decentral.torch.loop.ranks.link import Link, Traffic
from decentral.torch.loop.ranks.roster import LOST, Interrupted, Roster, Wait
from decentral.torch.loop.ranks.team import Partners

EXCHANGE = "exchange"
SLOW = 1.5
"""With `patience`, a rank does not wait for a partner whose steps take more than this many times as long as its own."""
STALLED = 5.0
"""After waiting this many seconds in the exchange of one model, a rank answers the offers for its other models.

This breaks deadlocks between ranks that wait in the exchanges of different models.
"""


class State(Enum):
    COMPUTING = auto()
    OFFERING = auto()
    REQUESTING = auto()  # The rank asks for another rank's model, to catch up.
    WAITING = auto()  # The rank is in a collective call.


class Position(NamedTuple):
    """A status message that tells other ranks how far its sender is in the pairwise exchanges of one model.

    Attributes:
        meeting: The number of collective calls so far. The exchanges may be renumbered after each call.
        exchange: The number of the sender's current or next exchange, or of its request for an up-to-date model.
        to: The rank to which the sender offers an exchange, or from which it requests the model, or -1 for none.
        step_time: The sender's median time per step, in seconds.
        sample: A few entries of the sender's model, sent with an offer so that the partner can estimate the distance
            between the two models.
    """

    meeting: int = -1
    exchange: int = -1
    view: int = 0
    state: State = State.COMPUTING
    to: int = -1
    step_time: float = 0.0
    sample: Any = None

    @property
    def place(self) -> tuple[int, int]:
        return self.meeting, self.exchange


UNKNOWN = Position()


class ElasticLink(Link):
    """A message channel to one partner that raises `Interrupted` instead of waiting for a message that will not arrive.

    A wait is interrupted if either rank is declared lost (crashed or timed out), or if `withdrawn()` reports that the
    partner has given up before its first message.
    """

    def __init__(
        self, roster: Roster, partner: int, topic: tuple[Any, ...], traffic: Traffic, withdrawn: Callable[[], bool]
    ):
        super().__init__(roster.mailbox, partner, topic, traffic, "", lambda: None)
        self._roster = roster
        self._withdrawn = withdrawn
        self._losses = self._count_losses()

    def _count_losses(self) -> int:
        return sum(self._roster.counters.get((LOST, name), 0) for name in (self.partner, self._roster.name))

    @contextmanager
    def _waiting(self) -> Iterator[Callable[[], None]]:
        wait = Wait(self._roster)
        withdrawn = False

        def pause() -> None:
            nonlocal withdrawn
            lost = self._count_losses() != self._losses or self._roster.holds(LOST, self.partner)
            if lost or (withdrawn and not self.answered):  # A message sent before the withdrawal has been read by now.
                raise Interrupted
            wait.pause([self.partner])
            withdrawn = self._withdrawn()

        yield pause


class Matchmaker:
    """The negotiator that decides with other ranks which pairwise exchanges of one model this rank takes part in.

    Attributes:
        patience: The longest wait for a partner, as a multiple of this rank's step time. With 0, this rank waits until
            the partner arrives, crashes or times out.
        view: The hash of the membership view (which ranks are alive and training) on which the current choice of
            partners is based. `Roster.view` may be newer.
    """

    def __init__(self, roster: Roster, model: int, patience: float, traffic: Traffic):
        self.roster = roster
        self.model = model
        self.patience = patience
        self.meeting = 0
        self.view = roster.view
        self._traffic = traffic
        self._step_times = deque[float](maxlen=5)
        self._last_step = self._busy_time()
        self._last_target = -1
        self._missed: dict[int, Position] = {}  # It holds the last status of each partner that was too late.
        self._met: set[int] = set()  # These neighbors have had their turn.
        self._met_since_call: set[int] = set()
        self._overdue: set[int] = set()
        self._has_stepped_since_call = False
        self._last_call = roster.timer.now()
        self._time_between_calls = 0.0

    def _busy_time(self) -> float:
        return self.roster.timer.now() - self.roster.waited

    def note_step(self) -> None:
        now = self._busy_time()
        self._step_times.append(now - self._last_step)
        self._last_step = now
        self._has_stepped_since_call = True

    def note_call(self, partners: Partners) -> None:
        """Mark the neighbors that this rank has not met in the steps since the previous collective call as overdue."""
        now = self.roster.timer.now()
        if self._has_stepped_since_call:
            self._overdue = set(partners.neighbors) - self._met_since_call
            self._time_between_calls = now - self._last_call
        self._met_since_call.clear()
        self._has_stepped_since_call = False
        self._last_call = now

    @property
    def step_time(self) -> float:
        return statistics.median(self._step_times or [0.0])

    def position(self, name: int) -> Position:
        return self.roster.positions.get((self.model, name), UNKNOWN)  # type: ignore[no-any-return]

    def announce(self, names: list[int], exchange: int, state: State, to: int = -1, sample: Any = None) -> None:
        """Send this rank's status, a `Position` built from the arguments, to the ranks `names` and to the rank `to`.

        `to` is the target of an offer or a request, or -1, and only it receives `sample`. Ranks that have crashed or timed
        out are skipped, except that the previous target is always told, so that it learns of the withdrawal.
        """
        position = Position(self.meeting, exchange, self.view, state, to, self.step_time)
        for name in {*names, to, self._last_target} - {-1}:
            if name == self._last_target or not self.roster.holds(LOST, name):
                told = position._replace(sample=sample) if name == to else position
                self._traffic.sent += self.roster.tell(name, self.model, told)
        self._last_target = to

    def offers(self, name: int, exchange: int) -> bool:
        """Return whether rank `name` offers this exchange to this rank, and both agree on who is alive and training."""
        position = self.position(name)
        same_exchange = position.place == (self.meeting, exchange) and position.view == self.view
        return same_exchange and position.state is State.OFFERING and position.to == self.roster.name

    def find(
        self, partners: Partners, exchange: int, sample: Any, meanwhile: Callable[[int], None]
    ) -> tuple[int, ElasticLink | None]:
        """Wait for a partner, and return the number of the exchange that this rank has reached and a link to the partner.

        The link is None if this rank skips the exchange. With `patience`, a rank that lags may jump ahead of `exchange`.

        Args:
            sample: A few entries of this rank's model, which are sent with the offer.
            meanwhile: A function that is called repeatedly with the partner's rank during the wait.

        Raises:
            Interrupted: If the record of which ranks are alive and training has changed, which may change the partners.
        """
        self.roster.mailbox.discard(lambda topic: topic[:2] == (EXCHANGE, self.model))
        wait = Wait(self.roster)
        behind = bool(self.patience) and self._frontier(partners) > exchange + 1
        if self._met.issuperset(partners.neighbors):
            self._met.clear()
        if behind:
            exchange = self._skip_ahead(partners, exchange)
        last = exchange + 2 * partners.pairing.cycle if behind else exchange
        while True:
            partner = partners.of(exchange)
            if behind and partner in self._met:
                partner = None
            if partner is not None and self._meet(partners, partner, exchange, sample, wait, meanwhile):
                self._met.add(partner)
                self._met_since_call.add(partner)
                self._overdue.discard(partner)
                return exchange, self.link(partner, (exchange,))
            declined = partner is not None and self.position(partner).state is State.WAITING
            if exchange == last or declined or self._is_out_of_patience(wait, self.step_time):
                if behind:  # the neighbors whose turn it was are not available
                    self._met.clear()
                return exchange, None
            exchange += 1

    def _skip_ahead(self, partners: Partners, exchange: int) -> int:
        """Return the exchange at which a rank that lags continues. It does not pass a neighbor that waits for its turn."""
        target = self._frontier(partners) - 1
        for name in partners.neighbors:
            offered = self.position(name).exchange
            if name not in self._met and exchange <= offered < target and self.offers(name, offered):
                target = offered
        return target

    def _frontier(self, partners: Partners) -> int:
        """Return the highest exchange number that any neighbor has announced since the last collective call."""
        positions = (self.position(name) for name in partners.neighbors)
        current = (one for one in positions if one.meeting == self.meeting and one.state is not State.REQUESTING)
        return max((one.exchange for one in current), default=0)

    def _is_out_of_patience(self, wait: Wait, expected_wait: float) -> bool:
        return bool(self.patience) and wait.seconds >= self.patience * expected_wait

    def _has_passed(self, name: int, exchange: int) -> bool:
        position = self.position(name)
        return position.state is not State.REQUESTING and position.place > (self.meeting, exchange)

    def _meet(
        self, partners: Partners, partner: int, exchange: int, sample: Any, wait: Wait, meanwhile: Callable[[int], None]
    ) -> bool:
        """Offer an exchange to the partner, and return whether the partner offers it too.

        No offer is made if the partner has already passed this exchange, or if `patience` is set and the partner is too
        slow and not overdue.
        """
        known = self.position(partner)
        expected_wait = self.step_time
        is_worth_waiting = known.step_time <= SLOW * self.step_time
        if partner in self._overdue:
            expected_wait = max(expected_wait, self._time_between_calls)
            is_worth_waiting = True
        keeps_up = is_worth_waiting and self._missed.get(partner) is not known
        if self._has_passed(partner, exchange) or not (keeps_up or not self.patience or self.offers(partner, exchange)):
            return False
        self.announce([], exchange, State.OFFERING, partner, sample)
        while self.roster.view == self.view:
            if self.offers(partner, exchange):
                return True
            if self._has_passed(partner, exchange):
                return False
            if self._is_out_of_patience(wait, expected_wait):
                self._missed[partner] = self.position(partner)
                return False
            meanwhile(partner)
            begun = self.roster.timer.now()
            wait.pause([partner], serving=wait.seconds > STALLED)
            self._traffic.waited += self.roster.timer.now() - begun
        raise Interrupted

    def link(self, partner: int, subject: tuple[Any, ...], withdrawn: Callable[[], bool] | None = None) -> ElasticLink:
        """Return a link for messages to `partner`, which `subject` distinguishes from the other links of this model.

        A wait for the partner's first message raises `Interrupted` once `withdrawn()` is true. By default, that is as soon
        as the partner announces a new status.
        """
        known = self.position(partner)
        topic = EXCHANGE, self.model, *subject, *(() if withdrawn else (known.meeting, known.view))
        moved_on = withdrawn or (lambda: self.position(partner) is not known)
        return ElasticLink(self.roster, partner, topic, self._traffic, moved_on)
