"""What the events of a model's optimizers mean for its training."""

from contextlib import AbstractContextManager
from typing import Any

from decentral.errors import ConfigError
from decentral.torch import views
from decentral.torch.loop.checks.arguments import refuse_line_search
from decentral.torch.loop.checks.sharded_optimizers import FirstSteps
from decentral.torch.loop.choice.method import Choice
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.model.overlap import unguarded
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.dual import Rule
from decentral.torch.loop.optimizer.optimizers import Handle, parameters_of
from decentral.torch.loop.ranks.membership import Phase


class TrainingListener:
    """The `Listener` that corrects each step of an optimizer, and tells the training when an iteration has ended."""

    def __init__(self, training: Training):
        self._training = training
        self._first_steps = FirstSteps(training.job.layout.lanes, training.warning)

    def found(self, handle: Handle) -> None:
        if self._training.job.world.size > 1:
            refuse_line_search(handle.optimizer)
        if self._training.options.has_optimizer:
            self._training.iterations.add(handle)
        elif self._training.gradients_differ and not self._training.steps:
            raise ConfigError(
                f"{type(handle.optimizer).__name__} steps this model, but join was given no optimizer, so each rank would "
                "train alone: call join(model, optimizer)"
            )
        rule = self._training.correction.rule_for(handle.optimizer)
        if self._training.ranks.size > 1 and (message := _expectation(self._training.choice, handle.optimizer, rule)):
            self._training.warn_once(message)

    def foreign_step(self, optimizer: Any) -> None:
        self._training.outsiders.note_step(optimizer, self._training.steps)

    def unscaling(self, optimizer: Any) -> AbstractContextManager[None]:
        self._training.clipping.overflows.show_to_scaler(parameters_of(optimizer))
        return self._training.gradients.averaged(parameters_of(optimizer))

    def before_shift(self) -> None:
        self._training.membership.begin_step()

    def weights(self) -> bytes:
        with unguarded():
            return self._training.monitor.sample().tobytes()

    def before_step(self, handle: Handle) -> None:
        self._training.iterations.before_step(handle)
        self._training.gradients.before_step(parameters_of(handle.optimizer))
        self._training.prepare(handle.optimizer)
        handle.scalars.forget_settings()
        if self._training.job.world.size > 1:
            self._training.learning_rates.before_step(handle)
        self._training.correction.before_step(handle)
        self._first_steps.before_step(handle.optimizer)

    def further_gradient(self, handle: Handle) -> None:
        self._training.gradients.before_step(parameters_of(handle.optimizer))
        self._training.correction.correct_gradients(handle)

    def after_step(self, handle: Handle) -> None:
        self._first_steps.after_step(handle.optimizer)
        self._training.correction.after_step()
        self._training.learning_rates.after_step()
        self._training.copies.follow([handle])
        self._training.shadow.mark()
        if self._training.ranks.size > 1:
            self._training.copies.examine(handle)
        if self._training.regrouping.has_findings():
            self._training.monitor.request_review()
        ended = self._training.iterations.after_step(handle.label, self._training.hooks.handles.values())
        if self._training.iterations.order.leader == handle.label:
            self._training.hooks.current = handle.optimizer
        for _ in range(ended):
            self._training.end_iteration(is_marked=ended == 1)
        self._training.mark_weights()

    def before_state(self) -> None:
        self._training.overlap.finish()

    def before_load(self) -> None:
        if self._training.phase is not Phase.STARTING:  # Otherwise the load is part of a resume.
            self._training.reloads.history.has_loaded_optimizer = True
        self._training.membership.before_load()
        views.forget_all()  # They would keep the optimizer's present state in memory.


def _expectation(choice: Choice, optimizer: Any, rule: Rule | None) -> str:
    """Return a warning if the method cannot give the result of all-reduce with this optimizer, or the empty string.

    `rule` is how the method corrects the optimizer, if it does.
    """
    kind = type(optimizer).__name__
    if not choice.options.has_optimizer:
        return "an optimizer steps this model, but join was not given it, so nothing is exchanged: call join(model, optimizer)"
    if not optimizers.has_hooks(optimizer):
        return f"{kind} has no step hooks of torch.optim.Optimizer: call peers.step() after each optimizer.step()"
    if not choice.is_inside:
        return ""
    if rule is None and optimizers.finds_own_step_size(optimizer):
        return (
            f"{kind} finds its own step size, and is not corrected here: expect a higher loss than with DDP where the "
            "ranks' data differ. join(model, optimizer) without further arguments corrects it"
        )
    if rule is None:
        return (
            f"with {kind} the parameters are averaged with the neighbors but not corrected: expect a higher loss than with "
            "DDP, above all where the ranks' data differ. A new training with join(model, optimizer, parts=1) corrects "
            "any optimizer"
        )
    if rule.caveat:
        return f"{kind} {rule.caveat}"
    return ""
