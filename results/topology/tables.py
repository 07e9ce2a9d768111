"""The tables and figures of README.md: python results/build.py topology"""

from functools import cache

import numpy as np

import topologies
from decentral.graph.effective import effective_neighbors
from decentral.graph.weights import mixing
from decentral.report import Run, heat_map
from decentral.report.drawing.figures import COLORS, MARKERS, PAGE, blank, styled
from decentral.report.drawing.plots import pictures
from decentral.report.reading.runs import title_of
from results.build import band, by, by_method, cost, costs, markdown, median, runs, save

study = cache(runs)

# --- graph families ----------------------------------------------------------------------------------------------------------


def families(agents: int) -> list[dict[str, list[Run]]]:
    """For each graph of a size, slowest mixing first, the runs of each method."""
    found = sorted(study("topology/families.toml"), key=lambda run: run.fact("graph", "gap"))
    methods = by_method(study("topology/families.toml"))
    graphs = by((run for run in found if run.fact("graph", "agents") == agents), lambda run: run.fact("graph", "name"))
    return [
        {title: [run for run in same if run in here] for title, same in methods.items()} for here in graphs.values()
    ]


def local_steps(run: Run) -> int:
    return int(run.fact("parameters", "local_steps", default=1))


def family_rounds() -> str:
    rows = []
    for methods in [*families(16), *families(64)]:
        graph = next(iter(methods.values()))[0].fact("graph")
        rows.append([graph["name"], f"{graph['gap']:.2g}", *(cost(same) for same in methods.values())])
    return markdown(["graph", "spectral gap", *methods], rows)


def exponents() -> str:
    """The least-squares fit of rounds ~ gap^-p."""
    rows, graphs = [], [*families(16), *families(64)]
    for title in graphs[0]:
        own = [methods[title] for methods in graphs]
        points = np.array([(same[0].fact("graph", "gap"), median(costs(same))) for same in own])
        reached = points[np.isfinite(points[:, 1])]
        power = -np.polyfit(*np.log(reached).T, 1)[0]
        rows.append([title, local_steps(own[0][0]), f"{len(reached)} of {len(own)}", f"{power:.2f}"])
    return markdown(["method", "gradients per round", "graphs", "p"], rows)


# --- hubs --------------------------------------------------------------------------------------------------------------------

HUB_GRAPHS = {"star": "star", "barabasi-albert": "scale-free tree", "racks": "racks", "karate": "karate club"}


def hub_rounds() -> str:
    """A row for each method and a column for each graph. A cell has the results with Metropolis and with uniform weights."""

    def graph_of(run: Run) -> str:
        label = next(label for word, label in HUB_GRAPHS.items() if word in run.fact("graph", "name"))
        return f"{label} of {run.fact('graph', 'agents')}"

    def cell(same: list[Run]) -> str:
        return f"{median(costs(same)):,.0f}".replace("inf", "–")

    file = "topology/hubs.toml"
    rows = []
    graphs = list(by(study(file), graph_of))
    for same in by_method(study(file)).values():
        found = by(same, lambda run: (graph_of(run), run.fact("graph", "weights")))
        title = title_of([run for run in same if run.fact("graph", "weights") == "metropolis"])
        cells = [f"{cell(found[graph, 'metropolis'])} → {cell(found[graph, 'uniform'])}" for graph in graphs]
        rows.append([title, *cells])
    return markdown(["method", *graphs], rows)


# --- changing graphs ---------------------------------------------------------------------------------------------------------


def changing_rounds() -> str:
    """A row for each method, and a column for each graph."""

    def graph_of(run: Run) -> str:
        return f"{run.settings['graph.topology']}:{run.fact('graph', 'agents')}"

    found = study("topology/changing.toml")
    graphs = [f"{family}:{agents}" for agents in (16, 64) for family in ("ring", "one-peer", "matchings")]
    rows = []
    for same in by(found, lambda run: (local_steps(run), run.fact("label"))).values():
        on_graph = by(same, graph_of)
        cells = [f"{median(costs(on_graph[graph])):,.0f}".replace("inf", "–") for graph in graphs]
        rows.append([same[0].fact("label"), local_steps(same[0]), *cells])
    return markdown(["method", "gradients per round", *graphs], rows)


# --- RelaySGD ----------------------------------------------------------------------------------------------------------------

SIZES = (6, 12, 24, 48, 96)
RELAY = {  # method and graph: the name of the row, and the authors' medians
    ("d2", "complete"): ("all-reduce (D² on the complete graph)", (9, 7, 7, 6, 6)),
    ("d2", "ring"): ("D², ring", (19, 45, 72, 208, 205)),
    ("atc-tracking", "ring"): ("gradient tracking (ATC), ring", (49, 197, 712, 2596, 7956)),
    ("atc-tracking", "tree"): ("gradient tracking (ATC), tree", (158, 404, 886, 1745, 3260)),
    ("FromTheStart", "path"): ("RelaySGD as in its code, chain", (21, 38, 70, 128, 244)),
    ("FromTheStart", "tree"): ("RelaySGD as in its code, tree", (15, 21, 27, 33, 36)),
    ("relay-sgd", "path"): ("RelaySGD as in its paper, chain", ()),
    ("relay-sgd", "tree"): ("RelaySGD as in its paper, tree", ()),
}


def relay_rows() -> list[tuple[str, list[list[Run]], tuple[int, ...]]]:
    """The name of each row, its runs for each of SIZES, and the published medians."""

    def key(run: Run) -> tuple[str, str, int]:
        method, graph = (run.settings[name].rpartition(":")[2] for name in ("algorithm.name", "graph.topology"))
        return method, graph, run.fact("graph", "agents")

    found = by(study("topology/relay-sgd.toml"), key)
    return [(name, [found[*row, agents] for agents in SIZES], published) for row, (name, published) in RELAY.items()]


