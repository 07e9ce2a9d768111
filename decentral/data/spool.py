"""Containers for what a reader has parsed so far. Beyond `lazy.SMALL` bytes, their content is in a temporary file."""

import os
import weakref
from array import array
from collections import defaultdict
from collections.abc import Hashable, Iterator, MutableMapping
from tempfile import TemporaryFile
from typing import IO, Any

import numpy as np
from msgspec import msgpack

from decentral.data import lazy, scratch
from decentral.state import Array


def _packed(vector: Array) -> msgpack.Ext:
    return msgpack.Ext(0, msgpack.encode((vector.dtype.str, vector.tobytes())))


def _unpacked(_code: int, content: memoryview) -> Array:
    dtype, entries = msgpack.decode(content)
    return np.frombuffer(entries, dtype).copy()


class Spool[V]:
    """A list of plain data and vectors. Values that the file cannot take stay in memory. The file ends with the spool."""

    def __init__(self) -> None:
        self._offsets = array("q", [0])
        self._in_memory: dict[int, bytes] = {}
        self._file: IO[bytes] | None = None

    def append(self, value: V) -> int:
        """Store a value, and return its index."""
        index = len(self._offsets) - 1
        content = msgpack.encode(value, enc_hook=_packed)
        first = self._offsets[index]
        end = first + len(content)
        if end <= lazy.SMALL or not self._try_writing(content, first):
            self._in_memory[index] = content
        self._offsets.append(end)
        return index

    def _try_writing(self, content: bytes, first: int) -> bool:
        try:
            scratch.require_space(first + len(content))
            if self._file is None:
                self._file = TemporaryFile(prefix="decentral-", buffering=0)  # noqa: SIM115
                weakref.finalize(self, self._file.close)
            return os.pwrite(self._file.fileno(), content, first) == len(content)
        except OSError:
            return False

    def __getitem__(self, index: int) -> V:
        content = self._in_memory.get(index)
        if content is None:
            assert self._file is not None
            first, end = self._offsets[index : index + 2]
            content = os.pread(self._file.fileno(), end - first, first)
        value: V = msgpack.decode(content, ext_hook=_unpacked)
        return value

    def __iter__(self) -> Iterator[V]:
        for index in range(len(self._offsets) - 1):
            yield self[index]


class Shelf[K: Hashable, V](MutableMapping[K, V]):
    """A dictionary whose lookups return copies, so a changed value must be stored again."""

    def __init__(self) -> None:
        self._spool: Spool[Any] = Spool()
        self._indices: dict[K, int] = {}

    def __setitem__(self, key: K, value: V) -> None:
        self._indices[key] = self._spool.append(value)

    def __getitem__(self, key: K) -> V:
        value: V = self._spool[self._indices[key]]
        return value

    def __delitem__(self, key: K) -> None:
        del self._indices[key]

    def __contains__(self, key: object) -> bool:
        return key in self._indices

    def __iter__(self) -> Iterator[K]:
        return iter(self._indices)

    def __len__(self) -> int:
        return len(self._indices)


class Lists[V]:
    """Numbered lists that are written side by side, and read one at a time."""

    def __init__(self) -> None:
        self._batches: Spool[list[V]] = Spool()
        self._indices: dict[int, array[int]] = defaultdict(lambda: array("q"))
        self._recent: dict[int, list[V]] = defaultdict(list)
        self._recent_bytes = 0

    def append(self, number: int, item: V, size: int) -> None:
        """Add an item that takes about `size` bytes of memory."""
        self._recent[number].append(item)
        self._recent_bytes += size
        if self._recent_bytes > lazy.SMALL:
            for key, items in self._recent.items():
                self._indices[key].append(self._batches.append(items))
            self._recent.clear()
            self._recent_bytes = 0

    def read(self, number: int) -> Iterator[V]:
        for index in self._indices[number]:
            yield from self._batches[index]
        yield from self._recent[number]


class Vector:
    """A vector whose length is not known until its last piece is appended."""

    def __init__(self) -> None:
        self._pieces: Spool[tuple[int, Array]] = Spool()
        self.length = 0

    def append(self, piece: Array) -> None:
        self._pieces.append((self.length, piece))
        self.length += len(piece)

    def array(self, dtype: Any) -> Array:
        """Return the entries in an array of `scratch`."""
        out = scratch.zeros((self.length,), dtype)
        for first, piece in self._pieces:
            out[first : first + len(piece)] = piece
        return out
