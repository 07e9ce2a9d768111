"""Keeps the mean in the models from Accelerate's `wait_for_everyone` until the training goes on.

After that call, scripts save the model on rank 0 alone, where it is too late to average.
"""

from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch

from decentral.torch import Peers
from decentral.torch.loop.core.closing import WeakHook


class _ForwardHook(WeakHook):
    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copied or pickled model `{}.get`, which returns the inputs of the forward pass as they are."""
        return getattr, ({}, "get")


class HeldMean:
    """Stays inside a context that averages the models. Leaving it restores this rank's values, without communication.

    Attributes:
        has_built_graph: Whether a forward pass in evaluation mode has used the mean, and its backward pass may follow.
    """

    def __init__(self) -> None:
        self.has_built_graph = False
        self._stack = ExitStack()
        self._modules: list[torch.nn.Module] = []

    def hold(self, all_peers: list[Peers], mean_models: AbstractContextManager[None]) -> None:
        """Enter the context. This call is COLLECTIVE."""
        self._stack.enter_context(mean_models)
        self._modules = [module for peers in all_peers for module in peers.model.modules()]
        for peers in all_peers:
            peers._training.release_mean = self.release
        for module in self._modules:
            if not isinstance(module, torch.jit.ScriptModule):
                hook = module.register_forward_pre_hook(_ForwardHook(self._before_forward), prepend=True)
                self._stack.callback(hook.remove)

    def _before_forward(self) -> None:
        if torch.compiler.is_compiling() or not torch.is_grad_enabled() or self.has_built_graph:
            return
        if any(module.training for module in self._modules):
            self.release()
        else:
            self.has_built_graph = True

    def release(self) -> None:
        self.has_built_graph = False
        self._stack.close()
