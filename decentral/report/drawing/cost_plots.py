"""Figures of the cost to reach the target against a setting that varies, such as the graph or the compressor."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import need
from decentral.experiment import marks
from decentral.report.drawing.figures import (
    COLUMN,
    PAGE,
    Panel,
    blank,
    cost_label,
    looks_of,
    metric_label,
    not_shown,
    styled,
    words_above,
)
from decentral.report.drawing.legends import legend, legend_rows
from decentral.report.escaping import for_matplotlib
from decentral.report.reading.groups import SETTING, Group, gap_in_words, medians, settings_text, value_in_words
from decentral.report.reading.keys import key_in_words
from decentral.report.reading.runs import BITS
from decentral.report.reading.targets import relation
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost
from decentral.storage.run_record import GraphFacts, RunRecord

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

Places = Mapping[str, Mapping[str, Row]]
"""Rows by their name on the x-axis and their label."""

GRAPH_NUMBERS: dict[str, Callable[[GraphFacts], float | None]] = {
    "graph agents": lambda graph: graph.agents or None,
    "graph edges": lambda graph: graph.edges,
    "graph degree_min": lambda graph: graph.degree_min,
    "graph degree_max": lambda graph: graph.degree_max,
    "graph diameter": lambda graph: graph.diameter,
    "spectral gap": lambda graph: graph.gap,
    "effective neighbors": lambda graph: graph.effective_neighbors,
}
MOST = 24  # most categories on an x-axis; more graphs are drawn against their spectral gap
NAMED = 8  # most graphs that are named along an axis of spectral gaps
NESTED = 4  # most markers that can be told apart at one point
ROOM = 40  # most markers side by side in a figure one column wide
LONG = 36  # most characters of a label in such a figure
ARROW = [(0, 0.2), (0, 1), (-0.2, 0.7), (0, 1), (0.2, 0.7), (0, 1), (0, 0.2)]  # a marker that points up from its place


def numbers(rows: Sequence[Row]) -> dict[str, list[float | None]]:
    """Return the numeric settings and graph properties that vary among the rows, each with one value per row."""
    keys = dict.fromkeys(key for row in rows for key in (*row.group.place, *row.group.own))
    found = {key: [(row.group.place | row.group.own).get(key) for row in rows] for key in keys}
    for name in GRAPH_NUMBERS:
        found[name] = [_of_graph([row], name) for row in rows]
    chosen: dict[str, list[float | None]] = {}
    for key, values in found.items():
        given = [value for value in values if value is not None]
        plain = all(isinstance(value, int | float) and not isinstance(value, bool) for value in given)
        if plain and len(set(given)) > 1 and values not in chosen.values():
            chosen[key] = values
    return chosen


def drawable(rows: Sequence[Row]) -> list[Row]:
    """Return the rows that have a place in these figures, or whose absence the `caption` explains."""
    return [row for row in rows if not row.refused and not row.has_unknown_costs]


def caption(rows: Sequence[Row]) -> str:
    """Return the sentences that explain the points of these figures."""
    sentences = ["Each point is one run."]
    if seeds := medians([len(row.costs) for row in rows]):
        sentences = [f"Points are {seeds}, and bars are quartiles."]
    if any(row.reached < len(row.costs) and _height(row, "rounds") is not None for row in rows):
        sentences.append("A point is open if a run missed the target.")
    if any(_is_bound(row, "rounds") for row in rows):
        sentences.append("An arrow marks a lower bound: the runs ended before they reached it.")
    absent = [f"{row.group.located} ({row.miss})" for row in rows if _height(row, "rounds") is None]
    return " ".join(sentences) + not_shown(absent)


def _height(row: Row, cost: str) -> float | None:
    """Return the median of a cost, or else its lower bound. It is None if there is neither, as after a divergence."""
    median = row.median(cost)
    if median is None and 0 < row.lower_bound(cost) < np.inf:
        return row.lower_bound(cost)
    return median


def _is_bound(row: Row, cost: str) -> bool:
    return row.median(cost) is None and _height(row, cost) is not None


def figure(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]], to: Mapping[str, float]) -> Figure | None:
    """Draw the `main_cost` and the rounds to reach the target against one setting, with the methods side by side.

    Graphs are ordered by their spectral gap. Other settings of graph, problem and data get separate panels.

    Returns:
        The figure, or None if no row reached the target, only the method varies, or the setting has more than `MOST` values.
    """
    subject = _x_component(rows)
    if subject is None or any(all(row.median(cost) is None for row in rows) for cost in (main_cost(rows), "rounds")):
        return None
    rows = _in_legend_order(rows, looks)
    sets, together = _arranged(rows, subject)
    if max(map(len, sets.values())) > MOST:
        return None
    looks = _point_looks(together)
    points = _room_needed(sets, together)
    narrow = points <= ROOM and max(map(len, looks)) <= LONG
    width = COLUMN if narrow else PAGE
    stacked = points > 2 * ROOM
    shown = _shown_panels(sets, together)
    counts = [len(sets[title]) for title in shown]
    room = (width - 1.4) / (max(counts) if stacked else sum(counts))  # inches for each place on x
    slanted = 0.0  # inches for the names on x
    if stacked:
        slanted = 0.04 * max(len(name) for title in shown for name in sets[title])
    for look in looks.values():
        look["markersize"] = float(np.clip(60 * room / len(looks) - 0.8, 1.5, 3.8))
    with styled():
        drawn = blank(width, 0.9 + (3.0 + slanted) * (len(shown) if stacked else 1) + 0.155 * legend_rows(looks, width))
        if stacked:
            panels = drawn.subplots(2 * len(shown), 1).reshape(-1, 2)
        else:
            panels = drawn.subplots(2, len(shown), squeeze=False, width_ratios=counts).T
        for (upper, lower), title in zip(panels, shown, strict=True):
            for panel, cost in ((upper, main_cost(rows)), (lower, "rounds")):
                set_cost_axis(panel, rows, cost)
                _draw(panel, sets[title], looks, cost)
                _label_x_axis(panel, sets[title], subject, room)
                panel.set_ylabel(panel.get_ylabel().replace("bytes sent per", "bytes sent\nper"))
                if not stacked and title != shown[0]:
                    panel.tick_params(labelleft=False)
                    panel.set_ylabel("")
            upper.set_title(words_above(title).replace(", ", "\n"), pad=3)
            upper.tick_params(labelbottom=False)
            upper.set_xlabel("")
        drawn.align_xlabels(panels[:, 1])
        drawn.suptitle(aim(rows, to), fontsize=7)
        legend(drawn, legend_handles(panels[0, 0], looks, rows), width, handlelength=1.0)
    return drawn


def _in_legend_order(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]]) -> list[Row]:
    return sorted(rows, key=lambda row: list(looks).index(row.group.label))


def _room_needed(sets: Mapping[str, Places], together: Sequence[Group]) -> int:
    """Return the number of markers side by side in all panels of `figure`. A name takes the room of three."""
    return max(len({group.label for group in together}), 3) * sum(map(len, sets.values()))


def _shown_panels(sets: Mapping[str, Places], together: Sequence[Group]) -> list[str]:
    """Return the titles of the panels for which `figure` has room, evenly spaced among all."""
    titles, most = list(sets), 4
    if _room_needed(sets, together) > 2 * ROOM:
        most = 2
    if len(titles) > most:
        return [titles[k * len(titles) // most] for k in range(most)]
    return titles


def panels_left_out(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]]) -> list[str]:
    """Return the titles of the panels for which `figure` has no room."""
    sets, together = _arranged(_in_legend_order(rows, looks), _x_component(rows) or "")
    return [title for title in sets if title not in _shown_panels(sets, together)]


def over_gap(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]], to: Mapping[str, float]) -> Figure | None:
    """Draw the `main_cost` and the rounds to reach the target against the spectral gap of many graphs.

    The result is None unless there are more than `MOST` different gaps and some row reached the target.
    """
    placed = [(gap, row) for row in rows if (gap := row.group.gap)]
    if len({gap for gap, _ in placed}) <= MOST or all(row.median("rounds") is None for row in rows):
        return None
    with styled():
        drawn = blank(PAGE, 3.9 + 0.155 * legend_rows(looks, PAGE))
        panels = drawn.subplots(1, 2)
        for panel, cost in zip(panels, (main_cost(rows), "rounds"), strict=True):
            handles = _draw_over_gap(panel, rows, looks, cost)
        drawn.suptitle(aim(rows, to), fontsize=7)
        legend(drawn, handles, PAGE, handlelength=1.0)
    return drawn


def _draw_over_gap(panel: Axes, rows: Sequence[Row], looks: Mapping[str, dict[str, Any]], cost: str) -> list[Any]:
    placed = [(gap, row) for row in rows if (gap := row.group.gap)]
    set_cost_axis(panel, rows, cost)
    handles = []
    for label, look in looks.items():
        of_label = [(gap, row) for gap, row in placed if row.group.label == label]
        marker = {"color": look["color"], "marker": look["marker"], "markersize": 3.4, "linestyle": ""}
        for gap, row in of_label:
            draw_point(panel, gap, row, marker, cost)
        handles += panel.plot([], [], label=look["label"], **marker)
    panel.set_xscale("log")
    panel.set_xlabel(gap_label(rows))
    _name_some_graphs(panel, {gap: row.group.where for gap, row in placed})
    return [*handles, *arrow_in_legend(panel, rows)]


def _name_some_graphs(panel: Axes, names: Mapping[float, str]) -> None:
    """Name as many graphs above their spectral gaps as there is room for."""
    apart = (max(names) / min(names)) ** (1 / MOST)
    ticks: list[float] = []
    for gap in sorted(names):
        if not ticks or gap > apart * ticks[-1]:
            ticks.append(gap)
    top = panel.secondary_xaxis("top")
    top.set_xticks(ticks, [for_matplotlib(names[gap][-MOST:]) for gap in ticks], rotation=90, fontsize=6)
    top.minorticks_off()


def along_gap(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]], to: Mapping[str, float]) -> Figure | None:
    """Draw the `main_cost` and the rounds to reach the target against the spectral gap of a few graphs, which are named above the axes.

    Other settings get separate panels. The result is None unless there are at most three of them, each with 3 to `NAMED` graphs.
    Of more than `NESTED` methods, some would hide others, so these stand side by side as in `figure`.
    """
    if _x_component(rows) != "graph" or all(row.median("rounds") is None for row in rows):
        return None
    rows = _in_legend_order(rows, looks)
    sets, together = _arranged(rows, "graph")
    gaps = {title: _gaps(places) for title, places in sets.items()}
    if len(sets) > 3 or not all(3 <= len(x) <= NAMED and all(x) for x in gaps.values()):
        return None
    if len({group.label for group in together}) > NESTED:
        return figure(rows, looks, to)
    looks, width = _nested_looks(together), PAGE if len(sets) > 1 else COLUMN
    with styled():
        drawn = blank(width, 4.6 + 0.155 * legend_rows(looks, width))
        panels = drawn.subplots(2, len(sets), squeeze=False, sharex="col", sharey="row")
        for (upper, lower), (title, places) in zip(panels.T, sets.items(), strict=True):
            for panel, cost in ((upper, main_cost(rows)), (lower, "rounds")):
                set_cost_axis(panel, rows, cost)
                _draw_along_gap(panel, places, looks, cost)
                panel.set_xlabel(gap_label(rows))
                panel.label_outer()
            _name_graphs(upper, places, 0.02 * len(sets))
            upper.set_title(words_above(title))
        drawn.align_ylabels(panels[:, 0])
        drawn.suptitle(aim(rows, to), fontsize=7)
        legend(drawn, legend_handles(panels[0, 0], looks, rows), width, handlelength=1.0)
    return drawn


def _point_looks(together: Sequence[Group]) -> dict[str, dict[str, Any]]:
    """Markers without lines, because a line would join unrelated graphs."""
    return {
        label: {key: look[key] for key in ("label", "color", "marker", "markeredgewidth", "markersize")}
        | {"linestyle": ""}
        for label, look in looks_of(together).items()
    }


def _nested_looks(together: Sequence[Group]) -> dict[str, dict[str, Any]]:
    """`_point_looks` in decreasing sizes, so that no marker hides an earlier one at the same place."""
    looks = _point_looks(together)
    for look, size in zip(looks.values(), np.linspace(5.2, 3, max(len(looks), 4)), strict=False):
        look["markersize"] = size
    return looks


def _gaps(places: Places) -> list[float]:
    return [_of_graph(here.values(), "spectral gap") or 0.0 for here in places.values()]


def _draw_along_gap(panel: Axes, places: Places, looks: Mapping[str, dict[str, Any]], cost: str) -> None:
    gaps = _gaps(places)
    set_gap_axis(panel, gaps)
    for label, look in looks.items():
        for gap, here in zip(gaps, places.values(), strict=True):
            if label in here:
                draw_point(panel, gap, here[label], look, cost)


def set_gap_axis(panel: Axes, gaps: Sequence[float]) -> None:
    ticker, span = need("matplotlib.ticker", "a figure"), max(gaps) / min(gaps)
    panel.set_xscale("log")
    panel.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if span < 50 else (1, 3) if span < 500 else (1,)))
    panel.xaxis.set_major_formatter("{x:g}")
    panel.xaxis.set_minor_formatter(ticker.NullFormatter())


def _name_graphs(panel: Axes, places: Places, share: float) -> None:
    names = panel.secondary_xaxis("top")
    names.set_xticks(*_merged_ticks(_gaps(places), [*places], share), rotation=45, ha="left", rotation_mode="anchor")
    names.minorticks_off()


def panels_of(rows: Sequence[Row], cost: str, by_gap: bool) -> list[Panel]:
    """The panels of one cost in the figure "gap", or else in "properties". There are none if nothing varies."""
    subject = _x_component(rows)
    if subject is None or by_gap and subject != "graph":
        return []
    sets, together = _arranged(rows, subject)
    if by_gap and not all(all(_gaps(places)) for places in sets.values()):
        return []
    if by_gap and max(map(len, sets.values())) > NAMED:
        return [Panel("", lambda panel: _draw_over_gap(panel, rows, looks_of([row.group for row in rows]), cost))]
    looks = _nested_looks(together) if by_gap else _point_looks(together)

    def draw(places: Places, panel: Axes) -> list[Any]:
        set_cost_axis(panel, rows, cost)
        if by_gap:
            _draw_along_gap(panel, places, looks, cost)
            _name_graphs(panel, places, 0.02)
            panel.set_xlabel(gap_label(rows))
        else:
            _draw(panel, places, looks, cost)
            _label_x_axis(panel, places, subject, panel.bbox.width / panel.figure.dpi / len(places))
        return legend_handles(panel, looks, rows)

    return [Panel(title, partial(draw, places)) for title, places in sets.items()]


def aim(rows: Sequence[Row], to: Mapping[str, float]) -> str:
    """The title of a figure of costs, such as "to reach test error ≤ 0.1 within 500 rounds"."""
    return f"to reach {_target_label(rows, to)}{_round_limit(rows)}"


def _merged_ticks(gaps: Sequence[float], names: Sequence[str], share: float) -> tuple[list[float], list[str]]:
    """Return ticks and labels for ascending gaps. Graphs closer than a `share` of the axis, at least 4%, get one tick."""
    ticks, texts = [gaps[0]], [names[0]]
    for gap, name in zip(gaps[1:], names[1:], strict=True):
        if gap / ticks[-1] <= (gaps[-1] / gaps[0]) ** max(share, 0.04):
            texts[-1] += f", {name}"
        else:
            ticks, texts = [*ticks, gap], [*texts, name]
    return ticks, [*map(for_matplotlib, texts)]


def _shared(rows: Sequence[Row], entry: Callable[[RunRecord], str | None]) -> str | None:
    """Return an entry of run.json if it is the same in all runs, and otherwise None."""
    values = {entry(run.run_record) for row in rows for run in row.group.runs}
    return values.pop() if len(values) == 1 else None


def gap_label(rows: Sequence[Row]) -> str:
    weights = _shared(rows, lambda record: record.graph.weights)
    label = "spectral gap"
    if any(len({run.run_record.graph.gap for run in row.group.runs} - {None}) > 1 for row in rows):
        label = "median spectral gap"
    return for_matplotlib(f"{label} (weights: {weights})") if weights else label


def _round_limit(rows: Sequence[Row]) -> str:
    """Return " within N rounds" if all finished runs that missed the target had N rounds, and otherwise ""."""
    limits = {run.rounds for row in rows for run, spent in row.told if not spent and run.status == "finished"}
    return f" within {limits.pop():,} rounds" if len(limits) == 1 else ""


def _target_label(rows: Sequence[Row], to: Mapping[str, float]) -> str:
    power = need("matplotlib.ticker", "a figure").ScalarFormatter(useMathText=True).format_data
    parts = []
    for metric, level in to.items():
        number = "0"  # `power` takes a logarithm.
        if level:
            number = power(level)
        parts.append(f"{metric_label(metric)} {relation(metric, rows[0].group.runs[0].maximize)} ${number}$")
    return ", ".join(parts)


def _arranged(rows: Sequence[Row], subject: str) -> tuple[dict[str, dict[str, dict[str, Row]]], list[Group]]:
    """Return the rows indexed by panel title, x-axis category and legend label, and their groups with these labels."""
    sets: dict[str, dict[str, dict[str, Row]]] = {}
    together = []
    axis_keys = _axis_keys(rows, subject)
    labels = PartialLabels(rows)
    for row in rows:
        settings = row.group.place | row.group.own
        on_axis = {key: value for key, value in settings.items() if key in axis_keys}
        of_panel = {
            key: value for key, value in settings.items() if key not in on_axis and key.partition(".")[0] in SETTING
        }
        own = {key: value for key, value in row.group.own.items() if key not in on_axis | of_panel}
        label = labels.of(row, own)
        together.append(replace(row.group, label=label))
        place = settings_text(on_axis)
        if len(on_axis) == 1:  # the axis has its name
            place = "".join(
                f"{value:.3g}" if isinstance(value, float) else value_in_words(value)
                for value in on_axis.values()
                if value is not None
            )
        sets.setdefault(settings_text(of_panel), {}).setdefault(place, {})[label] = row
    for title, places in sets.items():
        sets[title] = dict(sorted(places.items(), key=lambda item: _order(item[1], subject)))
    return sets, together


def by_method_and_graph(rows: Sequence[Row]) -> dict[str, dict[str, Row]]:
    """Return the rows by their label with any other setting, and by graph. It is empty unless the graph varies."""
    return {", ".join(filter(None, names)): graphs for names, graphs in by_label_and_setting(rows).items()}


def by_label_and_setting(rows: Sequence[Row]) -> dict[tuple[str, str], dict[str, Row]]:
    """Return `by_method_and_graph` with the label and the other settings apart."""
    rows = [row for row in rows if not row.refused]
    if _x_component(rows) != "graph":
        return {}
    found: dict[tuple[str, str], dict[str, Row]] = {}
    for title, places in _arranged(rows, "graph")[0].items():
        for graph, here in places.items():
            for label, row in sorted(here.items(), key=lambda item: item[1].group.position):
                found.setdefault((label, title), {})[graph or "default"] = row
    return {names: graphs for names, graphs in found.items() if len(graphs) > 1}


def _axis_keys(rows: Sequence[Row], subject: str) -> list[str]:
    """Return the keys of a component, and those of graph, problem and data that are not crossed with them.

    Panels for such a key would each have at most half of the categories, as with "ring:12" and "star:37".
    """
    settings = [row.group.place | row.group.own for row in rows]
    values = {key: [setting.get(key) for setting in settings] for key in settings[0]}
    keys = [key for key in values if _component(key) == subject]
    categories = [repr([setting.get(key) for key in keys]) for setting in settings]
    for key in values:
        if key not in keys and key.partition(".")[0] in SETTING:
            panels = [repr(value) for value in values[key]]
            pairs = set(zip(categories, panels, strict=True))
            if 2 * len(pairs) <= len(set(categories)) * len(set(panels)):
                keys.append(key)
    return keys


class PartialLabels:
    """Labels for these rows that leave out some of their own settings, such as those on an axis."""

    def __init__(self, rows: Sequence[Row]):
        self._groups = [row.group for row in rows]
        self._marks: dict[tuple[str, str], str] = {}

    def of(self, row: Row, own: Mapping[str, Any]) -> str:
        """Return the label of a row that names only these of its settings. With all of them, it is the table's label."""
        if own == row.group.own:
            return row.group.label
        words = settings_text({**own, "folder.name": row.group.folder})
        return marks.short(row.group.method, self._shared_mark(row.group.method, own), words)

    def _shared_mark(self, method: str, own: Mapping[str, Any]) -> str:
        """Return the mark of all rows that have this method and these settings."""
        key = method, repr(own)
        if key not in self._marks:
            same = [group for group in self._groups if group.method == method and own.items() <= group.own.items()]
            self._marks[key] = marks.mark(run.described for group in same for run in group.runs)
        return self._marks[key]


