"""Estimates of the memory that reading a graph file takes, so that a file that is too large is refused first."""

import io
import zipfile

from decentral.data import limits
from decentral.errors import DataError, GraphError

PER_LINE = {"a table": 600}
PER_WORD = {
    "a table": 80, "JSON": 170, "GML": 110, "GraphML": 300, "GEXF": 300, "Pajek": 100, "DIMACS": 200, "Matrix Market": 130,
    "SNDlib": 100,
}  # fmt: skip
"""Bytes at the peak of reading, for each line and for each word of a text."""
PER_LIST = 1000
"""Further bytes for each list in JSON, which is tried as an edge and as neighbors."""
PER_END = 200
"""Bytes for each entry of an array of edges."""
COPIES = 3
"""How many times the content of a file is held while it is decompressed and decoded."""


def require(size: float, what: str) -> None:
    """Raise GraphError if `what`, of `size` bytes, does not fit into memory."""
    try:
        limits.require(size, what, "Give a smaller graph")
    except DataError as error:
        raise GraphError(str(error)) from None


def estimate(format: str, content: bytes) -> float:
    """Return the bytes that the reader of a format takes for this content."""
    if format == "NumPy arrays":
        if not content.startswith(b"PK"):
            return COPIES * len(content)
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            return COPIES * sum(member.file_size for member in archive.infolist())
    middle = len(content) // 2
    sample = content[middle : middle + limits.SAMPLE // 8].replace(b"\0", b"")
    scale = len(content) / max(1, min(len(content) - middle, limits.SAMPLE // 8))
    lines, words = len(sample.splitlines()), len(limits.CELL.findall(sample))
    lists = sample.count(b"[") if format == "JSON" else 0
    return scale * (PER_LINE.get(format, 0) * lines + PER_WORD[format] * words + PER_LIST * lists)
