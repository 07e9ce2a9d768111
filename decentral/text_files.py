"""Open a user's file as bytes or text. Its suffix gives the compression, and the user gives the encoding."""

import codecs
import io
import re
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import IO, TYPE_CHECKING

from decentral.errors import DataError, DecentralError, listed

if TYPE_CHECKING:
    import zipfile

COMPRESSED = {".gz": "gzip", ".bz2": "bz2", ".xz": "lzma", ".zip": "zipfile"}
"""The library of each suffix. It is imported on first use, because some builds of Python lack bz2 or lzma."""
PACKAGING = re.compile(r"(?i)/$|^__MACOSX|readme|\.html$")
"""The members of a zip archive that only accompany its content."""


@contextmanager
def open_binary(path: Path, refusal: type[DecentralError] = DataError) -> Iterator[IO[bytes]]:
    """Open a file, decompressed if its suffix is in `COMPRESSED`. Raises `refusal` for a zip archive of several files."""
    library = COMPRESSED.get(path.suffix.lower())
    if library == "zipfile":
        with import_module(library).ZipFile(path) as archive, archive.open(_member(archive, refusal)) as file:
            yield file
    else:
        with import_module(library or "io").open(path, "rb") as file:
            yield file


@contextmanager
def open_text(
    path: Path, encoding: str | None = None, key: str | None = None, refusal: type[DecentralError] = DataError
) -> Iterator[IO[str]]:
    """Open a file as text, decompressed as by `open_binary`. Every kind of line end becomes a newline.

    Args:
        path: The file.
        encoding: The user's encoding. The default is UTF-8, with or without a byte-order mark.
        key: Where the user sets the encoding, such as "data.encoding". Without one, the file must be UTF-8.
        refusal: What to raise for an unknown encoding, and for bytes that do not decode while the block reads them.
    """
    with open_binary(path, refusal) as file:
        try:
            is_utf8 = encoding is None or codecs.lookup(encoding).name == "utf-8"
            text = io.TextIOWrapper(file, "utf-8-sig" if is_utf8 else encoding)
        except LookupError:
            raise refusal(
                f'{key} = "{encoding}" is no known encoding; give one such as "utf-8", "utf-16", "cp1252" or "cp1250"'
            ) from None
        with text:
            try:
                yield text
            except UnicodeError as error:
                raise refusal(_undecodable(path, encoding, key, error)) from None


def content_name(path: Path, refusal: type[DecentralError] = DataError) -> str:
    """The name of what `open_binary` reads, such as "sites.csv" for "sites.csv.gz"."""
    library = COMPRESSED.get(path.suffix.lower())
    if library == "zipfile":
        with import_module(library).ZipFile(path) as archive:
            return _member(archive, refusal)
    return path.stem if library else path.name


def _member(archive: zipfile.ZipFile, refusal: type[DecentralError]) -> str:
    names = archive.namelist()
    members = [name for name in names if not PACKAGING.search(name)] or names
    if len(members) != 1:
        found = listed(members, 5) or "no file"
        raise refusal(f"{archive.filename} is a zip archive of {found}: unpack it, and give one file")
    return members[0]


def _undecodable(path: Path, encoding: str | None, key: str | None, error: UnicodeError) -> str:
    """Show the bytes that do not decode, and say what to do."""
    message = f"{path} is not {encoding or 'UTF-8'} text"
    examples = '"cp1252" (Western Europe) or "cp1250" (Central Europe)'
    if isinstance(error, UnicodeDecodeError):
        if error.object.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            message += ": it begins with the byte-order mark of UTF-16"
            examples = '"utf-16"'
        else:
            before = error.object[max(error.start - 30, 0) : error.start].rpartition(b"\n")[2]
            after = error.object[error.start : error.start + 30].splitlines()[0]
            message += f": it has the bytes {repr(before + after).removeprefix('b')}"
    if key is None:
        return f"{message}. Save it as UTF-8"
    return f"{message}. Save it as UTF-8, or set {key} to its encoding, such as {examples}"
