"""Read a user's file as bytes or text, detecting its compression and encoding."""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from decentral.errors import DataError

MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
WINDOWS = {0xDC00 + byte: bytes([byte]).decode("cp1252", "ignore") or chr(byte) for byte in range(128, 256)}
"""Maps the bytes that "surrogateescape" preserves, because they are not UTF-8, to their Windows-1252 characters."""
LONGEST_LINE = 1 << 27
ESCAPED = re.compile("[\udc80-\udcff]")


@contextmanager
def opened(path: Path) -> Iterator[io.BufferedReader]:
    """The content of a file, decompressed if it is gzip, bzip2, xz or a zip archive of one file. The suffix is ignored."""
    import bz2
    import gzip
    import lzma
    import zipfile

    with ExitStack() as stack:
        file: Any = stack.enter_context(path.open("rb"))
        start = file.peek(10)
        if start.startswith(b"\x1f\x8b"):
            file = stack.enter_context(gzip.open(file))
        elif re.match(rb"BZh\d1AY&SY", start):
            file = stack.enter_context(bz2.open(file))
        elif start.startswith(b"\xfd7zXZ"):
            file = stack.enter_context(lzma.open(file))
        elif start.startswith(b"PK\x03\x04"):
            archive = stack.enter_context(zipfile.ZipFile(file))
            names = [name for name in archive.namelist() if not name.endswith("/") and not name.startswith("__MACOSX")]
            if len(names) == 1 and not names[0].endswith(".npy"):
                file = stack.enter_context(archive.open(names[0]))
            else:
                file.seek(0)
        yield file


def lines(path: Path, notes: list[str]) -> Iterator[str]:
    """The lines of a text file in UTF-8, UTF-16 or UTF-32, with any line ends. Raises DataError if it is not text.

    Bytes that are not UTF-8 are read as Windows-1252, and a warning is added to `notes`.
    """
    with opened(path) as file:
        start = file.peek(4)  # a pipe cannot seek
        encoding = next((name for mark, name in MARKS.items() if start.startswith(mark)), "utf-8-sig")
        warned = False
        with io.TextIOWrapper(file, encoding, "surrogateescape") as text:
            for number, line in enumerate(iter(lambda: text.readline(LONGEST_LINE + 1), ""), 1):
                if len(line) > LONGEST_LINE:
                    raise DataError(
                        f"{path}, line {number}: it is longer than the limit of {LONGEST_LINE:,} characters"
                    )
                if "\0" in line:
                    raise DataError(
                        f"{path}, line {number}: it has a NUL byte, so it is not UTF-8 text: save it as UTF-8"
                    )
                if not line.isascii():
                    line = line.lstrip("\ufeff")  # joined files have several byte-order marks
                    if ESCAPED.search(line):
                        line = line.translate(WINDOWS)
                        note = (
                            f"{path}, line {number} is not UTF-8 and is read as Windows-1252: "
                            f'"{line.strip()[:60]}". If that is wrong, save the file as UTF-8'
                        )
                        if not warned and note not in notes:
                            notes.append(note)
                        warned = True
                yield line
