"""Figures and tables for a paper: they have a given width, and their titles and notes stand in LaTeX files."""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.errors import ConfigError, need
from decentral.report.drawing import cost_plots, grid_maps, heat_maps, plots
from decentral.report.drawing.choice import Chosen, Scales, caption_notes, shown_rows
from decentral.report.drawing.figures import MARK, Picture, blank, styled, words_above
from decentral.report.drawing.legends import legend
from decentral.report.drawing.own_axes import OF_COSTS, cost_panels
from decentral.report.escaping import for_latex
from decentral.report.folder import safe_name
from decentral.report.paragraph import paragraph
from decentral.report.reading.runs import LISTED, Run, cost_in_words, networks_of
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.latex import WIDTHS, latex_table, points_of, slopes_latex, tuned_latex
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost
from decentral.report.wording import aim_in_words, how_counted, how_timed, metric_as_subject

if TYPE_CHECKING:
    from matplotlib.figure import Figure

HEADER = f"% Written by {MARK}, which replaces this file each time. Edit a copy."
OWN_FOLDER = (
    r"\providecommand\CurrentFilePath{}\edef\folder{\ifx\CurrentFilePath\empty\else\CurrentFilePath/\fi}" + "\n"
)
"""Defines the folder of the file that LaTeX is reading, so that a float finds its own figure among those of several reports."""
POINTS_PER_INCH = 72.27  # TeX's points
SMALLEST_FONT = 7.0
NARROWEST_CELL = 0.4  # inches, in a heat map


def pictures(comparison: Comparison, width: str | float, chosen: Sequence[Chosen], scales: Scales) -> list[Picture]:
    """Draw the `chosen` figures, or else all, at a width such as "column". The caption of each has all of its notes."""
    inches, rows = points_of(width) / POINTS_PER_INCH, shown_rows(comparison)
    drawn = plots.progress_pictures(comparison, chosen, scales, forecasts=False, width=inches)
    if comparison.to and not chosen:
        drawn += _of_costs(rows, comparison, inches)
    has_room = len({row.group.label for row in rows}) * NARROWEST_CELL < 0.8 * inches
    if heat_maps.compares_graphs(rows) and has_room and not chosen:
        drawn.insert(0, heat_maps.picture(comparison, width=inches))
    if grid_maps.grids_of(comparison.rows) and not chosen:
        drawn.insert(0, grid_maps.picture(comparison, width=inches))
    remarks = [*caption_notes(comparison), *plots.left_out(comparison)]
    if any(row.count for row in rows):
        remarks.insert(0, "(k/n): k of n runs reached the target.")
    for k, picture in enumerate(drawn):
        sentences = [picture.caption, *(note.in_paper for note in picture.notes), *remarks]
        drawn[k] = replace(picture, caption=" ".join(sentences), notes=())
    for picture in drawn:
        for text in picture.figure.findobj(need("matplotlib.text", "a figure").Text):
            text.set_fontsize(max(text.get_fontsize(), SMALLEST_FONT))
    return drawn


def _of_costs(rows: Sequence[Row], comparison: Comparison, inches: float) -> Iterator[Picture]:
    """Yield the time, or else the traffic, to reach the target against each setting that varies."""
    started, cost = cost_plots.drawable(rows), main_cost(rows)
    subject = f"{cost_in_words(cost, networks_of(comparison.runs)).capitalize()} {aim_in_words(comparison)}"
    for name, setting in OF_COSTS.items():
        if name == "properties" and (grid_maps.grids_of(rows) or cost_plots.varied_in_words(rows) == "agents"):
            continue  # Another figure shows these costs.
        with suppress(ConfigError):  # the runs do not have this figure
            figure = _cost_figure(name, started, cost, comparison.to, inches)
            if name == "properties":
                setting = f"the {cost_plots.varied_in_words(started)}"
            caption = [f"{subject}, against {setting}.", cost_plots.caption(started), *how_counted([cost])]
            yield Picture(name, figure, " ".join([*caption, *how_timed(comparison.runs, [cost])]))


