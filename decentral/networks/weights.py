"""Convert between the rows of a run and named tensors, and read and write these as safetensors."""

import os
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs
from decentral.errors import ConfigError, nearest, need
from decentral.networks.tensors import import_torch, tensor_of
from decentral.problems.neural import NeuralProblem
from decentral.state import Array
from decentral.storage.folder import replaced, sync
from decentral.storage.layout import Layout, Slot

log = logs.Logger(__name__)


def state_of(module: Any) -> dict[str, Any]:
    """Return the tensors of a `state_dict` themselves. torch.compile adds "_orig_mod." to their names."""
    return {name.replace("_orig_mod.", ""): value for name, value in module.state_dict(keep_vars=True).items()}


def layout_of(problem: NeuralProblem, buffers: list[Any]) -> Layout:
    """Return the layout of the trainable parameters and these buffers."""
    module = problem.module
    state = state_of(module)
    names = defaultdict(list)
    for name, tensor in state.items():
        names[id(tensor)].append(name)
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):  # A hook may rewrite the state_dict.
        names.setdefault(id(tensor), [name])
    tensors = [parameter for parameter in module.parameters() if parameter.requires_grad] + buffers
    firsts = {}
    end = 0
    for tensor in tensors:
        firsts[id(tensor)] = end
        end += tensor.numel()
    means = {}
    for layer in module.modules():
        if isinstance(layer, import_torch().nn.modules.batchnorm._NormBase):
            means[id(layer.running_var)] = firsts.get(id(layer.running_mean))
    slots = []
    for tensor in tensors:
        dtype = str(tensor.dtype).removeprefix("torch.")
        slots.append(Slot(names[id(tensor)], firsts[id(tensor)], list(tensor.shape), dtype, means.get(id(tensor))))
    start = np.zeros(0, np.asarray(problem.start).dtype)
    if problem.training_mode is not None:
        start = problem.training_mode.start.astype(start.dtype)
    return Layout(slots, problem.d, all(id(tensor) in firsts for tensor in state.values()), start)


def tensors_of(row: Array, layout: Layout) -> dict[str, Any]:
    """Return the tensors of a row by name. They share its memory where they have its type."""
    torch = import_torch()
    tensors = {}
    for slot in layout.slots:
        dtype = getattr(torch, slot.dtype)
        tensor = tensor_of(row[slot.columns])
        if not dtype.is_floating_point:
            tensor = tensor.round()
        tensor = tensor.to(dtype).view(slot.shape)
        tensors[slot.names[0]] = tensor
        for name in slot.names[1:]:  # The format has no shared memory.
            tensors[name] = tensor.clone()
    return tensors


def write(tensors: dict[str, Any], path: Path, metadata: dict[str, str]) -> None:
    """Write a safetensors file atomically. Raises ConfigError."""
    safetensors = _import_safetensors()
    try:
        with replaced(path) as file:
            mode = os.stat(file.name).st_mode
            safetensors.torch.save_file(tensors, file.name, metadata={"format": "pt"} | metadata)
            os.chmod(file.name, mode)  # The library may have replaced the file by one that only its owner can read.
            sync(file.name)
    except (OSError, ValueError, safetensors.SafetensorError) as error:
        raise ConfigError(f'cannot write "{path}": {getattr(error, "strerror", error)}') from None


def names_in(path: Path) -> list[str]:
    """Return the names of the tensors in a safetensors file."""
    with _import_safetensors().safe_open(path, "pt") as file:
        return list(file.keys())


def read_row(path: Path, layout: Layout, module: Any) -> Array:
    """Return the row of the weights in a file. Raise ConfigError unless they are those of this module."""
    safetensors = _import_safetensors()
    try:
        with safetensors.safe_open(path, "pt") as file:
            return _row(file, f'x0 = "{path}"', layout, state_of(module))
    except (OSError, safetensors.SafetensorError) as error:
        raise ConfigError(f'x0 = "{path}" is not a safetensors file: {error}') from None


def _row(file: Any, what: str, layout: Layout, state: dict[str, Any]) -> Array:
    remedy = "give weights of this model, such as those of decentral export"
    given = set(file.keys())
    stored = {name for slot in layout.slots for name in slot.names}
    for name in sorted(given - stored):
        if name not in state:
            raise ConfigError(f'{what} has "{name}", which the model lacks{nearest(name, state)}: {remedy}')
        if not file.get_tensor(name).to(state[name].dtype).equal(state[name].cpu()):
            raise ConfigError(
                f'{what} has another "{name}", which the run does not train: load it in your own function'
            )
    row = np.concatenate([np.empty(layout.d, layout.start.dtype), layout.start])
    lacking = []
    for slot in layout.slots:
        name = next((name for name in slot.names if name in given), None)
        if name is None and slot.first < layout.d:
            raise ConfigError(f'{what} lacks the parameter "{slot.names[0]}": {remedy}')
        if name is None:
            lacking.append(slot.names[0])
            continue
        tensor = file.get_tensor(name)
        if list(tensor.shape) != slot.shape:
            raise ConfigError(
                f'{what} has "{name}" with the shape {tuple(tensor.shape)}, and the model needs {tuple(slot.shape)}: {remedy}'
            )
        tensor_of(row[slot.columns]).copy_(tensor.view(-1))
    if not np.isfinite(row[: layout.d]).all():
        raise ConfigError(f"{what} contains NaN or infinity: {remedy}")
    if lacking:
        log.warning(f'{what} lacks {len(lacking)} buffers, such as "{lacking[0]}": they keep their initial values')
    return row


def _import_safetensors() -> Any:
    import_torch()
    need("safetensors.torch", "a file of weights")
    return need("safetensors", "a file of weights")
