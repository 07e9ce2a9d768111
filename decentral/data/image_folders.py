"""List a folder of images, for its reader and for the digests that stand for it."""

from collections.abc import Iterator
from pathlib import Path

from decentral.data.rules import Rules
from decentral.errors import DataError

SPLITS = {"train", "test", "val", "valid", "validation"}
"""Folders with these names are parts of a data set, and not its classes."""


def files_in(folder: Path, rules: Rules) -> list[Path]:
    """Return the files below the folders of the classes in sorted order, without hidden ones. Raises DataError."""
    if not rules.lists_subfolders:
        return sorted(filter(Path.is_file, folder.glob("*/*")))
    try:
        files = sorted(file for file in _visible_files(folder, set()) if file.parent != folder)
    except OSError as error:
        raise DataError(f'cannot read "{error.filename}": {error.strerror}') from None
    classes = {class_of(file, folder).lower() for file in files}
    if "train" in classes and classes <= SPLITS and all(file.parent.parent != folder for file in files):
        raise DataError(
            f"{folder} has the parts {', '.join(sorted(classes))} in place of classes: give the folder of the training "
            "images as data.path, and that of the test images as data.test"
        )
    return files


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
