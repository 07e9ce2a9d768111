"""This module averages the models of all ranks, either into a copy or in place."""

import inspect
import math
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_unflatten

from decentral import logs
from decentral.neighborhood.ranks import Ranks
from decentral.state import add_spread
from decentral.torch import sharding, tensors
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.engines.common_model import CommonModelEngine
from decentral.torch.loop.model.load_detection import remove_hooks
from decentral.torch.loop.model.parameters import Exchanged, ModelParameters
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.saving import frozen

log = logs.Logger(__name__, stderr=True)


class _Detaching(TorchFunctionMode):
    """A function mode that lets `deepcopy` copy non-leaf tensors by detaching them.

    Weight normalization, spectral normalization and auxiliary losses keep such tensors as attributes of a module.
    """

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), named: Any = None) -> Any:
        if function is torch.Tensor.__deepcopy__ and not arguments[0].is_leaf:
            return arguments[0].detach().clone()
        return function(*arguments, **named or {})


def copy_of(model: torch.nn.Module, shared: set[int], without_ddp: bool) -> torch.nn.Module:
    """Return a deep copy of a model, without the hooks that `join` has registered.

    Args:
        shared: The ids of the parameters to copy lazily, so that they share memory with the original until one is
            written.
        without_ddp: Whether to remove DistributedDataParallel wrappers, which cannot be copied if they use a subgroup.
    """

    def clone(p: torch.Tensor) -> torch.Tensor:
        return frozen.lazy_clone(p) if id(p) in shared else tensors.local(p).detach().clone()

    def deep_copy(copies: dict[int, Any]) -> torch.nn.Module:
        for p in model.parameters():
            if id(p) in shared and type(p) is torch.nn.Parameter:
                copies[id(p)] = torch.nn.Parameter(clone(p), requires_grad=False)
        with _Detaching():
            for module in model.modules() if without_ddp else ():
                if isinstance(module, DistributedDataParallel):
                    copies[id(module)] = deepcopy(module.module, copies)
            copy = deepcopy(model, copies)
        _disconnect(copy, copies)
        return copy

    return sharding.copy_of(model, deep_copy, clone) if sharding.units(model) else deep_copy({})


def _disconnect(copy: torch.nn.Module, copies: dict[int, Any]) -> None:
    """Remove inherited hooks from a copied model, and rebind compiled methods that would still call the original."""
    for module in copy.modules():
        remove_hooks(module)
        for name, value in list(vars(module).items()):
            # `deepcopy` shares functions, so the result of torch.compile(model.forward) would still call the original.
            inner = inspect.unwrap(value) if inspect.isfunction(value) else None
            if inspect.ismethod(inner) and id(inner.__self__) in copies:
                vars(module)[name] = deepcopy(inner, copies)


def mean_model(training: Training, counts: bool, stale: bool = False) -> torch.nn.Module:
    """Return a copy of the model in evaluation mode, whose values are the mean over all ranks. This call is COLLECTIVE."""
    model, job = training.model, training.job
    shared = _common_frozen(training.parameters, job)
    copy = copy_of(model, shared, without_ddp=job.is_lane)
    copies = dict(zip(map(id, model.parameters()), copy.parameters(), strict=True))
    _use_common_model(training, copies, counts, stale)
    State(copy, skipped={id(copies[key]) for key in shared & copies.keys()}).average(job, counts)
    copy.eval()  # A layer may merge its adapter here, which must be the mean by then.
    return copy


def _use_common_model(training: Training, targets: dict[int, torch.Tensor], counts: bool, stale: bool) -> None:
    """Average `targets` with the help of the common model, if all ranks have it and count. This call is COLLECTIVE.

    `targets` has a tensor for the id of each parameter. They are then equal on all ranks, so `State.average` skips them.
    """
    if training.engine_type is not CommonModelEngine:
        return
    engine = training.engine
    applied = None
    if isinstance(engine, CommonModelEngine) and engine.round and training.team.is_complete and (counts or stale):
        applied = engine.applied()
    exchanged = training.parameters.exchanged
    values = {name: tensors.real(targets[id(p)]) for name, p in exchanged.items() if id(p) in targets}
    own_ranges = {name: torch.stack(t.aminmax()).tolist() for name, t in values.items() if t.numel() and not stale}
    versions, ranges = zip(*training.job.world.all_gather(((applied, stale), own_ranges)), strict=True)
    if len(set(versions)) > 1 or applied is None:
        return
    assert isinstance(engine, CommonModelEngine)

    def target_of(parameter: Exchanged) -> torch.Tensor | None:
        target = targets.get(id(parameter.tensor))
        if target is None or tensors.real(target).numel() != parameter.size:  # The script has replaced or resized it.
            return None
        return target

    if stale:
        engine.write_common(target_of)
        return
    engine.write_mean(target_of, training.every * max(training.gap, 1))
    for name in own_ranges:  # The compression error must not break a bound that all ranks keep.
        ends = [end for of_rank in ranges for end in of_rank.get(name, ())]
        if not any(map(math.isnan, ends)):
            values[name].clamp_(min(ends), max(ends))


