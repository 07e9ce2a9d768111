"""`compress`: a communication hook of DistributedDataParallel (DDP) that averages gradients with 1 to 4 bits per entry.

A bucket of gradients takes two sums over the ranks:

1. Unquantized: the vectors, and the norms from which `gradient_scales` computes the scales of the matrices.
2. Quantized by `eden`: the scaled matrices.

In both, each rank receives one slice from all others, adds its own, and sends the sum to all. So all ranks get the same bits.
These two all-to-all calls send as many bytes as a ring all-reduce, whose 2 (N − 1) hops would each queue behind other buckets.

Each call of the hook advances every unfinished bucket by one collective call, and that for the last bucket finishes all.
So messages travel during the backward pass, and yet one thread issues all calls, in the same order on all ranks, as NCCL requires.
"""

# No postponed annotations: DDP compares those of the hook with the classes themselves.

import math
import weakref
from collections.abc import Iterator
from functools import partial
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from decentral import kernels
from decentral.compressors import rotated
from decentral.errors import ConfigError, TransportError
from decentral.torch import gpus, sharding, tensors
from decentral.torch.gradient_scales import Scale, as_matrix, norms_of

Model = TypeVar("Model", bound=torch.nn.Module)
Stages = Iterator[None]
"""A generator that yields while a collective call is in flight."""


