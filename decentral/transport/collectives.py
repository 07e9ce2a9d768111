"""These collective operations accept arrays of any size and memory layout.

MPI counts in 32 bits and reads contiguous memory. So arrays travel in C order, and in several calls if they exceed `LIMIT`.
All functions are COLLECTIVE over `comm`, and rank 0 is the root.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from decentral.launcher import is_on_one_host
from decentral.state import Array
from decentral.transport import overhead, serialization
from decentral.transport.tags import Tag

LIMIT = 1 << 30
"""One MPI call moves at most this many bytes."""
SMALL_MEAN = 1 << 16
"""Up to this many bytes of all agents together, a mean is computed from one all-gather, not by columns in two calls."""
LONG_SHARE = 1 << 14
"""A sum between hosts goes by columns if each rank then adds up a range of at least this many bytes."""
FEW_RANKS = 16
SHORT_VALUE = 248
"""If `_is_direct`, a value of at most this many bytes travels together with its length."""
IS_ON_ONE_HOST = is_on_one_host()


def broadcast(comm: Any, array: Array, root: int = 0) -> None:
    """Overwrite `array` with the root's array, which must have the same shape and type."""
    packed = np.ascontiguousarray(array)
    for piece in _pieces(as_bytes(packed)):
        comm.Bcast(piece, root=root)
    if comm.rank != root and not array.flags.c_contiguous:
        array[...] = packed


def all_reduce(comm: Any, values: Array, *op: Any) -> Array:
    """Return the sum of `values` over all ranks, or their reduction by the MPI operation `op`."""
    values = np.asarray(values, order="C")
    total = np.empty(values.shape, values.dtype)
    for own, out in zip(_pieces(values.reshape(-1)), _pieces(total.reshape(-1)), strict=True):
        comm.Allreduce(own, out, *op)
    return total


def counts_of(comm: Any, count: int) -> Array:
    """All-gather one integer from each rank, and return them in rank order."""
    counts = np.empty(comm.size, np.int64)
    comm.Allgather(np.array([count], np.int64), counts)
    return counts


def all_gather(comm: Any, rows: Array, counts: Array) -> Array:
    """Return the rows of all ranks in rank order. `counts` holds the number of rows of each rank."""
    whole, sizes = _room(rows, counts)
    if whole.nbytes <= LIMIT:
        comm.Allgatherv(as_bytes(rows), [as_bytes(whole), sizes])
        return whole
    for rank, part in enumerate(_parts(whole, sizes)):
        if rank == comm.rank:
            part[...] = as_bytes(rows)
        broadcast(comm, part, rank)
    return whole


def _is_direct(comm: Any) -> bool:
    """Whether short values go straight to each rank. That takes one latency, but its bytes grow with the ranks."""
    return comm.size <= FEW_RANKS and not IS_ON_ONE_HOST and hasattr(comm, "Alltoall")


def all_gather_values(comm: Any, value: Any) -> list[Any]:
    """Return the values of all ranks in rank order. Unlike mpi4py's `allgather`, it does not use pickle."""
    message = serialization.encode(value)
    if _is_direct(comm):
        heads = np.zeros((comm.size, 8 + SHORT_VALUE), np.uint8)
        heads.view(np.int64)[:, 0] = len(message)
        heads[:, 8 : 8 + len(message)] = message[:SHORT_VALUE]
        comm.Alltoall(heads.copy(), heads)
        sizes = heads.view(np.int64)[:, 0]
        if sizes.max() <= SHORT_VALUE:
            return [serialization.decode(head[8 : 8 + size]) for head, size in zip(heads, sizes, strict=True)]
    else:
        sizes = counts_of(comm, len(message))
    messages = np.split(all_gather(comm, message, sizes), np.cumsum(sizes)[:-1])
    return [serialization.decode(one) for one in messages]


def on_any_rank(comm: Any, flag: bool) -> bool:
    """Return whether any rank passes True. This is also a barrier."""
    if not _is_direct(comm):
        return bool(all_reduce(comm, np.array([float(flag)]))[0])
    flags = np.full(comm.size, flag, np.uint8)
    comm.Alltoall(flags.copy(), flags)
    return bool(flags.any())


def gather(comm: Any, rows: Array, counts: Array) -> Array | None:
    """Return the rows of all ranks on the root, in rank order, and None on the other ranks."""
    at_once = int(counts.sum()) * _row_bytes(rows) <= LIMIT
    if comm.rank:
        if at_once:
            comm.Gatherv(as_bytes(rows), None)
        for piece in () if at_once else _pieces(as_bytes(rows)):
            comm.Send(piece, 0, Tag.LARGE_COLLECTIVE)
        return None
    whole, sizes = _room(rows, counts)
    if at_once:
        comm.Gatherv(as_bytes(rows), [as_bytes(whole), sizes])
        return whole
    whole[: len(rows)] = rows
    for rank, part in enumerate(_parts(whole, sizes)[1:], 1):
        for piece in _pieces(part):
            comm.Recv(piece, rank, Tag.LARGE_COLLECTIVE)
    return whole


def scatter(comm: Any, rows: Array | None, counts: Array, shape: Sequence[int], dtype: Any) -> Array:
    """Return this rank's share of the root's rows. `shape` and `dtype` describe one row. Other ranks pass None."""
    own = np.empty((int(counts[comm.rank]), *shape), dtype)
    sizes = np.asarray(counts, np.int64) * _row_bytes(own)
    whole = None if rows is None else np.ascontiguousarray(rows, dtype)
    if comm.rank:  # `overhead.count` sees neither way of sending.
        overhead.add(own.nbytes)
    if sizes.sum() <= LIMIT:
        comm.Scatterv(None if whole is None else [as_bytes(whole), sizes], as_bytes(own))
    elif whole is None:
        for piece in _pieces(as_bytes(own)):
            comm.Recv(piece, 0, Tag.LARGE_COLLECTIVE)
    else:
        own[...] = whole[: len(own)]
        for rank, part in enumerate(_parts(whole, sizes)[1:], 1):
            for piece in _pieces(part):
                comm.Send(piece, rank, Tag.LARGE_COLLECTIVE)
    return own


def as_bytes(array: Array) -> Array:
    """Return the bytes of an array in C order, as a view if it is contiguous and otherwise as a copy."""
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def _pieces(flat: Array) -> Iterator[Array]:
    step = max(1, LIMIT // flat.itemsize)
    return (flat[at : at + step] for at in range(0, len(flat), step))


def _row_bytes(rows: Array) -> int:
    return math.prod(rows.shape[1:]) * rows.itemsize


def _room(rows: Array, counts: Array) -> tuple[Array, Array]:
    """Allocate an array for the rows of all ranks, and return it with the number of bytes of each rank."""
    return np.empty((int(counts.sum()), *rows.shape[1:]), rows.dtype), np.asarray(counts, np.int64) * _row_bytes(rows)


def _parts(whole: Array, sizes: Array) -> list[Array]:
    return np.split(as_bytes(whole), np.cumsum(sizes)[:-1])
