"""The format numbers of stored files, and the version of decentral that wrote them.

A file without a number has format 1. A new key or field with a default needs no new number: readers fill in what is
missing and ignore what they do not know. A number is raised only when an older release would misread the file.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decentral._version import __version__
from decentral.errors import FormatError
from decentral.releases import Former

FORMATS = {"run folder": 1, "checkpoint": 1, "study": 1, "tuning journal": 1, "training state": 5}
"""The newest format of each kind. All older ones can be read."""
UNNAMED = Former.FIRST_READERS.release
"""The version of a file that names none."""


def stamp(kind: str) -> dict[str, Any]:
    """The entries that a new file of this kind starts with."""
    return {"format": FORMATS[kind], "version": __version__}


def version_of(content: Mapping[str, Any]) -> str:
    """The version of decentral that wrote a file; run.json lists it among those of other packages."""
    versions = content.get("versions")
    return str(content.get("version") or (versions.get("decentral") if isinstance(versions, dict) else None) or UNNAMED)


def check(kind: str, content: Mapping[str, Any], where: str | Path) -> None:
    """Raise FormatError unless this release can read the format number `content["format"]` of a stored file.

    `kind` is a key of `FORMATS`, such as "checkpoint", and `where` is the path for the error message.
    """
    number = content.get("format", 1)
    if type(number) is not int or not 1 <= number <= FORMATS[kind]:
        raise FormatError(
            f"{where} is a {kind} of format {number}, written by decentral {version_of(content)}; decentral {__version__} reads "
            f"formats up to {FORMATS[kind]}. It is left unchanged: upgrade decentral, or move it away to start over"
        )


def other_version(content: Mapping[str, Any]) -> str:
    """Return the text "decentral OTHER (this is THIS)" if another version began the run or wrote the file, else ""."""
    version = content.get("begun_by") or version_of(content)
    return "" if version == __version__ else f"decentral {version} (this is {__version__})"
