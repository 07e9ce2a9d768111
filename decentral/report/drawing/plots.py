"""Figures of progress over every cost, and the list of all figures of a report."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, need, unknown
from decentral.metrics.names import WORST
from decentral.report.drawing import (
    cost_plots,
    grid_maps,
    heat_maps,
    key_plots,
    panel_grid,
    setting_plots,
    size_plots,
    slope_plots,
    training_plots,
)
from decentral.report.drawing.choice import (
    AUTOMATIC,
    AgainstKey,
    Chosen,
    Plot,
    Scales,
    compared_for_figures,
    shown_rows,
)
from decentral.report.drawing.figures import (
    COLUMN,
    METRICS,
    PAGE,
    STYLE,
    Panel,
    Picture,
    blank,
    cost_label,
    looks_of,
    metric_label,
    not_shown,
    styled,
    usual_costs,
    words_above,
)
from decentral.report.drawing.legends import legend, legend_rows
from decentral.report.drawing.marked_points import arrival, is_scattered, recorded_points
from decentral.report.folder import safe_name
from decentral.report.note import Note
from decentral.report.reading.groups import SMALLEST, Group, listed, medians
from decentral.report.reading.runs import COST_WORDS, FloatArray, Run, as_runs, cost_in_words, networks_of
from decentral.report.reading.targets import finite, first_row, is_linear
from decentral.report.reading.unrecorded import curve_notes
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.rows import Row, without_costs
from decentral.report.tables.verdict import main_cost, ranked_costs
from decentral.report.wording import HOW_COUNTED, aim_in_words, how_counted, how_timed, metric_as_subject

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

FEW = 4  # most labels for which the expected rates are drawn too
GRAPHS = 12  # most graphs that get a figure
SPLITS = 4  # most data partitions that get one
EXPECTED = (*WORST, *WORST.values())  # metrics for which the step-size search predicts a rate
RATES = ("error_rate", "test_error")  # how the metrics begin whose axis is linear and starts at 0
POINTS = 4000  # of a curve; longer ones are thinned
WIDE = 12.0  # an axis of cost is logarithmic where the methods' needs differ by more than this factor
ARRIVED = "target reached"
STAR: dict[str, Any] = {"marker": "*", "s": 75, "edgecolors": "white", "linewidths": 0.4, "zorder": 3, "clip_on": False}


def pictures(
    runs: Sequence[Run] | Comparison,
    to: Mapping[str, float] | None = None,
    forecasts: bool = True,
    chosen: Sequence[Chosen] = (),
    scales: Scales = AUTOMATIC,
) -> list[Picture]:
    """Draw the `chosen` figures, or else all: heat map, progress, cost to reach the target, graphs and partitions.

    Args:
        runs: A comparison, or runs to compare at the target `to`.

    Raises:
        ConfigError: If no run has recorded a round.
    """
    comparison = runs
    if not isinstance(comparison, Comparison):
        require_rounds(as_runs(comparison))
        comparison = compared_for_figures(as_runs(comparison), to, None)
    rows = shown_rows(comparison)
    started = [row for row in rows if not row.refused]
    drawings = progress_pictures(comparison, chosen, scales, forecasts)
    if not chosen:
        drawings.insert(0, _overview_picture(comparison, scales))
    if comparison.to and not chosen and (with_costs := cost_plots.drawable(rows)):
        drawings += _cost_pictures(with_costs, looks_of(curves_of(without_costs(started))), comparison)
    if chosen:
        return drawings
    if grid_maps.grids_of(comparison.rows):
        drawings.insert(0, grid_maps.picture(comparison))
    if heat_maps.compares_graphs(rows):
        drawings.insert(0, heat_maps.picture(comparison))
    return drawings + setting_pictures(comparison.runs)


def left_out(comparison: Comparison) -> list[str]:
    """Return a sentence on the labels that the figures do not show, if there are any."""
    shown = {row.group.label for row in shown_rows(comparison)}
    if costlier := [row.group.label for row in comparison.rows if row.group.label not in shown]:
        return [f"Not shown, as the same method costs less with other settings: {listed(costlier)}."]
    return []


def require_rounds(runs: Sequence[Run]) -> None:
    """Raise ConfigError if no run has recorded a round."""
    if not any(run.rows for run in runs):
        raise ConfigError("nothing to draw: no run has recorded a round yet")


def curves_of(rows: Sequence[Row]) -> list[Group]:
    """Return the groups to draw. In a single setting, their labels count the runs that reached the target."""
    started = [row for row in rows if not row.refused]
    if len({row.group.where for row in started}) > 1:
        return [row.group for row in started]
    return [replace(row.group, label=row.label) for row in started]


def _usual_plots(curves: Sequence[Group], metric: str, costs: Sequence[str]) -> dict[str, Plot]:
    """Return the main metric against these costs, and some others against the rounds, by the name of the figure."""
    runs = [run for group in curves for run in group.runs]
    usual = {cost: Plot(metric, cost) for cost in costs}
    usual |= {f"metric-{safe_name(own)}": Plot(own, "rounds") for run in runs for own in run.own_metrics}
    for error in ("consensus", "compression_error"):
        if any((run.trace.get(error, np.empty(0)) > 0).any() for run in runs):
            usual[error] = Plot(error, "rounds")
    return usual


def progress_pictures(
    comparison: Comparison, chosen: Sequence[Chosen], scales: Scales, forecasts: bool, width: float | None = None
) -> list[Picture]:
    """Draw the `chosen` figures, or else the usual ones of a metric against a cost, and that of the slopes.

    A `width` in inches is for a paper, which gets only the costs that have a verdict.
    """
    curves = curves_of(shown_rows(comparison))
    costs = usual_costs(comparison.traffic) if width is None else ranked_costs(comparison.rows)
    by_name = {f"{safe_name(plot.metric)}-{plot.cost}": plot for plot in chosen if isinstance(plot, Plot)}
    if not chosen:
        by_name = _usual_plots(curves, comparison.curve_metric, costs)
    drawings = []
    for name, plot in by_name.items():
        caption = _caption(curves, plot.metric, comparison.to, cost_in_words(plot.cost, networks_of(comparison.runs)))
        caption = " ".join([caption, *how_counted([plot.cost]), *how_timed(comparison.runs, [plot.cost])]) + _not_drawn(
            curves, plot.cost
        )
        if forecasts and _expects(curves, plot.cost, plot.metric):
            caption += " Thin dashed lines: rates predicted by the step-size search."
        figure = convergence(
            curves, plot.cost, plot.metric, to=comparison.to, forecasts=forecasts, width=width, scales=scales
        )
        drawings.append(Picture(name, figure, caption, notes_on_curves(curves, plot.metric)))
    if not chosen:
        drawings += training_plots.pictures(curves, width)
        drawings += _by_graph(comparison, scales, width)
    against_keys = dict.fromkeys(plot for plot in chosen if isinstance(plot, AgainstKey))
    drawings += [key_plots.picture(comparison, plot, scales, width) for plot in against_keys]
    return drawings + slope_plots.pictures(comparison, chosen, width)


def _by_graph(comparison: Comparison, scales: Scales, width: float | None) -> list[Picture]:
    """Draw a curve for each graph, in a panel for each method, if the graph varies."""
    methods = cost_plots.by_label_and_setting(shown_rows(comparison))
    graphs = list(dict.fromkeys(graph for rows in methods.values() for graph in rows))
    if not graphs:
        return []
    shown = {graphs[round(k)] for k in np.linspace(0, len(graphs) - 1, cost_plots.NAMED)}
    curves = [
        replace(row.group, method="", label=graph, place={"algorithm.name": label, "setting.name": setting or None})
        for (label, setting), rows in methods.items()
        for graph, row in rows.items()
        if graph in shown
    ]
    cost = "modelled" if all(networks_of(comparison.runs)) else "rounds"
    metric = _of_own_models(comparison)
    values = [finite(run, metric) for run in comparison.runs]
    is_error = metric.startswith(("test_error", "test_loss")) and all((own > 0).all() for own in values)
    if is_error and scales.y is None:  # The graphs differ late, where the error is small.
        scales = replace(scales, y="log")
    figure = convergence(curves, cost, metric, to=comparison.to, forecasts=False, width=width, scales=scales)
    panels = [panel for panel in figure.axes if panel.get_visible()]
    widest = max(panels, key=lambda panel: panel.get_xlim()[1])
    widest.set_xlim(left=min(panel.get_xlim()[0] for panel in panels))
    for panel in panels:
        if panel is not widest:
            panel.sharex(widest)
    caption = _caption(curves, metric, comparison.to, f"{cost_in_words(cost, networks_of(comparison.runs))}, by graph")
    caption += _not_drawn(curves, cost)
    if len(shown) < len(graphs):
        caption += f" {len(shown)} of {len(graphs)} graphs are shown, spread over their spectral gaps."
    return [Picture("by-graph", figure, caption, notes_on_curves(curves, metric))]


def _of_own_models(comparison: Comparison) -> str:
    """Return the main metric, for the agents' own models if that was recorded. The mean model hardly depends on the graph."""
    metric = comparison.curve_metric
    if not comparison.to and metric.startswith("test_"):
        for own in (f"{metric}_agents", f"{metric}_worst"):
            if all(finite(run, own).size for run in comparison.runs if run.rows):
                return own
    return metric