class CompressionState:
    """The settings and the byte counters of `compression_hook`. It holds nothing that a checkpoint must save.

    Args:
        bits: The bits per entry of a matrix, from 1 to 4.
        process_group: The process group of the DDP model, or None for the default group.

    Attributes:
        bytes_sent: The payload that this rank has sent. An all-reduce counts as on a ring.
        bytes_uncompressed: What DDP's own all-reduce would have sent for the same gradients.
    """

    def __init__(self, bits: int = 4, process_group: Any = None):
        if type(bits) is not int or not 1 <= bits <= 4:
            raise ConfigError(f"bits = {bits!r}: give an integer from 1 to 4")
        self.bits = bits
        self.process_group = process_group
        self.bytes_sent = 0
        self.bytes_uncompressed = 0
        self._unfinished: list[tuple[Stages, Future[Tensor], Tensor]] = []
        self._model: weakref.ref[DistributedDataParallel] | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Let a DDP model be pickled and copied. Like DDP itself, this leaves out the process group."""
        return vars(self) | {"process_group": None, "_unfinished": [], "_model": None}


def compress(model: Model, bits: int = 4, process_group: Any = None) -> Model:
    """Make a DistributedDataParallel model exchange quantized gradients. Call it on all ranks, before the first backward pass.

    All ranks still get the same gradients, so the rest of the script stays as it is. MPI is not needed.

    Args:
        model: A model that DistributedDataParallel wraps, also inside `torch.compile`. In a single process, any model.
        bits: The bits per entry, from 1 to 4.
        process_group: For a model that `fully_shard` has sharded within each node, the ranks that hold the same shard.

    Returns:
        The same model. Its attribute ``compression_state`` is the `CompressionState`, which counts the bytes.

    Raises:
        ConfigError: If the model is not under DistributedDataParallel, or has an option with which the hook cannot work.
    """
    attach(model, CompressionState(bits, process_group))
    return model


def attach(model: torch.nn.Module, state: CompressionState) -> None:
    """Do the work of `compress` with a given state. A model that has this state already is left as it is."""
    ddp: Any = getattr(model, "_orig_mod", model)
    if vars(ddp).get("compression_state") is state:
        return
    if isinstance(ddp, DistributedDataParallel):
        _register(ddp, state)
    elif sharding.units(ddp):
        _register_sharded(ddp, state)
    elif dist.is_initialized() and dist.get_world_size() > 1:
        raise ConfigError(
            f"compress got a {type(ddp).__name__}, and needs a model under DistributedDataParallel: call it on the result of "
            "DistributedDataParallel(model) or accelerator.prepare(model). FSDP1 and DeepSpeed are not supported"
        )
    vars(ddp)["compression_state"] = state


def _register(ddp: DistributedDataParallel, state: CompressionState) -> None:
    unsupported = {
        "skip_all_reduce_unused_params=True": getattr(ddp, "skip_all_reduce_unused_params", False),
        'torch._dynamo.config.optimize_ddp = "python_reducer"': getattr(ddp, "_use_python_reducer", False),
        "another communication hook, or a second call of compress": getattr(ddp, "_comm_hooks", ()),
    }
    for option, is_used in unsupported.items():
        if is_used:
            raise ConfigError(f"compress cannot be combined with {option}: leave one of them out")
    state.process_group = ddp.process_group
    _check_same_bits(state, next(ddp.parameters()).device)
    state._model = weakref.ref(ddp)
    ddp.register_comm_hook(state, compression_hook)


def _check_same_bits(state: CompressionState, device: Any) -> None:
    bits = torch.tensor([state.bits, -state.bits], device=device)
    dist.all_reduce(bits, dist.ReduceOp.MAX, state.process_group)
    most, minus_fewest = bits.tolist()
    if most != -minus_fewest:
        raise ConfigError(f"bits = {most} on one rank and {-minus_fewest} on another: give the same on all ranks")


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
    _check_same_bits(state, mesh.device_type)
    for unit in sharding.units(model):
        if (group := unit._get_fsdp_state()._fsdp_param_group) is not None:
            unit.set_all_reduce_hook(partial(_average_shards, state, group.fsdp_params))


@torch.no_grad()
def _average_shards(state: CompressionState, parameters: list[Any], buffer: Tensor) -> None:
    shapes = [p.padded_sharded_param_size for p in parameters if p.sharded_param.requires_grad]
    sizes = [shape.numel() for shape in shapes]
    shards = []
    if sum(sizes) == len(buffer):  # Otherwise a parameter was unused, and FSDP does not say which.
        shards = [part.view(shape) for part, shape in zip(torch.split(buffer, sizes), shapes, strict=True)]
    for _ in _Average(state, buffer, shards, shards).stages():
        pass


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
    parameters = bucket.parameters()
    gradients = [] if buffer.is_sparse or parameters[0].is_complex() else bucket.gradients()
    state._unfinished.append((_Average(state, buffer, gradients, parameters).stages(), future, buffer))
    _advance(state)
    while bucket.is_last() and state._unfinished:
        _advance(state)
    return future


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


class _Average:
    """Replaces a buffer by its mean over the ranks. `gradients` are its views; without any, it is not quantized."""

    def __init__(self, state: CompressionState, buffer: Tensor, gradients: list[Tensor], parameters: list[Tensor]):
        self.state = state
        self.group = state.process_group
        self.ranks = dist.get_world_size(self.group)
        self.rank = dist.get_rank(self.group)
        self.buffer = buffer
        self.matrices: list[Tensor] = []
        self.vectors: list[Tensor] = []
        if self.ranks > 1 and gradients:
            for gradient, parameter in zip(gradients, parameters, strict=True):
                matrix = as_matrix(gradient, parameter)
                if matrix is None:
                    self.vectors.append(gradient.view(-1))
                else:
                    self.matrices.append(matrix)
        self.sizes = [matrix.numel() for matrix in self.matrices]
        self.width = rotated.BLOCK * math.ceil(sum(self.sizes) / (self.ranks * rotated.BLOCK))

    def stages(self) -> Stages:
        self.state.bytes_uncompressed += self._ring_bytes(self.buffer)
        if not self.matrices:
            yield from self._all_reduce(self.buffer)
            return
        _prepare_device(self.buffer)
        parts = [*map(norms_of, self.matrices), *(vector.float() for vector in self.vectors)]
        exact = torch.cat(parts)
        yield from self._average_unquantized(exact)
        means = iter(torch.split(exact, [len(part) for part in parts]))
        scales = [Scale.from_norms(next(means), matrix) for matrix in self.matrices]
        for vector in self.vectors:
            vector.copy_(next(means))

        seeds = self._seeds(exact)
        total, outgoing = self._slices(scales, seeds)
        incoming = torch.empty_like(outgoing)
        yield from self._all_to_all(outgoing, incoming)
        for rank in self._others():
            _decode(incoming[rank, None], self.state.bits, out=total, add=True)

        _encode(total, seeds[self.rank, None], self.state.bits, out=outgoing[:1])
        outgoing[1:] = outgoing[0]
        yield from self._all_to_all(outgoing, incoming)
        slices = self._empty_slices()
        _decode(incoming, self.state.bits, out=slices)
        for matrix, scale, scaled in zip(self.matrices, scales, self._by_matrix(slices), strict=True):
            scale.multiply(scaled, out=matrix)

    def _slices(self, scales: list[Scale], seeds: Tensor) -> tuple[Tensor, Tensor]:
        """Cut the scaled matrices into a slice for each rank. Return this rank's slice, and a message for each other rank."""
        slices = self._empty_slices()
        slices.view(-1)[sum(self.sizes) :].zero_()
        for matrix, scale, scaled in zip(self.matrices, scales, self._by_matrix(slices), strict=True):
            scale.divide(matrix, self.ranks, out=scaled)
        messages = slices.new_zeros(self.ranks, rotated.row_bytes(self.width, self.state.bits), dtype=torch.uint8)
        for rank in self._others():
            _encode(slices[rank, None], seeds[rank, None], self.state.bits, out=messages[rank, None])
        return slices[self.rank, None].clone(), messages

    def _seeds(self, exact: Tensor) -> Tensor:
        """Return a seed for each slice. They are a checksum of the gradients, so no counter must be saved to resume."""
        checksum = exact.view(torch.int32).sum()
        numbers = self.rank * self.ranks + torch.arange(self.ranks, device=exact.device)
        return ((checksum + numbers) % 2**31).int()

    def _average_unquantized(self, values: Tensor) -> Stages:
        padding = -len(values) % self.ranks
        outgoing = torch.nn.functional.pad(values / self.ranks, (0, padding)).view(self.ranks, -1)
        incoming = torch.empty_like(outgoing)
        yield from self._all_to_all(outgoing, incoming)
        outgoing[:] = incoming.sum(dim=0)
        yield from self._all_to_all(outgoing, incoming)
        values.copy_(incoming.view(-1)[: len(values)])

    def _all_to_all(self, outgoing: Tensor, incoming: Tensor) -> Stages:
        """Send row r of `outgoing` to rank r, and receive row r of `incoming` from it."""
        self.state.bytes_sent += (self.ranks - 1) * outgoing[0].nbytes
        yield from _in_flight(dist.all_to_all_single(incoming, outgoing, group=self.group, async_op=True))

    def _all_reduce(self, values: Tensor) -> Stages:
        """Replace the values by their mean. Like DDP, it divides first, so that 16-bit sums do not overflow."""
        self.state.bytes_sent += self._ring_bytes(values)
        values.div_(self.ranks)
        yield from _in_flight(dist.all_reduce(values, group=self.group, async_op=True))

    def _ring_bytes(self, values: Tensor) -> int:
        if values.is_sparse:  # These are all-gathered.
            return (self.ranks - 1) * (values._values().nbytes + values._indices().nbytes)
        return 2 * (self.ranks - 1) * values.nbytes // self.ranks

    def _others(self) -> list[int]:
        return [rank for rank in range(self.ranks) if rank != self.rank]

    def _empty_slices(self) -> Tensor:
        return self.buffer.new_empty(self.ranks, self.width, dtype=torch.float32)

    def _by_matrix(self, slices: Tensor) -> tuple[Tensor, ...]:
        return torch.split(slices.view(-1)[: sum(self.sizes)], self.sizes)


