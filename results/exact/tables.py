"""The tables and the figure of README.md: python results/build.py exact"""

from functools import cache

import numpy as np

from decentral.report import Run
from decentral.report.drawing.figures import COLORS, MARKERS, PAGE, blank, styled
from decentral.report.reading.runs import title_of
from results.build import band, by, costs, markdown, median, median_curve, runs, save

study = cache(runs)
GRAPHS, GROWTH = "exact/exact-graphs.toml", "exact/exact-growth.toml"
COSTS = {"rounds": ("rounds", 1), "bytes_per_agent": ("kB per agent", 1000), "gradients": ("thousand gradients", 1000)}
TIE = 1.05
"""Medians within this factor of the least count as equal."""


def values(same: list[Run], name: str) -> list[float]:
    """A cost of each seed in the unit of `COSTS`, inf if it missed. ProxSkip's rounds are those in which it communicates."""
    found = costs(same, name)
    if name == "rounds" and same[0].settings["algorithm.name"] == "proxskip":
        sent = [np.interp(k, run.column("round"), run.column("vectors")) for k, run in zip(found, same, strict=True)]
        found = np.where(np.isfinite(found), sent, np.inf).tolist()
    return [value / COSTS[name][1] for value in found]


def median_cost(same: list[Run], name: str) -> float:
    return median(values(same, name))


def cell(same: list[Run], name: str, least: float) -> str:
    """The band of a cost, in bold if its median ties with the least."""
    seeds = values(same, name)
    if min(seeds) == np.inf:
        return "–"
    text = band(seeds, ",.0f")
    return f"**{text}**" if median_cost(same, name) <= TIE * least else text


def title(same: list[Run]) -> str:
    """The title of a method with the keys that its mark does not show."""
    settings, marked = same[0].settings, title_of(same)
    extras = []
    if settings["algorithm.name"] == "lt-admm-cc":
        extras += ["form A"] * (settings["algorithm.form"] == "A")
        extras += ["one local step"] * (settings["algorithm.local_steps"] == 1)
    if settings["algorithm.name"] == "led" and settings["algorithm.dual_step"] != "auto":
        extras.append(f"dual step {settings['algorithm.dual_step']:g}")
    if settings.get("algorithm.momentum") == "auto" and "momentum" not in marked:
        extras.append("momentum allowed")
    return ", ".join([marked, *extras])


def columns(path: str) -> dict[str, dict[str, list[Run]]]:
    """For each graph, the runs of each method."""
    keys = [f"algorithm.{key}" for key in ("name", "form", "local_steps", "momentum", "dual_step")]
    groups = by(study(path), lambda run: tuple(map(run.settings.get, keys))).values()
    methods = {title(same): same for same in groups}
    ordered = sorted(study(path), key=lambda run: run.fact("graph", "gap"), reverse=path == GROWTH)
    graphs = by(ordered, lambda run: str(run.settings["graph.agents" if path == GROWTH else "graph.topology"]))
    return {
        graph: {name: [run for run in same if run in here] for name, same in methods.items()}
        for graph, here in graphs.items()
    }


def table(path: str, name: str, corner: str) -> str:
    graphs = columns(path)
    least = {graph: min(median_cost(same, name) for same in methods.values()) for graph, methods in graphs.items()}
    rows = [
        [method, *(cell(graphs[graph][method], name, least[graph]) for graph in graphs)]
        for method in next(iter(graphs.values()))
    ]
    return markdown([corner, *graphs], rows)


def rounds() -> str:
    restarted = sum(run.began_again for run in study(GRAPHS))
    note = f"{restarted} of the {len(study(GRAPHS))} runs restarted with smaller step sizes; only their last attempt counts."
    return f"{table(GRAPHS, 'rounds', 'rounds')}\n{note}"


def gradients() -> str:
    return table(GRAPHS, "gradients", "thousand sample gradients per agent")


def ratios() -> str:
    """The median cost of forms E and A with five local steps, over the least median of any other paper's method."""
    graphs = columns(GRAPHS)

    def ratio(methods: dict[str, list[Run]], form: str, name: str) -> str:
        keys = ("algorithm.form", "algorithm.local_steps")
        ours = next(same for same in methods.values() if tuple(map(same[0].settings.get, keys)) == (form, 5))
        rivals = [same for same in methods.values() if same[0].settings["algorithm.name"] != "lt-admm-cc"]
        return f"{median_cost(ours, name) / min(median_cost(same, name) for same in rivals):.2f}"

    gaps = (next(iter(methods.values()))[0].fact("graph", "gap") for methods in graphs.values())
    rows = [["spectral gap", "", *(f"{gap:.2g}" for gap in gaps)]]
    for form, label in (("E", "form E (variant)"), ("A", "form A (reconstructed)")):
        for name, word in zip(COSTS, ("rounds", "bytes", "gradients"), strict=True):
            rows.append([label * (name == "rounds"), word, *(ratio(one, form, name) for one in graphs.values())])
    return markdown(["LT-ADMM-CC / best rival", "cost", *graphs], rows, 2)


def growth() -> str:
    return table(GROWTH, "rounds", "rounds, by agents on the ring")


def figures() -> None:
    graphs = columns(GROWTH)
    sizes = [int(size) for size in graphs]
    with styled():
        figure = blank(PAGE, 3.6)
        panel = figure.add_subplot()
        for method, color, marker in zip(graphs[str(sizes[0])], COLORS, MARKERS, strict=False):
            seeds = np.sort([values(methods[method], "rounds") for methods in graphs.values()])
            panel.loglog(sizes, median_curve(seeds.T), color=color, marker=marker, markersize=4, label=method)
            panel.fill_between(sizes, seeds[:, 0], seeds[:, -1], color=color, alpha=0.2, linewidth=0)
        panel.set(xlabel="agents on the ring", ylabel="rounds until every agent arrives")
        panel.set(xticks=sizes, xticklabels=sizes, yticks=(100, 300, 1000, 3000), yticklabels=(100, 300, 1000, 3000))
        panel.minorticks_off()
        figure.legend(loc="outside lower center")
        save(figure, "exact/growth.png")