def _overview_picture(comparison: Comparison, scales: Scales) -> Picture:
    curves, metric = curves_of(shown_rows(comparison)), comparison.curve_metric
    caption = _caption(curves, metric, comparison.to, "four costs")
    if len({group.where for group in curves}) > 1:
        caption = _caption(curves, metric, comparison.to, COST_WORDS[comparison.traffic])
        caption += _not_drawn(curves, comparison.traffic)
    caption += f" {HOW_COUNTED[comparison.traffic]}"
    figure = overview(curves, metric, to=comparison.to, scales=scales, traffic=comparison.traffic)
    return Picture("overview", figure, caption, notes_on_curves(curves, metric))


def notes_on_curves(curves: Sequence[Group], metric: str) -> list[Note]:
    return curve_notes([run for group in curves for run in group.runs], metric)


def _caption(curves: Sequence[Group], metric: str, to: Mapping[str, float], cost: str) -> str:
    caption = f"{metric_as_subject(metric)} against {cost}."
    lines = [group for group in curves if not is_scattered(group, metric)]
    if lines and (seeds := medians([len(group.runs) for group in lines])):
        caption += f" Lines are {seeds}, and bands are quartiles."
    if metric not in to and WORST.get(metric) in to:
        caption += " The curves show the mean model, but the target is for the worst agent."
    if any(arrival(group, "rounds", metric, to) for group in curves):
        caption += " Stars mark where every agent met the target."
    thinned = [group.middle for group in lines if group.middle.run_record.choice]
    spacing = max((np.diff(run.trace["round"]).max(initial=0) for run in thinned), default=0)
    if spacing > 1:
        caption += f" Points are up to {spacing:,.0f} rounds apart."
    return caption


