"""`compress`: a communication hook of DistributedDataParallel (DDP) that averages gradients with 1 to 4 bits per entry.

`quantized_mean` has the arithmetic, `nodes` the routes, and `gradient_history` what accumulated and masked gradients need.

Each call of the hook advances every unfinished bucket by one collective call, and that for the last bucket finishes all.
So messages travel during the backward pass, and yet one thread issues all calls, in the same order on all ranks, as NCCL requires.
"""

# No postponed annotations: DDP compares those of the hook with the classes themselves.

import weakref
from collections import defaultdict
from collections.abc import Iterable
from difflib import get_close_matches
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from decentral.errors import ConfigError
from decentral.torch import gpus, sharding
from decentral.torch.ddp.gradient_history import GradientHistory
from decentral.torch.ddp.gradient_scales import as_matrix
from decentral.torch.ddp.nodes import Nodes, gather, hash_of
from decentral.torch.ddp.quantized_mean import QuantizedMean, Stages


class CompressionState:
    """The settings and the byte counters of `compression_hook`. It holds nothing that a checkpoint must save.

    Args:
        bits: The bits per entry of a matrix, from 1 to 4.
        process_group: The process group of the DDP model, or None for the default group.

    Attributes:
        bytes_sent: The payload that this rank has sent to other nodes, or on a single node to other ranks.
        bytes_uncompressed: This rank's share of what a ring all-reduce of the same gradients would have sent there.
    """

    def __init__(self, bits: int = 4, process_group: Any = None):
        if type(bits) is not int or not 1 <= bits <= 4:
            raise ConfigError(f"bits = {bits!r}: give an integer from 1 to 4")
        self.bits = bits
        self.process_group = process_group
        self.bytes_sent = 0
        self.bytes_uncompressed = 0
        self._excluded_names: list[str] = []
        self._is_idle_copy = False
        self._bind(None)

    def _bind(self, model: DistributedDataParallel | None) -> None:
        """Forget all that belongs to another model or process."""
        self._model = None if model is None else weakref.ref(model)
        names = {} if model is None else {id(p): name for name, p in _named_parameters(model.module).items()}
        self._excluded = {key for key, name in names.items() if name in self._excluded_names}
        self._histories: dict[int, GradientHistory] = defaultdict(GradientHistory)  # by the parameter's id
        self._nodes: Nodes | None = None
        self._unfinished: list[tuple[Stages, Future[Tensor], Tensor]] = []
        self._has_seen_last_bucket = False

    def _nodes_of(self, buffer: Tensor) -> Nodes:
        if self._nodes is None:
            self._nodes = Nodes(self.process_group, buffer.device)
        return self._nodes

    def __getstate__(self) -> dict[str, Any]:
        """Let a DDP model be pickled and copied. Like DDP itself, this leaves out the process group."""
        return {name: getattr(self, name) for name in ("bits", "bytes_sent", "bytes_uncompressed", "_excluded_names")}

    def __setstate__(self, saved: dict[str, Any]) -> None:
        CompressionState.__init__(self)
        vars(self).update(saved)
        self._is_idle_copy = True


def compress[Model: torch.nn.Module](
    model: Model, bits: int = 4, process_group: Any = None, exclude: Iterable[str] = ()
) -> Model:
    """Make a DistributedDataParallel model exchange quantized gradients. Call it on all ranks, before the first backward pass.

    All ranks still get the same gradients, so the rest of the script stays as it is. MPI is not needed.

    Args:
        model: A model that DistributedDataParallel wraps, also inside `torch.compile`. In a single process, any model.
        bits: The bits per entry, from 1 to 4.
        process_group: For a model that `fully_shard` has sharded within each node, the ranks that hold the same shard.
        exclude: The names of parameters or modules whose gradients are not quantized. ``*`` matches any text.

    Returns:
        The same model. Its attribute ``compression_state`` is the `CompressionState`, which counts the bytes.

    Raises:
        ConfigError: If the model is not under DistributedDataParallel, or has an option with which the hook cannot work.

    Examples:
        >>> import torch
        >>> torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
        >>> model = decentral.torch.compress(torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1)), bits=4)
        >>> model(torch.randn(8, 4)).sum().backward()
        >>> torch.distributed.destroy_process_group()
    """
    attach(model, CompressionState(bits, process_group), exclude)
    return model


