"""Figures of the graph and of the data partition."""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, counted, need
from decentral.report.drawing.figures import COLUMN, blank, styled
from decentral.report.escaping import for_matplotlib, without_formulas
from decentral.report.reading.runs import FloatArray, Run

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

CLASS_COLORS = (
    "#4477aa", "#ee8866", "#44aa99", "#ddcc77", "#aa4466",
    "#77aadd", "#999933", "#bbbbbb", "#332288", "#ffaabb",
)  # fmt: skip
DRAWN_AGENTS = 500  # larger graphs are not drawn


def graph(run: Run) -> Figure:
    """The graph, its agents coloured by the share of the samples that they hold."""
    with styled():
        figure = blank(COLUMN, 2.8)
        draw_graph(figure.add_subplot(), run)
    return figure


def draw_graph(panel: Axes, run: Run) -> None:
    """Draw `graph` onto a panel."""
    drawable = graph_facts(run)
    if drawable is None:
        raise ConfigError(f"{run.folder} lists no graph of at most {DRAWN_AGENTS} agents: there is nothing to draw")
    agents, edges, samples = drawable
    positions = _positions(agents, edges)
    panel.set_axis_off()
    panel.set_title(for_matplotlib(run.graph_name))
    panel.set_aspect("equal")
    panel.margins(0.12)
    ends = positions[np.array(edges, dtype=int).reshape(-1, 2)]
    collections = need("matplotlib.collections", "a figure")
    alpha = min(1.0, max(0.4, 60 / max(len(edges), 1)))
    panel.add_collection(collections.LineCollection(ends, colors="0.45", linewidths=0.8, alpha=alpha, zorder=1))
    size = float(np.clip(3600 / agents, 12, 300))
    shares = 100 * np.array(samples) / max(sum(samples), 1)
    uneven = bool(shares.max() > 1.005 * shares.min())
    # the light part of the map, on which black text stays legible
    blues = need("matplotlib", "a figure").colormaps["Blues"](np.linspace(0.03, 0.62, 64))
    cmap = need("matplotlib.colors", "a figure").ListedColormap(blues)
    colors: Any = {"c": shares, "cmap": cmap, "vmin": 0.0} if uneven else {"color": "#9ecae1"}
    x, y = positions.T
    nodes = panel.scatter(x, y, size, edgecolors="0.2", linewidths=0.6, zorder=2, **colors)
    if uneven:
        bar = panel.figure.colorbar(nodes, ax=panel, shrink=0.7, aspect=22, label="share of the samples (%)")
        bar.outline.set_visible(False)
    if agents <= 40:
        text: Any = {"ha": "center", "va": "center", "fontsize": 7 if agents <= 24 else 5.5}
        names = run.run_record.remaining_names or list(map(str, run.run_record.remaining_agents))
        for i in range(agents):
            panel.text(x[i], y[i], names[i], zorder=3, parse_math=False, **text)


def split(run: Run) -> Figure:
    """Stacked bars: how many samples of each class every agent holds."""
    with styled():
        figure = blank(COLUMN, 2.4)
        if classes := draw_split(figure.add_subplot(), run):
            figure.legend(classes.values(), classes, title="class", loc="outside right upper", handlelength=1.2)
    return figure


