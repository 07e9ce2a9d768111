"""All changes that `join` makes to PyTorch. They last as long as a training is open.

Neither the clipping functions nor `GradScaler` have hooks. A script may have imported the functions by name before `join`.
But each is a thin wrapper that turns autograd off and calls the real function, so that is replaced inside the wrapper.
Two methods of `GradScaler` are wrapped. Under `join` one rank can overflow alone, and it must still exchange.
"""

import inspect
import threading
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import wraps
from itertools import count
from typing import Any

import torch
from torch.amp import GradScaler

from decentral.errors import ConfigError
from decentral.torch.loop.core import stock_clipping
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.optimizer.optimizers import unwrapped

Function = Callable[..., Any]
CLIPPING: dict[str, Function] = {
    "clip_grad_norm_": stock_clipping.clip_grad_norm,
    "clip_grad_value_": stock_clipping.clip_grad_value,
    "get_total_norm": stock_clipping.get_total_norm,
    "clip_grads_with_norm_": stock_clipping.clip_grads_with_norm,
}
"""The functions of `torch.nn.utils`, and what runs in their place."""

_serials = count()
_trainings: dict[int, weakref.ref[Training]] = {}  # in the order of `join`, which is the same on all ranks
_parameter_ids: dict[int, frozenset[int]] = {}  # by training, in a form that `torch.compile` can read
_undo: list[Callable[[], None]] = []
_reached: set[str] = set()  # the replacements that have run since `check` began
_intercepted: set[int] = set()
"""The threads that are in a replacement. The clipping functions that they call there must be the real ones."""


def check() -> None:
    """Raise ConfigError unless each change takes effect. A new PyTorch, or another library, may prevent that."""
    _install()
    _reached.clear()
    try:
        _call_each()
    finally:
        _restore_if_unused()
    names = [*(f"torch.nn.utils.{name}" for name in CLIPPING), "GradScaler.step", "GradScaler._unscale_grads_"]
    if missed := [name for name in names if name.rpartition(".")[2] not in _reached]:
        raise ConfigError(
            f"join cannot intercept {', '.join(missed)} in PyTorch {torch.__version__}, so each rank would act on its own "
            "gradient. If a library has replaced that function, leave the library out. Otherwise install PyTorch 2.16, "
            "or a newer decentral"
        )


def watch(training: Training) -> None:
    """Keep the changes until this training is closed or freed."""
    _install()
    serial = next(_serials)
    _trainings[serial] = weakref.ref(training)
    _parameter_ids[serial] = frozenset(map(id, training.parameters.named.values()))
    training.on_close.append(weakref.finalize(training, _forget, serial))


def _forget(serial: int) -> None:
    del _trainings[serial], _parameter_ids[serial]
    _restore_if_unused()


def _open_trainings() -> list[Training]:
    return [training for reference in list(_trainings.values()) if (training := reference()) is not None]


def _install() -> None:
    if _undo:
        return
    for name in CLIPPING:
        _replace_inside(name)
    _wrap_scaler("step", _step)
    _wrap_scaler("_unscale_grads_", _unscale)  # Both `unscale_` and a fused step call it.


def _restore_if_unused() -> None:
    while _undo and not _trainings:
        _undo.pop()()


class _Probe:
    """Enough of an optimizer for a `GradScaler`. A real one would call the script's global hooks."""

    def __init__(self) -> None:
        self.parameter = torch.zeros(1, dtype=torch.float32, device="cpu", requires_grad=True)
        self.parameter.grad = torch.ones_like(self.parameter)
        self.param_groups = [{"params": [self.parameter]}]

    def step(self) -> None:
        """Do nothing."""


def _call_each() -> None:
    probe = _Probe()
    torch.nn.utils.clip_grad_value_([probe.parameter], 1.0)
    torch.nn.utils.clip_grad_norm_([probe.parameter], 1.0)
    norm = torch.nn.utils.get_total_norm([probe.parameter.detach()])
    torch.nn.utils.clip_grads_with_norm_([probe.parameter], 1.0, norm)
    scaler = GradScaler("cpu")
    scaler.scale(norm)
    scaler.step(probe)  # type: ignore[arg-type]


# --- clipping ---


def _replace_inside(name: str) -> None:
    function = getattr(torch.nn.utils, name)
    real = inspect.unwrap(function)
    wrapper = inspect.unwrap(function, stop=lambda outer: getattr(outer, "__wrapped__", None) is real)
    for cell in getattr(wrapper, "__closure__", None) or ():
        if cell.cell_contents is real:
            cell.cell_contents = _replacement(name, real)
            _undo.append(lambda cell=cell: setattr(cell, "cell_contents", real))  # type: ignore[misc]


def _replacement(name: str, real: Function) -> Function:
    keyword = next(iter(inspect.signature(real).parameters))

    @torch.compiler.disable
    def intercept(given: Any, listed: list[torch.Tensor], *args: Any, **kwargs: Any) -> Any:
        thread = threading.get_ident()
        if thread in _intercepted:
            return real(listed, *args, **kwargs)
        _reached.add(name)
        _intercepted.add(thread)
        try:
            if not listed:
                real(given, *args, **kwargs)  # It warns of an empty generator.
            return CLIPPING[name](real, _open_trainings(), listed, *args, **kwargs)
        finally:
            _intercepted.remove(thread)

    def replacement(*args: Any, **kwargs: Any) -> Any:
        given = args[0] if args else kwargs.pop(keyword)
        listed = stock_clipping.listed_tensors(given)
        if torch.compiler.is_compiling() and not _has_joined(listed):
            return real(listed, *args[1:], **kwargs)
        return intercept(given, listed, *args[1:], **kwargs)

    return replacement


def _has_joined(listed: list[torch.Tensor]) -> bool:
    parameters = [p for p in listed if isinstance(p, torch.nn.Parameter)]
    return any(id(p) in ids for ids in _parameter_ids.values() for p in parameters)


# --- GradScaler ---


def _wrap_scaler(name: str, replacement: Function) -> None:
    real = getattr(GradScaler, name, None)
    if real is None:
        return

    @wraps(real)
    def method(*args: Any, **kwargs: Any) -> Any:
        _reached.add(name)
        return replacement(real, *args, **kwargs)

    def restore() -> None:
        if getattr(GradScaler, name) is method:  # Another library may have wrapped it since.
            setattr(GradScaler, name, real)

    setattr(GradScaler, name, method)
    _undo.append(restore)


def _step(real: Function, scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    hooked = unwrapped(optimizer)
    all_hooks = [training.hooks for training in _open_trainings() if not training.hooks.ranks_skip_together]
    before = {hooks: hooks.steps_of(hooked) for hooks in all_hooks}
    result = real(scaler, optimizer, *args, **kwargs)
    for hooks, steps in before.items():
        if steps is not None and hooks.steps_of(hooked) == steps:
            hooks.report_skipped_step(hooked)
    return result


def _unscale(real: Function, scaler: GradScaler, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    with ExitStack() as stack:
        for training in _open_trainings():
            stack.enter_context(training.hooks.unscaling(optimizer))
        return real(scaler, optimizer, *args, **kwargs)
