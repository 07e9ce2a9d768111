"""This module implements what happens before and after each optimizer step of one model on this rank.

The *team* is the set of active ranks, which currently train the model. An *idle* step is one in which a rank takes part
in the exchange without a gradient, because it waits in a collective call or its script has skipped the step.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from decentral import logs
from decentral.algorithms.parts import parts_of
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from decentral.torch.loop.checks import arguments as checks
from decentral.torch.loop.checks.first_step import StartCheck
from decentral.torch.loop.checks.waiting import Advisor, latency_of
from decentral.torch.loop.choice.method import Choice
from decentral.torch.loop.core.monitor import EXPLODED, NEVER, Monitor
from decentral.torch.loop.core.regrouping import Regrouping
from decentral.torch.loop.core.reloads import Loaded, Reloads
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.model.load_detection import Change
from decentral.torch.loop.model.overlap import Overlap, unguarded
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.host_gradients import HostGradients
from decentral.torch.loop.optimizer.iterations import Iterations
from decentral.torch.loop.optimizer.measured_gain import MeasuredRule
from decentral.torch.loop.optimizer.optimizer_hooks import Listener, OptimizerHooks
from decentral.torch.loop.optimizer.overflows import Overflows
from decentral.torch.loop.optimizer.spikes import SpikeGuard
from decentral.torch.loop.optimizer.weight_copies import WeightCopies
from decentral.torch.loop.ranks.common_norms import Meeting
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.relay import Relay
from decentral.torch.loop.ranks.siblings import Siblings
from decentral.torch.loop.ranks.sites import WITH_ALL, Sites
from decentral.torch.loop.ranks.team import Team
from decentral.transport.progress import progress
from decentral.transport.watchdog import watch

log = logs.Logger(__name__, stderr=True)

SHORT_GAP = 32
"""A rank that waits in a collective call stays among the active ranks for at least this many steps of the others."""


@dataclass
class Attendance:
    """Counts of the steps in which this rank has trained or been idle, which decide when the others continue without it.

    An idle rank takes part in the exchanges without computing gradients, and its dual variable stands in for its data.
    That suits a short pause at the end of each epoch, but would bias the other ranks' weights in the long run.

    Attributes:
        idle: The number of steps that the other ranks have made since this rank last trained.
        active: The number of this rank's own steps since its last idle period.
        last_gap: The length of that idle period, in steps.
        finished: Whether this rank has called `close`, or its script has ended.
    """

    idle: int = 0
    active: int = 0
    last_gap: int = 0
    finished: bool = False

    def note_step(self) -> None:
        if self.idle:
            self.last_gap, self.idle, self.active = self.idle, 0, 0
        self.active += 1

    @property
    def has_stopped(self) -> bool:
        """Return whether the other ranks should continue without this one.

        A rank that has returned from a long pause is awaited longer, because it probably pauses in every epoch. After a
        pause of 50 steps and 200 steps of training, it is awaited for 100.
        """
        return self.finished or self.idle >= max(SHORT_GAP, 2 * min(self.last_gap, self.active))


@dataclass
class Iteration:
    """The step number that `Peers.range` last yielded, and whether the optimizer has stepped since."""

    step: int
    stepped: bool = False

    @property
    def resumes_at(self) -> int:
        return self.step + self.stepped


class Training:
    """The decentralized training of one model on this rank. All ranks must create it together.

    It makes the model's steps: when its `TrainingListener` reports one, and as a `Member` of the job while this rank waits.

    Attributes:
        engine: The object that performs the exchanges. It is None while the others train without this rank, and from
            the death of a rank until the method restarts.
        relays_sketches: Whether clipping uses earlier gradients of the other ranks, so that it need not wait for them.
        relay: What carries their sketches, while there is an engine.
        spike_guards, meeting: The state of clipping that does not wait. Each set of parameters has a guard.
        started: Whether the ranks have synchronized for their first step. If not, the next step begins with `Job.roll_call`.
        gap: The number of iterations between two calls of `Peers.step`, or 0 if the script makes none. The exchange is
            left to that call, unless more iterations than this pass without it.
        is_averaged: Whether the script is inside `Peers.averaged`.
        folders: The folders to which the training has saved checkpoints.
        resumed_from, saved_at: The folder of the last `Peers.resume`, and the step of the last save to it.
        iteration: The current iteration of `Peers.range`, or None if the script has not used it.
    """

    synchronous = True
    engine: Engine | None = None
    relay: Relay | None = None
    _advisor: Advisor | None = None
    monitor: Monitor
    shadow: Shadow

    def __init__(
        self,
        job: Job,
        number: int,
        parameters: ModelParameters,
        optimizer: Any,
        choice: Choice,
        engine_type: type[Engine],
        listener_of: Callable[[Training], Listener],
    ):
        options, experiment = choice.options, choice.experiment
        self.choice = choice
        self.engine_type = engine_type
        self.job = job
        self.ranks = job.ranks
        self.number = number
        self.model = parameters.model
        self.parameters = parameters
        self.options = options
        self.every = int(options.every or 1)
        self.steps = self.gap = 0
        self.iteration: Iteration | None = None
        self.attendance = Attendance()
        self.started = self.closed = self.is_averaged = False
        self.folders: set[Path] = set()
        self.resumed_from: Path | None = None
        self.saved_at = -1
        self.sites = Sites.of_launcher()
        self.survives = experiment.transport.on_loss == "continue"
        self.relays_sketches = choice.hides_parts and job.layout.lanes == job.siblings.size
        self.team = self._make_team(experiment)
        self.team.model_size = sum(tensors.real(p).numel() for p in parameters.named.values())
        if job.world.size > 1:
            watch.limit = experiment.transport.timeout
        self.team.siblings = Siblings(job.siblings, next(iter(parameters.exchanged.values())).device)
        self.gradients = HostGradients(Siblings())
        if options.averages_gradients:
            self.gradients = HostGradients(self.team.siblings)
        self.spike_guards: dict[int, SpikeGuard] = defaultdict(SpikeGuard)
        self.meeting = Meeting(job, number)
        self.overflows = Overflows()
        self.correction = Correction()
        self.copies = WeightCopies(self.parameters)
        self.iterations = Iterations()
        self.outsiders = checks.Outsiders(job, self.warning)
        self.overlap = Overlap(self.model, self._complete, lambda p: self.shadow.mark(p))
        self._uncalled = 0  # This counts the iterations since the last call of `step`.
        self._checked: set[tuple[int, int]] = set()  # It holds the id and parameter count of checked optimizers.
        self._warned: set[str] = set()
        self.hooks = OptimizerHooks(optimizer, parameters, listener_of(self))
        handles = self.hooks.handles
        self.regrouping = Regrouping(self.team, parameters, self.copies, self.correction, handles, self.warn_once)
        self.start_check = StartCheck(job, parameters, options, self.warning)
        sees_steps = options.hooked or not options.has_optimizer
        self.reloads = Reloads(job, number, self.model, self._trained, lambda: self.shadow, sees_steps)
        try:
            self.connect()
        except BaseException:
            self._unhook()
            raise
        if self.synchronous and getattr(self.team.hood, "remote", None):  # Within a host, parts cannot help.
            latency = latency_of(job.ranks)
            progress.suit_latency(latency)
            keeps_graph = experiment.graph.topology != "one-peer" and options.names_graph(experiment)
            self._advisor = Advisor(job, self.team, latency, keeps_graph)
        job.members[number] = self

    def _make_team(self, experiment: Experiment) -> Team:
        return Team(self.job, self.number, experiment, self.options.has_optimizer)

    # --- messages ---

    def info(self, message: str) -> None:
        """Log a message on rank 0 only, so that it appears once."""
        if self.job.world.rank == 0:
            log.info(message)

    def warning(self, message: str) -> None:
        """Log a warning on rank 0 only, so that it appears once."""
        if self.job.world.rank == 0:
            log.warning(message)

    def warn_once(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self.warning(warning)

    def _advise_on_waiting(self, engine: Engine) -> None:
        if self._advisor is None:
            return
        if advice := self._advisor.advice(self.monitor.stopwatch, engine.method, self.parameters.exchanged.values()):
            self.warning(advice)
            self._advisor = None

    # --- the engine ---

    def connect(self, saved: dict[str, Any] | None = None) -> None:
        """Create the engine that performs the exchanges, optionally from a saved state. All active ranks must call it.

        Without a saved state, all active ranks must have equal parameters.
        """
        self.disconnect()
        exchanged = self.regrouping.exchanged()
        self.engine = self.engine_type(self.team, exchanged, self.correction, saved)
        self.monitor = Monitor(self.team, exchanged, parts_of(self.engine.method))
        self.shadow = Shadow(exchanged)
        if self.relays_sketches and self.team.siblings.lane == 0:
            self.relay = Relay(self.team)
        for handle in self.hooks.handles.values():
            self.correction.adopt(handle)

    def disconnect(self) -> None:
        """Close the engine that performs the exchanges, and its communication channels. All active ranks must call it."""
        if self.engine is not None:
            self.engine.close()
            self.engine = None
            self.relay = None
            self.shadow = Shadow({})
        self.team.disconnect()

    # --- a step ---

    def step(self) -> None:
        """Count a step and exchange if one is due, unless an optimizer's hook has already done so.

        This implements `Peers.step`.
        """
        if self.closed:
            raise ConfigError("peers.step() was called after peers.close(), or after its model was joined again")
        if not self.options.has_optimizer and all(p.grad is None for p in self.parameters.named.values()):
            raise ConfigError("no parameter has a gradient: call backward() before peers.step()")
        uncalled, self._uncalled = self._uncalled, 0
        if uncalled > self.gap:  # the hook has exchanged
            if uncalled > 1 >= self.gap:
                self.info(
                    f"peers.step() is called after {uncalled} steps of the optimizer, and decides when to exchange from now on"
                )
            self.gap = uncalled
            return
        if (
            self.options.hooked
            and not self.started
            and not self.steps
            and self.start_check.detector.change() is Change.NONE
        ):
            self.warning("the optimizer has not moved the parameters: call optimizer.step() before peers.step()")
        self.prepare(None)
        self._advance()

    def end_iteration(self, is_marked: bool) -> None:
        """Count a step of the optimizers, unless a call of `step` will. See `_advance` for `is_marked`."""
        self._uncalled += 1
        if self._uncalled > self.gap:
            self._advance(is_marked=is_marked)

    def prepare(self, optimizer: Any) -> None:
        """Complete pending exchanges and check the parameters, after the backward pass and before the update.

        `optimizer` is the one that is about to step, or None in `Peers.step`.
        """
        self.refuse_while_averaged("optimizer.step")
        self.copies.follow(self.hooks.handles.values())
        if self._advisor is not None:
            self._advisor.end_gradient(next(iter(self.parameters.exchanged.values())))
        self.begin_step()
        if self.start_check.refusal:
            raise ConfigError(self.start_check.refusal)
        self.attendance.note_step()
        if self.iteration is not None:
            self.iteration.stepped = True
        size = id(optimizer), sum(len(group["params"]) for group in getattr(optimizer, "param_groups", ()))
        if size not in self._checked:
            self.parameters.refuse_new()
            self.outsiders.name(optimizer)
            self._checked.add(size)
        if self.parameters.thawed():
            self.monitor.request_review()
            if self.team.ranks.size == 1:
                self._review(stays=True)

    def refuse_while_averaged(self, call: str) -> None:
        if self.is_averaged:
            raise ConfigError(f"{call}() was called inside `with peers.averaged():`. Call it after that block")

    def begin_step(self) -> None:
        self.overlap.finish()
        loaded = self.reloads.take()
        self.meeting.is_stepping = True
        ready = False
        while not ready:  # ranks may die meanwhile
            with self.job.guarded():
                self.job.roll_call()
                own, loaded = loaded, Loaded.NOTHING
                self._restart_after(own)
                self.shadow.adopt()
                self._complete(None)
                ready = self.engine is not None
        self.meeting.is_stepping = False

    def _trained(self) -> dict[str, torch.Tensor]:
        names = {name for handle in self.hooks.handles.values() for name in handle.names}
        return {name: p for name, p in self.parameters.exchanged.items() if name in names or not names}

    def _restart_after(self, loaded: Loaded) -> None:
        """Restart the method from the mean of the loaded weights, if all ranks have loaded some since the last step."""
        if loaded is Loaded.NOTHING or not self.steps or self.start_check.refusal or self.team.ranks.size == 1:
            return
        if loaded is Loaded.OWN_WEIGHTS and max(self.every, self.gap) > 1:  # No neighbor might be seen to go on.
            return
        others = [name for name in self.team.names if name != self.team.own_name]
        if loaded is Loaded.OTHER_WEIGHTS:  # An exchange may end while this rank waits for the answers.
            self.correction.leave_optimizers()
        if self.reloads.agree(loaded, self.steps, others, self.monitor.is_awaited):
            self.correction.leave_optimizers()
            self.settle()
            self.disconnect()
            self.correction.load_state_dict({}, {})
            self.regroup(self.team.ranks, stays=True, counts=True)
        elif loaded is Loaded.OTHER_WEIGHTS:
            self.reloads.warn_of_partial_load(self.steps)

    def skip_to(self, step: int, stop: int) -> int:
        """Return the step that `Peers.range` yields next. It is `step`, because synchronous training never skips steps."""
        return step

    def _advance(self, idle: bool = False, waiting: bool = False, is_marked: bool = False) -> None:
        """Count a step, and exchange with the neighbors if the count is a multiple of `every`.

        Args:
            idle: Whether this rank has computed no gradient for the step.
            waiting: Whether this rank is inside a collective call, which handles the death of ranks itself.
            is_marked: Whether `shadow` has a sample of the present weights, which a delayed exchange does not change.
        """
        engine = self.engine
        if engine is None:
            return
        self.steps += 1
        if self.steps % self.every:
            engine.count_step()
            return
        self.overlap.finish()
        with nullcontext() if waiting else self.job.guarded():
            with engine.outside_step(self.shadow) if idle else nullcontext():
                self._exchange(engine, idle)
            if self._advisor is not None and not idle:
                self._advisor.begin_gradient()
            if not idle and not (is_marked and engine.delay):
                with unguarded():
                    self.shadow.mark()
            if self.monitor.review_is_due:
                self._review(stays=not waiting)

    def _exchange(self, engine: Engine, idle: bool) -> None:
        self.monitor.read(keep=self.team.lag - 1)
        self._advise_on_waiting(engine)
        if self.monitor.has_exploded and isinstance(self.correction.rule_for(self.hooks.current), MeasuredRule):
            self.warn_once(
                f"the weights have grown more than {EXPLODED} times, so {type(self.hooks.current).__name__} may be diverging "
                'under the dual correction. gains="block" turns the correction off for this optimizer'
            )
        lags = idle or self.attendance.active < min(self.attendance.last_gap, SHORT_GAP)
        recent = None
        if engine.delay:  # Otherwise the models had just been mixed.
            recent = self.shadow.before_step
        self.monitor.send(self.steps, lags, recent)
        if len(self.job.members) > 1:
            self.monitor.read(self._make_up_for_skipped_steps)
        if self.relay is not None:
            self.relay.send(f"in step {self.steps}")
        engine.exchange(self.steps, idle)
        if engine.delay:
            return
        if self.options.overlap and not idle and self.team.siblings.size == 1:
            self.overlap.defer(engine.pending())
        else:
            engine.finish()

    def _make_up_for_skipped_steps(self) -> None:
        """Make a step without a gradient for another model, if a neighbor waits for a step of it that this rank has skipped.

        The two ranks would otherwise deadlock. So that only one of them yields, the step is made for the model that was
        joined earlier.
        """
        self.job.poll()
        channel = self.monitor.channel
        for number, other in self.job.members.items():
            for rank in channel.late() if channel and number < self.number else ():
                # its message for this model may just have come
                if other.is_awaited(self.team.names[rank]) and channel.advance() and rank in channel.late():  # type: ignore[union-attr]
                    other.idle_step(waiting=False)

    def _complete(self, until: torch.Tensor | None) -> None:
        if self.engine is not None:
            with self.job.guarded():
                self.engine.finish(until)

    def before_load(self) -> None:
        with self.job.guarded():
            self._finish_outside_step()

    def _finish_outside_step(self) -> None:
        """Complete the exchange in progress, without changing the weights that the training script sees."""
        self.overlap.finish()
        if self.engine is not None and self.engine.pending():
            self.copies.follow(self.hooks.handles.values())
            with self.engine.outside_step(self.shadow):
                self.engine.finish()

    # --- changes of the team and of what is exchanged ---

    def _review(self, stays: bool) -> None:
        """Restart the method if a rank has computed no gradients for many steps, or if the tensors or optimizers have changed.

        All ranks that take part in the exchanges must call it. `stays` tells whether this rank still takes part after a restart.
        """
        self.settle()
        self.monitor.agenda.review = NEVER
        if self.regrouping.is_needed(stays, self.attendance.has_stopped):
            self.regroup(self.team.ranks, stays, counts=stays)

    def regroup(self, group: Ranks, stays: bool, counts: bool) -> None:
        """Select the ranks that take part in the exchanges (the active ranks), and restart the method from the mean model.

        All ranks of `group` must call it, after `settle`.

        Args:
            group: The ranks that were active so far, together with those that will be.
            stays: Whether this rank will be active. If not, its weights are left unchanged.
            counts: Whether this rank's weights contribute to the mean.
        """
        self.copies.follow(self.hooks.handles.values())
        if stays:
            self.shadow.adopt()
            self._complete(None)
        self.steps = max(group.all_gather(self.steps))
        self.disconnect()
        self.regrouping.form(group, stays, counts)
        if stays:
            self.connect()

    # --- as a member of the job ---

    def start(self, stepping: bool) -> None:
        self.started = True
        self.start_check.check_data(stepping, self.steps)
        # `_restart_after` handles later loads.
        weights_changed = self.start_check.check_weights(stepping, self.steps) and not self.steps
        member = self.team.is_member
        someone_returns = any(self.ranks.all_gather(stepping and self.engine is None))
        if weights_changed or someone_returns:
            self.settle()
            members_step = any(self.ranks.all_gather(stepping and member))
            self.regroup(self.ranks, stepping, counts=member and (stepping or not members_step))

    def arrive(self) -> None:
        self.overlap.finish()
        self.copies.follow(self.hooks.handles.values())

    def poll(self, serving: bool) -> None:
        if self.relays_sketches and self.ranks.size > 1:
            self.meeting.answer()
        if self.engine is not None:
            self.engine.poll(self.shadow)
            if serving or self.meeting.is_stepping:
                self.reloads.decline(self.steps, is_in_collective=serving)

    def conclude(self, attended: bool) -> None:
        """Do nothing, because synchronous training needs no update after a collective call."""

    def is_awaited(self, name: int | None = None) -> bool:
        if self.engine is None or name is None:
            return self.engine is not None and self.monitor.is_awaited()
        return name in self.team.names and self.monitor.is_awaited(self.team.names.index(name))

    def idle_step(self, waiting: bool = True, finished: bool = False) -> None:
        self.attendance.idle += waiting
        self.attendance.finished = finished
        if self.attendance.has_stopped:
            self.monitor.request_review()
        self._advance(idle=True, waiting=waiting)

    @property
    def connected(self) -> bool:
        return self.engine is not None

    def depart(self, steps: int) -> None:
        self.attendance.idle += steps - self.steps
        self.attendance.finished = False
        self.steps = steps
        self.started &= self.team.is_complete

    def settle(self) -> None:
        self._finish_outside_step()
        if self.engine is not None:
            self.engine.receive()
            self.monitor.read()
            if self.relay is not None:
                self.relay.receive()
            self.team.drain(f"after step {self.steps}")

    def revoke(self) -> None:
        self.team.revoke()

    def abandon(self) -> None:
        self.team.abandon()
        self.disconnect()
        self.team.keep_survivors()
        self.started = False

    def _report_absences(self) -> None:
        missed = self.sites.missed_steps(self.steps)
        if not missed or self.sites.is_pausing:
            return
        if self.sites.absent():
            missed += ". The model forgets the data of an absent site"
        if self.sites.last_with_all and self.saved_at >= 0:
            missed += f'. The state of step {self.sites.last_with_all[0]}, before the last absence, is in "{self.resumed_from}/{WITH_ALL}"'
        self.warning(missed)

    def close(self) -> None:
        self._report_absences()
        self.closed = True
        del self.job.members[self.number]
        self._unhook()
        self.disconnect()
        self.correction = self.regrouping.correction = Correction()

    def owns(self, parameter: torch.Tensor) -> bool:
        return self.parameters.owns(parameter)

    def _unhook(self) -> None:
        self.hooks.remove()
        self.start_check.detector.remove()
        self.overlap.remove()
        self.reloads.remove()
        self.team.siblings.close()
