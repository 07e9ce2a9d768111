"""This module gives the dual correction access to the state and hyperparameters of PyTorch's optimizers.

The optimizer's momentum buffer holds m + λ, the first moment plus the dual variable. Its unmodified step then computes
equation (3) of `algorithms/primal_dual.py`.
"""

import math
import weakref
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch

from decentral.torch import tensors

Group = dict[str, Any]


def unwrapped(optimizer: Any) -> Any:
    """Return the optimizer inside the wrappers of Accelerate and Lightning, and inside a bare one."""
    while isinstance(inner := getattr(optimizer, "optimizer", None), torch.optim.Optimizer) and inner is not optimizer:
        optimizer = inner
    if is_bare_wrapper(optimizer):
        for inner in vars(optimizer).values():
            if has_hooks(inner) and optimized(inner) == optimized(optimizer):
                return unwrapped(inner)
    return optimizer


def is_bare_wrapper(optimizer: Any) -> bool:
    """Return whether it has skipped `Optimizer.__init__` but has tables of step hooks, like timm's Lookahead."""
    return has_hooks(optimizer) and not hasattr(optimizer, "_optimizer_state_dict_pre_hooks")


def is_stock(optimizer: Any) -> bool:
    return type(optimizer).__module__.startswith("torch.optim")


def has_hooks(optimizer: Any) -> bool:
    """Return whether `optimizer.step()` calls PyTorch's step hooks."""
    return isinstance(optimizer, torch.optim.Optimizer) and hasattr(optimizer, "_optimizer_step_pre_hooks")


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def optimized(optimizer: Any) -> set[int]:
    """Return the ids of an optimizer's parameters."""
    return set(map(id, parameters_of(optimizer)))


def finds_own_step_size(optimizer: Any) -> bool:
    """Return whether it estimates its step size "d" from the distance travelled, as Prodigy and D-Adaptation do."""
    return "d" in optimizer.param_groups[0] and not isinstance(
        optimizer, torch.optim.Adafactor
    )  # Its "d" is a threshold.


def is_adam(optimizer: Any) -> bool:
    return isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW | torch.optim.NAdam | torch.optim.RAdam)


class Scalars:
    """A cache of the step counts and hyperparameters of an optimizer, which may be tensors on a GPU.

    Reading such a tensor waits for the GPU. So all are read with one copy, and are remembered until one of them changes.
    """

    def __init__(self, optimizer: Any):
        self._optimizer = weakref.ref(optimizer)
        self._known: dict[int, _Reading] = {}

    def read(self, value: float | torch.Tensor) -> float:
        """Return `float(value)` for one of the optimizer's scalars."""
        if not isinstance(value, torch.Tensor):
            return float(value)
        known = self._known.get(id(value))
        if known is None or not (value.is_inference() or known.version == value._version):
            self._read_all()
        return self._known[id(value)].number

    def forget(self) -> None:
        """Clear the cache after a step, because a compiled one does not update autograd's version counters."""
        self._known = {}

    def forget_settings(self) -> None:
        """Keep only the step counts. A script may write the others through `.data`, which no version counter shows."""
        for value in _settings_of(self._optimizer()):
            self._known.pop(id(value), None)

    def _read_all(self) -> None:
        optimizer: Any = self._optimizer()
        counts = [state.get("step") for state in optimizer.state.values() if isinstance(state, dict)]
        by_device = defaultdict(list)
        for value in *_settings_of(optimizer), *counts:
            if isinstance(value, torch.Tensor):
                by_device[value.device].append(value)
        self._known = {}
        for scalars in by_device.values():
            numbers = torch.cat([t.reshape(1) for t in scalars]).tolist()
            for t, number in zip(scalars, numbers, strict=True):
                self._known[id(t)] = _Reading(t, _version(t), float(number))


@dataclass
class _Reading:
    tensor: torch.Tensor  # The reference keeps its id from being reused.
    version: int
    number: float


def _version(t: torch.Tensor) -> int:
    return 0 if t.is_inference() else t._version


def _settings_of(optimizer: Any) -> Iterator[Any]:
    yield getattr(optimizer, "found_inf", None)
    for group in optimizer.param_groups:
        yield from (group.get(key) for key in ("lr", "weight_decay", "momentum"))
        yield from group.get("betas", ())


def unscale(optimizer: Any, scalars: Scalars) -> bool:
    """Unscale the gradients that a GradScaler leaves to a fused optimizer.

    It returns False if the optimizer will skip this step.
    """
    if (overflow := getattr(optimizer, "found_inf", None)) is not None and scalars.read(overflow):
        return False
    if (scale := getattr(optimizer, "grad_scale", None)) is not None:
        by_device = defaultdict(list)
        for p in parameters_of(optimizer):
            if p.grad is not None:
                by_device[p.device].append(tensors.local(p.grad))
        for device, gradients in by_device.items():
            torch._foreach_div_(gradients, scale.to(device).reshape(()))
        optimizer.grad_scale = None
    return True


