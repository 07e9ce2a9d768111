"""This module registers the hooks through which optimizer steps trigger the exchanges between ranks.

The optimizer that was passed to `join` is hooked at once. Any other optimizer with parameters of the model is hooked at
its first step, or by `resume`.
"""

import gc
import weakref
from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any, Protocol
from zlib import crc32

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.optimizer.optimizers import Handle, has_hooks, is_bare_wrapper, is_stock

JOINED = "joined"
"""This label identifies the optimizer that was passed to `join`, on all ranks and in checkpoints."""


class Listener(Protocol):
    """The interface through which `OptimizerHooks` reports the events of a model's optimizers."""

    def found(self, handle: Handle) -> None:
        """Register a newly discovered optimizer of the model, before its first step."""

    def unscaling(self, optimizer: Any) -> AbstractContextManager[None]:
        """Return the context in which a `GradScaler` unscales the gradients, and looks for an overflow."""

    def before_shift(self) -> None:
        """Complete the last exchange before the first call of a closure, because the weights must not change after it.

        SAM shifts the weights and then restores them. L-BFGS takes the curvature from the gradients before and after its step.
        """

    def weights(self) -> bytes:
        """Return a sample of the weights."""

    def before_step(self, handle: Handle) -> None:
        """Prepare an optimizer step, after the gradients have been computed and before the optimizer uses them."""

    def further_gradient(self, handle: Handle) -> None:
        """Handle a gradient that the closure of a step has computed after its first."""

    def after_step(self, handle: Handle) -> None: ...

    def before_state(self) -> None:
        """Prepare for a call of an optimizer's `state_dict`."""

    def before_load(self) -> None:
        """Prepare for a call of an optimizer's `load_state_dict`."""

    def foreign_step(self, optimizer: Any) -> None:
        """Record that an optimizer with no parameter of the model is about to step."""


