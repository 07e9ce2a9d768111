"""Bring a data set that all agents divide to the ranks, without a copy of all samples in each of them.

Rank 0 reads it first. The others open it too if it stays on disk. Otherwise they receive it, and its arrays go
into one temporary file per host.
"""

import math
import os
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import numpy as np

from decentral import host, logs
from decentral.data import image_folders, lazy, scratch
from decentral.data.table_migration import rules_of
from decentral.errors import DataError, listed
from decentral.experiment import Experiment, memory
from decentral.experiment.assembly import Data
from decentral.graph import Graph
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.storage import npz
from decentral.transport import collectives

log = logs.Logger(__name__)
BLOCK = 1 << 18
BLOCKS = 64
"""Copies of a file are compared in this many blocks of `BLOCK` bytes."""


def load(e: Experiment, ranks: Ranks, graph: Graph, first_reader: bool) -> Data:
    """Return the data of a run, once rank 0 has checked that its machine has the memory for it. COLLECTIVE."""
    hosts = ranks.hosts()
    see_same_files = _see_same_files(e, ranks)
    loaded: Data | None = None
    arrays: dict[str, Any] = {}

    def read(parts: dict[str, Any] | None = None) -> Data:
        return Data.load(e, graph.n_agents + len(e.gone), parts=parts, graph=graph, first_reader=first_reader)

    def read_first() -> dict[str, Any]:
        nonlocal loaded
        data = read()
        memory.check(
            e, graph.n_agents, graph.n_arcs, ranks.size, hosts.count(hosts[0]), data.dataset, bool(graph.changes)
        )
        if ranks.size == 1 or (see_same_files and data.is_on_disk):
            loaded = data
            return {"owner": data.owner, "split": data.split}
        parts = data.all_parts()
        for name in list(parts):
            if _has_rows(parts[name]):
                arrays[name] = parts.pop(name)
        return parts | {"arrays": {name: [array.shape, array.dtype.str] for name, array in arrays.items()}}

    parts = ranks.share(read_first)
    if "arrays" not in parts:
        return ranks.together(lambda: loaded or read(parts))
    for name, (shape, dtype) in parts.pop("arrays").items():
        parts[name] = _on_each_host(arrays.pop(name, None), tuple(shape), dtype, ranks)
    host.release_freed_memory()
    data = Data.whole(parts)
    data.first_reader = first_reader
    return data


def _see_same_files(e: Experiment, ranks: Ranks) -> bool:
    """Whether the data files have the same sizes and sampled content on all ranks. COLLECTIVE."""
    if not e.data_keys.path or ranks.size == 1:
        return True
    stamps = []
    for path in e.data_keys.files.values():
        with suppress(ValueError, OSError, DataError):  # The key names no file here.
            stamps.append(stamp(Path(path).expanduser(), e.data_keys.reader))
    differs = stamps != ranks.share(lambda: stamps)
    return not ranks.sum(np.array([float(differs)]))[0]


def stamp(path: Path, reader: str | None = None) -> list[int]:
    """Return the size and a checksum of evenly spaced blocks of a file. For a folder of images they cover its listing."""
    checksum = 0
    if path.is_dir():
        files = image_folders.files_in(path, rules_of(reader))
        checksum = crc32(os.fsencode("\n".join(str(file.relative_to(path)) for file in files)))
        for file in files[:: max(1, len(files) // BLOCKS)]:
            checksum = crc32(file.read_bytes(), checksum)
        return [len(files), checksum]
    size = path.stat().st_size
    if not path.is_file():  # Opening a pipe would wait for a writer.
        return [size, checksum]
    with path.open("rb") as opened:
        for first in (*range(0, size, max(BLOCK, size // BLOCKS)), max(0, size - BLOCK)):
            opened.seek(first)
            checksum = crc32(opened.read(BLOCK), checksum)
    return [size, checksum]


def _has_rows(value: Any) -> bool:
    return isinstance(value, lazy.Rows) or (isinstance(value, np.ndarray) and value.ndim > 0 and value.size > 0)


def _on_each_host(source: Any, shape: tuple[int, ...], dtype: str, ranks: Ranks) -> Array:
    """Broadcast the array or the `lazy.Rows` of rank 0 in pieces, and return a read-only map of it. COLLECTIVE."""
    array, must_write = _shared_empty(shape, dtype, ranks)
    pieces = _pieces(source)
    for target in _pieces(array):
        piece = ranks.together(lambda: next(pieces) if ranks.rank == 0 else None)  # An image may be damaged.
        if piece is None:
            piece = np.empty_like(target)
        collectives.broadcast(ranks.comm, piece)
        if must_write:
            target[...] = piece
    ranks.comm.Barrier()
    array.setflags(write=False)
    return array


def _pieces(array: Any) -> Iterator[Array]:
    height = max(1, npz.PIECE // math.prod(array.shape[1:]))
    for first in range(0, len(array), height):
        yield lazy.loaded(lazy.taken(array, slice(first, first + height)))


def _shared_empty(shape: tuple[int, ...], dtype: str, ranks: Ranks) -> tuple[Array, bool]:
    """Return an array that the ranks of a host share if they can, and whether this rank must fill it. COLLECTIVE."""
    hosts = ranks.hosts()
    first_here = hosts.index(hosts[ranks.rank])
    is_first = ranks.rank == first_here
    array: Any = None
    path = ""
    with ExitStack() as cleanup:
        if is_first:
            with suppress(OSError):
                file = scratch.new_file(math.prod(shape) * np.dtype(dtype).itemsize, cleanup)
                array = np.memmap(file, dtype, "r+", shape=shape)
                path = file.name
        path = ranks.all_gather(path)[first_here]
        if not is_first:
            with suppress(OSError):  # Each rank may be in a container of its own.
                array = np.memmap(path, dtype, "r", shape=shape)
        ranks.comm.Barrier()
    must_write = is_first or array is None
    if array is None:
        array = scratch.zeros(shape, dtype)
    is_in_memory = ranks.all_gather(array.nbytes > lazy.SMALL and scratch.map_of(array) is None)
    cramped = sorted({name for name, flag in zip(hosts, is_in_memory, strict=True) if flag})
    if cramped and not is_in_memory[0]:  # Only rank 0 is heard, and it has warned of its own memory.
        log.warning(
            f"{logs.byte_text(array.nbytes)} of data stay in memory on {listed(cramped)}, because no temporary file can "
            f"hold them: {scratch.remedy(array.nbytes)}"
        )
    return np.asarray(array), must_write