def _places(together: Sequence[Group], axis: str) -> list[list[Group]]:
    """Return the groups of each place that has a curve."""
    # a single agent sends nothing
    drawn = [group for group in together if group.middle.rows and (group.along(axis) > 0).any()] or together
    return [list(found) for _, found in itertools.groupby(drawn, lambda group: group.where)]


def _not_drawn(together: Sequence[Group], axis: str) -> str:
    """Return a sentence on the places and labels that `convergence` leaves out, or ""."""
    every = _places(together, axis)
    grid = panel_grid.arranged([place[0].place for place in every])
    drawn = [group for index in panel_grid.indices(grid) for group in every[index]]
    places, labels = {group.where for group in drawn}, {group.label for group in drawn}
    omitted = [group.where for group in together if group.where not in places]
    omitted += [group.label for group in together if group.label not in labels]
    return not_shown(omitted)


def _cost_pictures(rows: list[Row], looks: dict[str, dict[str, Any]], comparison: Comparison) -> list[Picture]:
    """Draw the cost to reach the target against the settings that vary."""
    drawings = []
    target, cost, points = comparison.to, f"Cost {aim_in_words(comparison)}", cost_plots.caption(rows)
    points = " ".join([points, *how_counted([main_cost(rows)]), *how_timed(comparison.runs, [main_cost(rows)])])
    if (drawn := size_plots.figure(rows, target)) is not None:
        drawings.append(Picture("agents", drawn, f"{cost} against the number of agents. {points}"))
    if (drawn := cost_plots.over_gap(rows, looks, target)) is not None:
        caption = f"{cost} against the spectral gap. {points}"
        caption += not_shown(row.group.where or row.group.label for row in rows if not row.group.gap)
        drawings.append(Picture("gap", drawn, caption))
    elif (drawn := cost_plots.along_gap(rows, looks, target)) is not None:
        drawings.append(Picture("gap", drawn, f"{cost} against the spectral gap. {points}"))
    elif not grid_maps.grids_of(rows) and (drawn := cost_plots.figure(rows, looks, target)) is not None:
        omitted = not_shown(cost_plots.panels_left_out(rows, looks))
        drawings.append(
            Picture("properties", drawn, f"{cost}, by {cost_plots.varied_in_words(rows)}. {points}{omitted}")
        )
    return drawings