def _component(key: str) -> str:
    """Return the component that a key configures, e.g. algorithm.compressor. The graph and its size count as two."""
    return "graph" if key.startswith("graph.") and key != "graph.agents" else ".".join(key.split(".")[:2])


def _x_component(rows: Sequence[Row]) -> str | None:
    """Choose the component on the x-axis among those that vary in most rows: the graph, factors, its size, or the first other.

    If some runs were tuned, the settings of the methods are not considered.
    """
    found: Counter[str] = Counter()
    tuned = any(row.group.is_tuned for row in rows)
    for row in rows:
        settings = row.group.place if tuned else row.group.place | row.group.own
        found.update({_component(key): 1 for key, value in settings.items() if value is not None})
    most = [thing for thing, count in found.items() if count > len(rows) / 2]
    return min(
        most, key=lambda thing: (thing != "graph", thing != "algorithm.factors", thing != "graph.agents"), default=None
    )


def _of_graph(rows: Iterable[Row], name: str) -> float | None:
    """Return the median of a graph property over the runs of these rows, or None if it is not recorded."""
    values = [GRAPH_NUMBERS[name](run.run_record.graph) for row in rows for run in row.group.runs]
    known = [value for value in values if value is not None]
    return float(np.median(known)) if known else None


def _order(here: Mapping[str, Row], subject: str) -> list[tuple[bool, float, str]]:
    """Sorts graphs by their spectral gap, numbers by size, and others by name."""
    row = next(iter(here.values()))
    values = [value for key, value in (row.group.place | row.group.own).items() if _component(key) == subject]
    if subject == "graph":
        values.insert(0, _of_graph(here.values(), "spectral gap"))
    return [(False, value, "") if isinstance(value, int | float) else (True, 0, str(value)) for value in values]


