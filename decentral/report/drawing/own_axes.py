"""Draw a figure of the report onto the user's own matplotlib axes."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.report.drawing import cost_plots, key_plots, plots, setting_plots, size_plots
from decentral.report.drawing.choice import (
    AUTOMATIC,
    AgainstKey,
    Scales,
    caption_notes,
    compared_for_figures,
    parse_figure,
    shown_rows,
)
from decentral.report.drawing.figures import Panel, words_above
from decentral.report.drawing.legends import Legend
from decentral.report.reading.runs import (
    COST_WORDS,
    COSTS,
    Run,
    Source,
    cost_named,
    maximized,
    networks_of,
    traffic_named,
)
from decentral.report.reading.targets import chosen, target_text, unknown_cost_notes, with_curve
from decentral.report.reading.tuned import how_tuned
from decentral.report.tables.comparison import priced
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost

if TYPE_CHECKING:
    import matplotlib.axes

type Axes = matplotlib.axes.Axes

OF_COSTS = {"agents": "the number of agents", "gap": "the graph", "properties": "a setting"}
"""The figures of the cost to reach the target, and what must vary for each."""
FIGURES = ("overview", *COST_WORDS, "consensus", *OF_COSTS, "graph", "split")
INSIDE = 6  # entries of a legend that has room inside the axes


def draw(
    figure: str,
    runs: Source | Iterable[Source],
    ax: Axes | Sequence[Axes],
    *,
    to: Mapping[str, float] | None = None,
    cost: str = "",
    legend: bool = True,
    metric: str | None = None,
    at: str | None = None,
    xscale: str | None = None,
    yscale: str | None = None,
    network: str | None = None,
    t_g: float | None = None,
) -> list[str]:
    """Draw a figure of the report onto your own axes, in your own matplotlib style. `network` and `t_g` are those of `results`.

    Args:
        figure: The cost on the x-axis, such as "rounds", "epochs" or "ideal_bits", or the name of another figure of a report,
            such as "agents". For "heatmap", see `heat_map`. METRIC:KEY and COST:KEY have a varied number on the x-axis,
            as in "gap:network.loss".
        runs: Folders or glob patterns, or results of `decentral.run` or `read_runs`.
            "graph" and "split" show the first run.
        ax: The axes. A figure with several panels, such as the curves on several graphs, needs one for each.
        to: The target, whose first metric the curves show. By default it is that of the runs.
            If that of the worst agent was rarely recorded, they show that of the mean model.
        cost: The cost on the y-axis of "agents", "gap" and "properties", such as "rounds" or "ideal_bits".
            By default it is the time if that was described, or else the bytes.
        legend: Whether to add a legend to the last axes.
        metric: The recorded metric that the curves show.
        at: A budget in place of the target, such as "epochs=20". The curves end there.
        xscale: The scale of the curves' cost or key, "linear" or "log". By default it suits the curves.
        yscale: The scale of their metric.

    Returns:
        The notes for the caption. They explain the marks in the legend, and name what would mislead.

    Raises:
        ConfigError: If a name is unknown, the runs do not have this figure, or the number of axes is wrong.

    Examples:
        >>> import matplotlib.pyplot as plt
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> figure, axes = plt.subplots()
        >>> notes = decentral.report.draw("rounds", decentral.run(experiment), axes)
        >>> figure.savefig("rounds.pdf")
    """
    found, scales = priced(runs, network, t_g), Scales(xscale, yscale)
    if ":" in figure and isinstance(plot := parse_figure(figure, networks_of(found)), AgainstKey):
        drawn = [plot.metric] if plot.metric else []
        comparison = compared_for_figures(found, to, at, drawn, traffic=traffic_named(None, [plot.cost]))
        content = key_plots.KeyFigure.of(comparison, plot, scales)
        _draw_panels(figure, content.panels(), ax, legend)
        return [*content.notes(), *caption_notes(comparison), *plots.left_out(comparison)]
    figure, cost = cost_named(figure, networks_of(found)), cost_named(cost, networks_of(found))
    if figure not in FIGURES:
        raise ConfigError(unknown("figure", figure, FIGURES))
    if cost not in ("", *COSTS):
        raise ConfigError(unknown("cost", cost, COSTS))
    if figure in (*OF_COSTS, "graph", "split") and (at is not None or scales != AUTOMATIC):
        raise ConfigError(f'at, xscale and yscale are for curves such as "rounds", not for the figure "{figure}"')
    if figure in OF_COSTS:
        to = chosen(found, to)
    comparison = compared_for_figures(found, to, at, [metric] if metric else [], traffic=traffic_named(None, [cost]))
    rows, notes = shown_rows(comparison), [*caption_notes(comparison), *plots.left_out(comparison)]
    if figure in ("graph", "split"):
        panels = [Panel("", lambda panel: _draw_setting(figure, panel, found[0]))]
        notes = []
    elif figure in OF_COSTS:
        if not cost_plots.drawable(rows) and (reasons := unknown_cost_notes(found, comparison.to)):
            raise ConfigError(reasons[0].text)
        panels = cost_panels(figure, cost_plots.drawable(rows), cost or main_cost(rows), comparison.to)
        notes += _on_misses(rows)
    else:
        plots.require_rounds(found)
        if not metric and at is None and not how_tuned(found[0]).metric:
            metric = with_curve(found, next(iter(chosen(found, to))))
        metric = metric or comparison.curve_metric
        if figure == "consensus":
            figure, metric = "rounds", "consensus"
        panels = _curves(figure, rows, metric, comparison.to, scales)
        notes += [f"{note.text}." for note in plots.notes_on_curves(plots.curves_of(rows), metric)]
    _draw_panels(figure, panels, ax, legend)
    return notes


def _draw_panels(figure: str, panels: Sequence[Panel], ax: Axes | Sequence[Axes], legend: bool) -> None:
    axes = list(np.ravel(np.array(ax, dtype=object)))
    if len(axes) != len(panels):
        titles = "; ".join(panel.title for panel in panels if panel.title)
        raise ConfigError(
            f'the figure "{figure}" of these runs needs {len(panels)} axes{f" ({titles})" if titles else ""}, '
            f"but got {len(axes)}: give one for each panel, or fewer runs"
        )
    handles: dict[str, Any] = {}
    for panel, panel_axes in zip(panels, axes, strict=True):
        handles |= {handle.get_label(): handle for handle in panel.draw(panel_axes)}
        if panel.title:
            panel_axes.set_title(words_above(panel.title))
    if legend and handles:
        beside: dict[str, Any] = {"loc": "upper left", "bbox_to_anchor": (1, 1)} if len(handles) > INSIDE else {}
        Legend.of(handles).draw(axes[-1], handles, fontsize="small", **beside)


def _on_misses(rows: Sequence[Row]) -> list[str]:
    """Return the caption that explains open points and arrows, if some run missed the target."""
    if all(row.reached == len(row.costs) for row in rows):
        return []
    return [cost_plots.caption(cost_plots.drawable(rows))]


def _curves(figure: str, rows: Sequence[Row], metric: str, to: Mapping[str, float], scales: Scales) -> list[Panel]:
    together = plots.curves_of(rows)
    one_place = len({group.where for group in together}) == 1
    overview = plots.overview_costs(rows[0].traffic) if one_place else (rows[0].traffic,)
    axes = overview if figure == "overview" else (figure,)
    return [panel for axis in axes for panel in plots.panels_of(together, axis, metric, to, scales)]


def cost_panels(figure: str, rows: Sequence[Row], cost: str, to: Mapping[str, float]) -> list[Panel]:
    if all(row.median(cost) is None for row in rows):
        target = target_text(to, maximized(row.group.middle for row in rows))
        raise ConfigError(f"no method reached {target}, so there is no cost to draw: give a looser target")
    if figure == "agents":
        lines = size_plots.lines_of(rows)
        panels = [Panel("", lambda panel: size_plots.draw(panel, lines, cost))] if lines else []
    else:
        panels = cost_plots.panels_of(rows, cost, by_gap=figure == "gap")
    if not panels:
        raise ConfigError(f'the figure "{figure}" needs runs in which {OF_COSTS[figure]} varies')
    return panels


def _draw_setting(figure: str, panel: Axes, run: Run) -> list[Any]:
    if figure == "graph":
        setting_plots.draw_graph(panel, run)
        return []
    classes = setting_plots.draw_split(panel, run)
    for name, handle in classes.items():
        handle.set_label(f"class {name}")
    return list(classes.values())
