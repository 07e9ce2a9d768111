"""This module supports models under FSDP2's `fully_shard`, whose parameters are DTensors. It never gathers a parameter.

PyTorch's modules for FSDP are imported only for a model that uses them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.utils._pytree import tree_flatten, tree_unflatten

from decentral.errors import ConfigError
from decentral.torch import tensors

_FSDP_PACKAGES = ("torch.distributed.fsdp", "torch.distributed._composable")


def is_sharded(t: Any) -> bool:
    return isinstance(t, torch.Tensor) and tensors.local(t) is not t


def units(model: torch.nn.Module) -> list[Any]:
    """Return the modules that `fully_shard` was applied to, each before those that it contains."""
    return [module for module in model.modules() if hasattr(type(module), "_get_fsdp_state")]


def reshard(model: torch.nn.Module) -> None:
    """Free the gathered parameters that a forward pass without a backward pass leaves in the modules."""
    for unit in units(model):
        unit.reshard()


def mesh_of(model: torch.nn.Module) -> Any:
    """Return the device mesh of a model, or None if it is not sharded.

    It raises ConfigError for other kinds of parallelism.
    """
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in model.modules()):
        raise ConfigError("FullyShardedDataParallel is not supported: use torch.distributed.fsdp.fully_shard")
    reshard(model)
    sharded = {name: p for name, p in model.named_parameters() if is_sharded(p)}
    if not sharded:
        return None
    mesh = next(iter(sharded.values())).device_mesh
    has_units = bool(units(model))
    for name, p in sharded.items():
        kinds = [type(placement).__name__ for placement in p.placements]
        if not has_units or p.device_mesh != mesh or kinds not in (["Shard"], ["Replicate", "Shard"]):
            raise ConfigError(
                f'parameter "{name}" has the placements {p.placements} on {p.device_mesh}. decentral supports fully_shard on one '
                "device mesh, without tensor or expert parallelism"
            )
    return mesh


def _distributed(shard: torch.Tensor, mesh: Any, placements: Any, shape: Any, stride: Any) -> torch.Tensor:
    from torch.distributed.tensor import DTensor

    whole = DTensor.from_local(shard, mesh, placements, shape=torch.Size(shape), stride=tuple(stride))
    return whole.to(shard.device)  # `from_local` has moved an offloaded shard to the device of the mesh.


def split_off_shards(state: Any) -> tuple[Any, dict[int, dict[str, Any]]]:
    """Return a nested state with this rank's shard in place of each DTensor, and what `with_shards` needs to undo that."""
    leaves, structure = tree_flatten(state)
    specs = {}
    for number, leaf in enumerate(leaves):
        if is_sharded(leaf):
            dims = [placement.dim if placement.is_shard() else None for placement in leaf.placements]
            specs[number] = {"dims": dims, "shape": list(leaf.shape), "stride": list(leaf.stride())}
            leaves[number] = tensors.local(leaf).detach()
    return (tree_unflatten(leaves, structure) if specs else state), specs


def with_shards(state: Any, specs: dict[int, dict[str, Any]], model: torch.nn.Module) -> Any:
    """Undo `split_off_shards`: turn the local shards in a nested state back into DTensors on the model's device mesh."""
    if not specs:
        return state
    from torch.distributed.tensor import Replicate, Shard

    mesh = mesh_of(model)
    leaves, structure = tree_flatten(state)
    for number, spec in specs.items():
        placements = [Replicate() if dim is None else Shard(dim) for dim in spec["dims"]]
        leaves[number] = _distributed(leaves[number], mesh, placements, spec["shape"], spec["stride"])
    return tree_unflatten(leaves, structure)


def copy_of(
    model: torch.nn.Module,
    deep_copy: Callable[[dict[int, Any]], torch.nn.Module],
    clone: Callable[[torch.Tensor], torch.Tensor],
) -> torch.nn.Module:
    """Return a copy of a sharded model, sharded in the same way. FSDP itself refuses `deepcopy`.

    Args:
        deep_copy: A function that copies the model, given replacements for some objects by their ids.
        clone: A function that returns a copy of this rank's shard of a parameter.
    """
    sharded = [p for p in model.parameters() if is_sharded(p)]
    copies: dict[int, Any] = {
        id(p): torch.nn.Parameter(torch.empty(p.shape, dtype=p.dtype, device="meta"), p.requires_grad) for p in sharded
    }
    with _without_fsdp(model):
        copy = deep_copy(copies)
    placements = {id(copies[id(p)]): p.placements[-1] for p in sharded}
    states = {id(state): state for state in (unit._get_fsdp_state() for unit in reversed(units(model)))}
    for state in states.values():
        _shard_like(state, [copies[id(module)] for module in state._modules], sharded[0].device_mesh, placements)
    values = {}
    for p, new in zip(model.parameters(), copy.parameters(), strict=True):
        if is_sharded(p):
            values[id(new)] = _distributed(clone(p), p.device_mesh, p.placements, p.shape, p.stride())
    return copy._apply(lambda t: values.pop(id(t), t))


def _shard_like(state: Any, modules: list[torch.nn.Module], mesh: Any, placements: dict[int, Any]) -> None:
    """Apply `fully_shard` to modules with the policies of an existing FSDP state.

    Only parameters on the meta device are sharded.
    """
    from torch.distributed.fsdp import fully_shard

    options = {"mesh": mesh, "mp_policy": state._mp_policy, "shard_placement_fn": lambda p: placements[id(p)]}
    if state._fsdp_param_group is not None:
        options["offload_policy"] = state._fsdp_param_group.offload_policy
    if ignored := {p for module in modules for p in module.parameters() if not p.is_meta}:
        options["ignored_params"] = ignored
    fully_shard(modules if len(modules) > 1 else modules[0], **options)


@contextmanager
def _without_fsdp(model: torch.nn.Module) -> Iterator[None]:
    """Temporarily remove FSDP's subclasses, state and hooks from the modules of a model, so that it can be deep-copied."""
    before = [(module, type(module), module.__dict__) for module in model.modules()]
    try:
        for unit in units(model):
            unit.__class__ = type(unit).__mro__[2]  # FSDP's subclass, FSDPModule, the module's class
        for module, _, attributes in before:
            own = {name: value for name, value in attributes.items() if not name.startswith("__composable_api")}
            for name, hooks in own.items():
                if name.endswith("_hooks") and isinstance(hooks, dict):
                    own[name] = type(hooks)((key, hook) for key, hook in hooks.items() if not _is_of_fsdp(hook))
            module.__dict__ = own
        yield
    finally:
        for module, kind, attributes in before:
            module.__class__ = kind
            module.__dict__ = attributes


def _is_of_fsdp(hook: Any) -> bool:
    function = getattr(hook, "func", hook)
    return str(getattr(function, "__module__", "")).startswith(_FSDP_PACKAGES)