def set_cost_axis(panel: Axes, rows: Sequence[Row], cost: str, is_enclosed: bool = False) -> None:
    """Set up the y-axis for the costs of these rows. With `is_enclosed`, it reaches to a tick on either side of them."""
    ticker = need("matplotlib.ticker", "a figure")
    spent = [value for row in rows for value in (*row.spread[cost], _height(row, cost))]
    ends = np.log10([value or 1 for value in spent if value is not None])
    margin = max(0.06 * np.ptp(ends), 0.4 - np.ptp(ends) / 2)
    low, high = ends.min() - margin, ends.max() + margin
    if any(_is_bound(row, cost) for row in rows):  # room for an arrow
        high += 0.1 * (high - low)
    subs = next(
        subs
        for decades, subs in ((1.2, (1, 2, 3, 5, 7)), (2.3, (1, 2, 5)), (3.5, (1, 3)), (np.inf, (1,)))
        if high - low < decades
    )
    ticks = ticker.LogLocator(subs=subs).tick_values(10**low, 10**high)
    if is_enclosed:
        ticks = ticker.LogLocator(subs=subs).tick_values(10 ** (low - 1), 10 ** (high + 1))
        first, *_, last = np.log10(enclosing(ticks, 10 ** ends.min(), 10 ** ends.max()))
        low, high = min(low, first - margin / 2), max(high, last + margin * 0.6)
    ticks = [value for value in ticks if low <= np.log10(value) <= high - margin / 2]
    ticks = [value for value in ticks if value >= 1 or cost in ("modelled", "seconds")]
    texts = [f"{value:,.12g}" for value in ticks]
    if cost.startswith("bytes"):
        texts = [*map(ticker.EngFormatter("B"), ticks)]
    elif cost in BITS:
        texts = [*map(ticker.EngFormatter("bit"), ticks)]
    label = cost_label(cost, (row.group for row in rows))
    panel.set(
        yscale="log", ylabel=label.replace("agent with", "agent\nwith").replace(" (", "\n(")
    )  # Bits and times have long names.
    panel.yaxis.set_minor_locator(ticker.NullLocator())
    panel.set_yticks(ticks, texts)
    panel.set_ylim(10**low, 10**high)