def _in_flight(work: Any) -> Stages:
    """Yield once, and then wait for a collective call. With NCCL the current stream waits, and the host does not."""
    yield
    work.wait()


def _prepare_device(buffer: Tensor) -> None:
    if buffer.device.type != "cpu" and not tensors.on_device(buffer):
        from decentral.kernels.devices import install_advice

        raise ConfigError(
            f"compress needs a CPU, or CUDA with CuPy, for gradients on {buffer.device}: {install_advice()}"
        )
    tensors.select_device(buffer)


def _encode(rows: Tensor, seeds: Tensor, bits: int, out: Tensor) -> None:
    with gpus.using(tensors.gpu_of(rows)):
        values = tensors.as_array(rows)
        backend = kernels.eden_of(values) or rotated
        backend.eden_encode(tensors.as_array(seeds).view(np.uint32), values, None, tensors.as_array(out), bits)


def _decode(messages: Tensor, bits: int, out: Tensor, add: bool = False) -> None:
    """Write the decoded messages to the rows of `out`, or add them."""
    with gpus.using(tensors.gpu_of(out)):
        rows = tensors.as_array(out)
        payload = tensors.as_array(messages)
        backend = kernels.eden_of(payload) or rotated
        if not backend.eden_decode(payload, rows if add else None, None if add else rows, bits, 1.0):
            raise TransportError("a compressed gradient is damaged: run the same version of decentral on all ranks")
