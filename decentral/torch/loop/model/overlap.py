"""This module implements `overlap=True`, which completes the exchange of each parameter when the script first uses it.

Until then the parameter has the class `PendingParameter`, so PyTorch reports every operation on it. The results
therefore equal those of `overlap=False`. A parameter whose memory could be read without such a report is completed
within the optimizer step. That holds under `torch.compile` and TorchScript, for subclasses of `Parameter`, and for a
parameter whose memory another tensor views.
"""

import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from decentral.errors import ConfigError
from decentral.torch import views

_ATTRIBUTES = ("grad", "requires_grad", "shape", "dtype", "device", "layout", "is_cuda", "is_leaf", "ndim", "_version")
_WITHOUT_VALUES = {
    *(getattr(torch.Tensor, name).__get__ for name in _ATTRIBUTES),
    torch.Tensor.grad.__set__,
    torch.Tensor.requires_grad.__set__,
    torch.Tensor.requires_grad_,
    torch.Tensor.numel,
    torch.Tensor.size,
    torch.Tensor.dim,
}
"""These operations neither read nor write the values of a parameter, so they need not wait for its exchange."""
_OWNERS: weakref.WeakValueDictionary[int, Overlap] = weakref.WeakValueDictionary()
"""This maps the id of each parameter whose exchange is unfinished to the object that can complete it."""


class PendingParameter(torch.nn.Parameter):
    """The class that a parameter has while its exchange is unfinished.

    Any use of its values first waits for the neighbors' messages.
    """

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, arguments: Any = (), named: Any = None) -> Any:
        return _finish_and_call(function, arguments, named or {})

    def __deepcopy__(self, copies: dict[int, Any]) -> Any:
        _finish(self)
        return self.__deepcopy__(copies)


@torch.compiler.disable
def _finish_and_call(function: Any, arguments: Any, named: dict[str, Any]) -> Any:
    if function not in _WITHOUT_VALUES:
        for argument in tree_leaves((arguments, named)):
            _finish(argument)
    with unguarded():
        return function(*arguments, **named)


def _finish(p: Any) -> None:
    if type(p) is PendingParameter:
        if (owner := _OWNERS.get(id(p))) is not None:
            owner.finish(p)
        p.__class__ = torch.nn.Parameter


def unguarded() -> AbstractContextManager[Any]:
    """Return a context in which operations on a `PendingParameter` do not wait for its exchange."""
    return torch._C.DisableTorchFunctionSubclass()  # type: ignore[no-any-return]


class Overlap:
    """A mechanism that defers the end of an exchange for each parameter of a model until that parameter is used.

    Args:
        complete: A function that completes the exchange up to a given parameter, or for all parameters if it gets None.
        mark: A function that is called with each parameter once it is updated, before the script sees its values.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        complete: Callable[[torch.Tensor | None], None],
        mark: Callable[[torch.Tensor], None],
    ):
        self._complete = complete
        self._mark = mark
        self._scripted = any(isinstance(module, torch.jit.ScriptModule) for module in model.modules())
        self._pending: dict[int, torch.Tensor] = {}
        self._hooks: dict[int, Any] = {}

    def defer(self, pending: list[torch.Tensor]) -> None:
        """Make these parameters wait for their exchange on first use.

        The parameters must be in the order in which the engine updates them. Parameters whose use cannot be intercepted
        are completed at once.
        """
        views.forget_all()  # They would count as other tensors that view the parameters.
        compiled = bool(torch._dynamo.convert_frame.input_codes.seen)  # compiled code reads memory directly
        exposed = [k for k, p in enumerate(pending) if compiled or self._scripted or not _can_be_guarded(p)]
        if exposed:
            self._complete(pending[exposed[-1]])
            pending = pending[exposed[-1] + 1 :]
        for p in pending:
            if p.requires_grad and id(p) not in self._hooks:
                self._hooks[id(p)] = p.register_post_accumulate_grad_hook(_refuse_stale_gradient)
            self._pending[id(p)] = p
            _OWNERS[id(p)] = self
            p.__class__ = PendingParameter

    def finish(self, p: torch.Tensor | None = None) -> None:
        """Complete the deferred exchange for the parameter p, or for all parameters if p is None."""
        if not self._pending:
            return
        released = list(self._pending.values()) if p is None else [p]
        with unguarded(), torch._C._DisableFuncTorch():  # the call may be inside vmap or grad
            self._complete(p)
            for one in released:
                self._pending.pop(id(one), None)
                one.__class__ = torch.nn.Parameter
                torch.autograd.graph.increment_version(one)  # backward fails if a use outside Python has saved it
                self._mark(one)

    def remove(self) -> None:
        for hook in self._hooks.values():
            hook.remove()


def _can_be_guarded(p: torch.Tensor) -> bool:
    """Return whether all uses of p can be intercepted, which needs a plain `Parameter` whose memory no other tensor shares."""
    storage = p.untyped_storage()
    return type(p) is torch.nn.Parameter and torch._C._storage_Use_Count(storage._cdata) <= 2  # p and `storage`


def _refuse_stale_gradient(p: torch.Tensor) -> None:
    if type(p) is PendingParameter:
        raise ConfigError(
            f"a parameter of shape {tuple(p.shape)} was used outside Python before its exchange had finished, so its gradient "
            "is stale: leave out overlap=True"
        )