def setting_pictures(runs: Sequence[Run]) -> list[Picture]:
    """Draw the distinct graphs and data partitions of the runs, each for one seed."""
    graphs = _examples([run for run in runs if setting_plots.graph_facts(run)], ("graph.",), "graph.topology")
    splits = _examples([run for run in runs if setting_plots.has_partition(run)], ("data.",), "data.split")
    drawings = []
    for name, examples, most, draw, describe in (
        ("graph", graphs, GRAPHS, setting_plots.graph, setting_plots.graph_caption),
        ("split", splits, SPLITS, setting_plots.split, setting_plots.split_caption),
    ):
        for k, run in enumerate(examples[:most], start=1):
            drawings.append(Picture(name if k == 1 else f"{name}-{k}", draw(run), describe(run)))
        if len(examples) > most:
            caption = f"{drawings[-1].caption} Only {most} of {len(examples)} are drawn."
            drawings[-1] = replace(drawings[-1], caption=caption)
    return drawings


def _examples(runs: Sequence[Run], prefixes: tuple[str, ...], kind: str) -> list[Run]:
    """One run for each size and each value of the keys with these prefixes. The values of `kind` take turns."""
    by_kind: dict[str, dict[str, Run]] = {}
    for run in runs:
        keys = [key for key in run.settings if key.startswith(prefixes) and not key.endswith((".seed", ".weights"))]
        setting = repr((run.run_record.graph.agents, {key: run.settings[key] for key in sorted(keys)}))
        by_kind.setdefault(str(run.settings.get(kind)), {}).setdefault(setting, run)
    turns = itertools.zip_longest(*(same.values() for same in by_kind.values()))
    return [run for turn in turns for run in turn if run is not None]


def convergence(
    together: Sequence[Group],
    axis: str = "rounds",
    metric: str = "grad_norm_sq",
    *,
    to: Mapping[str, float] | None = None,
    forecasts: bool = True,
    width: float | None = None,
    scales: Scales = AUTOMATIC,
) -> Figure:
    """Draw a metric against a cost, in a panel for each graph and problem. `width` is in inches."""
    if axis not in COST_WORDS:
        raise ConfigError(unknown("axis", axis, COST_WORDS))
    looks = looks_of(together)
    every = _places(together, axis)
    has_caption = width is not None  # It explains the stars, lines and bands.
    width = width or (COLUMN if len(every) == 1 else PAGE)
    grid = panel_grid.arranged([place[0].place for place in every], width)
    places, rows, columns = [every[index] for index in panel_grid.indices(grid)], len(grid), len(grid[0])
    row_height = 1.6 if width > 1.5 * COLUMN else 1.15
    legend_height = 0.155 * (legend_rows(looks, width) + bool(to))  # The target has entries too.
    with styled():
        figure = blank(width, (2.35 if rows == 1 else 0.5 + row_height * rows) + legend_height)
        frame = figure if len(places) == 1 else figure.add_subfigure(figure.add_gridspec()[0])  # above the legend
        panels = frame.subplots(rows, columns, sharey=True, squeeze=False)
        handles: list[Any] = []
        curves = [[_curve(group, axis, metric) for group in place] for place in places]
        scales = _scales(places, curves, metric, to or {}, scales)
        shared = _in_view(places, curves, scales)
        for panel, place, found in zip(panel_grid.in_use(panels, grid), places, curves, strict=True):
            handles += _draw(panel, place, found, looks, axis, metric, to or {}, scales, shared)
            if forecasts and _expects(together, axis, metric):
                handles += _draw_expected(panel, place, looks, metric)
            if len(places) > 1:
                panel.set_title(words_above(place[0].where, (width - 0.7) / columns), pad=3, y=1)
                panel.set_xlabel("")
                for empty in (panel.xaxis, panel.yaxis):  # To place a label itself, Matplotlib measures all ticks.
                    empty.set_label_coords(0.5, 0.5)
                _thin_ticks(panel, axis, min(7 - columns, round(1.5 * width / columns)))
        if len(places) == 1:
            panels[0, 0].set_ylabel(metric_label(metric))
        else:
            frame.supxlabel(cost_label(axis, itertools.chain(*places)), fontsize=STYLE["axes.labelsize"])
            frame.supylabel(metric_label(metric), fontsize=STYLE["axes.labelsize"])
        if has_caption:
            legend(figure, [handle for handle in handles if handle.get_label() != ARRIVED], width)
        else:
            legend(figure, handles, width, title=_of_seeds(together, metric))
    return figure


