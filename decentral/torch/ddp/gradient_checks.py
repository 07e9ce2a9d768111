"""The warnings of `compress` about scripts that are exact under DDP, and that quantization harms."""

from __future__ import annotations

import warnings
from collections import Counter
from typing import Any

from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from decentral.errors import RunWarning, listed

FIRST_CHECKS = 2
CHECK_EVERY = 31
"""Reading a gradient makes the host wait for a GPU, so later checks are rare. A prime meets all phases of a script's cycle."""
FEWEST_ZEROS = 8
"""Fewer zeros in a matrix can be chance."""

ACCUMULATED = (
    "compress quantizes the gradients of {names} again, because they were not zeroed after the last backward pass, and "
    "the error grows with each pass. To accumulate, run all passes but the last inside `with model.no_sync():`. "
    "Otherwise call model.zero_grad() before each pass"
)
MASKED = (
    "compress cannot keep single zeros in the gradients of {names}, so weights that a mask prunes or freezes will move. "
    "Leave these parameters uncompressed with compress(model, exclude=[...]), or apply the mask after backward()"
)


class GradientChecks:
    """Inspects this rank's gradients, and issues each warning once. `names` has the parameters' names by their ids."""

    def __init__(self, names: dict[int, str]):
        self._names = names
        self._occasions: Counter[tuple[Any, ...]] = Counter()
        self._watched: dict[int, Any] = {}
        self._found: dict[str, list[str]] = {ACCUMULATED: [], MASKED: []}

    def inspect(self, parameter: Tensor, matrix: Tensor) -> None:
        """Check a parameter whose gradient `matrix` is about to be quantized."""
        hooks = len(parameter._backward_hooks or ()) + len(parameter._post_accumulate_grad_hooks or ())
        if self._is_due(MASKED, id(parameter), hooks) and _is_masked(parameter, matrix, hooks > 0):
            self._note(MASKED, parameter)
        if parameter.requires_grad and id(parameter) not in self._watched:
            accumulator = get_gradient_edge(parameter).node
            self._watched[id(parameter)] = accumulator.register_prehook(lambda _: self._check_zeroed(parameter))

    def _check_zeroed(self, parameter: Tensor) -> None:
        """Check a parameter just before it gets its first gradient after an average."""
        self._watched.pop(id(parameter)).remove()
        if parameter.grad is not None and self._is_due(ACCUMULATED, id(parameter)) and parameter.grad.any():
            self._note(ACCUMULATED, parameter)

    def warn(self) -> None:
        """Issue the warnings about a finished backward pass."""
        for message, names in list(self._found.items()):
            if names:
                del self._found[message]
                warnings.warn(message.format(names=listed(sorted(set(names)), 5)), RunWarning, stacklevel=2)

    def _is_due(self, message: str, *subject: int) -> bool:
        self._occasions[message, subject] += 1
        count = self._occasions[message, subject]
        return message in self._found and (count <= FIRST_CHECKS or count % CHECK_EVERY == 0)

    def _note(self, message: str, parameter: Tensor) -> None:
        name = self._names.get(id(parameter))
        self._found[message].append(f'"{name}"' if name else f"a parameter of shape {tuple(parameter.shape)}")


def _is_masked(parameter: Tensor, matrix: Tensor, has_hook: bool) -> bool:
    """Return whether a gradient has zeros outside whole rows and columns, which the script seems to intend.

    ReLU makes such zeros too. So they count only if a hook can have made them, or if they cover all weights that are zero.
    """
    nonzero = matrix.bool()
    intended = ~nonzero
    if not has_hook:
        memory_order = sorted(range(parameter.ndim), key=parameter.stride, reverse=True)
        intended = ~parameter.detach().permute(memory_order).reshape(matrix.shape).bool()
        if (intended & nonzero).any():
            return False
    lost = intended & nonzero.any(dim=0) & nonzero.any(dim=1, keepdim=True)
    return bool(lost.count_nonzero() >= FEWEST_ZEROS)
