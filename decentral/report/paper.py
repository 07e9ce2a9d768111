"""Figures and tables for a paper: they have a given width, and their titles and notes stand in LaTeX files."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from decentral.errors import ConfigError
from decentral.report import cost_plots, heat_maps, notes, plots
from decentral.report.escaping import for_latex
from decentral.report.extras import need
from decentral.report.figures import AXES, MARK, Picture, blank, legend, styled, words_above
from decentral.report.latex import WIDTHS, latex, points_of, tuned_latex
from decentral.report.own_axes import OF_COSTS, cost_panels
from decentral.report.rows import Row, table, without_costs
from decentral.report.runs import Run, maximized
from decentral.report.targets import chosen, target_text
from decentral.report.verdict import in_the_verdict

if TYPE_CHECKING:
    from matplotlib.figure import Figure

HEADER = f"% Written by {MARK}, which replaces this file each time. Edit a copy."
POINTS_PER_INCH = 72.27  # TeX's points
SMALLEST_FONT = 7.0
NARROWEST_CELL = 0.4  # inches, in a heat map


def pictures(runs: Sequence[Run], to: Mapping[str, float], width: str | float) -> list[Picture]:
    """Draw the figures at a width such as "column". The caption of each has all of its notes."""
    plots.require_rounds(runs)
    inches, aim = points_of(width) / POINTS_PER_INCH, chosen(runs, to)
    rows = in_the_verdict(table(runs, to, sort="study"))
    noted = rows if to else without_costs(rows)
    remarks = [f"{who} {what}." for who, what in notes.untold(rows)]
    for note in notes.for_caption(noted, aim):
        is_uneven = note.startswith("Uneven: ")  # its remedy is for the author, and table.tex has it
        remarks.append(note.rpartition(": ")[0] + "." if is_uneven else note)
    drawn = [*_of_progress(noted, to, next(iter(aim)), inches), *_of_costs(rows, aim, inches)]
    if heat_maps.compares_graphs(noted) and len({row.group.label for row in rows}) * NARROWEST_CELL < 0.8 * inches:
        figure = heat_maps.heat_map(runs, to=to, footnotes=False, width=inches)
        caption = f"Methods against graphs, {_aim(rows, to)}." if to else "Methods against graphs."
        drawn.insert(0, Picture("heatmap", figure, f"{caption} The best of each row is framed."))
    if any(row.count for row in noted):
        remarks.insert(0, "(k/n): k of n runs reached the target.")
    drawn = [replace(picture, caption=" ".join([picture.caption, *remarks])) for picture in drawn]
    for picture in plots.setting_pictures(runs):
        picture.figure.set_figwidth(inches)
        drawn.append(picture)
    for picture in drawn:
        for text in picture.figure.findobj(need("matplotlib.text", "a figure").Text):
            text.set_fontsize(max(text.get_fontsize(), SMALLEST_FONT))
    return drawn


def _aim(rows: Sequence[Row], to: Mapping[str, float]) -> str:
    return f"to reach {target_text(to, maximized(row.group.middle for row in rows))}"


def _of_progress(rows: Sequence[Row], to: Mapping[str, float], metric: str, inches: float) -> Iterator[Picture]:
    """Yield the metric against each cost, and the other metrics against the rounds."""
    curves = plots.curves_of(rows)
    figures = {axis: (axis, metric) for axis in AXES}
    figures |= {name: ("rounds", other) for name, other in plots.other_metrics(curves).items()}
    for name, (axis, shown) in figures.items():
        figure = plots.convergence(curves, axis, shown, to=to, forecasts=False, width=inches)
        yield Picture(name, figure, f"{plots.metric_in_words(shown)} against {AXES[axis]}.{plots.seeds_note(curves)}")


def _of_costs(rows: Sequence[Row], to: Mapping[str, float], inches: float) -> Iterator[Picture]:
    """Yield the bytes to reach the target against each setting that varies."""
    started = [row for row in rows if not row.refused]
    for name, setting in OF_COSTS.items():
        with suppress(ConfigError):  # the runs do not have this figure
            caption = f"Bytes per agent {_aim(rows, to)}, against {setting}: {cost_plots.caption(started)}."
            yield Picture(name, _cost_figure(name, started, to, inches), caption)


def _cost_figure(name: str, rows: Sequence[Row], to: Mapping[str, float], inches: float) -> Figure:
    panels = cost_panels(name, rows, "bytes_per_agent", to)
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


def latex_files(
    runs: Sequence[Run], to: Mapping[str, float], drawn: Sequence[Picture], width: str | float
) -> dict[str, str]:
    """Return a complete float with its caption for each figure and table, by the name of its file."""
    aim = chosen(runs, to)
    rows = table(runs, aim, sort="study")
    star = "*" if points_of(width) > 1.5 * WIDTHS["column"] else ""

    def float_of(kind: str, name: str, caption: str, content: str) -> str:
        parts = [rf"\caption{{{for_latex(caption)}}}\label{{{kind[:3]}:{name}}}\smallskip", content]
        if kind == "figure":
            parts.reverse()
        return "\n".join([HEADER, rf"\begin{{{kind}{star}}}", *parts, rf"\end{{{kind}{star}}}", ""])

    files = {"table.tex": float_of("table", "costs", f"Costs {_aim(rows, aim)}.", latex(rows, aim, width=width))}
    if tuned := tuned_latex(rows, width):
        files["tuned.tex"] = float_of("table", "tuned", "The values chosen for each setting.", tuned)
    for picture in drawn:
        image = rf"\centering\includegraphics{{{picture.name}}}"
        files[f"{picture.name}.tex"] = float_of("figure", picture.name, picture.caption, image)
    return files
