"""Finds a GPU function by its name, in `gpu` or in a module that builds on it."""

from __future__ import annotations

from typing import Any

from decentral.kernels import gpu, gpu_blend, gpu_minibatch, gpu_top_k

MODULES = {"blend": gpu_blend, "minibatch_estimate": gpu_minibatch, "top_k_read": gpu_top_k}


def function_of(provider: Any, name: str) -> Any:
    """Return a function of a provider such as `Device.functions`. The provider `gpu` stands for all CUDA kernels."""
    if provider is gpu:
        provider = MODULES.get(name, gpu)
    return getattr(provider, name)