def _thin_ticks(panel: Axes, axis: str, most: int) -> None:
    """Divide the x-axis of a small panel into at most about so many intervals."""
    if not axis.startswith("bytes"):  # Numbers without a unit are shorter.
        most += 2
    if panel.get_xscale() == "linear":
        panel.locator_params(axis="x", nbins=most, steps=[1, 2, 5, 10])
    else:
        panel.locator_params(axis="x", numticks=most + 1)
        panel.tick_params(axis="x", which="minor", labelbottom=False)


def overview_costs(traffic: str) -> tuple[str, ...]:
    return "rounds", traffic, "modelled", "seconds"


def overview(
    together: Sequence[Group],
    metric: str = "grad_norm_sq",
    *,
    to: Mapping[str, float] | None = None,
    scales: Scales = AUTOMATIC,
    traffic: str = "bytes_per_agent",
) -> Figure:
    """Draw a metric against rounds, traffic, modelled time and seconds, in four panels a page wide.

    With several graphs or problems, each gets one panel against the traffic instead.
    """
    if len({group.where for group in together}) > 1:
        return convergence(together, traffic, metric, to=to, scales=scales)
    looks = looks_of(together)
    with styled():
        figure = blank(PAGE, 4.35 + 0.155 * legend_rows(looks, PAGE))
        panels = figure.subplots(2, 2, sharey=True)
        handles: list[Any] = []
        for letter, panel, axis in zip("abcd", panels.flat, overview_costs(traffic), strict=True):
            curves = [_curve(group, axis, metric) for group in together]
            own_scales = _scales([together], [curves], metric, to or {}, scales)
            shared = _in_view([together], [curves], own_scales)
            handles += _draw(panel, together, curves, looks, axis, metric, to or {}, own_scales, shared)
            panel.set_title(f"({letter})", loc="left", fontweight="bold", pad=3)
        for panel in panels[:, 0]:
            panel.set_ylabel(metric_label(metric))
        legend(figure, handles, PAGE, title=_of_seeds(together, metric))
    return figure


def panels_of(
    together: Sequence[Group], axis: str, metric: str, to: Mapping[str, float], scales: Scales
) -> list[Panel]:
    """A panel of `convergence` for each place."""
    looks = looks_of(together)
    drawn = [group for group in together if group.middle.rows]
    places = [list(place) for _, place in itertools.groupby(drawn, lambda group: group.where)]
    curves = [[_curve(group, axis, metric) for group in place] for place in places]
    scales = _scales(places, curves, metric, to, scales)
    shared = _in_view(places, curves, scales)

    def draw(k: int, panel: Axes) -> list[Any]:
        panel.set_ylabel(metric_label(metric))
        return _draw(panel, places[k], curves[k], looks, axis, metric, to, scales, shared)

    return [Panel(place[0].where, partial(draw, k)) for k, place in enumerate(places)]


def _of_seeds(together: Sequence[Group], metric: str) -> str | None:
    """Return the title of a legend that explains lines and bands, or None if each group has one run."""
    if all(is_scattered(group, metric) for group in together):
        return None
    seeds = medians([len(group.runs) for group in together])
    return f"{seeds}, bands: quartiles" if seeds else None


