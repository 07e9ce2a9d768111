"""A cost to reach the target against the spectral gap or the number of agents, with each method's fitted slope."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, counted
from decentral.report.drawing import cost_plots, panel_grid, size_plots
from decentral.report.drawing.choice import Chosen, Scaling, shown_rows
from decentral.report.drawing.figures import (
    COLUMN,
    MARKERS,
    PAGE,
    Picture,
    Slopes,
    blank,
    not_shown,
    styled,
    words_above,
)
from decentral.report.drawing.legends import legend, legend_rows
from decentral.report.escaping import for_matplotlib
from decentral.report.reading.groups import listed, value_in_words
from decentral.report.reading.runs import cost_in_words, networks_of
from decentral.report.tables import slopes
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.rows import Row
from decentral.report.tables.slopes import LEAST_VALUES, PROPERTIES, SPECTRAL_GAP, Fit
from decentral.report.wording import aim_in_words, how_counted, how_timed

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

LEGEND_LINE = 0.155  # inches
DOTTED = (0.5, 2.5)
NARROW = 2.2  # inches; a narrower panel has fewer labels on its x-axis


def pictures(comparison: Comparison, chosen: Sequence[Chosen], width: float | None) -> list[Picture]:
    """Draw the scalings among the `chosen` figures. By default, draw the rounds against the first property that varies."""
    scalings = list(dict.fromkeys(plot for plot in chosen if isinstance(plot, Scaling)))
    rows = shown_rows(comparison)
    if not chosen and comparison.to and any(row.median("rounds") for row in rows):
        scalings = [Scaling("rounds", name) for name in PROPERTIES if slopes.lines_of(rows, name)][:1]
    return [_picture(comparison, scaling, width) for scaling in scalings]


def _picture(comparison: Comparison, scaling: Scaling, width: float | None) -> Picture:
    cost, name = scaling.cost, scaling.against
    if not comparison.to:
        raise ConfigError(
            f'a figure against "{name}" shows the cost to reach a target: give one with --to, and no --at'
        )
    fits = slopes.fits(shown_rows(comparison), cost, name, scaling.is_pooled)
    rows = [row for fit in fits for row in fit.line.rows]
    if not any(row.median(cost) for row in rows):
        raise ConfigError(f'no method has a value of "{cost}" {comparison.aim}: give a looser target, or another cost')
    by_setting: dict[str, list[Fit]] = {}
    for fit in fits:
        by_setting.setdefault(fit.line.family, []).append(fit)
    panels = list(by_setting.values())
    width = width or (COLUMN if len(panels) == 1 else PAGE)
    grid = panel_grid.arranged([panel[0].line.setting for panel in panels], width)
    if len(panels) == 2 and width < 2 * NARROW:
        grid = [[0], [1]]
    shown = [panels[index] for index in panel_grid.indices(grid)]

    subject = cost_in_words(cost, networks_of(comparison.runs)).capitalize()
    contents = f"{subject} {aim_in_words(comparison)}, against the {PROPERTIES[name]}."
    sentences = [contents, *_on_fits(fits, name)]
    sentences += [
        cost_plots.caption(cost_plots.drawable(rows)),
        *how_counted([cost]),
        *how_timed(comparison.runs, [cost]),
    ]
    omitted = [setting for setting, panel in by_setting.items() if panel not in shown]
    omitted += [row.group.where or row.group.label for row in comparison.rows if not slopes.value_of(row, name)]
    figure = _figure(shown, grid, scaling, cost_plots.aim(rows, comparison.to), width)
    caption = " ".join(sentences) + not_shown(omitted)
    table = Slopes(" ".join([f"Fitted slopes. {contents}", *_on_fits(fits, name)]), slopes.columns(fits))
    suffix = "-pooled" if scaling.is_pooled else ""
    return Picture(f"{cost}-{name}{suffix}", figure, caption, slopes=table)


def _on_fits(fits: Sequence[Fit], name: str) -> list[str]:
    """Say how the lines were fitted, and what they leave out."""
    sentences = []
    if any(fit.slope is not None for fit in fits):
        sentences.append(
            "Each slope is that of a least-squares line through the logarithms. The legend adds its standard error."
        )
    if name == SPECTRAL_GAP and any(slopes.is_changing(row) for fit in fits for row in fit.line.rows):
        sentences.append("The spectral gap of a time-varying graph is that of the mean of its rounds' mixing matrices.")
    if any(fit.is_set_apart for fit in fits):
        sentences.append("Static and time-varying graphs are fitted separately.")
    if left_out := sum(fit.left_out for fit in fits):
        sentences.append(f"The fits leave out {counted(left_out, 'run')} that missed the target or had no such cost.")
    if unfitted := [fit.line.label + fit.suffix for fit in fits if fit.slope is None]:
        sentences.append(
            f"A fit needs {LEAST_VALUES} different values of the {PROPERTIES[name]}, so there is none for {listed(unfitted)}."
        )
    return sentences


def _figure(
    panels: Sequence[Sequence[Fit]], grid: panel_grid.Grid, scaling: Scaling, title: str, width: float
) -> Figure:
    """Each panel has its own legend, because the slopes differ between settings."""
    lines = [replace(fit.line, family="") for fits in panels for fit in fits]
    looks, rows = size_plots.looks_of_lines(lines), [row for line in lines for row in line.rows]
    markers = _markers_of_graphs(rows) if scaling.against == SPECTRAL_GAP else {}
    panel_width = width / len(grid[0])
    legends = [{fit.name: {"label": _label(fit)} for fit in filter(_is_in_legend, fits)} for fits in panels]
    height = min(2.4, 1.2 + 0.4 * panel_width) + LEGEND_LINE * max(legend_rows(one, panel_width) for one in legends)
    with styled():
        figure = blank(width, 0.5 + height * len(grid))
        frames = figure.subfigures(len(grid), len(grid[0]), squeeze=False)
        for frame, fits in zip(panel_grid.in_use(frames, grid), panels, strict=True):
            panel = frame.subplots()
            cost_plots.set_cost_axis(panel, rows, scaling.cost, is_enclosed=True)
            _set_property_axis(panel, rows, scaling.against, is_narrow=panel_width < NARROW)
            handles = [_draw(panel, fit, scaling, looks[fit.line.method], markers) for fit in fits]
            handles = list(compress(handles, map(_is_in_legend, fits)))
            panel.set_title(words_above(fits[0].line.family, panel_width - 0.5))
            legend(frame, handles, panel_width)
        symbols = {
            graph: {"label": for_matplotlib(graph), "marker": marker, "color": "0.3", "linestyle": "", "markersize": 4}
            for graph, marker in markers.items()
        }
        if handles := cost_plots.legend_handles(panel, symbols, rows):
            legend(figure, handles, width, handlelength=1.0)
        figure.suptitle(title, fontsize=7)
    return figure


def _is_in_legend(fit: Fit) -> bool:
    return fit.slope is not None or not fit.is_set_apart


def _label(fit: Fit) -> str:
    slope = fit.slope_text if fit.slope is None else rf"slope ${fit.slope_text} \pm {fit.error:.2f}$"
    label = f"{for_matplotlib(fit.name)}: {slope}"
    if fit.left_out:
        label += f", {counted(fit.left_out, 'run')} left out"
    return label


def _topology(row: Row) -> str:
    return value_in_words((row.group.place | row.group.own).get("graph.topology"))


def _markers_of_graphs(rows: Sequence[Row]) -> dict[str, str]:
    """Return a marker for each topology, or {} if there is only one, or too many. Markers then tell the methods apart."""
    topologies = list(dict.fromkeys(map(_topology, rows)))
    return dict(zip(topologies, MARKERS, strict=False)) if 1 < len(topologies) <= len(MARKERS) else {}


def _set_property_axis(panel: Axes, rows: Sequence[Row], name: str, is_narrow: bool) -> None:
    values = [slopes.value_of(row, name) for row in rows]
    if name == SPECTRAL_GAP:
        cost_plots.set_gap_axis(panel, values)
        panel.set_xlabel(cost_plots.gap_label(rows))
        panel.set_xlim(min(values) / 10, max(values) * 10)
        panel.locator_params(axis="x", numticks=9)  # A narrow panel would get none.
        ticks = cost_plots.enclosing(panel.get_xticks().tolist(), min(values), max(values))
    else:
        size_plots.set_agents_axis(panel, rows)
        ticks = [*panel.get_xticks()[:-1], max(values)]
    if is_narrow:
        ticks = sorted({ticks[0], ticks[len(ticks) // 2], ticks[-1]})
        panel.set_xlabel(PROPERTIES[name])
    panel.set_xticks(ticks, [f"{tick:,g}" for tick in ticks])
    margin = max(ticks[-1] / ticks[0], 2) ** 0.06
    panel.set_xlim(ticks[0] / margin, ticks[-1] * margin)


def _draw(panel: Axes, fit: Fit, scaling: Scaling, look: Mapping[str, Any], markers: Mapping[str, str]) -> Any:
    """Draw the points of one method and its line, and return its handle for the legend."""
    for row in fit.line.rows:
        marker = {"marker": markers.get(_topology(row), look["marker"]), "label": None}
        cost_plots.draw_point(panel, slopes.value_of(row, scaling.against), row, {**look, **marker}, scaling.cost)
    if fit.is_set_apart:
        look = {**look, "dashes": DOTTED}
    if fit.slope is not None:
        ends = np.array([min(fit.points)[0], max(fit.points)[0]])
        line: dict[str, Any] = {**look, "marker": "", "label": None}
        panel.plot(ends, fit.factor * ends**fit.slope, **line)
    return panel.plot([], [], **{**look, "label": _label(fit), "marker": "" if markers else look["marker"]})[0]
