"""These functions process tensors of any dtype, layout and device in chunks, without full-size temporary copies."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec

import numpy as np
import torch

from decentral import kernels
from decentral.kernels import gpu
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.torch import gpus
from decentral.transport import collectives

CHUNK = 1 << 20
"""Tensors are processed in chunks of at most this many entries, which bounds temporary copies and collective calls."""
FINGERPRINT_WORDS = 1 << 17
"""The hash function `fingerprint` sums this many 16-bit words at a time."""

Order = tuple[int, ...] | None
"""This permutation of a tensor's dimensions defines how its entries are numbered. None means row-major order."""
pointer = getattr(torch.Tensor, "const_data_ptr", torch.Tensor.data_ptr)


@cache
def _has_cupy() -> bool:
    return find_spec("cupy") is not None


def on_device(t: torch.Tensor) -> bool:
    """Return whether the tensor is on a CUDA device and CuPy is installed."""
    return bool(t.is_cuda) and _has_cupy()


def home(t: torch.Tensor) -> torch.device:
    """Return the device for the method's state of this tensor: its GPU if CuPy is installed, and otherwise the CPU."""
    return t.device if on_device(t) else torch.device("cpu")


def gpu_of(t: torch.Tensor) -> int | None:
    """Return the index of the tensor's GPU for `gpus.using`, or None if it is not on a GPU or CuPy is missing."""
    return (t.device.index or 0) if on_device(t) else None


def select_device(t: torch.Tensor) -> None:
    """Load and check the CuPy kernels for this tensor's GPU, unless they are loaded already or not needed."""
    number = gpu_of(t)
    if number is not None and (kernels.device is None or kernels.device.number != number):
        from decentral.kernels import devices
        from decentral.self_check import gpu_kernels

        devices.count_gpus(f"cuda:{number}")  # This reports a broken CuPy clearly, before `using` fails.
        with gpus.using(number):
            gpu_kernels.choose(f"cuda:{number}")


def as_array(t: torch.Tensor) -> Array:
    """Return a NumPy or CuPy array that shares the tensor's memory. Use the latter within `gpus.using`.

    A step calls this for each tensor. DLPack would each time look up the streams of both libraries, which are the same.
    """
    if not (t.is_cuda and _has_cupy()):
        return t.numpy()  # type: ignore[no-any-return]
    cupy, storage, size = gpu.cupy(), t.untyped_storage(), t.element_size()
    memory = cupy.cuda.UnownedMemory(storage.data_ptr(), storage.nbytes(), storage, t.device.index)
    start = cupy.cuda.MemoryPointer(memory, size * t.storage_offset())
    strides = tuple([size * stride for stride in t.stride()])
    return cupy.ndarray(tuple(t.shape), numpy_type(t.dtype), start, strides)  # type: ignore[no-any-return]


@cache
def numpy_type(dtype: torch.dtype) -> np.dtype:
    return np.dtype(str(dtype).removeprefix("torch."))


def local(t: torch.Tensor) -> torch.Tensor:
    """Return this rank's shard of a DTensor, or any other tensor itself."""
    return getattr(t, "_local_tensor", t)


def address(t: torch.Tensor) -> int:
    """Return the memory address of the local shard. Unlike `data_ptr`, this does not make a lazy clone copy its data."""
    return int(pointer(local(t)))


def real(t: torch.Tensor) -> torch.Tensor:
    """Return a view of the local shard that autograd does not track. Complex numbers become pairs of real numbers."""
    t = local(t)
    return torch.view_as_real(t.data) if t.is_complex() else t.data


def working_type(tensors: Iterable[torch.Tensor]) -> torch.dtype:
    """Return the dtype of the method's state: float64 if any of the tensors has it, and otherwise float32."""
    return torch.float64 if any(real(t).dtype == torch.float64 for t in tensors) else torch.float32


