"""Find the files of a named set among downloaded files, and unpack them under fixed names."""

import lzma
import os
import re
import tarfile
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO

from decentral import text_files
from decentral.data.files import SIGNATURES
from decentral.data.registry import Publisher
from decentral.data.transfer import is_web_page
from decentral.errors import DataError

DEPTH = 2
"""Levels of subfolders that are searched, as for torchvision's MNIST/raw."""
COPY = re.compile(r" ?\(\d+\)")
"""What a browser adds to the name of a second download."""
DAMAGE = (EOFError, zlib.error, lzma.LZMAError, tarfile.TarError, zipfile.BadZipFile, RuntimeError)


def stem(name: str) -> str:
    """A file's name without what browsers and unpacking change: "Train-Images.idx3-ubyte (1).gz" is "train-images-idx3-ubyte"."""
    name = COPY.sub("", name.rpartition("/")[2].lower())
    return re.sub(r"(\.(gz|bz2|xz|zip|tar|tgz|txt|csv))+$", "", name).replace(".", "-")


def files_below(folder: Path, depth: int = DEPTH) -> Iterator[Path]:
    """The files of a folder, then those of its subfolders. Hidden and unreadable folders are left out."""
    _, folders, files = next(os.walk(folder), ("", [], []))
    yield from (folder / name for name in sorted(files))
    for name in sorted(folders):
        if depth and not name.startswith("."):
            yield from files_below(folder / name, depth - 1)


def candidates(files: Iterable[Path], publisher: Publisher) -> list[list[Path]]:
    """Group the files whose names match the set. There may be several groups: MNIST and Fashion-MNIST share their names."""
    groups: dict[tuple[object, ...], list[Path]] = {}
    parts, bundles = set(map(stem, publisher.parts)), set(map(stem, publisher.files + publisher.bundles))
    for path in files:
        if stem(path.name) in parts and len(parts) > 1:
            folder = path.parent.parent if stem(path.parent.name) in parts else path.parent  # 7-Zip makes a folder each
            groups.setdefault((folder, *COPY.findall(path.name)), []).append(path)
        elif stem(path.name) in parts | bundles:
            groups[path,] = [path]
    return list(groups.values())


def unpack(files: Sequence[Path], publisher: Publisher, folder: Path) -> list[Path]:
    """Decompress the parts of the set into `folder`, and return their paths.

    `files` are the parts themselves, or tar or zip archives that contain them. If the set has a single part, its file may
    have any name. Raises DataError, or OSError if `folder` cannot be written.
    """
    targets = {stem(part): folder / part for part in publisher.parts}
    found = set()
    for path in files:
        for name, content, packed in _members(path):
            part = stem(name)
            if not packed and len(files) == len(targets) == 1:
                part = next(iter(targets))
            if part in targets and part not in found:
                found.add(part)
                _write(name, content, targets[part], publisher.largest)
    if missing := [target.name for part, target in targets.items() if part not in found]:
        raise DataError(f"{', '.join(missing)} {'is' if len(missing) == 1 else 'are'} missing")
    return list(targets.values())


def _members(path: Path) -> Iterator[tuple[str, IO[bytes], bool]]:
    """Name and content of each file in an archive, or of the file itself; and whether it is in an archive."""
    try:
        with path.open("rb") as file:
            start = file.read(512)
            file.seek(0)
            if is_web_page(start):
                raise DataError(f"{path.name} is a web page, not the data")
            if start.startswith(b"PK\x03\x04"):
                with zipfile.ZipFile(file) as archive:
                    members = [member for member in archive.infolist() if not member.is_dir()]
                    for member in members:
                        with archive.open(member) as content:
                            yield member.filename, content, len(members) > 1
                return
            if not start.strip(b"\0") or not tarfile.is_tarfile(path):
                yield path.name, file, False
                return
            with tarfile.open(fileobj=file) as tar:
                for entry in tar:
                    if entry.isfile() and (extracted := tar.extractfile(entry)):
                        yield entry.name, extracted, True
    except (OSError, *DAMAGE) as error:
        raise _unreadable(path.name, error) from error


def _write(name: str, content: IO[bytes], target: Path, largest: int) -> None:
    packed = target.with_name("packed")
    with packed.open("wb") as file:
        file.writelines(_blocks(name, content, largest))
    with packed.open("rb") as file:
        start = file.read(10)  # Browsers unpack a download and keep its suffix.
    suffix = next((suffix for suffix, signature in SIGNATURES.items() if re.match(signature, start)), "")
    packed = packed.rename(packed.with_suffix(suffix))
    with text_files.open_binary(packed) as plain, target.open("wb") as file:
        file.writelines(_blocks(name, plain, largest))
    packed.unlink()


def _blocks(name: str, content: IO[bytes], largest: int) -> Iterator[bytes]:
    size, blank = 0, True
    try:
        while block := content.read(1 << 20):
            size, blank = size + len(block), blank and block.isspace()
            if size > largest:
                raise DataError(f"{name} has more than {largest / 1e6:.0f} MB, too large for this data set")
            yield block
    except (OSError, *DAMAGE) as error:
        raise _unreadable(name, error) from error
    if blank:
        raise DataError(f"{name} is empty")


def _unreadable(name: str, error: Exception) -> DataError:
    if reason := getattr(error, "strerror", None):
        return DataError(f"{name} cannot be read ({reason})")
    return DataError(f"{name} is incomplete or damaged ({' '.join(str(error).split())})")
