"""The training of one model on this rank: the objects that it consists of, and the order of a step."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

from decentral import logs
from decentral.algorithms.parts import parts_of
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors, views
from decentral.torch.loop.checks import arguments as checks
from decentral.torch.loop.checks.first_step import StartCheck
from decentral.torch.loop.choice.method import Choice
from decentral.torch.loop.core.clipping import Clipping
from decentral.torch.loop.core.closing import Ending, warnings_of
from decentral.torch.loop.core.monitor import Monitor
from decentral.torch.loop.core.regrouping import Regrouping
from decentral.torch.loop.core.reloads import Reloads
from decentral.torch.loop.core.saves import Saves
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.model.load_detection import Change
from decentral.torch.loop.model.overlap import Overlap
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.host_gradients import HostGradients
from decentral.torch.loop.optimizer.iterations import Iterations
from decentral.torch.loop.optimizer.learning_rates import LearningRates
from decentral.torch.loop.optimizer.optimizer_hooks import Listener, OptimizerHooks
from decentral.torch.loop.optimizer.weight_copies import WeightCopies
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.membership import Membership, Phase
from decentral.torch.loop.ranks.siblings import Siblings
from decentral.torch.loop.ranks.team import Team
from decentral.transport.watchdog import watch

log = logs.Logger(__name__, stderr=True)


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

    Its `TrainingListener` reports the steps of the optimizers, and its `Membership` turns them into exchanges.

    Attributes:
        engine: The object that performs the exchanges, or None unless this rank is `connected`.
        gap: The number of iterations between two calls of `Peers.step`, or 0 if the script makes none. The exchange is
            left to that call, unless more iterations than this pass without it.
        allows_uneven: Whether the other ranks may train on without this one, if it waits for long.
        is_averaged: Whether the script is inside `Peers.averaged`.
        iteration: The current iteration of `Peers.range`, or None if the script has not used it.
        release_mean: A function that ends `Peers.averaged`, if a framework has entered it on the script's behalf.
        on_close: The functions that `close` calls.
    """

    engine: Engine | None = None
    allows_uneven = False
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
        membership_of: Callable[[Training], Membership],
        listener_of: Callable[[Training], Listener],
        overwrite_with_mean: Callable[[Training, bool, bool], None],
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
        self.steps = 0
        self.gap = 0
        self.iteration: Iteration | None = None
        self.phase = Phase.STARTING
        self.is_averaged = False
        self.release_mean: Callable[[], None] = lambda: None
        self.saves = Saves()
        self.on_close: list[Callable[[], object]] = []
        self.survives = experiment.transport.on_loss == "continue"
        self.membership = membership_of(self)
        self.team: Team = self.membership.team
        self.team.model_size = sum(tensors.real(p).numel() for p in parameters.named.values())
        if job.world.size > 1:
            watch.limit = experiment.transport.timeout
        self.team.siblings = Siblings(job.siblings, next(iter(parameters.exchanged.values())).device)
        self.gradients = HostGradients(Siblings())
        if options.averages_gradients:
            self.gradients = HostGradients(self.team.siblings)
        self.clipping = Clipping(job, self.team, number, parameters, choice.hides_parts)
        self.correction = Correction()
        self.learning_rates = LearningRates(job.siblings, self.warn_once)
        self.copies = WeightCopies(self.parameters)
        self.iterations = Iterations()
        self.outsiders = checks.Outsiders(job, self.warning)
        self.overlap = Overlap(self.model, self.finish_exchange, self._mark_one)
        self.ending = Ending(job, parameters, self._note_export)
        self._overwrite_with_mean = overwrite_with_mean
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
        self.membership.after_join()
        self.mark_weights()
        job.members[number] = self

    @property
    def connected(self) -> bool:
        """Return whether this rank exchanges. It does not while it rests, and from the death of a rank until the restart."""
        return self.engine is not None

    @property
    def closed(self) -> bool:
        return self.phase is Phase.CLOSED

    @property
    def gradients_differ(self) -> bool:
        """Return whether another rank has another gradient of the same parameters after the backward pass."""
        return self.ranks.size > 1 or self.options.averages_gradients

    @property
    def counts(self) -> bool:
        """Return whether this rank's weights belong in the mean model, once all ranks are in a collective call."""
        return self.team.is_member and not self.membership.attendance.is_stale(self.steps)

    @property
    def _steps_with_idle(self) -> int:
        return self.steps + self.membership.uncounted_steps

    @property
    def has_stopped(self) -> bool:
        """Return whether this rank has waited too long for the others, who must then leave it out or refuse it."""
        attendance = self.membership.attendance
        if self.allows_uneven:
            return attendance.has_stopped
        return attendance.is_forgotten(self._steps_with_idle)

    # --- messages ---

    def describe_stop(self) -> str:
        """Say that this rank `has_stopped`, and what the user can do."""
        attendance = self.membership.attendance
        own_steps = attendance.recent_steps(self._steps_with_idle)
        return (
            f"rank {self.job.world.rank} has waited in a collective call for {attendance.idle} steps of the others, after "
            f"{own_steps} of its own, so the model would forget its data. Give all ranks the same "
            "number of steps, by repeating the shorter loaders, and make calls such as peers.average() on all ranks. "
            "To accept that loss, call join(..., allow_uneven=True)"
        )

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
        if self.engine.delay and self.team.ranks.size > 1:
            self.shadow.watch_backward()
        self.clipping.connect()
        self.learning_rates.restart()
        for handle in self.hooks.handles.values():
            self.correction.adopt(handle)

    def disconnect(self) -> None:
        """Close the engine that performs the exchanges, and its communication channels. All active ranks must call it."""
        if self.engine is not None:
            self.engine.close()
            self.engine = None
            self.clipping.disconnect()
            self.shadow.remove()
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
        iterations = self._uncalled
        self._uncalled = 0
        hook_has_exchanged = iterations > self.gap
        if hook_has_exchanged:
            was_called_in_every_step = self.gap <= 1
            if iterations > 1 and was_called_in_every_step:
                self.info(
                    f"peers.step() is called after {iterations} steps of the optimizer, and decides when to exchange from now on"
                )
            self.gap = iterations
            return
        is_first = self.phase is Phase.STARTING and not self.steps
        if self.options.hooked and is_first and self.start_check.detector.change() is Change.NONE:
            self.warning("the optimizer has not moved the parameters: call optimizer.step() before peers.step()")
        self.prepare(None)
        self.membership.end_step()
        self.mark_weights()

    def end_iteration(self, is_marked: bool) -> None:
        """Count a step of the optimizers, unless a call of `step` will. `is_marked` is that of `Membership.end_step`."""
        self._uncalled += 1
        if self._uncalled > self.gap:
            self.membership.end_step(is_marked)

    def prepare(self, optimizer: Any) -> None:
        """Complete pending exchanges and check the parameters, after the backward pass and before the update.

        `optimizer` is the one that is about to step, or None in `Peers.step`.
        """
        self.refuse_while_averaged("optimizer.step")
        self.clipping.before_step(self.steps)
        if optimizer is not None or not self.options.has_optimizer:
            self.ending.edits.before_step(self.steps)
        self.copies.follow(self.hooks.handles.values())
        self.membership.end_gradient()
        self.membership.begin_step()
        if self.start_check.refusal:
            raise ConfigError(self.start_check.refusal)
        self.membership.attendance.note_step(self._steps_with_idle)
        if self.iteration is not None:
            self.iteration.stepped = True
        size = id(optimizer), sum(len(group["params"]) for group in getattr(optimizer, "param_groups", ()))
        if size not in self._checked:
            self.parameters.refuse_new()
            self.outsiders.refuse(optimizer)
            self._checked.add(size)
        if self.parameters.thawed():
            self.monitor.request_review()
            if self.team.ranks.size == 1:
                self.membership.review(stays=True)

    def mark_weights(self) -> None:
        """Note that the present weights are the result of the training, and not of the script's edits."""
        if self.job.world.size > 1:
            self.ending.edits.mark()

    def _mark_one(self, parameter: torch.Tensor) -> None:
        self.shadow.mark(parameter)
        self.ending.edits.mark_one(parameter)

    def _note_export(self) -> None:
        if not self.is_averaged and not self.job.current_call:
            self.ending.note_export(self.steps)

    def refuse_while_averaged(self, call: str) -> None:
        if self.is_averaged:
            self.release_mean()
        if self.is_averaged:
            raise ConfigError(f"{call}() was called inside `with peers.averaged():`. Call it after that block")

    def _trained(self) -> dict[str, torch.Tensor]:
        names = {name for handle in self.hooks.handles.values() for name in handle.names}
        return {name: p for name, p in self.parameters.exchanged.items() if name in names or not names}

    def finish_exchange(self, until: torch.Tensor | None = None) -> None:
        """Apply the exchanges that are due, or as much of them as the parameter `until` needs."""
        if self.engine is not None:
            with self.job.guarded():
                self.engine.finish(until)

    def finish_outside_step(self) -> None:
        """Complete the exchange in progress, without changing the weights that the training script sees."""
        self.overlap.finish()
        if self.engine is not None and self.engine.pending():
            self.copies.follow(self.hooks.handles.values())
            with self.engine.outside_step(self.shadow):
                self.engine.finish()

    # --- changes of the team and of what is exchanged ---

    def regroup(self, group: Ranks, stays: bool, counts: bool) -> None:
        """Select the ranks that take part in the exchanges (the active ranks), and restart the method from the mean model.

        All ranks of `group` must call it, after `Membership.settle`.

        Args:
            group: The ranks that were active so far, together with those that will be.
            stays: Whether this rank will be active. If not, its weights are left unchanged.
            counts: Whether this rank's weights contribute to the mean.
        """
        self.copies.follow(self.hooks.handles.values())
        if stays:
            self.shadow.adopt()
            self.finish_exchange()
        self.steps = max(group.all_gather(self.steps))
        self.membership.uncounted_steps = 0
        self.disconnect()
        self.regrouping.form(group, stays, counts)
        if stays:
            self.connect()
            self.mark_weights()

    # --- as a member of the job ---

    def start(self, stepping: bool) -> None:
        self.phase = Phase.TRAINING
        self.start_check.check_data(stepping, self.steps)
        # The membership handles later loads.
        weights_changed = self.start_check.check_weights(stepping, self.steps) and not self.steps
        was_active = self.team.is_member
        someone_returns = any(self.ranks.all_gather(stepping and not self.connected))
        if not weights_changed and not someone_returns:
            return
        self.membership.settle()
        # The mean is that of the active ranks that go on. If none does, it is that of the ranks that trained last.
        counts = was_active
        if any(self.ranks.all_gather(stepping and was_active)):
            counts = was_active and stepping
        self.regroup(self.ranks, stays=stepping, counts=counts)

    def arrive(self) -> None:
        self.clipping.settle()
        self.overlap.finish()
        self.copies.follow(self.hooks.handles.values())

    def before_close(self) -> None:
        self.overlap.finish()
        self.ending.begin(self.steps, self.reloads.before is not None)

    def finish(self, wants_mean: bool) -> None:
        reports = self.ending.gather(self.counts)
        keepers = self.ending.keepers(reports)
        for warning in warnings_of(reports, keepers, wants_mean):
            self.warning(warning)
        if wants_mean:
            keeps = self.job.world.rank in keepers
            another_counts = any(report.counts for rank, report in enumerate(reports) if rank not in keepers)
            self._overwrite_with_mean(self, self.counts and not (keeps and another_counts), keeps)

    def close(self) -> None:
        self.membership.close()
        if absences := self.saves.absences(self.steps):
            self.warning(absences)
        self.phase = Phase.CLOSED
        del self.job.members[self.number]
        self._unhook()
        for undo in self.on_close:
            undo()
        self.disconnect()
        self.correction = self.regrouping.correction = Correction()

    def owns(self, parameter: torch.Tensor) -> bool:
        return self.parameters.owns(parameter)

    def _unhook(self) -> None:
        self.hooks.remove()
        self.start_check.detector.remove()
        self.overlap.remove()
        self.reloads.remove()
        self.ending.remove()
        self.team.siblings.close()
        views.forget_all()