def enclosing(ticks: Sequence[float], low: float, high: float) -> list[float]:
    """Return at least two of the ascending ticks, from the last one up to `low` to the first one from `high` on."""
    first = max(int(np.searchsorted(ticks, low * (1 + 1e-9))) - 1, 0)
    last = max(int(np.searchsorted(ticks, high * (1 - 1e-9))), first + 1)
    return list(ticks[first : last + 1])


def _draw(panel: Axes, places: Places, looks: Mapping[str, dict[str, Any]], cost: str) -> None:
    """Medians and quartiles: for each place a point per label, side by side in the order of the legend."""
    panel.grid(visible=False, axis="x")
    for k, here in enumerate(places.values()):
        panel.axvline(k + 0.5, color="0.85", linewidth=0.5, zorder=1)
        for label, row in here.items():
            draw_point(panel, k + 0.84 * ((list(looks).index(label) + 0.5) / len(looks) - 0.5), row, looks[label], cost)


def draw_point(panel: Axes, x: float, row: Row, look: Mapping[str, Any], cost: str) -> None:
    """Draw a median with its quartiles, or a lower bound with an arrow. The marker is open if a run missed the target."""
    height = _height(row, cost)
    if height is None:
        return
    if _is_bound(row, cost):
        panel.plot(x, height or 1, marker=ARROW, markersize=20, markeredgewidth=0.8, color=look["color"], zorder=2)
    else:
        known = [value or 1 for value in row.spread[cost] if value is not None]
        panel.plot([x, x], [known[0], known[-1]], color=look["color"], linewidth=0.9, zorder=2)
    face = look["color"]
    if row.reached < len(row.costs):
        face = "white"
    panel.plot(x, height or 1, **look, markerfacecolor=face, zorder=3)