class OptimizerHooks:
    """The hooks that find the optimizers of one model, and report their steps to a `Listener`.

    Attributes:
        current: The optimizer that was passed to `join`, or the one that has replaced it. If it is None, no optimizer is hooked.
        handles: Weak references to the known optimizers, by the labels that identify them on all ranks.
        ranks_skip_together: Whether a framework makes the `GradScaler` of all ranks skip the same steps.
        shifting: The labels of the optimizers that call their closure at shifted weights, as SAM does.
    """

    ranks_skip_together = False

    def __init__(self, optimizer: Any, parameters: ModelParameters, listener: Listener):
        self.current = optimizer
        self.handles: dict[str, Handle] = {}
        self.shifting: set[str] = set()
        self._parameters = parameters
        self.listener = listener
        self._hooked = weakref.WeakKeyDictionary[Any, Handle]()
        self._foreign = weakref.WeakSet[Any]()
        self._stepping: Handle | None = None
        own = weakref.ref(self)  # the global hook must not keep a training alive

        def notice(optimizer: Any, *_: Any) -> None:
            if (hooks := own()) is not None and optimizer not in hooks._hooked:
                hooks._notice(optimizer)

        self._removers = [register_optimizer_step_pre_hook(torch.compiler.disable(notice))]
        weakref.finalize(self, self._removers[0].remove)
        if optimizer is not None:
            self._add(optimizer, JOINED)

    def _notice(self, optimizer: Any) -> None:
        names = [] if optimizer in self._foreign else self._parameters.names_in(optimizer)
        if not names:
            self._foreign.add(optimizer)
            self.listener.foreign_step(optimizer)
        elif self.current is None:
            handle = Handle(optimizer, "", names)
            self.listener.found(handle)  # It may refuse the step.
            self._hooked[optimizer] = handle
        else:
            self.listener.found(self._add(optimizer, self._label_for(optimizer, names)))

    def label_of(self, optimizer: Any) -> str:
        """Return the label that identifies an optimizer across ranks, or an empty string if the optimizer is unknown."""
        return next((label for label, handle in self.handles.items() if handle.optimizer is optimizer), "")

    def restore(self, optimizer: Any, label: str) -> None:
        """Hook an optimizer under the label that it has in a checkpoint, because an exchange may need its momentum before it steps."""
        if not label or label in self.handles or not has_hooks(optimizer) or optimizer in self._hooked:
            return
        if self._parameters.names_in(optimizer):
            self.listener.found(self._add(optimizer, label))

    def _label_for(self, optimizer: Any, names: list[str]) -> str:
        """Return the label that identifies a new optimizer on all ranks.

        If it replaces an optimizer that was garbage-collected, it inherits that label, and with it the dual variables.
        """
        related = [handle for handle in self.handles.values() if not set(names).isdisjoint(handle.names)]
        if any(handle.optimizer is self.current for handle in related):
            self.current = optimizer
        if any(handle.optimizer is not None for handle in related):
            gc.collect()  # all ranks must find the same optimizers dropped
        for handle in related:
            if handle.optimizer is None:
                return handle.label
        digest = crc32(" ".join([type(optimizer).__name__, *names]).encode())
        labels = (f"{digest:08x}.{number}" for number in count())
        return next(label for label in labels if label not in self.handles)

    def _add(self, optimizer: Any, label: str) -> Handle:
        handle = self.handles[label] = Handle(optimizer, label, self._parameters.names_in(optimizer))
        if has_hooks(optimizer):
            self._hooked[optimizer] = handle
            self._removers += [
                optimizer.register_step_pre_hook(torch.compiler.disable(self._before_step)),
                optimizer.register_step_post_hook(torch.compiler.disable(self._after_step)),
            ]
        if has_hooks(optimizer) and not is_bare_wrapper(optimizer):
            self._removers += [
                optimizer.register_state_dict_pre_hook(lambda _: self.listener.before_state()),
                optimizer.register_load_state_dict_pre_hook(lambda *_: self.listener.before_load()),
            ]
        return handle

    def _before_step(self, optimizer: Any, arguments: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Notify the listener before an optimizer step.

        If the step has a closure, the closure is wrapped so that the listener is notified once the gradients exist.
        """
        if self._stepping is not None:  # a subclass or a wrapper calls the step of another optimizer
            return None
        handle = self._hooked[optimizer]
        closure = named.get("closure") or next((one for one in arguments[1:2] if callable(one)), None)
        if closure is None:
            self.listener.before_step(handle)
            self._stepping = handle
            return None
        sample = None
        if handle.label in self.shifting or isinstance(optimizer, torch.optim.LBFGS):
            self.listener.before_shift()
        elif handle.steps.bit_count() <= 1 and not is_stock(optimizer):
            sample = self.listener.weights()
        self._stepping = handle
        calls = count()

        def closure_then_notify() -> Any:
            self._stepping = None  # what follows may raise
            is_first = next(calls) == 0  # L-BFGS calls it several times
            if is_first and sample is not None and sample != self.listener.weights():
                self.shifting.add(handle.label)
            loss = closure()
            if is_first:
                self.listener.before_step(handle)
            else:
                self.listener.further_gradient(handle)
            self._stepping = handle
            return loss

        if "closure" in named:
            return arguments, named | {"closure": closure_then_notify}
        return (arguments[0], closure_then_notify, *arguments[2:]), named

    def _after_step(self, *_: Any) -> None:
        handle, self._stepping = self._stepping, None
        if handle is not None:
            handle.steps += 1
            self.listener.after_step(handle)

    def steps_of(self, optimizer: Any) -> int | None:
        """Return the number of an optimizer's steps, or None if they cause no exchanges of this model."""
        if self.current is None or not has_hooks(optimizer) or optimizer not in self._hooked:
            return None
        return self._hooked[optimizer].steps

    def unscaling(self, optimizer: Any) -> AbstractContextManager[None]:
        if not self._parameters.names_in(optimizer):
            return nullcontext()
        return self.listener.unscaling(optimizer)

    def report_skipped_step(self, optimizer: Any) -> None:
        """Report a step that leaves the weights unchanged, as a fused optimizer makes one after an overflow."""
        optimizer.found_inf = 1.0
        try:
            self._before_step(optimizer, (), {})
            self._after_step()
        finally:
            del optimizer.found_inf

    def remove(self) -> None:
        for remover in self._removers:
            remover.remove()
