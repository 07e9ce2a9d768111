"""Makes PyTorch's own clipping functions act on the mean gradient of a joined model, as they do under DDP.

They have no hooks, and a script may have imported them by name before `join`. But each is a thin wrapper that turns
autograd off and calls the real function, so `_intercept` replaces the function inside that wrapper. For parameters of
no open training, the real function runs as before.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

from decentral.errors import ConfigError
from decentral.torch import tensors
from decentral.torch.loop.core.clipping import Progress
from decentral.torch.loop.core.training import Training

Parameters: TypeAlias = Tensor | Iterable[Tensor]
FIRST_STEPS = 100
"""Other clipping than by the 2-norm is refused if it changes a gradient in these steps. A later case is rare, and must
not end a long training."""
CHECK_EVERY = 31
"""Later, every so many steps are checked for a warning. A check makes the host wait for a GPU."""

_trainings: list[weakref.ref[Training]] = []  # in the order of `join`, which is the same on all ranks
_step_of_own_norm: weakref.WeakKeyDictionary[Training, int] = weakref.WeakKeyDictionary()
"""The last step in which the script has called `get_total_norm`, which sees only this rank's gradient."""


def watch(training: Training) -> None:
    """Intercept the clipping of this training's parameters until it is closed."""
    _intercept_all()
    _trainings.append(weakref.ref(training, _trainings.remove))


def clip_mean_gradient(training: Training, parameters: Parameters, max_norm: float, wait: bool) -> Tensor:
    """Implement `Peers.clip_grad_norm_`."""
    listed = _listed(parameters)
    original = partial(torch.no_grad()(clip_grad.clip_grad_norm_.__wrapped__), listed, max_norm)
    if training.closed:
        return original()
    with training.gradients.averaged(listed):
        if training.ranks.size == 1:
            return original()
        now = Progress(training.steps, training.every, training.phase)
        return training.clipping.clip(listed, float(max_norm), now, wait)


@cache
def _intercept_all() -> None:
    for name in "_get_total_norm", "_clip_grads_with_norm_":  # The real `clip_grad_norm_` must bypass the next two.
        setattr(clip_grad, name, torch.no_grad()(getattr(clip_grad, name).__wrapped__))
    _intercept(clip_grad.clip_grad_norm_, _clip_grad_norm)
    _intercept(clip_grad.clip_grad_value_, _clip_grad_value)
    _intercept(torch.nn.utils.get_total_norm, _get_total_norm)
    _intercept(torch.nn.utils.clip_grads_with_norm_, _clip_grads_with_norm)


def _intercept(wrapper: Any, replacement: Callable[..., Any]) -> None:
    """Make a wrapper call `replacement`, with the real function as the first argument."""
    original = wrapper.__wrapped__
    for cell in wrapper.__closure__:
        if cell.cell_contents is original:
            cell.cell_contents = partial(torch.compiler.disable(replacement), original)


def _listed(parameters: Parameters) -> list[Tensor]:
    return [parameters] if isinstance(parameters, Tensor) else list(parameters)


def _training_of(parameters: list[Tensor]) -> Training | None:
    """Return the first open training that has one of these parameters, and whose ranks have different gradients."""
    for reference in list(_trainings):
        training = reference()
        if training is None or training.closed:
            continue
        if training.gradients_differ and any(map(training.owns, parameters)):
            return training
    return None


def _clip_grad_norm(
    original: Any,
    parameters: Parameters,
    max_norm: float,
    norm_type: float = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> Tensor:
    listed = _listed(parameters)
    training = _training_of(listed)
    if training is None or float(max_norm) == math.inf:  # A script may log a norm in this way on one rank alone.
        if not listed:
            return original(parameters, max_norm, norm_type, error_if_nonfinite, foreach)  # It may warn.
        return original(listed, max_norm, norm_type, error_if_nonfinite, foreach)
    if float(norm_type) == 2:
        norm = clip_mean_gradient(training, listed, max_norm, wait=False)
        if error_if_nonfinite and not norm.isfinite():
            raise RuntimeError("The total norm of the mean gradient is non-finite, so it cannot be clipped")
        return norm
    with training.gradients.averaged(listed):
        norm = original(listed, max_norm, norm_type, error_if_nonfinite, foreach)
    if training.ranks.size > 1:
        _refuse_if_clipped(training, f"clip_grad_norm_ with norm_type={norm_type}", lambda: _exceeds(norm, max_norm))
    return norm


def _clip_grad_value(original: Any, parameters: Parameters, clip_value: float, foreach: bool | None = None) -> None:
    listed = _listed(parameters)
    training = _training_of(listed)
    if training is None:
        original(listed, clip_value, foreach)
        return

    def is_clipped() -> bool:
        gradients = [tensors.local(p.grad) for p in listed if p.grad is not None]
        return _exceeds(torch.nn.utils.get_total_norm([g for g in gradients if g.numel()], math.inf), clip_value)

    with training.gradients.averaged(listed):
        if training.ranks.size > 1:
            _refuse_if_clipped(training, "clip_grad_value_", is_clipped)
        original(listed, clip_value, foreach)


def _get_total_norm(original: Any, *args: Any, **kwargs: Any) -> Tensor:
    for reference in list(_trainings):
        if (training := reference()) is not None:
            _step_of_own_norm[training] = training.steps
    return original(*args, **kwargs)


def _clip_grads_with_norm(
    original: Any, parameters: Parameters, max_norm: float, total_norm: Tensor, foreach: bool | None = None
) -> None:
    listed = _listed(parameters)
    training = _training_of(listed)
    if training is not None and _step_of_own_norm.get(training) == training.steps:
        _refuse_if_clipped(training, "clip_grads_with_norm_", lambda: _exceeds(total_norm, max_norm))
    original(listed, max_norm, total_norm, foreach)


def _exceeds(norm: Tensor, limit: float) -> bool:
    """Return whether a norm is above the limit. An overflow does not count, because a `GradScaler` skips that step."""
    return float(limit) < float(tensors.local(norm)) < math.inf


def _refuse_if_clipped(training: Training, call: str, is_clipped: Callable[[], bool]) -> None:
    """Object to clipping that needs the whole mean gradient. It is harmless as long as it changes no rank's gradient."""
    is_early = training.steps < FIRST_STEPS
    if not (is_early or training.steps % CHECK_EVERY == 0) or not is_clipped():
        return
    message = (
        f"{call} clips each rank's own gradient under join, which suppresses rare labels. Clip by the 2-norm, as in "
        "torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0), or keep DistributedDataParallel and call "
        "decentral.torch.compress"
    )
    if is_early:
        raise ConfigError(message)
    training.warn_once(message)
