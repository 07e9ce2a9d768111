"""This module finds copies of the weights in an optimizer's state, such as master weights or the z of schedule-free methods.

Such an optimizer recomputes the parameters from its copy, which undoes the averaging unless the copy is averaged too.
So a state tensor that is close to its parameter is exchanged like a parameter.
"""

from collections import Counter
from collections.abc import Iterable, Iterator

import torch

from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged, ModelParameters
from decentral.torch.loop.optimizer.optimizers import Handle, is_stock

NEAR = 0.5
"""A tensor in an optimizer's state counts as a copy of the weights if its relative distance from them is below this value."""
LAST_CHECK = 1024
"""An optimizer's state is searched for copies of the weights after its steps 1, 2, 4, … up to this one.

One search would not suffice, because the weights may start at zero.
"""


class WeightCopies:
    """The copies of a model's weights in its optimizers' states, which are exchanged like parameters.

    Attributes:
        holders: The tensors that alias the copies, by the parameter's name and the key in the optimizer's state. An
            optimizer may replace its state tensors, so `follow` refreshes the aliases before they are used.
        found: The keys of the copies that this rank has detected, but that are not exchanged yet.
    """

    def __init__(self, parameters: ModelParameters):
        self._parameters = parameters
        self.holders: dict[tuple[str, str], torch.Tensor] = {}
        self.found: set[tuple[str, str]] = set()

    def _states(self, handles: Iterable[Handle]) -> Iterator[tuple[str, str, torch.Tensor]]:
        """Yield the parameter's name, the key and the tensor for each floating-point optimizer state that has its parameter's shape."""
        for handle in handles:
            states = getattr(handle.optimizer, "state", {})
            for name, p in self._parameters.exchanged.items():
                for key, t in states.get(p, {}).items():
                    if isinstance(t, torch.Tensor) and t.shape == p.shape and t.is_floating_point() and not t.is_sparse:
                        yield name, key, t

    def examine(self, handle: Handle) -> None:
        """Search an optimizer's state for copies of the weights after a step, and add them to `found`.

        For each key of the state, the distance from the weights is measured over all parameters together.
        """
        if handle.steps > LAST_CHECK or handle.steps.bit_count() > 1:
            return
        if is_stock(handle.optimizer):  # None of those computes the parameters from a copy.
            return
        states = list(self._states([handle]))
        distances, norms = Counter[str](), Counter[str]()
        for name, key, t in states:
            for weights, state in zip(tensors.chunks(self._parameters.named[name]), tensors.chunks(t), strict=False):
                distances[key] += (weights.float() - state.to(weights.device, torch.float32)).square().sum().item()
                norms[key] += weights.float().square().sum().item()
        near = {(name, key) for name, key, _ in states if distances[key] < NEAR**2 * norms[key]}
        self.found |= near - self.holders.keys()

    def exchange_only(self, copies: Iterable[tuple[str, str]], handles: Iterable[Handle]) -> None:
        """Select the copies of the weights that are exchanged.

        Each copy is given as a parameter's name and a key of the optimizer's state. A copy that this rank's optimizer
        lacks starts as a clone of its parameter.
        """
        earlier = self.holders
        self.holders = {}
        self.found = set()
        for name, key in sorted(copies):
            known = earlier.get((name, key))
            self.holders[name, key] = (
                tensors.local(self._parameters.named[name]).data.clone() if known is None else known
            )
        self.follow(handles)

    def follow(self, handles: Iterable[Handle]) -> None:
        for name, key, t in self._states(handles) if self.holders else ():
            if (name, key) in self.holders:
                self.holders[name, key].data = tensors.local(t).data

    def exchanged(self) -> dict[str, Exchanged]:
        found = {}
        for (name, key), holder in self.holders.items():
            found[f"{name}/{key}"] = Exchanged(f"{name}/{key}", holder, self._parameters.orders[name])
        return found
