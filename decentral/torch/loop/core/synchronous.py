"""The membership in which all active ranks make the same exchanges, and change their team by a collective call.

An *idle* step is one in which a rank takes part in the exchange without a gradient, because it waits in a collective
call or its script has skipped the step.
"""

import math
from contextlib import AbstractContextManager, nullcontext

from decentral.torch.loop.checks.waiting import Advisor, latency_of
from decentral.torch.loop.core.monitor import EXPLODED, NEVER
from decentral.torch.loop.core.reloads import Loaded
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.model.overlap import unguarded
from decentral.torch.loop.optimizer.measured_gain import MeasuredRule
from decentral.torch.loop.ranks.job import ANY, REFUSE
from decentral.torch.loop.ranks.membership import SHORT_GAP, Membership, Phase
from decentral.torch.loop.ranks.team import Team
from decentral.transport.progress import progress


class SynchronousMembership(Membership):
    is_synchronous = True
    team: Team

    def __init__(self, training: Training):
        choice = training.choice
        super().__init__(Team(training.job, training.number, choice.experiment, choice.options.has_optimizer))
        self.training = training
        self.job = training.job
        self._advisor: Advisor | None = None
        self._is_stepping = False  # whether this rank has begun a step that is not counted yet

    def after_join(self) -> None:
        if not getattr(self.team.hood, "remote", None):  # Within a host, parts cannot help.
            return
        experiment = self.training.choice.experiment
        latency = latency_of(self.job.ranks)
        progress.suit_latency(latency)
        keeps_graph = experiment.graph.topology != "one-peer" and self.training.options.names_graph(experiment)
        self._advisor = Advisor(self.job, self.team, latency, keeps_graph)

    # --- a step ---

    def end_gradient(self) -> None:
        if self._advisor is not None:
            self._advisor.end_gradient(next(iter(self.training.parameters.exchanged.values())))

    def begin_step(self) -> None:
        training = self.training
        training.overlap.finish()
        unhandled = training.reloads.take(max(training.every, training.gap))
        self._is_stepping = True
        is_ready = False
        while not is_ready:  # Ranks may die meanwhile.
            with self.job.guarded():
                self.job.roll_call()
                loaded = unhandled
                unhandled = Loaded.NOTHING
                self._restart_after(loaded)
                training.shadow.adopt()
                training.finish_exchange()
                is_ready = training.connected
        self._is_stepping = False

    def _restart_after(self, loaded: Loaded) -> None:
        """Restart the method from the mean of the loaded weights, if all ranks have loaded some since the last step."""
        training = self.training
        if loaded is Loaded.NOTHING or not training.steps or training.start_check.refusal or self.team.ranks.size == 1:
            return
        # The next message of a neighbor shows that it has loaded nothing. With rare exchanges, none may arrive.
        if loaded is Loaded.OWN_WEIGHTS and max(training.every, training.gap) > 1:
            return
        others = [name for name in self.team.names if name != self.team.own_name]
        if loaded is Loaded.OTHER_WEIGHTS:  # An exchange may end while this rank waits for the answers.
            training.correction.leave_optimizers()
        if training.reloads.agree(loaded, training.steps, others, training.monitor.is_awaited):
            training.info(f"weights were loaded after step {training.steps}: the method restarts from their mean")
            training.correction.leave_optimizers()
            self.settle()
            training.disconnect()
            training.correction.load_state_dict({}, {})
            training.regroup(self.team.ranks, stays=True, counts=True)
        elif loaded is Loaded.OTHER_WEIGHTS:
            training.reloads.warn_of_partial_load(training.steps)

    def end_step(self, is_marked: bool = False) -> None:
        training = self.training
        engine = self._count_step()
        if engine is None:
            return
        with self.job.guarded():
            self._exchange(engine, idle=False)
            if self._advisor is not None:
                self._advisor.begin_gradient()
            if not (is_marked and engine.delay):  # A delayed exchange has not changed the weights.
                with unguarded():
                    training.shadow.mark()
            if training.monitor.review_is_due:
                self.review(stays=True)
        if self.job.refusal:  # The refused rank waits in a collective call, which now raises the error on all ranks.
            training.mark_weights()
            self.job.collective(REFUSE, ANY, lambda: None)

    def idle_step(self, waiting: bool = True, finished: bool = False) -> None:
        training = self.training
        self.attendance.idle += waiting
        self.attendance.finished = finished
        if training.has_stopped:
            training.monitor.request_review()
        engine = self._count_step()
        if engine is None:
            return
        guard: AbstractContextManager[None] = nullcontext()  # A collective call handles the death of ranks itself.
        if not waiting:
            guard = self.job.guarded()
        with guard:
            with engine.outside_step(training.shadow):
                self._exchange(engine, idle=True)
            if training.monitor.review_is_due:
                self.review(stays=not waiting)

    def _count_step(self) -> Engine | None:
        """Count a step of an active rank, and return the engine if an exchange is due."""
        training = self.training
        engine = training.engine
        if engine is None:
            return None
        training.steps += 1
        if training.steps % training.every:
            engine.count_step()
            return None
        training.overlap.finish()
        return engine

    def _exchange(self, engine: Engine, idle: bool) -> None:
        training = self.training
        monitor = training.monitor
        monitor.read(keep=self.team.lag - 1)
        self._advise_on_waiting(engine)
        self._warn_of_explosion()
        lags = idle or self.attendance.active < min(self.attendance.last_gap, SHORT_GAP)
        recent = None
        if engine.delay:  # Otherwise the models had just been mixed.
            recent = training.shadow.before_step
        rate_change = math.nan if idle else training.learning_rates.change()
        monitor.send(training.steps, lags, rate_change, recent)
        if len(self.job.members) > 1:
            monitor.read(self._make_up_for_skipped_steps)
        with training.clipping.sending(training.steps):
            engine.exchange(training.steps, idle)
        if engine.delay:
            return
        if training.options.overlap and not idle and self.team.siblings.size == 1:
            training.overlap.defer(engine.pending())
        else:
            engine.finish()

    def _advise_on_waiting(self, engine: Engine) -> None:
        if self._advisor is None:
            return
        training = self.training
        advice = self._advisor.advice(training.monitor.stopwatch, engine.method, training.parameters.exchanged.values())
        if advice:
            training.warning(advice)
        if advice or self._advisor.is_over:
            self._advisor = None

    def _warn_of_explosion(self) -> None:
        training = self.training
        optimizer = training.hooks.current
        if training.monitor.has_exploded and isinstance(training.correction.rule_for(optimizer), MeasuredRule):
            training.warn_once(
                f"the weights have grown more than {EXPLODED} times, so {type(optimizer).__name__} may be diverging "
                'under the dual correction. gains="block" turns the correction off for this optimizer'
            )

    def _make_up_for_skipped_steps(self) -> None:
        """Make a step without a gradient for another model, if a neighbor waits for a step of it that this rank has skipped.

        The two ranks would otherwise deadlock. So that only one of them yields, the step is made for the model that was
        joined earlier.
        """
        self.job.poll()
        channel = self.training.monitor.channel
        if not channel:
            return
        earlier = [other.membership for number, other in self.job.members.items() if number < self.training.number]
        for other in earlier:
            for rank in channel.late():
                if not other.is_awaited(self.team.names[rank]):
                    continue
                if channel.advance() and rank in channel.late():  # Its message for this model may just have come.
                    other.idle_step(waiting=False)

    def review(self, stays: bool) -> None:
        training = self.training
        self.settle()
        training.monitor.agenda.review = NEVER
        training.learning_rates.review(self.team.ranks, stays)
        is_refused = training.has_stopped and not training.allows_uneven
        if refusal := max(self.team.ranks.all_gather(training.describe_stop() if is_refused else "")):
            self.job.refusal = refusal
        elif training.regrouping.is_needed(stays, training.has_stopped):
            training.regroup(self.team.ranks, stays, counts=stays)

    def before_load(self) -> None:
        with self.job.guarded():
            self.training.finish_outside_step()

    # --- during collective calls ---

    def poll(self, serving: bool) -> None:
        training = self.training
        training.clipping.answer(self._is_stepping)
        if training.engine is None:
            return
        training.engine.poll(training.shadow)
        if serving or self._is_stepping:
            training.reloads.decline(training.steps, is_in_collective=serving)

    def is_awaited(self, name: int | None = None) -> bool:
        if not self.training.connected:
            return False
        if name is None:
            return self.training.monitor.is_awaited()
        return name in self.team.names and self.training.monitor.is_awaited(self.team.names.index(name))

    def depart(self, steps: int) -> None:
        self.attendance.idle += steps - self.training.steps
        self.attendance.finished = False
        self.training.steps = steps
        if not self.team.is_complete:  # A resting rank may return with the next step.
            self.training.phase = Phase.STARTING

    def settle(self) -> None:
        training = self.training
        training.finish_outside_step()
        if training.engine is not None:
            training.engine.receive()
            training.monitor.read()
            training.clipping.receive()
            self.team.drain(f"after step {training.steps}")

    def abandon(self) -> None:
        self.team.abandon()
        self.training.disconnect()
        self.team.keep_survivors()
        self.training.phase = Phase.STARTING
