"""Draw the figures of some runs, and write them with the page that shows them."""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from decentral.errors import ConfigError, counted, need, unknown
from decentral.report import html, paper
from decentral.report.drawing import figures, grid_maps, plots
from decentral.report.drawing.choice import Scales, Scaling, compared_for_figures, parse_figure
from decentral.report.folder import PAGE, safe_name, write_report
from decentral.report.reading.runs import BITS, COSTS, Run, Source, networks_of
from decentral.report.tables.comparison import priced

CONTENTS = {
    ("by-graph",): "a curve for each graph, by method",
    ("heatmap",): "methods against graphs",
    (grid_maps.NAME,): "two keys of a method, with the unstable cells",
    ("agents", "gap", "properties"): "cost to reach the target, by varied setting",
    ("rounds-spectral_gap", "rounds-agents"): "rounds to reach the target, with fitted slopes",
    ("overview", *COSTS): "error against each cost",
    ("consensus",): "consensus error against rounds",
    ("compression_error",): "compression error against rounds",
    ("training",): "training loss and gradient norm against rounds",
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
    forecasts: bool = True,
    width: str | float | None = None,
    at: str | None = None,
    metrics: Sequence[str] = (),
    figure: str | Sequence[str] = (),
    xscale: str | None = None,
    yscale: str | None = None,
    name: str | None = None,
    traffic: str | None = None,
    network: str | None = None,
    t_g: float | None = None,
    progress: Callable[[str], None] | None = None,
) -> Path:
    """Write the figures and report.html into `out_dir` (default: `default_folder`).

    The page embeds its figures, so it can be shared as a single file. The report replaces an earlier one in that folder.

    Args:
        runs: Run folders, or results of `decentral.run` or `read_runs`. `network` and `t_g` price them, as in `results`.
        out_dir: The folder for the page and the figure files.
        to: The target, such as `{"grad_norm_sq": 1e-8}`. By default it is that of the runs.
        formats: The formats of the figure files: any of "png", "pdf" and "svg".
        titles: Whether the figures have titles.
        forecasts: Whether the figure "rounds" shows the expected rates.
        width: "column", "page" or a number of points, for a paper. The figures then have this width and are also written
            as PDF. Their notes, the tables and a paragraph on the set-up go into LaTeX files.
        at: A budget in place of the target, such as "rounds=500". Without a target it is "end".
        metrics: The metrics of the table at that budget. By default they are those of `figure`.
        figure: The figures to draw in place of the usual ones, each as METRIC:COST, such as "test_error:ideal_bits".
            COST:spectral_gap and COST:agents draw a cost to reach the target, with each method's fitted slope.
            METRIC:KEY and COST:KEY have a varied number on the x-axis, as in "gap:network.loss".
        xscale: The scale of the curves' cost or key, "linear" or "log". By default it suits the curves.
        yscale: The scale of their metric.
        name: With `width`, the prefix of the LaTeX labels and of the PDF files, which tells several reports in one
            paper apart. By default only the labels have one, made of the names of the folder and the study.
        traffic: How all tables and figures count traffic: "bytes", "ideal_bits" (as papers do) or "bits" (with headers).
            By default it is in bytes, unless `figure` or `at` names bits.
        progress: A function such as `print`. It is called before each step with a text such as "figure 3 of 17: rounds".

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
    if name is not None and width is None:
        raise ConfigError("--name is for the LaTeX files, so it requires --width")
    if name and safe_name(name) != name:
        raise ConfigError(f'name "{name}": LaTeX labels and file names allow only letters, digits, "-" and "_"')
    if isinstance(figure, str):
        figure = [figure]
    runs = priced(runs, network, t_g)
    chosen, scales = [parse_figure(text, networks_of(runs)) for text in figure], Scales(xscale, yscale)
    folder = Path(out_dir) if out_dir is not None else default_folder(runs)
    traffic = traffic or next((plot.cost for plot in chosen if plot.cost in BITS), None)
    drawn = [plot.metric for plot in chosen if not isinstance(plot, Scaling) and plot.metric]
    comparison = compared_for_figures(runs, to, at, drawn, metrics, traffic)
    plots.require_rounds(runs)
    if progress:
        progress(f"drawing the figures of {counted(len(runs), 'run')}")
    files: dict[str, bytes] = {}
    if width is None:
        pictures = plots.pictures(comparison, None, forecasts, chosen, scales)
    else:
        pictures, formats = paper.pictures(comparison, width, chosen, scales), list(dict.fromkeys([*formats, "pdf"]))
        of_labels = paper.default_name(runs, folder) if name is None else name
        latex = paper.latex_files(comparison, pictures, width, of_labels, name or "")
        files = {file: text.encode() for file, text in latex.items()}
    images = []
    for number, picture in enumerate(pictures, start=1):
        if progress:
            progress(f"figure {number} of {len(pictures)}: {picture.name}")
        if not titles:
            picture.figure.suptitle("").set_in_layout(False)
            if picture.name.startswith("graph"):
                picture.figure.axes[0].set_title("")
        figures.fix_layout(picture.figure)
        rendered = {format: figures.render(picture.figure, format) for format in dict.fromkeys(["png", *formats])}
        caption = " ".join([picture.caption, *(note.line for note in picture.notes)])
        images.append((picture.name, caption, rendered["png"]))
        files |= {f"{picture.name}.{format}": rendered[format] for format in formats}
        if name:
            files[f"{paper.in_paper(name, picture.name)}.pdf"] = files.pop(f"{picture.name}.pdf")
    slopes = [picture.slopes for picture in pictures if picture.slopes]
    write_report(folder, html.page_of(comparison, images, slopes), files)
    return folder / PAGE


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