def legend_handles(panel: Axes, looks: Mapping[str, dict[str, Any]], rows: Sequence[Row]) -> list[Any]:
    """Return a handle for each look, and `arrow_in_legend`."""
    return [*(panel.plot([], [], **look)[0] for look in looks.values()), *arrow_in_legend(panel, rows)]


def arrow_in_legend(panel: Axes, rows: Sequence[Row]) -> list[Any]:
    """Return the legend's handle for lower bounds, if the rows have any."""
    if not any(_is_bound(row, "rounds") for row in rows):
        return []
    return panel.plot([], [], marker=r"$\uparrow$", linestyle="", markeredgewidth=0, color="0.3", label="lower bound")


def _label_x_axis(panel: Axes, places: Places, subject: str, room: float) -> None:
    """Label the categories on the x-axis. The labels are rotated if they are wider than `room` inches."""
    names = [[for_matplotlib(name) or "none"] for name in places]
    for name, here in zip(names, places.values(), strict=True):
        if subject == "graph" and (gap := gap_in_words(row.group for row in here.values())):
            name.append(gap)
    panel.set_xticks(range(len(names)), ["\n".join(name) for name in names])
    if max(len(word) for name in names for word in name) * 0.058 > room:
        panel.set_xticks(
            range(len(names)), [": ".join(name) for name in names], rotation=45, ha="right", rotation_mode="anchor"
        )
    panel.set_xlim(-0.5, len(names) - 0.5)
    rows = [row for here in places.values() for row in here.values()]
    panel.set_xlabel("graph, and its\nspectral gap" if subject == "graph" else for_matplotlib(_in_words(rows, subject)))


def varied_in_words(rows: Sequence[Row]) -> str:
    """Return what `figure` has on its x-axis, such as "local steps"."""
    return _in_words(rows, _x_component(rows) or "setting")


def _in_words(rows: Sequence[Row], subject: str) -> str:
    keys = [key for key in rows[0].group.place | rows[0].group.own if _component(key) == subject]
    return key_in_words(keys[0] if len(keys) == 1 and subject != "graph" else subject)
