"""Write and read the arrays of an .npz file in pieces, so that none is copied whole."""

import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

import numpy as np

from decentral.state import Array

PIECE = 1 << 17
"""The most entries of a piece."""


@dataclass
class Stream:
    """An array whose entries arrive in C order, as contiguous pieces."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    pieces: Iterator[Array]


def pieces_of(array: Array) -> Iterator[Array]:
    """Yield the entries of an array in C order, as vectors. Those of a device array stay on the device."""
    flat: Any
    if isinstance(array, np.ndarray) and not array.flags.c_contiguous:
        flat = array.flat
    else:
        flat = array.reshape(-1)
    for at in range(0, array.size, PIECE):
        yield flat[at : at + PIECE]


def streamed(array: Array, take: Callable[[Array], Array]) -> Array | Stream:
    """Return a host array as it is, and a device array as a stream whose pieces `take` copies to the host."""
    if isinstance(array, np.ndarray):
        return array
    return Stream(array.shape, array.dtype, map(take, pieces_of(array)))


def write(file: IO[bytes], arrays: Mapping[str, Array | Stream]) -> None:
    """Write arrays in the format of `numpy.savez`."""
    from zipfile import ZipFile  # 6 ms

    with ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                if isinstance(array, np.ndarray) and array.flags.c_contiguous and array.dtype.kind == "f":
                    array = Stream(array.shape, array.dtype, pieces_of(array))
                if not isinstance(array, Stream):
                    np.save(member, array)
                    continue
                header = {"descr": array.dtype.str, "fortran_order": False, "shape": array.shape}
                np.lib.format.write_array_header_1_0(member, header)
                for piece in array.pieces:
                    member.write(piece.data.cast("B"))


def checksums(path: Path) -> list[int]:
    """Return the checksums that an archive lists for its arrays, or none if it cannot be read."""
    from zipfile import BadZipFile, ZipFile

    try:
        with ZipFile(path) as archive:
            return [member.CRC for member in archive.infolist()]
    except OSError, BadZipFile:
        return []


class Reader:
    """An open .npy member of an archive, which can be read once."""

    def __init__(self, member: IO[bytes]):
        self.member = member
        np.lib.format.read_magic(member)
        self.shape, self.by_columns, self.dtype = np.lib.format.read_array_header_1_0(member)

    def copy_rows(self, rows: Array, out: Array, places: Array, give: Callable[[Array], Array] = np.asarray) -> None:
        """Set ``out[places] = array[rows]``, for ascending `rows` and a contiguous `out`.

        If `out` is on a device, `give` copies a host array there.
        """
        if len(rows) and rows[-1] >= self.shape[0]:
            raise IndexError(f"row {rows[-1]} was requested from an array of shape {self.shape}")
        if self.by_columns:
            array = np.frombuffer(self.member.read(), self.dtype).reshape(self.shape, order="F")
            out[give(places)] = give(array[rows])
            return
        width = math.prod(self.shape[1:])
        matrix = out.reshape(len(out), width)
        height = max(1, PIECE // max(1, width))
        for top in range(0, rows.max(initial=-1) + 1, height):
            wanted = slice(*np.searchsorted(rows, [top, top + height]))
            for left in range(0, width, PIECE):
                shape = min(height, self.shape[0] - top), min(PIECE, width - left)
                content = self.member.read(math.prod(shape) * self.dtype.itemsize)
                piece = np.frombuffer(content, self.dtype).reshape(shape)
                if wanted.start < wanted.stop:
                    matrix[give(places[wanted]), left : left + PIECE] = give(piece[rows[wanted] - top])