def thin(values: FloatArray, points: int = POINTS) -> NDArray[np.int64]:
    """Indices of at most about `points` values that keep a curve's look: the extremes of each bin.

    The bins are even in the index and, for a logarithmic axis, even in its logarithm as well.
    """
    rows = len(values)
    if rows <= points:
        return np.arange(rows)
    bins = points // 4
    places = np.concatenate([np.linspace(0, rows, bins + 1), np.geomspace(1, rows, bins + 1)])
    edges = np.unique(places.astype(int))
    kept = [0, rows - 1]
    for a, b in itertools.pairwise(edges):
        kept += [a + int(np.argmin(values[a:b])), a + int(np.argmax(values[a:b]))]
    return np.unique(kept)


def _scales(
    places: Sequence[Sequence[Group]],
    curves: Sequence[Sequence[tuple[FloatArray, FloatArray]]],
    metric: str,
    to: Mapping[str, float],
    given: Scales,
) -> Scales:
    """Return the scales of a figure with these curves in each place. Those that the user has not given suit the curves."""
    values = np.concatenate([y[1] for found in curves for _, y in found])
    x, y = "linear", "log"
    if any(_extent(*pair, to, metric)[1] for pair in zip(places, curves, strict=True)):
        x = "log"
    level = to.get(metric, 1.0)
    if _is_linear(metric, values) or any(is_linear(group.middle, metric, level) for place in places for group in place):
        y = "linear"
    if given.y == "log" and values.size and (values.min() < 0 or values.max() == 0 or level <= 0):
        raise ConfigError(f'the metric "{metric}" is not positive, so its scale cannot be "log": choose "linear"')
    if given.x == "log" and not any((cost > 0).any() for found in curves for cost, _ in found):
        raise ConfigError('these runs have a cost of 0, so its scale cannot be "log": choose "linear"')
    return Scales(given.x or x, given.y or y)


def _in_view(
    places: Sequence[Sequence[Group]], curves: Sequence[Sequence[tuple[FloatArray, FloatArray]]], scales: Scales
) -> list[FloatArray]:
    """Return the values that set the limits of the y-axis. On a linear scale, a curve that diverges leaves the panel."""
    values = []
    for group, (_, y) in zip(itertools.chain(*places), itertools.chain(*curves), strict=True):
        if scales.y == "linear" and group.middle.status == "diverged":
            values.append(y[1, :1])
        else:
            values.append(y[1])
    return values


def _draw(
    panel: Axes,
    together: Sequence[Group],
    found: Sequence[tuple[FloatArray, FloatArray]],
    looks: Mapping[str, dict[str, Any]],
    axis: str,
    metric: str,
    to: Mapping[str, float],
    scales: Scales,
    shared: Sequence[FloatArray],
) -> list[Any]:
    """Draw the curves `found` and the target, and return a legend handle for each group, even one without a curve.

    `shared` has the curves of all panels that share the y-axis.
    """
    right, _ = _extent(together, found, to, metric)
    logarithmic, linear = scales.x == "log", scales.y == "linear"
    panel.set_yscale("linear" if linear else "log")
    if logarithmic:
        panel.set_xscale("log")
    handles: list[Any] = []
    for group, (x, y) in zip(together, found, strict=True):
        if logarithmic:
            x, y = x[x > 0], y[:, x > 0]
        kept, look = thin(y[1]), looks[group.label]
        if is_scattered(group, metric):
            markers = {key: value for key, value in look.items() if key not in ("dashes", "markevery")}
            handles += panel.plot(x, y[1], linestyle="none", **markers)
            continue
        marked: dict[str, Any] = {"markevery": _marked(x[kept], right, logarithmic, *look["markevery"])}
        handles += panel.plot(x[kept], y[1, kept], **look | marked)
        if len(group.runs) > 1:
            panel.fill_between(
                x[kept], y[0, kept], y[2, kept], color=look["color"], alpha=0.18, linewidth=0, zorder=1.5
            )
    stars = []
    for group in together:
        if (point := arrival(group, axis, metric, to)) and (point[0] > 0 or not logarithmic):
            stars.append(point)
            panel.scatter(*point, color=looks[group.label]["color"], **STAR)
    if stars:
        handles = [*handles, panel.scatter([], [], color="0.3", label=ARRIVED, **STAR)]
        right = max(right, 1.03 * max(cost for cost, _ in stars))
        shared = [*shared, np.array([value for _, value in stars])]
    _format_y_axis(panel, shared, metric, to, linear)
    if metric in to and any(map(len, shared)):
        handles.append(_draw_target(panel, to[metric]))
    _format_x_axis(panel, [x for x, _ in found], axis, right, logarithmic)
    panel.set_xlabel(cost_label(axis, together))
    return handles