def coupled_decay(optimizer: Any, group: Group, scalars: Scalars) -> float:
    """Return the weight decay that Adam adds to the gradient."""
    if group.get("decoupled_weight_decay", isinstance(optimizer, torch.optim.AdamW)):
        return 0.0
    return scalars.read(group["weight_decay"])


@dataclass
class Moments:
    """An optimizer's state for one parameter after a step, in the symbols of `algorithms/primal_dual.py`.

    Attributes:
        first: The momentum buffer.
        carry: The factor by which a change of the dual variable is added to `first`.
        second: Adam's second moment, or None for other optimizers.
        scale: For Adam, √v̂ is `scale` times the root of `second`. For SGD, the preconditioner P is `scale`.
    """

    first: torch.Tensor | None = None
    carry: float = 0.0
    second: torch.Tensor | None = None
    scale: float = 0.0


def moments(optimizer: Any, group: Group, p: torch.Tensor, scalars: Scalars) -> Moments:
    """Return the moments of Adam or SGD."""
    state = optimizer.state.get(p) or {}
    if not is_adam(optimizer):
        momentum = scalars.read(group["momentum"])
        scale = (1 - momentum) / (1 - group["dampening"]) if momentum and group["dampening"] < 1 else 1.0
        return Moments(state.get("momentum_buffer"), 1 / scale if scale else 0.0, None, scale)
    if not (step := scalars.read(state.get("step", 0))) or "exp_avg_sq" not in state:
        return Moments()
    beta1, beta2 = map(scalars.read, group["betas"])
    second = state["max_exp_avg_sq" if group.get("amsgrad") else "exp_avg_sq"]
    return Moments(state["exp_avg"], 1 - beta1**step, second, 1 / math.sqrt(1 - beta2**step))


def _rectification(beta2: float, step: float) -> float:
    """Return RAdam's factor on Adam's step, but at least 0.1. It is 0 for the first few steps, which are those of SGD.

    These steps part the ranks, so the tiny factors after them would make the dual steps overshoot.
    """
    longest = 2 / (1 - beta2) - 1
    length = longest - 2 * step * beta2**step / (1 - beta2**step)
    if length <= 5:
        return 0.0
    return max(0.1, math.sqrt((length - 4) * (length - 2) * longest / ((longest - 4) * (longest - 2) * length)))


class Handle:
    """A weak reference to an optimizer of a model that was passed to `join`.

    Attributes:
        label: The optimizer's name on all ranks and in checkpoints.
        names: The names of the model's parameters that it updates.
        steps: The number of steps that it has made in this process.
        scalars: A cache of its step counts and hyperparameters.
        group_numbers: The number of each parameter's group, by the parameter's id.
    """

    def __init__(self, optimizer: Any, label: str, names: list[str]):
        self._optimizer = weakref.ref(optimizer)
        self.label = label
        self.names = names
        self.steps = 0
        self.scalars = Scalars(optimizer)
        self.group_numbers: dict[int, int] = {}

    @property
    def optimizer(self) -> Any:
        """Return the optimizer, or None if it was garbage-collected."""
        return self._optimizer()

    def read_groups(self) -> list[int]:
        """Reread the parameter groups, which `add_param_group` may have changed, and return the ids of their parameters."""
        groups = enumerate(self.optimizer.param_groups)
        self.group_numbers = {id(p): number for number, group in groups for p in group["params"]}
        return list(self.group_numbers)

    def group_of(self, p: torch.Tensor) -> Group:
        return self.optimizer.param_groups[self.group_numbers[id(p)]]  # type: ignore[no-any-return]

    def holds(self, p: torch.Tensor) -> bool:
        return self.optimizer is not None and id(p) in self.group_numbers

    def learning_rate(self, p: torch.Tensor) -> float:
        """Return the learning rate of a parameter's coming step, or 1 for an optimizer that has none."""
        rate = self.group_of(p).get("lr")
        if rate is None:
            return 1.0
        if isinstance(self.optimizer, torch.optim.RAdam):
            step = self.scalars.read(self.optimizer.state.get(p, {}).get("step", 0)) + 1
            return self.scalars.read(rate) * _rectification(self.scalars.read(self.group_of(p)["betas"][1]), step)
        return self.scalars.read(rate)

    def sign(self, p: torch.Tensor) -> float:
        """Return −1 if the optimizer ascends along the gradient, and otherwise 1."""
        if self.group_of(p).get("maximize"):
            return -1.0
        return 1.0

    def moments(self, p: torch.Tensor) -> Moments:
        return moments(self.optimizer, self.group_of(p), p, self.scalars)
