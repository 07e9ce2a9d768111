"""List a folder of images, for its reader and for the digests that stand for it."""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from decentral.data.rules import Rules
from decentral.errors import DataError, listed
from decentral.releases import Former

SPLITS = {"train", "test", "val", "valid", "validation"}
"""Folders with these names are parts of a data set, and not its classes, whatever their subfolders are called."""


def files_in(folder: Path, rules: Rules) -> list[Path]:
    """Return the files below the folders of the classes in sorted order, without hidden ones. Raises DataError."""
    if not rules.lists_subfolders:
        return sorted(filter(Path.is_file, folder.glob("*/*")))
    try:
        return sorted(file for file in _visible_files(folder, set()) if file.parent != folder)
    except OSError as error:
        raise DataError(f'cannot read "{error.filename}": {error.strerror}') from None


def refuse_parts(folder: Path, images: list[Path]) -> None:
    """Raise DataError if the top folders hold only subfolders, and these look like the classes."""
    subfolders = defaultdict(set)
    for image in images:
        top, *below = image.relative_to(folder).parts
        if len(below) == 1:
            return
        subfolders[top.lower()].add(below[0].lower())
    fullest = max(subfolders.values(), key=len)
    share_subfolders = len(fullest) > 1 and all(names <= fullest for names in subfolders.values())
    if share_subfolders or ("train" in subfolders and subfolders.keys() <= SPLITS):
        raise DataError(
            f"{folder} has the parts {listed(sorted(subfolders), 6)} in place of classes: give the folder of the training "
            "images as data.path, and that of the test images as data.test. If they are the classes, set "
            f'data.reader = "{Former.PARTS_BY_NAME.release}"'
        )


def class_of(file: Path, folder: Path) -> str:
    return file.parts[len(folder.parts)]


def _visible_files(folder: Path, enclosing: set[Path]) -> Iterator[Path]:
    """Links are followed, unless they lead back to one of the `enclosing` folders."""
    enclosing = enclosing | {folder.resolve()}
    for entry in folder.iterdir():
        if entry.name.startswith("."):
            continue
        if entry.info.is_file():
            yield entry
        elif entry.info.is_dir() and entry.resolve() not in enclosing:
            yield from _visible_files(entry, enclosing)
