"""This module trains one model by pairwise exchanges, while ranks may be slow, hang or die.

The dual variables of the active ranks must sum to zero, which no longer holds when one of them stops training.
Centering the others would need a collective call, so each rank instead resets its own to zero as soon as it learns of
the change. Ranks exchange only while their membership views are equal (see `roster`), so the sum is zero again.

Until a rank is lost, `on_loss="continue"` does not change the results. The exceptions are a layer that is thawed, a rank
that leaves the team, and first exchanges that are skipped.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, cast

from decentral import logs
from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.core.reloads import Loaded
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.pairs import catch_up
from decentral.torch.loop.pairs.engine import PairsEngine
from decentral.torch.loop.pairs.matchmaking import Matchmaker, Position, State
from decentral.torch.loop.ranks.connection import Connection
from decentral.torch.loop.ranks.membership import SHORT_GAP, Membership, Phase
from decentral.torch.loop.ranks.roster import AWAY, CLOSED, COPY, LOADED, RESTING, SHARED, THAWED, Fact, Interrupted
from decentral.torch.loop.ranks.team import Team

log = logs.Logger(__name__, stderr=True)


class ElasticTeam(Team):
    """The ranks that currently train one model, which can change without a collective call.

    Only the first call of `connect` is collective.
    """

    _connection: Connection | None = None

    def connect(
        self, parameters: dict[str, Exchanged], device: str = "cpu", saved_keys: dict[str, Any] | None = None
    ) -> Connection:
        if self._connection is None:
            self._connection = super().connect(parameters, device, saved_keys)
            self.ranks = Ranks()
        return self._connection

    def form(self, group: Ranks, stays: bool) -> None:
        self.names = [name for name, member in group.all_gather((self.own_name, stays)) if member]

    def disconnect(self) -> None:
        """Do nothing, because this team has no channels to close."""


class Counters(NamedTuple):
    """The progress of the training, which a rank with an out-of-date model receives together with the current weights.

    Attributes:
        steps: The number of training steps so far.
        meeting: The number of collective calls so far.
        exchange: The number of the next exchange.
        started: Whether the ranks have made the synchronization that precedes the first step.
    """

    steps: int
    meeting: int
    exchange: int
    started: bool


class ElasticMembership(Membership):
    """The membership for the method "pairs", which continues while ranks are slow, hang or crash.

    The job's `Roster` determines which ranks are active, that is, currently train the model.
    """

    is_synchronous = False
    team: ElasticTeam

    def __init__(self, training: Training):
        experiment = training.choice.experiment
        self.training = training
        self.job = training.job
        self.number = training.number
        self.calls = self.job.become_elastic(experiment.transport.timeout, training.survives)
        self.roster = self.calls.roster
        self.roster.models.add(self.number)
        team = ElasticTeam(self.job, self.number, experiment, has_optimizer=True)
        super().__init__(team)
        self.matchmaker = Matchmaker(self.roster, self.number, experiment.transport.patience, team.direct)
        self._departures = self._count_departures()
        self._trained_until = 0  # This is the last step that this rank made while it was active.
        self._since_exchange = 0
        self._skipped = 0  # With `patience`, this counts the exchanges in a row for which this rank found no partner.
        self._silent_since: dict[int, tuple[Position, int]] = {}
        self._requests = 0
        self._requesting = False
        self._served: dict[int, Position] = {}
        self._before_call = team.names, team.names
        self._busy = False
        self._returned = False
        self._told_of_return = False

    @property
    def engine(self) -> PairsEngine:
        return cast(PairsEngine, self.training.engine)

    def _counters(self, steps: int) -> Counters:
        return Counters(steps, self.matchmaker.meeting, self.engine.round, self.training.phase is Phase.TRAINING)

    # --- following the membership view ---

    def _count_departures(self) -> int:
        """Return how many times any rank has stopped training this model, as by a crash, or has loaded other weights."""
        counts = (count for fact, count in self.roster.counters.items() if fact[:2] == (RESTING, self.number))
        return sum((count + 1) // 2 for count in counts) + len(self._facts(LOADED))

    def _facts(self, kind: str) -> set[tuple[Any, ...]]:
        """Return the details of this model's `Roster` entries of one kind, such as `(parameter_name,)` for `THAWED`."""
        return {fact[2:] for fact in self.roster.counters if fact[:2] == (kind, self.number)}

    def follow_view(self) -> None:
        """Update the training to the `Roster`'s current record of which ranks train and which parameters are exchanged.

        An exchange in progress is completed first, with the dual variables that it began with. Then the dual variables
        are reset to zero if a rank has stopped training.
        """
        if self.matchmaker.view == self.roster.view and self.training.connected:
            return
        self.settle()
        self.matchmaker.view = self.roster.view
        if self._departures != self._count_departures():
            self._departures = self._count_departures()
            self.training.correction.reset()
        self.roster.report_absences()
        self._rebuild(self._members())

    def _members(self) -> list[int]:
        return [name for name in self.roster.present() if not self.roster.holds(RESTING, self.number, name)]

    def _rebuild(self, names: list[int]) -> None:
        """Create a new engine for training among the ranks `names`, unless these and the exchanged tensors are unchanged."""
        parameters = {*self.training.parameters.exchanged, *(name for (name,) in self._facts(THAWED))}
        copies = self.training.copies.holders.keys() | self._facts(COPY)
        same = parameters == self.training.parameters.exchanged.keys() and copies == self.training.copies.holders.keys()
        rotates = self.roster.holds(SHARED, self.number)
        if same and (names, rotates) == (self.team.names, self.team.rotates) and self.training.connected:
            return
        self.team.rotates = rotates
        exchange = 0
        if self.training.connected:
            exchange = self.engine.round
        self.training.parameters.exchange_only(parameters)
        self.training.copies.exchange_only(copies, self.training.hooks.handles.values())  # type: ignore[arg-type]
        self.team.names = names
        self._silent_since = {}
        self.training.connect()
        self.engine.round = exchange
        # New neighbors would otherwise wait for exchanges that this rank has passed.
        self.matchmaker.announce(self.engine.partners.neighbors, exchange, State.COMPUTING)

    def review(self, stays: bool) -> None:
        facts: list[Fact] = [(THAWED, self.number, name) for name in self.training.parameters.thawed()]
        facts += [(COPY, self.number, *copy) for copy in self.training.copies.found]
        if self.training.correction.is_shared:
            facts.append((SHARED, self.number))
        self.roster.declare(dict.fromkeys(facts, True))

    # --- a step ---

    def begin_step(self) -> None:
        if self.training.reloads.take(self.training.every) is Loaded.OTHER_WEIGHTS and self.training.steps:
            self._restart_alone()
        self.roster.poll()
        with self.job.guarded():
            self.job.roll_call()
        with suppress(Interrupted):
            self.engine.finish()
        self.follow_view()

    def _restart_alone(self) -> None:
        """Forget the earlier weights after a load, and make all ranks reset their dual variables."""
        log.info(f"rank {self.roster.name} has loaded weights after step {self.training.steps}: the method restarts")
        self.training.correction.leave_optimizers()
        self.settle()
        self.training.correction.load_state_dict({}, {})
        exchange = self.engine.round
        self.training.connect()
        self.engine.round = exchange
        loads = sum(name == self.roster.name for name, _ in self._facts(LOADED))
        self.roster.declare({(LOADED, self.number, self.roster.name, loads): True})

    def end_step(self, is_marked: bool = False) -> None:
        self.training.steps += 1
        self.matchmaker.note_step()
        self._since_exchange += 1
        if self.matchmaker.patience and self.training.iteration is None:
            self.training.warn_once(
                "patience lets a slow rank skip exchanges, but only `for step in peers.range(n)` lets it skip steps. In another "
                "loop the other ranks finish first, and it trains on alone"
            )
        if not self.roster.holds(RESTING, self.number, self.roster.name):
            self._trained_until = self.training.steps
        # A slow rank's step count jumps at each collective call, and may skip every multiple of `every`.
        overdue = bool(self.matchmaker.patience) and self._since_exchange >= self.training.every
        if self.training.steps % self.training.every and not overdue:
            return
        self._since_exchange = 0
        self.review(stays=True)
        with self._occupied():
            self._exchange_or_catch_up()
        self.training.shadow.mark()

    @contextmanager
    def _occupied(self) -> Iterator[None]:
        """Return a context in which `poll` and `answer_offer` do nothing, so that they start no nested exchange."""
        before = self._busy
        self._busy = True
        try:
            yield
        finally:
            self._busy = before

    def _exchange_or_catch_up(self) -> None:
        while not self.roster.holds(CLOSED, self.number):
            self.roster.poll()
            self._rest_stalled_neighbors()
            self.follow_view()
            with suppress(Interrupted):
                self.engine.finish()
                if not self.team.is_member:
                    self._catch_up()
                    return
                self._serve_requests()
                self._exchange_with_partner(idle=False)
                return

    def _exchange_with_partner(self, idle: bool) -> None:
        """Agree on the next exchange with a partner, and start it. `idle` is true outside a training step.

        Raises:
            Interrupted: If the record of which ranks are alive and training changes before a partner is found.
        """
        engine, matchmaker = self.engine, self.matchmaker
        sample = self.training.monitor.sample()
        try:
            engine.round, link = matchmaker.find(engine.partners, engine.round, sample, self._while_waiting)
            if link is not None:
                self.training.monitor.compare(
                    self.training.steps, sample, {link.partner: matchmaker.position(link.partner).sample}
                )
            with suppress(Interrupted):
                engine.exchange_over(link, self.training.steps, idle, self._skipped)
            if link is None and matchmaker.patience:
                self._skipped += 1
            else:
                self._skipped = 0
        finally:
            matchmaker.announce(engine.partners.neighbors, engine.round, State.COMPUTING)

    def _while_waiting(self, partner: int) -> None:
        """Answer the ranks that request an up-to-date model, while this rank waits for `partner`.

        The partner may itself wait for this rank in an exchange of another model, whose step this rank has skipped.
        Without `patience`, this rank avoids the deadlock by answering the partner's offers for the models that were
        passed to `join` before this one.
        """
        self._serve_requests()
        if not self.matchmaker.patience:
            for other in self._of_earlier_models():
                other.answer_offer(partner)

    def _of_earlier_models(self) -> list[ElasticMembership]:
        earlier = [member.membership for number, member in self.job.members.items() if number < self.number]
        return [other for other in earlier if isinstance(other, ElasticMembership)]

    def _awaits_earlier_model(self) -> bool:
        """Return whether this rank waits for another rank on behalf of a model that was joined before this one.

        It must then begin no wait for this model. Nested waits thus follow one order, and cannot form a cycle.
        """
        return any(other._busy for other in self._of_earlier_models())

    def _requests_earlier_model(self) -> bool:
        """Return whether this rank waits for a copy of a model that was joined before this one.

        It must then refuse requests for this model, because the rank that it has asked may be asking in turn.
        """
        return any(other._requesting for other in self._of_earlier_models())

    def _rest_stalled_neighbors(self) -> None:
        """With `patience`, exclude a neighbor from the training if it has sent no status for many steps.

        No rank waits for such a neighbor, but without it the dual variables of the others do not sum to zero. The
        exclusion makes the others reset theirs.
        """
        matchmaker = self.matchmaker
        if not matchmaker.patience or not self.team.is_member:
            return
        for name in self.engine.partners.neighbors:
            position = matchmaker.position(name)
            known, since = self._silent_since.get(name, (None, 0))
            if known is not position:
                self._silent_since[name] = position, self.training.steps
                continue
            slowness = max(1.0, position.step_time / max(matchmaker.step_time, 1e-9))
            if self.training.steps - since > max(SHORT_GAP, 4 * slowness * self.training.every):
                self.roster.declare({(RESTING, self.number, name): True})

    def skip_to(self, step: int, stop: int) -> int:
        """Return the step that `Peers.range` yields next, which is at most `stop`.

        The result is normally `step`. With `patience`, or if this rank is or just was excluded from the training, it is
        the farthest step that any rank is known to have reached.
        """
        self.roster.poll()
        loop = 2 * self.job.loops
        behind = self.matchmaker.patience or self._returned or self.roster.holds(RESTING, self.number, self.roster.name)
        self._returned = False
        if behind and self.roster.clock > (loop, step):
            job_loop, job_step = self.roster.clock
            if job_loop != loop:
                return stop
            return min(job_step, stop)
        return step

    # --- catching up ---

    def _catch_up(self) -> None:
        """Copy the model and optimizer states from a rank that is training, and rejoin the training.

        If no rank is training, this rank rejoins with its own state. If the request is refused, it stays excluded.
        """
        roster, matchmaker = self.roster, self.matchmaker
        if self.training.iteration is None and roster.holds(AWAY, roster.name) and not self._told_of_return:
            self._told_of_return = True
            log.warning(
                f"rank {roster.name} has returned, and makes all steps that it has missed, so the others may wait for it. "
                "`for step in peers.range(n)` would skip these steps"
            )
        if self.team.names:
            if self.calls.is_behind:  # If it became active, it would train alone while the others wait for it.
                return
            self._requests += 1
            giver = self.team.names[(roster.name + self._requests) % len(self.team.names)]
            matchmaker.announce([], self._requests, State.REQUESTING, giver)

            def gone() -> bool:
                return roster.holds(RESTING, self.number, giver) or roster.holds(CLOSED, self.number)

            link = matchmaker.link(giver, ("request", self._requests), gone)
            self._requesting = True
            try:
                counters = link.run(catch_up.take(link, self.training.parameters, self.training.hooks.handles))
            finally:
                self._requesting = False
                matchmaker.announce([], 0, State.COMPUTING)
            if counters is None:
                return
            self.training.steps, matchmaker.meeting, self.engine.round, has_started = counters
            self.training.phase = Phase.STARTING
            if has_started:
                self.training.phase = Phase.TRAINING
            self._trained_until = self.training.steps
        self.training.correction.reset(in_momentum=False)
        self._returned = True
        roster.declare({(RESTING, self.number, roster.name): False, (AWAY, roster.name): False})

    def _serve_requests(self, outside_step: bool = False) -> None:
        """Answer each new request for this rank's model and optimizer states, by sending them or by refusing.

        `outside_step` is true outside a training step, where the script may have replaced the trained weights.
        """
        matchmaker = self.matchmaker
        for name in self.roster.present():
            position = matchmaker.position(name)
            if (
                position.state is State.REQUESTING
                and position.to == self.roster.name
                and self._served.get(name) is not position
            ):
                self._served[name] = position
                self._give(name, position, self._may_give(name, position, outside_step))

    def _may_give(self, name: int, request: Position, outside_step: bool) -> bool:
        """Return whether this rank can now send its model and optimizer states to rank `name`, which has requested them."""
        roster = self.roster
        if request.view != roster.view:  # The loss of a rank might interrupt only one end of the transfer.
            return False
        if self.job.current_call and roster.holds(AWAY, name):  # It would train alone until it reaches this call.
            return False
        if self._requests_earlier_model():
            return False
        if outside_step and not self.training.shadow.holds_trained_weights():
            return False
        return not roster.holds(RESTING, self.number, roster.name)

    def _give(self, name: int, request: Position, able: bool) -> None:
        matchmaker = self.matchmaker
        link = matchmaker.link(name, ("request", request.exchange), lambda: matchmaker.position(name) is not request)
        if not able:
            self.roster.tell(name)
            catch_up.refuse(link)
            return
        counters = self._counters(self.training.steps)
        with suppress(Interrupted):
            link.run(catch_up.give(link, self.training.parameters, self.training.hooks.handles.values(), counters))

    # --- during collective calls ---

    def poll(self, serving: bool) -> None:
        if self._busy or not self.training.connected:
            return
        self.engine.poll(self.training.shadow)
        if self._requests_earlier_model():
            self._serve_requests(outside_step=True)
        if not serving:
            return
        self.roster.poll()
        with self._occupied():
            self._serve_requests(outside_step=True)
        for name in self.roster.present():
            self.answer_offer(name)

    def answer_offer(self, name: int) -> None:
        """Answer an offer of an exchange from the rank `name`, while this rank waits for something else.

        This rank accepts if its own last steps have not been exchanged yet, and otherwise declines.
        """
        matchmaker, engine = self.matchmaker, self.engine
        offer = matchmaker.position(name)
        is_open = offer.state is State.OFFERING and offer.to == self.roster.name
        if self._busy or not is_open or self._served.get(name) is offer:
            return
        self._served[name] = offer
        if offer.place < (matchmaker.meeting, engine.round):
            # A rank that has just entered the team has not heard of the exchanges that this one made meanwhile.
            matchmaker.announce([name], engine.round, State.WAITING)
            return
        ready = self._since_exchange and not engine.pending() and matchmaker.view == self.roster.view
        self._since_exchange = 0
        if ready and matchmaker.offers(name, engine.round) and not self._awaits_earlier_model():
            with suppress(Interrupted), self._occupied(), engine.outside_step(self.training.shadow):
                self._exchange_with_partner(idle=True)
            return
        missed = (offer.exchange + 1 - engine.round) * self.training.every
        self.attendance.idle += missed
        self.uncounted_steps += missed
        self.attendance.finished = self.job.current_call == "close"
        matchmaker.meeting = offer.meeting
        self._sit_out(until=offer.exchange + 1)
        matchmaker.announce([name, *engine.partners.neighbors], engine.round, State.WAITING)
        if self.training.has_stopped and not self.roster.holds(RESTING, self.number, self.roster.name):
            if not self.training.allows_uneven:  # A refusal would depend on the timing.
                log.warning(self.training.describe_stop())
            self.roster.declare({(RESTING, self.number, self.roster.name): True})

    def _sit_out(self, until: int) -> None:
        """Skip the exchanges before the one with the number `until`, without communicating.

        Without `patience`, a rank that is training still runs the local bookkeeping of each skipped exchange, as a rank
        without gradients does in synchronous training.
        """
        engine = self.engine
        if not self.matchmaker.patience and self.team.is_member:
            with engine.outside_step(self.training.shadow):
                while engine.round < until:
                    engine.exchange_over(None, self.training.steps, idle=True)
        engine.round = until

    def depart(self, steps: int) -> None:
        """Agree on which ranks train, on the step count and on the next exchange, once all have reached a collective call.

        `steps` is the highest step count of the participants, all of which must call this method.
        """
        self.follow_view()
        self._before_call = self.training.ranks.names, self.team.names
        if not self.team.names:
            self._rebuild(self._freshest())
        own = self._counters(steps)
        gathered = self.training.ranks.all_gather(own if self.team.is_member else None)
        counted = [one for one in gathered if one is not None] or [own]
        self.training.steps = max(one.steps for one in counted)
        self.uncounted_steps = 0
        self.matchmaker.meeting = 1 + max(one.meeting for one in counted)
        if self.matchmaker.patience:
            self.matchmaker.note_call(self.engine.partners)
            # A straggler may have offered later exchanges to ranks in this call. Those pairs must not lose their turn.
            self.engine.round = self.training.steps // self.training.every
        else:
            self._sit_out(until=max(one.exchange for one in counted))
        self.attendance.finished = False
        self._silent_since = {}

    def _freshest(self) -> list[int]:
        """Return the ranks whose last training step is the latest. All participants of a collective call must call this."""
        last_steps = self.training.ranks.all_gather(self._trained_until)
        return [
            name for name, step in zip(self.training.ranks.names, last_steps, strict=True) if step == max(last_steps)
        ]

    def conclude(self, attended: bool) -> None:
        """Record in the `Roster` which ranks train this model after a collective call, and update the training to match.

        The call may have changed these ranks, for example by loading a checkpoint. `attended` tells whether this rank
        took part in the call.
        """
        present, members = self._before_call
        if attended and self.team.names != members:
            self.roster.declare({(RESTING, self.number, name): name not in self.team.names for name in present})
        if not attended:
            self.training.phase = Phase.TRAINING
            self.training.start_check.detector.remove()
        self.follow_view()
        self._rebuild(self._members())

    def settle(self) -> None:
        with suppress(Interrupted), self._occupied():
            self.training.finish_outside_step()

    def before_load(self) -> None:
        self.settle()

    def abandon(self) -> None:
        """Continue with the surviving ranks after others have died. The `Roster` already uses MPI's new communicator."""
        self.follow_view()

    def close(self) -> None:
        self.roster.declare({(CLOSED, self.number): True})
        self.roster.models.discard(self.number)