def overwrite_with_mean(training: Training, counts: bool, keeps: bool) -> None:
    """Replace the model's values with their mean over the ranks, unless this rank `keeps` them. This call is COLLECTIVE."""
    model, job = training.model, training.job
    if job.world.size == 1:
        return
    trained = training.parameters.exchanged.values()
    are_finite = job.world.all_gather(all(tensors.local(p).isfinite().all() for p in trained))
    if not all(are_finite):  # The script may have caught a DivergedError, and the mean would ruin the healthy models.
        training.warning(
            f"rank {are_finite.index(False)} has NaN or infinite weights, so each rank keeps its own model"
        )
        return
    state = State(model, _common_frozen(training.parameters, job))
    _use_common_model(training, {id(p): p for p in model.parameters()}, counts and not keeps, stale=False)
    state.average(job, counts, write=not keeps)


class MeanInPlace:
    """Overwrites a model with its mean over all ranks, and holds this rank's own values aside. Creating it is COLLECTIVE.

    Attributes:
        keeps_parameters: Whether a parameter that the script changes meanwhile keeps that value. A buffer always does.
        reverted: The names of the parameters whose changes `swap` has undone.
    """

    def __init__(self, training: Training, counts: bool, stale: bool = False):
        self.keeps_parameters = False
        self.reverted: list[str] = []
        self._model = training.model
        self._modes = {module: module.training for module in self._model.modules()}
        self._skipped = _common_frozen(training.parameters, training.job)
        state = State(self._model, self._skipped)
        self._aside = {name: [part.clone() for part in tensors.chunks(t)] for name, t in state.tensors.items()}
        _use_common_model(training, {id(p): p for p in self._model.parameters()}, counts, stale)
        state.average(training.job, counts)
        self._hashes = {name: _hash(t) for name, t in state.tensors.items()}

    def swap(self) -> None:
        """Exchange the model's values with those that are held aside, without communication."""
        sharding.reshard(self._model)
        modes = {module: module.training for module in self._model.modules()}
        _set_modes(self._modes)  # An adapter that `eval()` has merged must be taken out before it changes.
        state = State(self._model, self._skipped)
        for name, t in state.tensors.items():
            if name not in self._aside:
                continue
            if _hash(t) != self._hashes[name]:
                same_size = tensors.real(t).numel() == sum(map(len, self._aside[name]))
                if self.keeps_parameters or not isinstance(t, torch.nn.Parameter) or not same_size:
                    del self._aside[name]
                    continue
                self.reverted.append(name)
            for number, part in enumerate(tensors.chunks(t, write=True)):
                current = part.clone()
                part.copy_(self._aside[name][number])
                self._aside[name][number] = current
            self._hashes[name] = _hash(t)
        state.store_extra()
        _set_modes(modes)


def _set_modes(modes: dict[torch.nn.Module, bool]) -> None:
    for module, mode in modes.items():
        if module.training != mode:
            module.train(mode)


def average_copy(training: Training, copy: torch.nn.Module) -> None:
    """Average a copy of the model, such as an EMA, in place. Call it on all ranks, inside `Peers.averaged`."""
    State(copy, set()).average(training.job, counts=True)


@contextmanager
def averaged_copies(training: Training, state: Any) -> Iterator[list[torch.Tensor]]:
    """Average the copies of weights in a nested state for the duration of a block, and yield those that this changes.

    Call it on all ranks, inside `Peers.averaged`. A tensor that the block changes keeps its new value.
    """
    world = training.job.world
    of_model = {
        tensors.address(t) for t in (*training.model.parameters(), *training.model.buffers()) if not t.is_sparse
    }
    copies = {name: t for name, t in training.parameters.copies_in(state).items() if tensors.address(t) not in of_model}
    differing = tensors.differing(_common(copies, world), world)
    own = [t.detach().clone() for t in differing]
    tensors.average(differing, world)
    hashes = [_hash(t) for t in differing]
    try:
        yield differing
    finally:
        for t, value, of_mean in zip(differing, own, hashes, strict=True):
            if _hash(t) == of_mean:
                t.data.copy_(value)