def distinct(parameters: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return the parameters without duplicates. Of those that share memory, as after `b.data = a.data`, the first is kept."""
    first = {(p.device, address(p), p.numel()): name for name, p in reversed(parameters.items())}
    return {name: p for name, p in parameters.items() if first[p.device, address(p), p.numel()] == name}


def overlapping(tensors: Iterable[torch.Tensor | None]) -> set[int]:
    """Return the ids of the dense tensors that share memory with another one, or that are expanded."""
    found: set[int] = set()
    dense = [t for t in tensors if t is not None and t.layout == torch.strided]
    shards = [getattr(t, "_local_tensor", t) for t in dense]
    lengths = [t.nbytes for t in shards]
    for k, is_contiguous in enumerate(map(torch.Tensor.is_contiguous, shards)):
        if not is_contiguous:
            t = shards[k]
            extent = 1 + sum((size - 1) * stride for size, stride in zip(t.shape, t.stride(), strict=True))
            lengths[k] = extent * t.element_size()
            if extent < t.numel():
                found.add(id(dense[k]))
    places = zip(map(torch.Tensor.data_ptr, shards), lengths, map(id, dense), strict=True)
    extents = [(begin, begin + length, key) for begin, length, key in places if length]
    farthest = farthest_end = 0
    for begin, end, key in sorted(extents):
        if begin < farthest_end:
            found |= {key, farthest}
        if end > farthest_end:
            farthest, farthest_end = key, end
    return found


def memory_order(t: torch.Tensor) -> Order:
    """Return the dimensions of t by decreasing stride, or None if t is contiguous."""
    t = real(t)
    return None if t.is_contiguous() else tuple(sorted(range(t.dim()), key=lambda dim: -t.stride(dim)))


def flat(
    t: torch.Tensor, order: Order = None, dtype: torch.dtype | None = None, device: torch.device | None = None
) -> torch.Tensor | None:
    """Return `real(t)` as a vector, or None if that needs a copy, or if t has another `dtype` or `device`.

    A step calls this several times for each tensor, so it calls no other function for a plain one.
    """
    if type(t) in (torch.Tensor, torch.nn.Parameter) and not t.is_complex():
        t = t.data
    else:
        t = real(t)
    if t.layout != torch.strided or dtype not in (None, t.dtype) or device not in (None, t.device):
        return None
    if order is not None:
        t = t.permute(order)
    if not t.is_contiguous() or pointer(t) % t.element_size():  # A tensor of a safetensors file may be unaligned.
        return None
    return t.view(-1)


@contextmanager
def piece(
    t: torch.Tensor,
    begin: int,
    end: int,
    order: Order = None,
    dtype: torch.dtype | None = None,
    write: bool = False,
    device: torch.device | None = None,
) -> Iterator[torch.Tensor]:
    """Yield the entries `begin:end` of the flattened tensor as a contiguous vector.

    The vector is a view if layout, `dtype` and `device` allow it. Otherwise it is a copy, which is written back at the
    end of the block if `write` is true.
    """
    if (vector := flat(t, order, dtype, device)) is not None:
        yield vector[begin:end]
        return
    t = real(t) if order is None else real(t).permute(order)
    boxes = [t.view(-1)[begin:end]] if t.is_contiguous() else list(_boxes(t, begin, end))
    copy = torch.empty(end - begin, dtype=dtype or t.dtype, device=device or t.device)
    pairs = [
        (box, part.view(box.shape)) for box, part in zip(boxes, copy.split([box.numel() for box in boxes]), strict=True)
    ]
    for box, part in pairs:
        part.copy_(box)
    yield copy
    for box, part in pairs if write else ():
        box.copy_(part)


def _boxes(t: torch.Tensor, begin: int, end: int) -> Iterator[torch.Tensor]:
    """Yield views that together hold the entries `begin:end` of the flattened tensor, in order."""
    size = t.numel() // len(t)
    first, last = -(-begin // size), end // size
    if first > last:
        yield from _boxes(t[last], begin % size, end % size)
        return
    if begin % size:
        yield from _boxes(t[first - 1], begin % size, size)
    yield t[first:last]
    if end % size:
        yield from _boxes(t[last], 0, end % size)


def chunks(t: torch.Tensor, write: bool = False, count: int = 1) -> Iterator[torch.Tensor]:
    """Yield the entries of t as vectors of at most `count` times `CHUNK` entries.

    An expanded tensor yields each stored entry once, and a sparse tensor yields nothing.
    """
    if t.layout != torch.strided:
        return
    t = real(t)
    t = t[tuple(slice(None) if stride else slice(1) for stride in t.stride())]
    for begin in range(0, t.numel(), count * CHUNK):
        with piece(t, begin, min(begin + count * CHUNK, t.numel()), write=write) as part:
            yield part


def copy_all(targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
    """Copy many tensors in few launches. On CUDA, older versions of PyTorch write all targets of a call in the first one's type."""
    by_types = defaultdict(list)
    for target, source in zip(targets, sources, strict=True):
        by_types[target.dtype, source.dtype].append((target, source))
    for pairs in by_types.values():
        torch._foreach_copy_(*zip(*pairs, strict=True))


def differing(tensors: Iterable[torch.Tensor], ranks: Ranks) -> list[torch.Tensor]:
    """Return the tensors whose values are not the same on all ranks. This call is COLLECTIVE."""
    tensors = list(tensors)
    if ranks.size == 1 or not tensors:
        return []
    every = ranks.all_gather([fingerprint([t]) for t in tensors])
    return [t for t, *fingerprints in zip(tensors, *every, strict=True) if len(set(fingerprints)) > 1]


def _of_rank(part: torch.Tensor, ranks: Ranks, root: int) -> torch.Tensor:
    """Return the root's values of a chunk, on the CPU. This call is COLLECTIVE."""
    values = part.to("cpu", copy=True)  # A buffer that NumPy has viewed can no longer be resized.
    ranks.comm.Bcast(values.view(torch.uint8).numpy(), root=root)
    return values


def broadcast(tensors: Iterable[torch.Tensor], ranks: Ranks) -> None:
    """Give all ranks the values of rank 0. Tensors that are equal already are not sent. This call is COLLECTIVE."""
    for t in differing(tensors, ranks):
        for part in chunks(t, write=ranks.rank > 0):
            values = _of_rank(part, ranks, 0)
            if ranks.rank:
                part.copy_(values)


def total(t: torch.Tensor, ranks: Ranks, dtype: torch.dtype = torch.float64) -> torch.Tensor:
    """Return the sum of t over all ranks, in `dtype` on the CPU. This call is COLLECTIVE."""
    own = t.detach().cpu().to(dtype, copy=True).reshape(-1).contiguous().numpy()
    is_mpi = hasattr(ranks.comm, "Send_init")  # The group of an elastic training always adds by columns.
    if is_mpi and own.nbytes > collectives.LONG_SHARE:
        hosts = list(ranks.by_host().values())
        if 1 < len(hosts) <= own.nbytes // collectives.LONG_SHARE:
            from decentral.neighborhood.mpi_means import sum_by_hosts  # It starts MPI.

            return torch.from_numpy(sum_by_hosts(ranks.comm, hosts, own)).view(t.shape)
    return torch.from_numpy(ranks.sum(own)).view(t.shape)


def average(tensors: Iterable[torch.Tensor], ranks: Ranks, counts: bool = True, write: bool = True) -> None:
    """Replace tensors in place with their means over the ranks. This call is COLLECTIVE.

    A tensor that is equal on all ranks is not changed. An integer tensor gets the value of the first contributing rank.

    Args:
        tensors: The tensors of this rank.
        ranks: The ranks to average over.
        counts: Whether this rank contributes to the means.
        write: Whether this rank stores the results.
    """
    unequal = differing(tensors, ranks)
    if not unequal:
        return
    counted = [rank for rank, its_counts in enumerate(ranks.all_gather(counts)) if its_counts]
    if not counted:  # The last ranks that trained have died.
        counted = list(range(ranks.size))
        counts = True
    for t in unequal:
        for part in chunks(t, write):
            if part.is_floating_point():
                result = total(part if counts else torch.zeros_like(part), ranks, working_type([part])) / len(counted)
            else:
                result = _of_rank(part, ranks, counted[0])
            if write:
                part.copy_(result)


@cache
def hash_factors(device: torch.device) -> torch.Tensor:
    odd = np.random.default_rng(0).integers(1 << 15, size=FINGERPRINT_WORDS, dtype=np.int32) * 2 + 1
    return torch.from_numpy(odd).to(device)


@cache
def _wide_hash_factors(device: torch.device) -> torch.Tensor:
    return hash_factors(device).long()


def _weighted_sums(t: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield a weighted sum for each block of a tensor's words.

    All blocks share one buffer. With a temporary for each, the sums would fragment the heap by several times the tensor's size.
    """
    buffer = None
    for part in chunks(t):
        words = part.view(torch.int16 if part.element_size() > 1 else torch.uint8)
        factors = _wide_hash_factors(part.device)
        for block in words.split(FINGERPRINT_WORDS):
            if buffer is None:  # The first block is the longest.
                buffer = torch.empty_like(block, dtype=torch.int64)
            products = buffer[: len(block)]
            products.copy_(block)
            products.mul_(factors[: len(block)])
            yield products.sum()


def fingerprint(tensors: Iterable[torch.Tensor], devices: bool = True) -> int:
    """Return a hash below 2^61 of the tensors' values and order. With `devices`, equal GPU and CPU tensors hash differently."""
    found = 0
    for t in tensors:
        sums = list(_weighted_sums(t))
        for number in torch.stack(sums).tolist() if sums else ():
            found = (found * 1_000_003 + number + (devices and sums[0].is_cuda)) % (2**61 - 1)
    return found
