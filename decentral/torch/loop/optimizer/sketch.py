"""The sketch of a gradient: a short vector that is linear in the gradient, and has nearly its norm.

All entries of the model are numbered, and entry k is added to entry k mod `LENGTH` with a random sign that is the same on
all ranks. To save memory, all chunks use the same signs, and further signs on their sums make them independent.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache, lru_cache
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from decentral import kernels
from decentral.state import Array
from decentral.torch import sharding, tensors, views
from decentral.torch.loop.ranks.job import CLIP_MESSAGE

LENGTH = CLIP_MESSAGE - 2
"""The entries of a sketch. The norm has a standard error of 1/√(2 LENGTH). A prime spreads a matrix's column over all."""
CHUNKS_AT_ONCE = 16
"""A GPU folds chunks of equal length together, until they have the entries of this many full chunks."""

CPU = torch.device("cpu")

Place = tuple[int, int]
"""The number of a chunk's first entry, and its weight."""


def sketch_of(gradients: list[tuple[int, Tensor]]) -> Array:
    """Return the sketch of these gradients, each of which comes with the number of its first entry."""
    by_device = defaultdict(list)
    for pair in gradients:
        by_device[pair[1].device].append(pair)
    sketch = np.zeros(LENGTH, np.float32)
    for device, on_device in by_device.items():
        sketch += sketch_on(device, on_device).cpu().numpy()
    return sketch


def sketch_on(device: torch.device, gradients: list[tuple[int, Tensor]]) -> Tensor:
    """Like `sketch_of` for the gradients of one device, where the result stays."""
    if device.type == "cpu" and kernels.training is not None:
        return _fold_compiled(gradients).sum(dim=0)
    places, sums = _fold_in_batches(_chunks(gradients))
    if not places:
        return torch.zeros(LENGTH, dtype=torch.float32, device=device)
    columns, factors = _combination(tuple(places), device)
    return (torch.cat(sums).gather(1, columns) * factors).sum(dim=0)


def _chunks(gradients: list[tuple[int, Tensor]]) -> Iterator[tuple[Place, Tensor]]:
    for start, gradient in gradients:
        shards = 1
        if type(gradient) is not Tensor and sharding.is_sharded(gradient):
            mesh = gradient.device_mesh
            shards = mesh.size(mesh.ndim - 1)  # Only one in so many ranks contributes these entries to the mean.
            size = max(gradient.shape[gradient.placements[-1].dim], 1)
            start += mesh.get_coordinate()[-1] * math.ceil(size / shards) * (gradient.numel() // size)
        vector = tensors.flat(gradient)
        chunks: Iterable[Tensor]
        if vector is None:
            chunks = tensors.chunks(tensors.local(gradient).to_dense())
        elif vector.shape[0] > tensors.CHUNK:
            chunks = vector.split(tensors.CHUNK)
        else:
            chunks = [vector]
        for chunk in chunks:
            if size := chunk.shape[0]:
                yield (start, shards), chunk
                start += size


def _fold_compiled(gradients: list[tuple[int, Tensor]]) -> Tensor:
    """Return the term of each chunk in the sketch, (chunks, `LENGTH`)."""
    signs = _signs(CPU).numpy()
    entries = sum(map(Tensor.numel, [gradient for _, gradient in gradients]))
    most = len(gradients) + 2 * entries // tensors.CHUNK  # A complex number counts twice.
    terms = np.zeros((most, LENGTH), np.float32)
    count = 0
    for (start, weight), chunk in _arrays(gradients):
        kernels.training.fold(chunk, signs, start, weight, _hash(start) % tensors.CHUNK, terms, count)
        count += 1
    return torch.from_numpy(terms[:count])


def _arrays(gradients: list[tuple[int, Tensor]]) -> Iterator[tuple[Place, Array]]:
    """Yield the chunks of gradients on the CPU, as arrays of float32."""
    given = [gradient for _, gradient in gradients]
    wholes = views.borrowed(given, [None] * len(given), torch.float32, CPU)
    for (start, gradient), whole in zip(gradients, wholes, strict=True):
        if whole is None or type(gradient) is not Tensor:
            yield from ((place, chunk.float().numpy()) for place, chunk in _chunks([(start, gradient)]))
        elif whole.size > tensors.CHUNK:
            for begin in range(0, whole.size, tensors.CHUNK):
                yield (start + begin, 1), whole[begin : begin + tensors.CHUNK]
        elif whole.size:
            yield (start, 1), whole


def _fold_in_batches(chunks: Iterator[tuple[Place, Tensor]]) -> tuple[list[Place], list[Tensor]]:
    """Return the places of the chunks, and matrices that have a row of `LENGTH` sums for each, in few operations of PyTorch."""
    places: list[Place] = []
    sums = []
    for batch in _batches(chunks):
        places += [place for place, _ in batch]
        first = batch[0][1]
        padding = first.new_zeros(-len(first) % LENGTH)
        padded = torch.cat([part for _, chunk in batch for part in (chunk, padding)]).view(len(batch), -1)
        padded *= _signs(first.device)[: padded.shape[1]]
        sums.append(padded.view(len(batch), -1, LENGTH).sum(dim=1, dtype=torch.float32))
    return places, sums


def _batches(chunks: Iterator[tuple[Place, Tensor]]) -> Iterator[list[tuple[Place, Tensor]]]:
    """Group the chunks by their length and type."""
    waiting = defaultdict(list)
    for place, chunk in chunks:
        kind = chunk.shape, chunk.dtype
        waiting[kind].append((place, chunk))
        if len(waiting[kind]) * chunk.shape[0] >= CHUNKS_AT_ONCE * tensors.CHUNK:
            yield waiting.pop(kind)
    yield from waiting.values()


@cache
def _signs(device: torch.device) -> Tensor:
    bits = np.random.default_rng(0).integers(2, size=tensors.CHUNK + LENGTH, dtype=np.int8)
    return torch.from_numpy(2 * bits - 1).to(device)


@lru_cache(maxsize=4)
def _combination(places: tuple[Place, ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return which sum of each chunk goes to each entry of the sketch, and the factor on it."""
    signs = _signs(CPU).numpy()
    columns = np.empty((len(places), LENGTH), np.int64)
    factors = np.empty((len(places), LENGTH), np.float32)
    for row, (start, weight) in enumerate(places):
        first = _hash(start) % tensors.CHUNK
        columns[row] = (np.arange(LENGTH) - start) % LENGTH
        factors[row] = float(weight) * signs[first : first + LENGTH]
    return torch.from_numpy(columns).to(device), torch.from_numpy(factors).to(device)


@lru_cache(maxsize=1 << 13)
def _hash(start: int) -> int:
    """Return the number that selects the signs on the sums of a chunk."""
    return crc32(b"%d" % start)