def _hash(t: torch.Tensor) -> tuple[int, int]:
    return t.numel(), tensors.fingerprint([t], devices=False)


def _common_frozen(parameters: ModelParameters, job: Job) -> set[int]:
    sharding.reshard(parameters.model)
    return {id(parameters.named[name]) for name in frozen.common(parameters, job)}


class State:
    """The parameters, persistent buffers and extra state of a model, collected so that they can be averaged and restored.

    Args:
        skipped: The ids of the parameters to leave out, because they are known to be equal on all ranks.
    """

    def __init__(self, model: torch.nn.Module, skipped: set[int]):
        self._model = model
        persistent = {id(t) for t in model.state_dict(keep_vars=True).values()}  # other buffers are caches
        self.tensors = {name: p for name, p in model.named_parameters() if id(p) not in skipped}
        self.tensors |= {name: t for name, t in model.named_buffers() if id(t) in persistent}
        self._extra = [ExtraState(name, module) for name, module in model.named_modules() if _has_extra_state(module)]
        for extra in self._extra:
            self.tensors |= extra.tensors

    def average(self, job: Job, counts: bool, write: bool = True) -> None:
        """Replace the model's tensors with their means over the ranks. This call is COLLECTIVE.

        BatchNorm's statistics are pooled. If `counts` is false, this rank does not contribute. If `write` is
        false, its model is left alone.
        """
        normalizations = [module for module in self._model.modules() if _has_statistics(module)]
        own_means = [module.running_mean.double().clone() for module in normalizations]
        common = _common(self.tensors, job.world)
        tensors.average([t for t in common if sharding.is_sharded(t)], job.ranks, counts, write)
        tensors.average([t for t in common if not sharding.is_sharded(t)], job.world, counts, write)
        self.store_extra()
        spreads = [(m - module.running_mean).square() for m, module in zip(own_means, normalizations, strict=True)]
        tensors.average(spreads, job.world, counts)
        if not write:
            return
        variances = [module.running_var.data for module in normalizations]
        spreads = [spread.to(variance) for spread, variance in zip(spreads, variances, strict=True)]
        add_spread(variances, spreads, [(layer, layer) for layer in range(len(variances))])

    def store_extra(self) -> None:
        for extra in self._extra:
            extra.store()


def _common(own: dict[str, torch.Tensor], ranks: Ranks) -> list[torch.Tensor]:
    """Return the tensors whose name, shape and dtype are the same on all ranks, and warn about the others.

    This call is COLLECTIVE.
    """
    every = ranks.all_gather({(name, tuple(t.shape), str(t.dtype)) for name, t in own.items()})
    common = set.intersection(*every)
    if ranks.rank == 0 and (others := set.union(*every) - common):
        log.warning(
            f'average() leaves "{min(others)[0]}" as it is on each rank, because it is missing or has another shape on some ranks'
        )
    return [own[name] for name, _, _ in sorted(common)]


def _has_statistics(module: torch.nn.Module) -> bool:
    return all(isinstance(getattr(module, name, None), torch.Tensor) for name in ("running_mean", "running_var"))


def _has_extra_state(module: torch.nn.Module) -> bool:
    kind, base = type(module), torch.nn.Module
    overridden = (
        getattr(kind, name, None) is not getattr(base, name) for name in ("get_extra_state", "set_extra_state")
    )
    return not isinstance(module, torch.jit.ScriptModule) and all(overridden)


class ExtraState:
    """The tensors and floats in a module's `get_extra_state()`, presented as tensors that can be averaged."""

    def __init__(self, name: str, module: torch.nn.Module):
        self._module = module
        self._leaves, self._structure = tree_flatten(module.get_extra_state())
        self._names = {k: f"{name}._extra_state[{k}]" for k in range(len(self._leaves))}
        self.tensors: dict[str, torch.Tensor] = {}
        for k, leaf in enumerate(self._leaves):
            if isinstance(leaf, torch.Tensor):
                self.tensors[self._names[k]] = leaf.detach().clone()
            elif isinstance(leaf, float):
                self.tensors[self._names[k]] = torch.tensor(leaf, dtype=torch.float64)

    def store(self) -> None:
        """Write the current values of `tensors` back to the module with `set_extra_state`."""
        for k, leaf in enumerate(self._leaves):
            if (t := self.tensors.get(self._names[k])) is not None:
                self._leaves[k] = t.item() if isinstance(leaf, float) else t.clone()
        if self.tensors:
            self._module.set_extra_state(tree_unflatten(self._leaves, self._structure))