def _cost_figure(name: str, rows: Sequence[Row], cost: str, to: Mapping[str, float], inches: float) -> Figure:
    panels = cost_panels(name, rows, cost, to)
    if len(panels) > 4:
        raise ConfigError(f'the figure "{name}" has too many panels')
    columns = min(len(panels), max(int(inches / 3), 1))
    lines = math.ceil(len(panels) / columns)
    with styled():
        figure = blank(inches, 0.7 + 2.1 * lines)
        handles = []
        for k, panel in enumerate(panels, 1):
            axes = figure.add_subplot(lines, columns, k)
            handles += panel.draw(axes)
            axes.set_title(words_above(panel.title, inches / columns))
        legend(figure, handles, inches)
    return figure


def default_name(runs: Sequence[Run], folder: Path) -> str:
    """Return the name of a report in a paper: the end of its folder's path, and the study or the only run.

    It stays the same if the study changes or the project moves, and so do a paper's references.
    """
    home = runs[0].folder.resolve()
    studies = {run.folder.resolve().parent for run in runs}
    common = os.path.commonpath([home.parent, folder.resolve()])
    parts = list(folder.resolve().relative_to(common).parts[-2:])
    if all((study / LISTED).is_file() for study in studies):
        parts += sorted(study.name for study in studies)[:2]
    elif len(runs) == 1 and home != folder.resolve():
        parts.append(runs[0].name)
    return safe_name("-".join(dict.fromkeys(parts or [folder.resolve().name])))


def in_paper(report: str, name: str) -> str:
    """Return the name that a figure or table of this report has among those of all reports."""
    return "-".join(filter(None, (report, name)))


def latex_files(
    comparison: Comparison, drawn: Sequence[Picture], width: str | float, report: str, prefix: str = ""
) -> dict[str, str]:
    """Return a complete float with its caption for each figure and table, and the paragraph on the set-up, by file.

    The labels begin with the name `report`, and the names of the included PDF files with `prefix`.
    """
    star = "*" if points_of(width) > 1.5 * WIDTHS["column"] else ""

    def float_of(kind: str, name: str, caption: str, content: str) -> str:
        label = f"{kind[:3]}:{in_paper(report, name)}"
        parts = [rf"\caption{{{for_latex(caption)}}}\label{{{label}}}\smallskip", content]
        if kind == "figure":
            parts.reverse()
        return "\n".join([HEADER, rf"\begin{{{kind}{star}}}", *parts, rf"\end{{{kind}{star}}}", ""])

    columns = []
    if comparison.budget:  # even where they need another layout
        columns = ["quartiles"]
    table = latex_table(comparison, columns, width=width)
    files = {"table.tex": float_of("table", "costs", _table_caption(comparison), table)}
    files["setup.tex"] = "\n".join([HEADER, for_latex(paragraph(comparison)), ""])
    if tuned := tuned_latex(comparison.rows, width):
        files["tuned.tex"] = float_of(
            "table", "tuned", "The values chosen for each setting. A range is over the seeds.", tuned
        )
    for picture in drawn:
        image = rf"{OWN_FOLDER}\centering\includegraphics{{\folder {in_paper(prefix, picture.name)}}}"
        files[f"{picture.name}.tex"] = float_of("figure", picture.name, picture.caption, image)
        if slopes := picture.slopes:
            name = f"{picture.name}-slopes"
            files[f"{name}.tex"] = float_of("table", name, slopes.caption, slopes_latex(slopes.columns, width))
    return files


def _table_caption(comparison: Comparison) -> str:
    subject = "Costs"
    if comparison.budget:
        subject = "Results"
    if comparison.budget and len(comparison.metrics) == 1:
        subject = metric_as_subject(comparison.metrics[0])
    return f"{subject} {aim_in_words(comparison)}."
