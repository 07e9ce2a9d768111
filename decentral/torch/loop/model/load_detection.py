"""This module detects whether a script replaces the weights between `join` or `resume` and the first step.

A forward pass may change weights too, as `Embedding(max_norm=...)` and data-dependent initializations do. So the weights are
compared before the first forward pass, and again after each call of `load_state_dict`.
"""

import weakref
from collections.abc import Callable
from enum import Enum
from typing import Any

import torch

from decentral.torch import tensors
from decentral.torch.loop.model.parameters import ModelParameters

_DETECTORS: weakref.WeakKeyDictionary[torch.nn.Module, weakref.WeakSet[LoadDetector]] = weakref.WeakKeyDictionary()
"""This maps each module to the detectors that watch it.

The hooks look them up here, so they do nothing in a copy of the model.
"""


class Change(Enum):
    NONE = "none"
    BY_FORWARD = "by a forward pass"
    LOADED = "loaded"


class LoadDetector:
    """A detector of changes to a model's weights before the first step, which compares hashes of the weights.

    Args:
        fresh: Whether the training is new. In a resumed training only `load_state_dict` counts as a change, because
            anything else that the script does between two steps must have the same effect as without the interruption.
        earlier: The change that had been detected when the resumed checkpoint was saved.
        on_forward: A function that is called with each module and its inputs, before the module's forward pass.
    """

    def __init__(
        self,
        parameters: ModelParameters,
        fresh: bool,
        earlier: Change = Change.NONE,
        on_forward: Callable[[torch.nn.Module, Any], None] | None = None,
    ):
        self._on_forward = on_forward
        self._parameters = list(parameters.named.values())
        self._fingerprint = self.fingerprint()
        self._fresh = fresh
        self._earlier = earlier
        self._suspect = fresh
        self._loaded = False
        self._hooks = []
        for module in parameters.model.modules():
            if not isinstance(module, torch.jit.ScriptModule):
                _DETECTORS.setdefault(module, weakref.WeakSet()).add(self)
                self._hooks.append(module.register_forward_pre_hook(_before_forward, prepend=True, with_kwargs=True))
                self._hooks.append(module.register_load_state_dict_post_hook(_after_load))

    def fingerprint(self) -> int:
        return tensors.fingerprint(self._parameters)

    def suspect(self) -> None:
        self._suspect = True

    def before_forward(self, module: torch.nn.Module, inputs: Any) -> None:
        with torch._C._DisableFuncTorch():  # the call may be inside vmap or grad
            if self._suspect:
                self._suspect = False
                self._loaded = self.fingerprint() != self._fingerprint
            if self._on_forward is not None:
                self._on_forward(module, inputs)

    def change(self) -> Change:
        """Return whether the weights are unchanged, were changed by a forward pass, or were replaced by the script."""
        if not (self._suspect or self._loaded or self._fresh) or self.fingerprint() == self._fingerprint:
            return self._earlier
        if self._suspect or self._loaded or self._earlier is Change.LOADED:
            return Change.LOADED
        return Change.BY_FORWARD

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self._fresh = self._suspect = self._loaded = False
        self._earlier = Change.NONE
        self._hooks = []


def remove_hooks(module: torch.nn.Module) -> None:
    """Remove the hooks of `LoadDetector` that a copied module has inherited from its original."""
    for hooks in module._forward_pre_hooks, module._load_state_dict_post_hooks:
        for key, hook in list(hooks.items()):
            if hook in (_before_forward, _after_load):
                del hooks[key]


def _before_forward(module: torch.nn.Module, arguments: Any, keywords: Any = None) -> None:
    if not torch.compiler.is_compiling():
        for detector in _DETECTORS.get(module, ()):
            detector.before_forward(module, (arguments, keywords))


def _after_load(module: torch.nn.Module, keys: Any) -> None:
    for detector in _DETECTORS.get(module, ()):
        detector.suspect()