def _falls_by_decades(metric: str) -> bool:
    """Whether a metric is a built-in error that only rounding takes to 0 or below."""
    return (
        metric.startswith(("grad_norm_sq", "gap", "consensus", "distance_sq", "total_error", "compression_error"))
        and metric in METRICS
    )


def _is_linear(metric: str, values: FloatArray) -> bool:
    """Whether a metric has a linear axis: an error rate, or a loss or a user's metric that spans less than a decade."""
    if (metric in METRICS and "loss" not in metric) or not values.size:
        return metric.startswith(RATES)
    return bool(values.min() <= 0 or values.max() < 10 * values.min())


def _format_y_axis(
    panel: Axes, curves: Sequence[FloatArray], metric: str, to: Mapping[str, float], linear: bool
) -> None:
    """Set the limits and ticks of the metric's axis, which includes the target's level."""
    level = to.get(metric)
    ticker = need("matplotlib.ticker", "a figure")
    if not linear:
        curves = [y[y > 0] for y in curves]
    shown = [y for y in curves if len(y)]
    if shown and linear:
        values = np.concatenate(shown)
        if level is not None:
            values = np.append(values, level)
        margin = 0.05 * (np.ptp(values) or abs(values[0]) or 1.0)
        bottom = float(values.min() - margin)
        if metric.startswith(RATES):
            bottom = 0.0
        panel.set_ylim(bottom, values.max() + margin)
    elif shown:
        low, start = min(float(y.min()) for y in shown), max(float(y[0]) for y in shown)
        top = min(max(float(y.max()) for y in shown), 1e4 * start)  # one that diverges does not set the scale
        margin = min(4.0, max(top / low, 2.0) ** 0.1)
        bottom = max(low / margin, SMALLEST)
        if level:  # room for stars on the line
            bottom = min(bottom, level * min(level / start, 1e-2) ** 0.08)
        panel.set_ylim(bottom, margin * max(top, level or 0.0, 2 * bottom))
    if not linear:
        decades = math.log10(panel.get_ylim()[1] / panel.get_ylim()[0])
        stride = max(1, 2 * round(decades / 14))
        panel.yaxis.set_major_locator(ticker.LogLocator(base=10.0**stride, numticks=20))
        panel.yaxis.set_minor_locator(ticker.NullLocator())
        if decades < 2:  # powers of ten alone may leave a single tick
            panel.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5), numticks=20))
            panel.yaxis.set_major_formatter("{x:.3g}")


def _draw_target(panel: Axes, level: float) -> Any:
    """Draw the level of the target, and return its legend handle. In a small panel, a line would cross its name."""
    label = f"target {level:g}"
    if power := re.fullmatch(r"(.+)e\+?(.+)", f"{level:g}"):
        factor = "" if power[1] == "1" else rf"{power[1]}\times"
        label = f"target ${factor}10^{{{int(power[2])}}}$"
    return panel.axhline(level, color="0.25", linewidth=0.8, dashes=(1, 1.5), zorder=1, label=label)


def _format_x_axis(panel: Axes, costs: Sequence[FloatArray], axis: str, right: float, logarithmic: bool) -> None:
    """Set the limits and ticks of the cost's axis, which ends at `right`."""
    ticker = need("matplotlib.ticker", "a figure")
    positive = [float(x[x > 0].min()) for x in costs if (x > 0).any()]
    if logarithmic and positive:
        panel.set_xlim(min(positive), right * 1.1)
    elif right:
        panel.set_xlim(-0.015 * right, right)
    if axis.startswith("bytes"):
        panel.xaxis.set_major_formatter(ticker.EngFormatter(unit="B"))
        if not logarithmic:
            panel.xaxis.set_major_locator(ticker.MaxNLocator(5))
    elif not logarithmic:
        plain, thousands = ticker.ScalarFormatter(), ticker.EngFormatter(sep="\u2009")
        panel.xaxis.set_major_formatter(thousands if right >= 1e4 else plain)
        panel.xaxis.set_major_locator(ticker.MaxNLocator(5 if right < 1e-2 else 8))