def relay_sgd() -> str:
    rows, ratios = [], []
    for name, sizes, published in relay_rows():
        rows.append([name, *map(cost, sizes)])
        if published:
            rows.append(["&emsp;*published*", *(f"*{rounds:,}*" for rounds in published)])
            ratios += [median(costs(same)) / rounds for same, rounds in zip(sizes, published, strict=True)]
    fewer, more = sum(ratio < 0.85 for ratio in ratios), sum(ratio > 1.15 for ratio in ratios)
    summary = f"Of the {len(ratios)} published medians, {len(ratios) - fewer - more} are reproduced within 15 %."
    return f"{markdown(['agents', *map(str, SIZES)], rows)}\n{summary} Ours is lower in {fewer} and higher in {more}."


def relay_figure() -> None:
    figure = blank(PAGE, 3.6)
    panel = figure.add_subplot()
    for (name, sizes, published), color, marker in zip(relay_rows(), COLORS, MARKERS, strict=False):
        medians = [median(costs(same)) for same in sizes]
        panel.loglog(SIZES, medians, "-" if published else "--", color=color, marker=marker, markersize=4, label=name)
        panel.plot(SIZES[: len(published)], published, "+", color=color, markersize=9)
    panel.plot([], [], "+", color="0.3", markersize=9, label="published")
    panel.set(xlabel="agents", ylabel=r"rounds until $F(\bar x)-F^\star\leq10^{-6}$", xticks=SIZES, xticklabels=SIZES)
    panel.minorticks_off()
    figure.legend(loc="outside right upper")
    save(figure, "topology/relay-sgd.png")


# --- beyond the spectral gap -------------------------------------------------------------------------------------------------

RATES = {  # the published best step size and rate
    "star": (0.035, 0.059), "tree": (0.061, 0.096), "ring": (0.093, 0.126), "torus": (0.152, 0.214), "hypercube": (0.187, 0.244),
    "barbell": (0.248, 0.250), "complete": (0.395, 0.395),
}  # fmt: skip


def rates_of(same: list[Run]) -> list[float]:
    """The fraction of the error that a round removes, while it falls from 0.5 to the target."""
    return [1 - (same[0].fact("target", "gap") / 0.5) ** (1 / rounds) for rounds in costs(same)]


def fastest() -> dict[str, list[Run]]:
    """For each graph, slowest first, the runs with its best step size."""
    best = {
        graph: max(by(same, lambda run: run.settings["algorithm.step_size"]).values(), key=rate)
        for graph, same in by(study("topology/spectral-gap.toml"), lambda run: run.settings["graph.topology"]).items()
    }
    return dict(sorted(best.items(), key=lambda item: rate(item[1])))


def rate(same: list[Run]) -> float:
    return median(rates_of(same))


def spectral_gap(same: list[Run]) -> float:
    return float(same[0].fact("graph", "gap"))


def neighbors(same: list[Run]) -> float:
    graph = topologies.build(same[0].settings["graph.topology"], same[0].fact("graph", "agents"))
    return float(effective_neighbors(mixing(graph), [0.9])[0])


def rates() -> str:
    rows = []
    for graph, same in fastest().items():
        facts, step, published = ["–", "–"], "–", "–"  # of a time-varying graph
        if graph in RATES:
            facts = [f"{spectral_gap(same):.3f}", f"{neighbors(same):.1f}"]
            step, published = (f"{value:.3f}" for value in RATES[graph])
        rows.append(
            [graph, *facts, same[0].settings["algorithm.step_size"], step, band(rates_of(same), ".3f"), published]
        )
    header = [
        "graph",
        "spectral gap",
        "effective neighbors, γ = 0.9",
        "best step size",
        "published",
        "rate",
        "published",
    ]
    return markdown(header, rows)


def rates_figure() -> None:
    figure, best, levels = blank(PAGE, 2.8), fastest(), (0.06, 0.1, 0.2, 0.4)
    panels = figure.subplots(1, 2, sharey=True)
    sides = (
        (spectral_gap, "spectral gap", (0.01, 0.1, 1)),
        (neighbors, "effective neighbors, γ = 0.9", (2, 5, 10, 20, 30)),
    )
    for panel, (along, label, ticks) in zip(panels, sides, strict=True):
        for graph, (_, published) in RATES.items():
            x, y = along(best[graph]), rate(best[graph])
            panel.loglog(x, y, "o", color=COLORS[0])
            beside, end = ((7, -3), "left") if graph == "hypercube" else ((-5, 5), "right")
            panel.annotate(graph, (x, y), beside, textcoords="offset points", fontsize=7, ha=end)
            panel.plot(x, published, "+", color="0.3", markersize=9)
        panel.minorticks_off()
        panel.margins(0.2)
        panel.set(xlabel=label, xticks=ticks, xticklabels=ticks, yticks=levels, yticklabels=levels)
    panels[0].set_ylabel("rate")
    panels[0].plot([], [], "+", color="0.3", markersize=9, label="published")
    panels[0].legend(loc="lower right")
    save(figure, "topology/rates.png")


def figures() -> None:
    drawn = {picture.name: picture.figure for picture in pictures(study("topology/families.toml"))}
    save(drawn["gap"], "topology/gap.png")
    save(heat_map(study("topology/families.toml"), "rounds"), "topology/heatmap.png")
    save(heat_map(study("topology/hubs.toml"), "rounds"), "topology/hubs.png")
    with styled():
        relay_figure()
        rates_figure()
