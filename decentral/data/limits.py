"""How much memory reading the data may take, and estimates of what a file needs before it is read."""

import io
import os
import re
import resource
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from decentral import host, text_files
from decentral.errors import DataError
from decentral.logs import byte_text

LARGEST = 16 * 2**30
"""The largest allowed size in bytes of a file's content or an array of samples, on any machine."""
SAMPLE = 1 << 20
"""Bytes at the beginning of a text from which the rest is estimated."""
PROBE = 1 << 26
"""The most bytes that are decompressed for an estimate."""
CELL = re.compile(rb"[^\s,;|:\0]+")


def available_memory() -> int:
    """Bytes that are still available in this machine, container or job."""
    installed = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")  # the only limit on macOS
    sizes = [installed, resource.getrlimit(resource.RLIMIT_AS)[0]]
    with suppress(OSError, StopIteration):  # not Linux
        free = next(line for line in Path("/proc/meminfo").read_text().splitlines() if line.startswith("MemAvailable"))
        sizes += [int(free.split()[1]) << 10]
    for is_v1, group in host.groups("memory"):
        with suppress(OSError, ValueError):  # no group, or "max"
            sizes += [int((group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).read_text())]
    return min((size for size in sizes if size > 0), default=1 << 62)  # RLIM_INFINITY is -1


def require(count: float, what: str, advice: str = "") -> None:
    """Raise DataError if `what`, of `count` bytes, exceeds `LARGEST` or the available memory."""
    if count > LARGEST:
        limit = f"the limit is {byte_text(LARGEST)} ({LARGEST >> 30} GiB)"
    elif count > SAMPLE and count > (available := available_memory()):
        limit = f"this machine has {byte_text(available)} available"
    else:
        return
    message = f"{what} does not fit: it would take about {byte_text(count)}, and {limit}"
    raise DataError(f"{message}. {advice}" if advice else message)


def require_text(path: Path, per_cell: float) -> None:
    """Refuse a text file, compressed or not, whose cells would take too much memory at `per_cell` bytes each."""
    start, length = _beginning(path)
    if length > LARGEST:
        raise DataError(
            f"{path} has about {byte_text(length)} of text, and the limit is {byte_text(LARGEST)} ({LARGEST >> 30} GiB)"
        )
    if length > SAMPLE:
        start = start[: SAMPLE // 8]
        cells = len(CELL.findall(start.replace(b"\0", b""))) * length / len(start)
        require(per_cell * cells, f"{path}, with about {byte_text(length)} of text,", "Use a file with fewer rows")


class _Trickle(io.FileIO):
    """A file that is read in small pieces, so that its position tells how much a decompressor has used."""

    def read(self, size: int | None = -1, /) -> bytes:
        return super().read(256 if size is None or size < 0 else min(size, 256))


def _beginning(path: Path) -> tuple[bytes, float]:
    """Return the first `SAMPLE` bytes of a file's content and its total length, which is extrapolated if it is compressed.

    Repeated rows compress far better than others, so the extrapolation reads up to `SAMPLE` compressed or `PROBE` plain bytes.
    """
    stored = path.stat().st_size
    library = text_files.COMPRESSED.get(path.suffix.lower())
    if library in (None, "zipfile"):
        if library:
            with import_module(library).ZipFile(path) as archive:
                stored = max(member.file_size for member in archive.infolist())
        with text_files.open_binary(path) as plain:
            return plain.read(SAMPLE), stored
    with _Trickle(path) as file, import_module(str(library)).open(file) as content:
        start = content.read(4 * SAMPLE)  # several blocks of bzip2
        length, more = len(start), len(start) == 4 * SAMPLE
        while more and file.tell() < SAMPLE and length < PROBE:
            block = content.read(SAMPLE)
            length, more = length + len(block), len(block) == SAMPLE
        return start[:SAMPLE], length * (stored / file.tell() if more else 1)