def attach(model: torch.nn.Module, state: CompressionState, exclude: Iterable[str] = ()) -> None:
    """Do the work of `compress` with a given state. A model that has this state already is left as it is."""
    ddp: Any = getattr(model, "_orig_mod", model)
    if vars(ddp).get("compression_state") is state:
        return
    state._excluded_names = _matching_names(ddp, exclude)
    if isinstance(ddp, DistributedDataParallel):
        _check_options(ddp)
        _check_same_settings(state, ddp.process_group, next(ddp.parameters()).device)
        _register(ddp, state)
        ddp.register_forward_pre_hook(_register_copy)
    elif sharding.units(ddp):
        _register_sharded(ddp, state)
    elif dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError(
            f"compress got a {type(ddp).__name__}, and needs a model under DistributedDataParallel: call it on the result of "
            "DistributedDataParallel(model) or accelerator.prepare(model). FSDP1 and DeepSpeed are not supported"
        )
    vars(ddp)["compression_state"] = state


def _named_parameters(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return the parameters by their names without the wrapper of `torch.compile`. A tied one has several names."""
    return {name.replace("_orig_mod.", ""): p for name, p in model.named_parameters(remove_duplicate=False)}


def _matching_names(model: torch.nn.Module, patterns: Iterable[str]) -> list[str]:
    """Return all names of the parameters that `exclude` selects."""
    named = _named_parameters(model.module if isinstance(model, DistributedDataParallel) else model)
    if isinstance(patterns, str) or not isinstance(patterns, Iterable):
        patterns = [patterns]
    selected: set[int] = set()
    for pattern in patterns:
        if not isinstance(pattern, str):
            raise ConfigError(f"exclude has a {type(pattern).__name__}: give names of parameters or modules")
        matches = [name for name in named if fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")]
        if not matches:
            nearest = "".join(get_close_matches(pattern, named, n=1, cutoff=0))
            raise ConfigError(
                f'exclude has "{pattern}", which names no parameter or module: the nearest is "{nearest}"'
            )
        selected.update(id(named[name]) for name in matches)
    return [name for name, p in named.items() if id(p) in selected]


def _check_options(ddp: DistributedDataParallel) -> None:
    hooks = [hook for hook, state in ddp._comm_hooks if not getattr(state, "_is_idle_copy", False)]
    unsupported = {
        "skip_all_reduce_unused_params=True": getattr(ddp, "skip_all_reduce_unused_params", False),
        'torch._dynamo.config.optimize_ddp = "python_reducer"': getattr(ddp, "_use_python_reducer", False),
        "another communication hook, or a second call of compress": hooks,
    }
    for option, is_used in unsupported.items():
        if is_used:
            raise ConfigError(f"compress cannot be combined with {option}: leave one of them out")


def _check_same_settings(state: CompressionState, group: Any, device: Any) -> None:
    bits = gather(state.bits, group, device)
    if max(bits) != min(bits):
        raise ConfigError(f"bits = {max(bits)} on one rank and {min(bits)} on another: give the same on all ranks")
    if len(set(gather(hash_of(repr(state._excluded_names)), group, device))) > 1:
        raise ConfigError("exclude selects other parameters on one rank than on another: give the same on all ranks")


def _register(ddp: DistributedDataParallel, state: CompressionState) -> None:
    state.process_group = ddp.process_group
    state._is_idle_copy = False
    state._bind(ddp)
    ddp._comm_hooks = []  # A copy lists hooks that its reducer does not have.
    ddp.register_comm_hook(state, compression_hook)


def _register_copy(ddp: Any, inputs: Any) -> None:
    """Restore the hook, which DDP drops when it is copied or unpickled. Pickled models refer to this function by name."""
    if ddp.compression_state._is_idle_copy:
        torch.compiler.disable(_register)(ddp, ddp.compression_state)


def _register_sharded(model: torch.nn.Module, state: CompressionState) -> None:
    """Average the shards over the nodes, after FSDP2 has reduced them within each. Its own all-reduce cannot be replaced."""
    mesh = sharding.mesh_of(model)
    replicas = set() if state.process_group is None else set(dist.get_process_group_ranks(state.process_group))
    if mesh is None or replicas & set(mesh.mesh.flatten().tolist()) != {dist.get_rank()}:
        raise ConfigError(
            "under FSDP2, compress averages between the nodes: shard within a node, as in fully_shard(module, "
            'mesh=mesh["shard"]), and call compress(model, process_group=mesh["node"].get_group())'
        )
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not sharding.is_sharded(parameter):
            raise ConfigError(f'compress would not average "{name}": apply fully_shard to the whole model too')
    _check_same_settings(state, state.process_group, mesh.device_type)
    excluded = {id(p) for name, p in _named_parameters(model).items() if name in state._excluded_names}
    for unit in sharding.units(model):
        if (group := unit._get_fsdp_state()._fsdp_param_group) is not None:
            # FSDP2's records of the parameters last, whereas `to_empty` and loading can replace the parameters.
            state._excluded.update(id(p) for p in group.fsdp_params if id(p.sharded_param) in excluded)
            unit.set_all_reduce_hook(partial(_average_shards, state, group))


@torch.no_grad()
def _average_shards(state: CompressionState, group: Any, buffer: Tensor) -> None:
    # FSDP2 allocates the buffer on another stream, and with mixed precision frees it while this stream still works on it.
    gpus.keep_for_current_stream(buffer)
    nodes = state._nodes_of(buffer)
    # Newer versions of PyTorch group the gradients by their `grad_dtype`.
    order = getattr(group, "_reduce_scatter_param_indices", range(len(group.fsdp_params)))
    ordered = [group.fsdp_params[index] for index in order]
    parameters = [p for p in ordered if p.sharded_param.requires_grad]
    sizes = [p.padded_sharded_param_size.numel() for p in parameters]
    views = []
    if nodes.ranks > 1 and sum(sizes) == len(buffer):  # FSDP leaves out unused parameters, and does not say which.
        for part, parameter in zip(torch.split(buffer, sizes), parameters, strict=True):
            shard = part.view(parameter.padded_sharded_param_size)
            matrix = None if id(parameter) in state._excluded else as_matrix(shard, shard)
            views.append(part if matrix is None else matrix)
    for _ in QuantizedMean(state, nodes).stages(buffer, views):
        pass
    if getattr(group, "gradient_divide_factor", None) is not None:  # It replaces the number of all ranks.
        buffer.mul_(nodes.ranks)


def compression_hook(state: CompressionState, bucket: dist.GradBucket) -> Future[Tensor]:
    """The hook that `compress` registers, for ``model.register_comm_hook(CompressionState(bits), compression_hook)``.

    Args:
        state: The settings and counters. Each model needs its own.
        bucket: The gradients that DDP passes.

    Returns:
        A future of the mean over the ranks. It is complete at the latest when the hook has received the last bucket.
    """
    model = state._model and state._model()
    if not getattr(model, "_divide_by_initial_world_size", True):
        raise ConfigError("compress cannot be combined with divide_by_initial_world_size=False: leave that option out")
    buffer = bucket.buffer()
    future: Future[Tensor] = Future(devices=[buffer.device] if buffer.is_cuda else None)
    if bucket.index() == 0:  # An exception may have ended the previous backward pass.
        state._unfinished.clear()
    nodes = state._nodes_of(buffer)
    views, histories = _inspected_views(state, bucket) if nodes.ranks > 1 else ([], {})
    state._unfinished.append((QuantizedMean(state, nodes, histories).stages(buffer, views), future, buffer))
    _advance(state)
    # In the first pass with static_graph=True, DDP marks none of several buckets as the last.
    may_be_last = bucket.is_last() or not state._has_seen_last_bucket
    while may_be_last and state._unfinished:
        _advance(state)
    if bucket.is_last():
        state._has_seen_last_bucket = True
    return future


def _inspected_views(
    state: CompressionState, bucket: dist.GradBucket
) -> tuple[list[Tensor], dict[int, GradientHistory]]:
    """Return the gradients to quantize as matrices and the others as vectors, and the histories by the matrices' ids."""
    parameters = bucket.parameters()
    if bucket.buffer().is_sparse or parameters[0].is_complex():
        return [], {}
    views = []
    histories = {}
    for gradient, parameter in zip(bucket.gradients(), parameters, strict=True):
        matrix = None if id(parameter) in state._excluded else as_matrix(gradient, parameter)
        if matrix is None:
            views.append(gradient.view(-1))
        else:
            histories[id(matrix)] = state._histories[id(parameter)]
            histories[id(matrix)].inspect(parameter, matrix)
            views.append(matrix)
    return views, histories


@torch.no_grad()
def _advance(state: CompressionState) -> None:
    """Run each unfinished bucket up to its next collective call."""
    unfinished = []
    for stages, future, buffer in state._unfinished:
        try:
            next(stages)
        except StopIteration:
            future.set_result(buffer)
        else:
            unfinished.append((stages, future, buffer))
    state._unfinished = unfinished
