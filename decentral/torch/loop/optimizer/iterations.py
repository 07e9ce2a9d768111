"""This module decides which optimizer step ends an iteration of the training loop, if a model has several optimizers.

One optimizer is the *leader*, and each of its steps counts as an iteration. Initially it is the one passed to `join`.
Another becomes the leader if it shares parameters with the leader, or steps twice without a step of the leader.

The exchange with other ranks must follow the last optimizer of an iteration. Otherwise that optimizer would apply
gradients that were computed before the weights were averaged, which can diverge. So the order of the optimizers is
inferred from their steps.
"""

import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from decentral.torch.loop.optimizer.optimizer_hooks import JOINED
from decentral.torch.loop.optimizer.optimizers import Handle


@dataclass
class Order:
    """The inferred order in which a model's optimizers step. It is saved in checkpoints.

    Optimizers are identified by their labels. The `leader` is the one whose steps are counted as iterations.

    Attributes:
        parameters: The names of each optimizer's parameters.
        last: The optimizer whose step ends an iteration, or "" if the leader's step does.
        unfinished: The number of the leader's steps that no step of `last` has followed yet.
        stepped: The optimizers that have stepped since the last iteration ended.
        followers: The optimizers that have stepped since the leader last did.
        begun: Whether the first iteration has ended.
    """

    parameters: dict[str, list[str]] = field(default_factory=dict)
    leader: str = JOINED
    last: str = ""
    unfinished: int = 0
    stepped: list[str] = field(default_factory=list)
    followers: list[str] = field(default_factory=list)
    begun: bool = False


class Iterations:
    """A counter that infers the iterations of the training loop from the steps of a model's optimizers."""

    def __init__(self) -> None:
        self.order = Order()
        self._gradients: dict[str, tuple[weakref.ref[torch.Tensor], int]] = {}

    def load(self, order: Order) -> None:
        order.parameters = self.order.parameters | order.parameters
        self.order = order
        self._gradients = {}

    def add(self, handle: Handle) -> None:
        """Register an optimizer.

        If it first steps after an iteration has ended, it is assumed to end the iterations from now on, unless it
        shares parameters with the optimizer that counts them.
        """
        order = self.order
        is_new = handle.label not in order.parameters
        order.parameters[handle.label] = handle.names
        if is_new and order.begun and not self._shares_with_leader(handle.label):
            order.last = handle.label

    def _shares_with_leader(self, label: str) -> bool:
        return not set(self.order.parameters[label]).isdisjoint(self.order.parameters[self.order.leader])

    def before_step(self, handle: Handle) -> None:
        """Make this optimizer the last of an iteration if its gradient already existed when the previous iteration ended.

        Such a gradient shows that the iteration was ended too early.
        """
        if handle.label in self._gradients:
            reference, version = self._gradients.pop(handle.label)
            gradient = _first_gradient(handle)
            if gradient is not None and gradient._version == version and gradient is reference():
                self.order.last = handle.label

    def after_step(self, label: str, handles: Iterable[Handle]) -> int:
        """Record a step of the optimizer `label`, and return the number of training iterations that it completes."""
        order = self.order
        if label in order.stepped:  # the optimizer that was awaited has not stepped
            order.last = ""
        if label == order.leader or label in order.followers or self._shares_with_leader(label):
            order.leader = label
            order.followers = []
            order.unfinished += 1
        else:
            order.followers.append(label)
        if label not in order.stepped:
            order.stepped.append(label)
        if label != (order.last or label) or not (order.unfinished or label == order.last):
            return 0
        ended, order.unfinished = order.unfinished, 0
        order.stepped = []
        if ended:
            order.begun = True
            self._note_gradients(handle for handle in handles if handle.label != label)
        return ended

    def _note_gradients(self, handles: Iterable[Handle]) -> None:
        self._gradients = {}
        for handle in handles:
            if (gradient := _first_gradient(handle)) is not None:
                self._gradients[handle.label] = weakref.ref(gradient), gradient._version


def _first_gradient(handle: Handle) -> torch.Tensor | None:
    groups = getattr(handle.optimizer, "param_groups", ())
    return next((p.grad for group in groups for p in group["params"] if p.grad is not None), None)
