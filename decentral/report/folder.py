"""The folder of a report. A new report takes the place of the earlier one, and leaves all other files alone."""

import hashlib
import re
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from decentral.errors import ConfigError
from decentral.report.drawing.figures import MARK
from decentral.report.reading.runs import COSTS
from decentral.storage.folder import replaced

PAGE = "report.html"
LISTED = re.compile(r"^<!-- file ([\w.-]+) ([0-9a-f]{16}) -->$", re.MULTILINE)
"""The page ends with such a line for each other file of its report, with its name and digest."""
UNLISTED = re.compile(
    rf"({'|'.join(COSTS)}|overview|heatmap|consensus|agents|gap|properties|table|tuned|metric-\w+|(graph|split)(-\d+)?)"
    r"\.(png|pdf|svg|tex)"
)
"""The files of the releases whose page has no such lines."""


def safe_name(text: str) -> str:
    """Return a name that suits a file and a label of LaTeX. Different texts get different names."""
    name = re.sub(r"[^A-Za-z0-9_-]", "_", text)
    if name == text:
        return name
    return f"{name}-{_digest(text.encode())[:4]}"


def write_report(folder: Path, page: str, files: Mapping[str, bytes]) -> None:
    """Write the page and its files, and then remove what is left of an earlier report.

    Raises:
        ConfigError: If the folder is not writable, or a file that no report wrote would be overwritten.
    """
    lines = [f"<!-- file {name} {_digest(content)} -->" for name, content in files.items()]
    contents = {PAGE: "\n".join([page, *lines, ""]).encode(), **files}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name in contents:
            if (folder / name).exists() and MARK.encode() not in (folder / name).read_bytes():
                raise ConfigError(f"{folder / name} is not a report file; choose another output folder")
        stale = [path for path in _earlier_files(folder) if path.name not in contents]
        with ExitStack() as complete:  # No file is replaced until all are written.
            for name, content in contents.items():
                file = complete.enter_context(replaced(folder / name))
                file.write(content)
                file.flush()
        for path in stale:
            path.unlink(missing_ok=True)
    except OSError as error:
        raise ConfigError(f"the report cannot be written to {folder}: {error.strerror or error}") from error


def listed_files(folder: Path) -> dict[str, str]:
    """Return the digest of each file that the page in this folder lists, by its name."""
    if not (folder / PAGE).is_file():
        return {}
    return dict(LISTED.findall((folder / PAGE).read_text(encoding="utf-8", errors="replace")))


def _earlier_files(folder: Path) -> list[Path]:
    """Return the files of the report in this folder. A file that the user has copied or edited is not among them."""
    present = [path for path in folder.iterdir() if path.is_file()]
    if listed := listed_files(folder):
        return [path for path in present if path.name in listed and listed[path.name] == _digest(path.read_bytes())]
    if not (folder / PAGE).is_file():
        return []
    return [path for path in present if UNLISTED.fullmatch(path.name) and MARK.encode() in path.read_bytes()]


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]
