"""This module detects ranks that train on the same batches, by comparing their first step.

All ranks begin with the same weights, so equal gradients indicate equal data. If dropout with different seeds makes the
gradients differ, the inputs of the model are compared instead.
"""

from collections import defaultdict
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors


@dataclass(frozen=True)
class _Step:
    """Hashes of the gradients, inputs and random state of a rank's first step.

    An all-zero gradient hashes to 0.
    """

    gradient: int
    inputs: tuple[int, ...]
    has_drawn: bool
    random_state: int

    def is_twin_of(self, other: _Step) -> bool:
        """Return whether two first steps with the same inputs appear to have used the same batch.

        They do if their gradients are equal and nonzero, or if different random numbers can explain why the gradients
        differ.
        """
        if self.gradient == other.gradient:
            return self.gradient != 0
        return bool(self.inputs) and self.has_drawn and other.has_drawn and self.random_state != other.random_state


class FirstBatch:
    """Hashes of a model's inputs before its first step, which are used to detect ranks with identical data.

    Attributes:
        is_pending: Whether this rank's first batch has yet to be compared with those of the other ranks.
    """

    def __init__(self, model: torch.nn.Module, ranks: int):
        self.is_pending = ranks > 1
        self._model = model
        self._inputs: list[int] = []
        self._random_before: int | None = None
        self._model_was_called = False

    def note(self, module: torch.nn.Module, inputs: Any) -> None:
        """Record a hash of the inputs of a forward pass in training mode.

        Calls of submodules count only until the model itself is called.
        """
        if not (self.is_pending and module.training and torch.is_grad_enabled()):
            return
        self._model_was_called |= module is self._model
        if self._model_was_called and module is not self._model:
            return
        data = [t for t in tree_leaves(inputs) if _is_data(t)]
        if data:
            self._inputs.append(tensors.fingerprint(data))
        if self._random_before is None:
            self._random_before = _random_state()

    def twins(self, ranks: Ranks, stepping: bool) -> list[int]:
        """Return two ranks whose first batches were the same, or an empty list if there are none. This call is COLLECTIVE.

        `stepping` tells whether this rank is about to make an optimizer step. Its gradients are compared only in that case.
        """
        counts = stepping and self.is_pending
        self.is_pending = False
        random = _random_state()
        gradients = [p.grad for p in self._model.parameters() if p.grad is not None] if counts else []
        has_drawn = counts and self._random_before not in (None, random)
        own = _Step(tensors.fingerprint(gradients, devices=False), tuple(self._inputs), has_drawn, random)
        by_inputs: dict[tuple[int, ...], list[tuple[int, _Step]]] = defaultdict(list)
        for rank, step in enumerate(ranks.all_gather(own)):
            for other_rank, other in by_inputs[step.inputs]:
                if step.is_twin_of(other):
                    return [other_rank, rank]
            by_inputs[step.inputs].append((rank, step))
        return []


def _is_data(t: Any) -> bool:
    """Return whether `t` looks like input data, that is, a plain tensor that has values and does not require a gradient."""
    if type(t) is not torch.Tensor or t.requires_grad or t.is_nested or t.is_meta or t.is_quantized:
        return False
    return not torch._C._functorch.is_functorch_wrapped_tensor(t)


def _random_state() -> int:
    states = [torch.get_rng_state()]
    if torch.cuda.is_initialized():
        states.append(torch.cuda.get_rng_state())
    return tensors.fingerprint(states)
