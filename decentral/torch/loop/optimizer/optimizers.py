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

from decentral.torch import gpus, tensors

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
    Step counts are predicted, and the prediction is compared with them a step later.
    """

    def __init__(self, optimizer: Any):
        self._optimizer = weakref.ref(optimizer)
        self._known: dict[int, _Reading] = {}
        self._counting: set[int] = set()  # the ids of the counts that the current step increments
        self._predictions: list[tuple[list[float], gpus.Download]] = []

    def read(self, value: float | torch.Tensor) -> float:
        """Return `float(value)` for one of the optimizer's scalars."""
        if not isinstance(value, torch.Tensor):
            return float(value)
        known = self._known.get(id(value))
        if known is None or not (known.version is None or known.version == value._version):
            self._read_all()
        return self._known[id(value)].number

    def read_many(self, values: list[Any]) -> list[float]:
        readings = map(self._known.get, map(id, values))
        return [
            known.number if known and (known.version is None or known.version == value._version) else self.read(value)
            for value, known in zip(values, list(readings), strict=True)
        ]

    def expect_step(self, counts: list[Any]) -> None:
        """Note that the coming step adds 1 to these counts, which have just been read."""
        self._counting.update(map(id, counts))

    def after_step(self) -> None:
        """Keep only the expected counts, because a compiled step does not update autograd's version counters."""
        counted = {key: known for key, known in self._known.items() if key in self._counting and not known.tensor.ndim}
        self.forget()
        self._known = counted
        by_device = defaultdict(list)
        for known in counted.values():
            known.number += 1
            if known.version is not None:
                known.version = known.tensor._version
            by_device[known.tensor.device].append(known)
        for alike in by_device.values():
            counts = gpus.Download(torch.stack([known.tensor for known in alike]))
            self._predictions.append(([known.number for known in alike], counts))

    def forget(self) -> None:
        self._known = {}
        self._counting = set()
        self._predictions = []

    def forget_settings(self) -> None:
        """Keep only the step counts. A script may write the others through `.data`, which no version counter shows."""
        predictions, self._predictions = self._predictions, []
        if any(numbers != counts.result().tolist() for numbers, counts in predictions):
            self.forget()
        self._counting = set()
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
        self._predictions = []
        for scalars in by_device.values():
            numbers = torch.cat([t.reshape(1) for t in scalars]).tolist()
            for t, number in zip(scalars, numbers, strict=True):
                self._known[id(t)] = _Reading(t, None if t.is_inference() else t._version, float(number))


@dataclass(slots=True)
class _Reading:
    tensor: torch.Tensor  # The reference keeps its id from being reused.
    version: int | None  # An inference tensor has none.
    number: float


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


@dataclass(slots=True)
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


def _moments_of_sgd(group: Group, states: list[dict[str, Any]], scalars: Scalars) -> list[Moments]:
    momentum = scalars.read(group["momentum"])
    scale = (1 - momentum) / (1 - group["dampening"]) if momentum and group["dampening"] < 1 else 1.0
    carry = 1 / scale if scale else 0.0
    return [Moments(state.get("momentum_buffer"), carry, None, scale) for state in states]


def _moments_of_adam(group: Group, states: list[dict[str, Any]], scalars: Scalars) -> list[Moments]:
    steps = scalars.read_many([state.get("step", 0) for state in states])
    beta1, beta2 = map(scalars.read, group["betas"])
    second = "max_exp_avg_sq" if group.get("amsgrad") else "exp_avg_sq"
    scales = {step: 1 / math.sqrt(1 - beta2**step) for step in set(steps) if step}
    return [
        Moments(state["exp_avg"], 1 - beta1**step, state[second], scales[step])
        if step and "exp_avg_sq" in state
        else Moments()
        for state, step in zip(states, steps, strict=True)
    ]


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
        self.group_numbers = {}
        for number, group in enumerate(self.optimizer.param_groups):
            self.group_numbers |= dict.fromkeys(map(id, group["params"]), number)
        return list(self.group_numbers)

    def group_of(self, p: torch.Tensor) -> Group:
        return self.optimizer.param_groups[self.group_numbers[id(p)]]  # type: ignore[no-any-return]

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

    def states_of(self, parameters: list[torch.Tensor]) -> list[dict[str, Any]]:
        return [state or {} for state in map(self.optimizer.state.get, parameters)]

    def moments(self, parameters: list[torch.Tensor]) -> list[Moments]:
        """Return the moments of Adam or SGD for parameters of one group."""
        moments_of = _moments_of_adam if is_adam(self.optimizer) else _moments_of_sgd
        return moments_of(self.group_of(parameters[0]), self.states_of(parameters), self.scalars)
