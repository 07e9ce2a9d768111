"""This module saves and restores the parts of a model that are not exchanged: buffers, frozen parameters and extra state."""

from collections.abc import Collection
from copy import deepcopy
from typing import Any

import torch

from decentral.torch import tensors
from decentral.torch.loop.model.parameters import ModelParameters, named, plain_name


def capture(parameters: ModelParameters, omitted: Collection[str] = ()) -> dict[str, Any]:
    """Return the checkpoint entries for a model's buffers, frozen parameters and extra state, without copying tensors.

    "rest" holds all buffers and the parameters that are not exchanged, and "unset" names the buffers that are None. If
    the model's `state_dict()` has further entries, such as extra state, "model" holds all its entries except the
    parameters.

    Args:
        omitted: The names of frozen parameters that are saved elsewhere, or not at all.
    """
    model = parameters.model
    frozen = {
        name: tensors.local(p).detach()
        for name, p in parameters.named.items()
        if name not in parameters.exchanged and name not in omitted
    }
    unset = []
    for prefix, module in model.named_modules():
        unset += [plain_name(f"{prefix}.{name}".lstrip(".")) for name, t in module._buffers.items() if t is None]
    content: dict[str, Any] = {"rest": named(model.named_buffers()) | frozen, "unset": unset}
    known = {id(t) for t in (*model.parameters(), *model.buffers())}
    entries = model.state_dict(keep_vars=True)
    if any(id(value) not in known for value in entries.values()):
        content["model"] = {
            plain_name(name): value for name, value in model.state_dict().items() if not parameters.owns(entries[name])
        }
    return content


def restore(parameters: ModelParameters, content: dict[str, Any]) -> None:
    """Load the checkpoint entries that `capture` returned. Buffers are resized, created or set to None to match them."""
    model = parameters.model
    modules = {plain_name(name): module for name, module in model.named_modules()}
    device = next(iter(parameters.named.values())).device
    for name, saved in (content["rest"] | dict.fromkeys(content.get("unset", ()))).items():
        prefix, _, leaf = name.rpartition(".")
        if name in parameters.named:
            _copy(tensors.local(parameters.named[name]), saved)
        elif prefix in modules:
            _restore_buffer(modules[prefix], leaf, saved, device)
    if "model" in content:
        state = model.state_dict()  # it has the modules' versions, and the names under torch.compile
        names = {plain_name(name): name for name in state}
        for name, value in content["model"].items():
            if name not in parameters.named:
                state[names.get(name, name)] = deepcopy(value)  # a module would keep the mapped file
        model.load_state_dict(state, strict=False)


def _restore_buffer(module: torch.nn.Module, name: str, saved: torch.Tensor | None, device: torch.device) -> None:
    if name not in module._buffers:  # it is registered by the first forward pass
        if saved is not None and not hasattr(module, name):
            module.register_buffer(name, saved.to(device, copy=True))
        return
    buffer = module._buffers[name]
    if saved is None or buffer is None:
        setattr(module, name, None if saved is None else saved.to(device, copy=True))
    elif buffer.shape != saved.shape:
        buffer.data = saved.to(buffer.device, copy=True)
    else:
        _copy(buffer, saved)


def _copy(t: torch.Tensor, saved: torch.Tensor) -> None:
    if t.layout != torch.strided:
        t.data = saved.to(t.device, copy=True)
    elif not torch.equal(t.cpu(), saved):  # an expanded tensor cannot be written
        t.data.copy_(saved)
