"""Relates the calls of clipping to each other: within a step, and between the steps and the ranks."""

import math
import weakref
from collections.abc import Iterable
from dataclasses import dataclass, field

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.torch import tensors

SAMPLED = 64
"""So many entries of a gradient are compared, because a write through `.data` does not change its version."""
MANY_PASSES = 4
"""After the first step, fewer clipped backward passes than this are taken for skipped steps."""
PER_SAMPLE = (
    "the script clips after several backward passes of one step. Under join, that clips by the norm of the ranks' mean "
    "gradient, and does not bound a sample's own. To clip a sample, as in DP-SGD, multiply its gradients by "
    "limit / torch.nn.utils.get_total_norm(gradients).clamp(min=limit). Otherwise clip once, just before optimizer.step(). "
    "To skip the first step after clipping, call peers.clip_grad_norm_"
)


@dataclass
class Selections:
    """The lists of parameters that the script clips. A list's position names its sketches on all ranks.

    A script may leave out the parameters without a gradient, which differ between the ranks and the steps. So a list is
    recognized by any of its parameters, or else by the order of the calls. It is saved in checkpoints.

    Attributes:
        members: For each list, the numbers of the parameters that it has had.
    """

    members: list[set[int]] = field(default_factory=list)

    def find(
        self, listed: set[int], taken: list[int], have_gradients: Iterable[int], of_one_optimizer: Iterable[int]
    ) -> int:
        """Return the position of a list. `taken` are those of the step's earlier calls."""
        free = [k for k in range(len(self.members)) if k not in taken]
        found = [k for k in free if not listed.isdisjoint(self.members[k])]
        if not found:
            with_gradients, optimized = set(have_gradients), set(of_one_optimizer)

            def may_be_filtered(members: set[int]) -> bool:
                belong_together = not listed or not members or listed | members <= optimized
                return belong_together and members.isdisjoint(with_gradients)

            found = [k for k in free if k > max(taken, default=-1) and may_be_filtered(self.members[k])]
        if not found:
            found = [len(self.members)]
            self.members.append(set())
        self.members[found[0]] |= listed
        return found[0]


class Mark:
    """Identifies the gradient that a parameter has now."""

    __slots__ = ("_gradient", "_version", "parameter")

    def __init__(self, parameter: Tensor):
        self.parameter = parameter
        gradient = parameter.grad
        self._gradient = None if gradient is None else weakref.ref(gradient)
        self._version = None if gradient is None else gradient._version

    def is_discarded(self) -> bool:
        return self._gradient is not None and (
            self.parameter.grad is None or self._gradient() is not self.parameter.grad
        )

    def is_changed(self) -> bool:
        gradient = self.parameter.grad
        return self.is_discarded() or self._version != (None if gradient is None else gradient._version)


@dataclass
class Clipped:
    """The ids of a call's parameters, and the `norm` and the `returned` norm of an `Estimate` after that call."""

    ids: set[int]
    norm: float
    returned: float


class StepCalls:
    """The calls since the last step of an optimizer.

    Attributes:
        selections: The positions in `Selections` of the calls that have sent a sketch of the present gradients.
        has_discarded: Whether the script has clipped finite gradients, and computed others in their place.
        has_own_norm: Whether the script has called `get_total_norm`.
    """

    def __init__(self) -> None:
        self.selections: list[int] = []
        self.has_discarded = False
        self.has_own_norm = False
        self._marks: dict[int, Mark] = {}
        self._sample: tuple[Tensor, Tensor] | None = None  # a parameter, and some entries of its gradient
        self._known: list[Clipped] = []
        self._passes = 0  # the backward passes whose finite gradients were clipped
        self._is_pass_counted = False

    def follow(self, parameters: list[Tensor]) -> bool:
        """Forget what no longer holds, and return whether the gradients have changed since an earlier call."""
        changed = self._changed()
        if not changed:
            return False
        was_finite = all(math.isfinite(known.returned) for known in self._known)
        self._known = [known for known in self._known if known.ids.isdisjoint(changed)]
        is_own_changed = any(id(p) in changed for p in parameters)
        if is_own_changed:
            self._is_pass_counted = False
        if was_finite and not any(self._marks[key].is_discarded() for key in changed):
            return is_own_changed
        self.has_discarded |= is_own_changed and self._passes > 0
        self.selections = []
        self._marks = {}
        self._sample = None
        self._known = []
        return True

    def _changed(self) -> set[int]:
        changed = {key for key, mark in self._marks.items() if mark.is_changed()}
        if self._sample is not None:
            parameter, entries = self._sample
            if id(parameter) not in changed and not torch.equal(entries, _entries(parameter)):
                changed.add(id(parameter))
        return changed

    @property
    def is_empty(self) -> bool:
        return not (self._marks or self._passes or self.selections)

    def has_seen(self, parameters: list[Tensor]) -> bool:
        return not self._marks.keys().isdisjoint(map(id, parameters))

    def known(self, parameters: list[Tensor]) -> Clipped | None:
        """Return the norm of these gradients, if they are those of one or several earlier calls."""
        ids = set(map(id, parameters))
        touched = [known for known in self._known if not known.ids.isdisjoint(ids)]
        if not touched:
            return None
        covered = set().union(*(known.ids for known in touched))
        if any(p.grad is not None and id(p) not in covered for p in parameters):
            return None
        if any(self._marks[key].parameter.grad is not None for key in covered - ids):
            return None
        if all(known in touched or not known.ids for known in self._known):
            touched = self._known  # An empty list may have gradients on other ranks.
        norm = math.hypot(*(known.norm for known in touched))
        return Clipped(ids, norm, math.hypot(*(known.returned for known in touched)))

    def record(self, parameters: list[Tensor], norm: float, returned: float, max_norm: float) -> None:
        """Note the norms that a call has found, which are those before clipping."""
        ids = set(map(id, parameters))
        if math.isfinite(returned):
            returned = min(returned, max_norm)
            if max_norm < math.inf and not self._is_pass_counted:
                self._is_pass_counted = True
                self._passes += 1
        self._known = [known for known in self._known if known.ids.isdisjoint(ids)]
        self._known.append(Clipped(ids, min(norm, max_norm), returned))

    def mark(self, parameters: list[Tensor]) -> None:
        """Note the gradients of a call, after it has clipped them."""
        self._marks.update(zip(map(id, parameters), map(Mark, parameters), strict=True))
        last_dense = next((p for p in reversed(parameters) if p.grad is not None and not p.grad.is_sparse), None)
        if last_dense is not None:
            self._sample = last_dense, _entries(last_dense)

    def refuse_sum_of_clipped(self, is_first_step: bool) -> None:
        """Raise ConfigError if the optimizer is about to use other gradients than the last of several clipped ones."""
        if self._passes >= (2 if is_first_step else MANY_PASSES) and self._changed():
            raise ConfigError(PER_SAMPLE)


def _entries(parameter: Tensor) -> Tensor:
    assert parameter.grad is not None
    return tensors.real(parameter.grad).reshape(-1)[:SAMPLED].nan_to_num()