def draw_split(panel: Axes, run: Run) -> dict[str, Any]:
    """Draw `split` onto a panel. Returns a legend handle for each class, unless there are too many."""
    holdings = run.run_record.data.agents
    if not holdings:
        raise ConfigError(f"{run.folder} has no record of the data partition: there is no split to draw")
    classes = list(dict.fromkeys(name for holding in holdings for name in holding.classes))
    try:
        classes.sort(key=float)
    except ValueError:
        classes.sort()
    if classes:
        counts = np.array([[h.classes.get(name, 0) for h in holdings] for name in classes], dtype=float)
    else:
        counts = np.array([[h.samples for h in holdings]], dtype=float)
    agents = np.array([h.agent for h in holdings], dtype=float)
    colors: list[Any] = list(CLASS_COLORS[: len(counts)])
    if len(counts) > len(CLASS_COLORS):
        colors = list(need("matplotlib", "a figure").colormaps["viridis"](np.linspace(0, 1, len(counts))))
    panel.grid(visible=False, axis="x")
    below = np.zeros(len(agents))
    handles: list[Any] = []
    for color, row in zip(colors, counts, strict=True):
        if len(agents) <= 64:
            edge: Any = {"edgecolor": "white", "linewidth": 0.4 if len(agents) <= 24 else 0}
            handles.append(panel.bar(agents, row, 0.8, below, color=color, **edge))
        else:  # bars without gaps, drawn as one shape
            shape = panel.fill_between(agents, below, below + row, step="mid", color=color, linewidth=0)
            handles.append(shape)
        below = below + row
    panel.set(xlabel="agent", ylabel="samples")
    ticker = need("matplotlib.ticker", "a figure")
    panel.xaxis.set_major_locator(ticker.MaxNLocator(integer=True, nbins=9))
    if (names := run.run_record.graph.names) and len(agents) <= 40:
        labels = [names[int(i)] for i in agents]
        panel.set_xticks(agents, labels, rotation=90, fontsize=7 if len(agents) <= 24 else 5.5, parse_math=False)
    panel.set_xlim(agents.min() - 0.6, agents.max() + 0.6)
    panel.set_ylim(0, 1.05 * max(below.max(), 1))
    if not 1 <= len(classes) <= len(CLASS_COLORS):
        return {}
    return dict(zip(map(without_formulas, classes), handles, strict=True))


def graph_facts(run: Run) -> tuple[int, list[list[int]], list[float]] | None:
    """Agents, edges and samples per agent; None where there is no graph that can be drawn."""
    record = run.run_record
    if record.graph.arcs is None or not 0 < record.graph.agents <= DRAWN_AGENTS:
        return None
    samples = {holding.agent: holding.samples for holding in record.holdings}
    edges = [list(edge) for edge in record.graph.arcs]
    return record.graph.agents, edges, [float(samples.get(agent, 0)) for agent in record.remaining_agents]


def has_partition(run: Run) -> bool:
    """Whether `split` would show anything: classes, or agents with different numbers of samples."""
    holdings = run.run_record.data.agents
    return any(holding.classes for holding in holdings) or len({holding.samples for holding in holdings}) > 1


def graph_caption(run: Run) -> str:
    graph = run.run_record.graph
    facts = [f"{graph.agents} agents", counted(graph.edges or 0, "edge")]
    if graph.diameter is not None:
        facts.append(f"diameter {graph.diameter}")
    name = run.graph_name.removesuffix(f":{graph.agents}")
    if seed := re.search(r",seed=(\d+)", graph.name):
        name += f", as drawn with seed {seed[1]}"
    return f"The communication graph ({name}): {', '.join(facts)}."


def split_caption(run: Run) -> str:
    data = run.run_record.data
    return f"Partition of {run.data_name or 'the data'} among the agents" + (f" ({data.split})." if data.split else ".")


def _positions(agents: int, edges: Sequence[Sequence[int]]) -> FloatArray:
    """Return coordinates of shape (agents, 2): a circle for rings and dense regular graphs, otherwise a force-directed layout."""
    networkx = need("networkx", "a figure of the graph")
    drawn = networkx.Graph()
    drawn.add_nodes_from(range(agents))
    drawn.add_edges_from(edges)
    degrees = [degree for _, degree in drawn.degree]
    if len(set(degrees)) == 1 and (degrees[0] <= 2 or 2 * degrees[0] >= agents - 1):
        places = networkx.circular_layout(drawn)
    elif agents <= 150:
        places = networkx.kamada_kawai_layout(drawn)
    else:
        places = networkx.spring_layout(drawn, seed=1)
    return np.array([places[i] for i in range(agents)])