def _marked(x: FloatArray, right: float, logarithmic: bool, first: float, apart: float) -> list[int]:
    """Return the indices of a curve's markers. `first` and `apart` are fractions of its visible x-range.

    Markers that are evenly spaced along the path would cluster on a noisy curve.
    """
    if not len(x):
        return []
    end = max(x[0], min(x[-1], right))
    places = np.geomspace(x[0], end, 101) if logarithmic else np.linspace(x[0], end, 101)
    return sorted(
        {int(k) for k in np.searchsorted(x, places[round(100 * first) :: round(100 * apart)]).clip(max=len(x) - 1)}
    )


def _expects(together: Sequence[Group], axis: str, metric: str) -> bool:
    """Whether the expected rates are drawn beside the curves."""
    few = len({group.label for group in together}) <= FEW
    return axis == "rounds" and metric in EXPECTED and few and any(group.expected for group in together)


def _draw_expected(panel: Axes, place: Sequence[Group], looks: Mapping[str, dict[str, Any]], metric: str) -> list[Any]:
    """Draw the rates that the step-size search predicted as thin dashed lines, and return their legend handle."""
    thin: dict[str, Any] = {"linewidth": 0.7, "dashes": (6, 4), "alpha": 0.7, "zorder": 1.7}
    for group in place:
        x, y = _curve(group, "rounds", metric)
        if (expected := group.expected) and len(x):
            shares = np.append(0.0, np.geomspace(0.1 / max(expected, 1), 1, 100))  # curved on a logarithmic axis
            panel.plot(x[0] + expected * shares, y[1, 0] * 1e-10**shares, color=looks[group.label]["color"], **thin)
    return panel.plot([], [], color="0.3", label="expected rate", **thin)


def _curve(group: Group, axis: str, metric: str) -> tuple[FloatArray, FloatArray]:
    """x (rows,) and the quartiles (3, rows) of a curve, where both are finite.

    Zeros at its start are left out: agents that start at one point have no consensus error yet.
    If the group `is_scattered`, these are the recorded points of its runs.
    """
    is_exact = not _falls_by_decades(metric)
    x, y = group.along(axis), group.quartiles(metric, is_exact)
    if is_scattered(group, metric):
        costs, values = recorded_points(group, axis, metric)
        order = np.argsort(costs, kind="stable")
        x, y = costs[order], np.tile(values[order], (3, 1))
    finite = np.isfinite(x) & np.isfinite(y[1])
    x, y = x[finite], y[:, finite]
    if is_exact:
        return x, y
    begun = np.logical_or.accumulate(y[1] > SMALLEST)
    return x[begun], y[:, begun]


def _extent(
    together: Sequence[Group], found: Sequence[tuple[FloatArray, FloatArray]], to: Mapping[str, float], metric: str
) -> tuple[float, bool]:
    """Return the right limit of the x-axis, and whether that axis is logarithmic.

    The axis ends shortly after the slowest successful method has reached the target and is within a factor of ten of its best
    value. Otherwise a method that misses the target would squeeze the others into a corner. A metric without a target
    is shown whole.
    """
    curves, level = [(x, y[1]) for x, y in found], to.get(metric)
    lengths = [float(x[-1]) for x, _ in curves if len(x) and x[-1] > 0]
    last = max(lengths, default=0.0)
    if any(is_scattered(group, metric) for group in together):
        return 1.03 * last, last > WIDE * min(lengths, default=0.0)
    if level is None:
        return last, last > WIDE * min(lengths, default=0.0)
    ends = [
        float(x[np.argmax(y <= min(10 * y.min(), max(level, y.min())))])
        for group, (x, y) in zip(together, curves, strict=True)
        if len(y) and group.middle.status not in ("failed", "diverged") and first_row(group.middle, to) is not None
    ]
    positive = [end for end in ends if end > 0]
    if not positive or metric not in METRICS:
        return last, False
    return min(1.02 * last, 1.25 * max(positive)), max(positive) > WIDE * min(positive)
