"""Tables, figures and an HTML page from run folders. Nothing here starts a run."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from decentral.errors import ConfigError, unknown
from decentral.report import figures, html, paper, plots
from decentral.report.compare import Row, show, summary, table
from decentral.report.extras import need
from decentral.report.groups import Group, groups
from decentral.report.heat_maps import heat_map
from decentral.report.own_axes import draw
from decentral.report.runs import COSTS, Run, Source, as_runs, read_runs
from decentral.report.targets import common_target, parse_target, shared_target
from decentral.storage.folder import replaced

__all__ = [
    "Group", "Row", "Run", "common_target", "default_folder", "draw", "groups", "heat_map", "parse_target", "read_runs", "report",
    "show", "summary", "table",
]  # fmt: skip

CONTENTS = {
    ("heatmap",): "methods against graphs",
    ("agents", "gap", "properties"): "cost to reach the target, by varied setting",
    ("overview", *COSTS): "error against each cost",
    ("consensus",): "consensus error against rounds",
    ("graph", "split"): "graph and data partition",
}
"""What the figures of these names show."""


def report(
    runs: Source | Iterable[Source],
    out_dir: str | os.PathLike[str] | None = None,
    to: Mapping[str, float] | None = None,
    formats: Sequence[str] = ("png",),
    titles: bool = True,
    *,
    footnotes: bool = True,
    forecasts: bool = True,
    width: str | float | None = None,
) -> Path:
    """Write the figures and report.html into `out_dir` (default: `default_folder`).

    The page embeds its figures, so it can be shared as a single file. Files of an earlier report are replaced atomically.

    Args:
        runs: Run folders, or results of `decentral.run` or `read_runs`.
        out_dir: The folder for the page and the figure files.
        to: The target, such as `{"grad_norm_sq": 1e-8}`. By default it is that of the runs.
        formats: The formats of the figure files: any of "png", "pdf" and "svg".
        titles: Whether the figure files have titles.
        footnotes: Whether the figures have notes below them. The page has these notes in any case.
        forecasts: Whether the figure "rounds" shows the expected rates.
        width: "column", "page" or a number of points, for a paper. The figures then have this width and are also written
            as PDF. Their notes, and the tables, go into LaTeX files.

    Returns:
        The path of report.html.

    Raises:
        ConfigError: If there is nothing to show, the folder is not writable, or a file that is not part of a report
            would be overwritten.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> page = decentral.report.report(decentral.run(experiment), "figures", width="column")
        >>> (page.parent / "rounds.pdf").exists()
        True
    """
    need("jinja2", "the report page")  # before seconds of drawing
    for format in formats:
        if format not in figures.FORMATS:
            raise ConfigError(unknown("figure format", format, figures.FORMATS))
    runs = as_runs(runs)
    target = dict(to or shared_target(runs))
    files: dict[str, bytes] = {}
    if width is None:
        pictures = plots.pictures(runs, target, footnotes, forecasts)
    else:
        pictures, formats = paper.pictures(runs, target, width), list(dict.fromkeys([*formats, "pdf"]))
        files = {name: text.encode() for name, text in paper.latex_files(runs, target, pictures, width).items()}
    folder = Path(out_dir) if out_dir is not None else default_folder(runs)
    _claim(
        folder, ["report.html", *files, *(f"{p.name}.{f}" for p in pictures for f in formats)], figures.MARK.encode()
    )
    images = []
    for picture in pictures:
        png = figures.render(picture.figure)
        images.append((picture.name, picture.caption, png))
        if not titles:
            picture.figure.suptitle("").set_in_layout(False)
            if picture.name.startswith("graph"):
                picture.figure.axes[0].set_title("")
        for format in formats:
            content = png if format == "png" and titles else figures.render(picture.figure, format)
            files[f"{picture.name}.{format}"] = content
    files["report.html"] = html.page(runs, images, target).encode()
    _write(folder, files)
    return folder / "report.html"


def default_folder(runs: Sequence[Run]) -> Path:
    """Return the folder into which `report` writes by default.

    For one run it is the run's folder. For several it is a folder beside the first, named by a digest of their names.
    """
    if not runs:
        raise ConfigError("no run to report on; give run folders, e.g. decentral report results/*")
    if len(runs) == 1:
        return runs[0].folder
    digest = hashlib.sha256("\n".join(sorted(run.folder.name for run in runs)).encode()).hexdigest()[:8]
    return runs[0].folder.parent / f"report-{digest}"


def _claim(folder: Path, names: Sequence[str], mark: bytes) -> None:
    """Create the folder. Raise ConfigError if one of these files exists without the `mark` that identifies a report's files."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name in names:
            if (folder / name).exists() and mark not in (folder / name).read_bytes():
                raise ConfigError(f"{folder / name} is not a report file; choose another output folder")
    except OSError as error:
        raise _unwritable(folder, error) from error


def _write(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write each file atomically."""
    try:
        for name, content in files.items():
            with replaced(folder / name) as file:
                file.write(content)
    except OSError as error:
        raise _unwritable(folder, error) from error


def _unwritable(folder: Path, error: OSError) -> ConfigError:
    return ConfigError(f"the report cannot be written to {folder}: {error.strerror or error}")
