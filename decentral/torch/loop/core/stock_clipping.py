"""What PyTorch's clipping functions do to a joined model: they act on the mean gradient, as they do under DDP.

`patches` calls these functions with the real one and the open trainings. For other parameters, the real function runs.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.torch import sharding, tensors
from decentral.torch.loop.core.clip_calls import PER_SAMPLE
from decentral.torch.loop.core.clipping import Progress
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.optimizer.optimizer_hooks import JOINED
from decentral.torch.loop.ranks.membership import Phase

FIRST_STEPS = 100
"""Other clipping than by the 2-norm is refused if it changes a gradient in these steps. A later case is rare, and must
not end a long training."""
CHECK_EVERY = 31
"""Later, every so many steps are checked for a warning. A check makes the host wait for a GPU."""
CLIPS_OWN = "clips each rank's own gradient under join, which suppresses rare labels"
UNKNOWN_NORM = (
    "clip_grads_with_norm_ was given another norm than the 2-norm of the same gradients, such as a mean of the ranks' "
    "norms. join cannot check that it is the norm of the mean gradient, by which DistributedDataParallel clips"
)


def listed_tensors(given: Tensor | Iterable[Tensor]) -> list[Tensor]:
    return [given] if isinstance(given, Tensor) else list(given)


@torch.no_grad()
def clip_mean_gradient(training: Training, parameters: list[Tensor], max_norm: float, wait: bool) -> Tensor:
    """Implement `Peers.clip_grad_norm_`."""
    if training.closed or not training.gradients_differ:
        return torch.nn.utils.clip_grad_norm_(parameters, max_norm)
    _follow(training, parameters)
    with training.gradients.averaged(parameters):
        if training.ranks.size > 1:
            optimized = list(training.parameters.named)
            if JOINED in training.hooks.handles:
                optimized = training.hooks.handles[JOINED].names
            now = Progress(training.steps, training.every, training.phase, optimized)
            return training.clipping.clip(parameters, max_norm, now, wait)
        norm = _own_norm(parameters)
        if max_norm < math.inf:
            factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
            for gradient in _gradients(parameters):
                gradient.mul_(factor)
        training.clipping.calls.mark(parameters)
        training.clipping.calls.record(parameters, float(norm), float(norm), max_norm)
        return norm


def _follow(training: Training, parameters: list[Tensor]) -> None:
    """Note new gradients. If the script has skipped a step that the other ranks made, make it up without a gradient."""
    clipping = training.clipping
    if not clipping.calls.follow(parameters):
        return
    is_behind = clipping.overflowed_alone == (training.steps, training.job.meetings)
    clipping.overflowed_alone = None
    is_counted = training.phase is Phase.TRAINING and training.gap <= 1
    if is_behind and is_counted and not training.hooks.ranks_skip_together:
        training.membership.idle_step(waiting=False)


def _training_of(trainings: list[Training], parameters: list[Tensor]) -> Training | None:
    """Return the first training that has one of these parameters, and whose ranks have different gradients.

    An empty list counts for any, because it may be a filtered one that is not empty on other ranks.
    """
    for training in trainings:
        if training.gradients_differ and (not parameters or any(map(training.owns, parameters))):
            return training
    return None


def clip_grad_norm(
    real: Any,
    trainings: list[Training],
    parameters: list[Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    training = _training_of(trainings, parameters)
    if training is None:
        return real(parameters, max_norm, norm_type, error_if_nonfinite, foreach)
    is_limited = float(max_norm) < math.inf
    if float(norm_type) == 2 and (is_limited or _is_known(training, parameters)):
        return _checked(_clip(training, parameters, float(max_norm)), error_if_nonfinite)
    if not is_limited:  # A script may log a norm in this way on one rank alone.
        return real(parameters, max_norm, norm_type, error_if_nonfinite, foreach)
    with training.gradients.averaged(parameters):
        norm = real(parameters, max_norm, norm_type, error_if_nonfinite, foreach)
    if training.ranks.size > 1:
        reason = f"clip_grad_norm_ with norm_type={norm_type} {CLIPS_OWN}"
        _refuse_if_clipped(training, reason, lambda: _exceeds(norm, max_norm))
    return norm


def _is_known(training: Training, parameters: list[Tensor]) -> bool:
    _follow(training, parameters)
    return training.clipping.calls.known(parameters) is not None


def _clip(training: Training, parameters: list[Tensor], max_norm: float) -> Tensor:
    _follow(training, parameters)
    if training.clipping.calls.has_discarded and not training.steps and max_norm < math.inf:
        raise ConfigError(PER_SAMPLE)
    return clip_mean_gradient(training, parameters, max_norm, wait=False)


def _checked(norm: Tensor, error_if_nonfinite: bool) -> Tensor:
    if error_if_nonfinite and not norm.isfinite():
        raise RuntimeError("The total norm of the mean gradient is non-finite, so it cannot be clipped")
    return norm


def clip_grad_value(
    real: Any, trainings: list[Training], parameters: list[Tensor], clip_value: float, foreach: bool | None = None
) -> None:
    training = _training_of(trainings, parameters)
    if training is None:
        real(parameters, clip_value, foreach)
        return

    def is_clipped() -> bool:
        gradients = map(tensors.local, _gradients(parameters))
        return _exceeds(torch.nn.utils.get_total_norm([g for g in gradients if g.numel()], math.inf), clip_value)

    with training.gradients.averaged(parameters):
        if training.ranks.size > 1:
            _refuse_if_clipped(training, f"clip_grad_value_ {CLIPS_OWN}", is_clipped)
        real(parameters, clip_value, foreach)


def get_total_norm(
    real: Any,
    trainings: list[Training],
    given: list[Tensor],
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
    dtype: torch.dtype | None = None,
) -> Tensor:
    """Return the norm of the mean gradient, if the script is known to clip by it. Otherwise one rank may be logging alone."""
    for training in trainings:
        training.clipping.calls.has_own_norm = True
        for known in training.clipping.two_call_lists if float(norm_type) == 2 and given else ():
            parameters = [p for p in known.values() if p.grad is not None]
            if {id(p.grad) for p in parameters} == set(map(id, given)):
                return _checked(_clip(training, parameters, math.inf), error_if_nonfinite).to(dtype)
    if dtype is None:  # An older PyTorch lacks this argument.
        return real(given, norm_type, error_if_nonfinite, foreach)
    return real(given, norm_type, error_if_nonfinite, foreach, dtype)


def clip_grads_with_norm(
    real: Any,
    trainings: list[Training],
    parameters: list[Tensor],
    max_norm: float,
    total_norm: Tensor,
    foreach: bool | None = None,
) -> None:
    """If `total_norm` is the 2-norm of these gradients, clip the mean gradient, and write its norm into `total_norm`."""
    training = _training_of(trainings, parameters)
    if training is None:
        real(parameters, max_norm, total_norm, foreach)
        return
    clipping = training.clipping
    _follow(training, parameters)
    known = clipping.calls.known(parameters)
    is_measured = known is not None and _is_close(total_norm, torch.tensor(known.returned))
    if is_measured or _is_close(total_norm, _own_norm(parameters)):
        norm = _clip(training, parameters, float(max_norm))
        if type(total_norm) is Tensor:
            total_norm.copy_(norm)
            if clipping.calls.has_own_norm:
                _remember(clipping.two_call_lists, parameters)
        return
    if clipping.calls.has_own_norm:
        _refuse_if_clipped(training, UNKNOWN_NORM, lambda: _exceeds(total_norm, max_norm))
    real(parameters, max_norm, total_norm, foreach)


def _remember(lists: list[dict[int, Tensor]], parameters: list[Tensor]) -> None:
    listed = {id(p): p for p in parameters}
    for known in lists:
        if not known.keys().isdisjoint(listed):
            known |= listed
            return
    if listed:
        lists.append(listed)


def _gradients(parameters: list[Tensor]) -> list[Tensor]:
    return [p.grad for p in parameters if p.grad is not None]


def _own_norm(parameters: list[Tensor]) -> Tensor:
    return torch.nn.utils.get_total_norm(_gradients(parameters))


def _is_close(given: Tensor, norm: Tensor) -> bool:
    """Return whether two norms are equal up to rounding, or both are not finite."""
    rounding = max(1e-5, 2 * torch.finfo(norm.dtype).eps)
    one, other = (float(t.full_tensor() if sharding.is_sharded(t) else t) for t in (given, norm))
    return math.isclose(one, other, rel_tol=rounding) or not (math.isfinite(one) or math.isfinite(other))


def _exceeds(norm: Tensor, limit: float) -> bool:
    """Return whether a norm is above the limit. An overflow does not count, because a `GradScaler` skips that step."""
    return float(limit) < float(tensors.local(norm)) < math.inf


def _refuse_if_clipped(training: Training, reason: str, is_clipped: Callable[[], bool]) -> None:
    """Object to clipping that needs the whole mean gradient. It is harmless as long as it changes no rank's gradient."""
    is_early = training.steps < FIRST_STEPS
    if not (is_early or training.steps % CHECK_EVERY == 0) or not is_clipped():
        return
    message = (
        f"{reason}. Clip by the 2-norm, as in torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0), or keep "
        "DistributedDataParallel and call decentral.torch.compress"
    )
    if is_early:
        raise ConfigError(message)
    training.warn_once(message)
