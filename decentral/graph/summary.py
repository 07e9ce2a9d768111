"""The properties of a graph and its mixing matrices, for run.json and for `decentral show`."""

import math
from collections.abc import Iterable
from importlib.util import find_spec
from typing import Any

import numpy as np

from decentral.graph.effective import DECAYS
from decentral.graph.graph import Graph
from decentral.graph.weights import MixingMatrix, mixing

LISTED = 2000
"""``run.json`` lists the edges of a graph with at most this many agents, and at most 50 times as many arcs."""
AVERAGED = 20_000
"""The largest graph whose effective neighbors are computed, which takes about a second."""
MIXINGS = ("metropolis", "best-constant")
"""The rules that are compared on every graph."""
DRAWN = 16
"""The largest graph whose weights are drawn."""
QUICK = 32
"""The largest graph on which the fastest weights are compared as well, which takes about a second."""
NAMED = 64
"""The most names that `card` lists."""


def compared(graph: Graph) -> tuple[str, ...]:
    """Return the rules that `card` compares. They include "fastest" if the graph is small and cvxpy is installed."""
    return (*MIXINGS, "fastest") if 1 < graph.n_agents <= QUICK and find_spec("cvxpy") else MIXINGS


def is_listed(graph: Graph) -> bool:
    """Whether ``run.json`` lists the edges of this graph."""
    return graph.n_agents <= LISTED and graph.n_arcs <= 50 * LISTED


def facts(graph: Graph, weights: MixingMatrix | None = None) -> dict[str, Any]:
    """Return a graph's size, degrees, diameter and spectral properties, as the dictionary that ``run.json`` records.

    Args:
        graph: The graph. If it is time-varying, the properties are those of the union of all rounds.
        weights: The mixing matrix whose spectral gap is recorded. The default is Metropolis weights.
    """
    weights = weights or mixing(graph)
    low, high = graph.diameter_bounds
    l_l, l_u = graph.laplacian_extremes
    record: dict[str, Any] = {"name": graph.name, "agents": graph.n_agents}
    if graph.names:
        record["names"] = list(graph.names)
    if graph.reading:
        record |= {"read": graph.reading, "order": graph.order}
    record["edges"] = graph.n_arcs // 2
    if is_listed(graph):
        record["arcs"] = graph.edges.tolist()
    record |= {"degree_min": int(graph.degree.min()), "degree_max": int(graph.degree.max()), "diameter": low}
    if low < high:
        record["diameter_bounds"] = [low, high]
    record |= {"l_l": l_l, "l_u": l_u, "weights": weights.name, "gap": weights.spectral_gap}
    if graph.changes:
        record |= {
            "messages": weights.sent,
            "sends_max": weights.most,
            "exact": weights.exact,
            "period": weights.period,
        }
    elif graph.n_agents <= AVERAGED:
        record["effective_neighbors"] = float(weights.effective_neighbors[DECAYS.index(0.99)])
    return record


def card(graph: Graph, mixings: Iterable[str | MixingMatrix] = ()) -> str:
    """Return the description of a graph that `decentral show` prints. By default it compares the rules of `compared`."""
    mixings = mixings or compared(graph)
    if graph.changes:
        return "\n".join(_heading(graph, _time_varying_rows(next(iter(mixings)), graph)))
    low, high = graph.diameter_bounds
    l_l, l_u = graph.laplacian_extremes
    least, most, mean = graph.degree.min(), graph.degree.max(), graph.degree.mean()
    rows = {
        "agents": graph.n_agents,
        "edges": graph.n_arcs // 2,
        "degree": f"{most} everywhere" if least == most else f"{least} to {most}, mean {mean:.4g}",
        "diameter": low if low == high else f"{low} to {high}",
        "Laplacian": f"l_l = {l_l:.6g}, l_u = {l_u:.6g}" + (f", l_u / l_l = {l_u / l_l:.6g}" if l_l else ""),
    }
    lines = _heading(graph, rows)
    columns = "  {:<16}{:>12}{:>12}{:>12}   {}"
    lines += ["", columns.format("mixing matrix", "lambda_2", "lambda_min", "gap", "consensus error of x ← W x")]
    matrices = [mixing(graph, item) if isinstance(item, str) else item for item in mixings]
    if graph.own_weights:
        matrices.insert(0, mixing(graph, "given", matrix=graph.own_weights.dense()))
    for w in matrices:
        numbers = (f"{value:.6g}" for value in (w.lambda_2, w.lambda_min, w.spectral_gap))
        lines.append(columns.format(w.name, *numbers, w.in_words()))
    if graph.n_agents <= AVERAGED:
        columns = "  {:<16}" + "{:>12}" * len(DECAYS) + "   {}"
        lines += [
            "",
            "  effective neighbors: the number of agents over which noise is averaged, if it decays by a factor γ per round",
        ]
        lines.append(columns.format("", *(f"γ = {decay}" for decay in DECAYS), "").rstrip())
        for w in matrices:
            neighbors = w.effective_neighbors
            curve = "".join("▁▂▃▄▅▆▇█"[int(np.clip(8 * share, 0, 7))] for share in neighbors / graph.n_agents)
            lines.append(
                columns.format(w.name, *(f"{value:.4g}" for value in neighbors), f"{curve} of {graph.n_agents}")
            )
    if 1 < graph.n_agents <= DRAWN:
        lines += [
            "",
            "  weights w_ij, one line per agent i: from ░ (up to ¼) to █ (more than ¾); - marks a negative weight",
        ]
        lines += _drawn(matrices)
    return "\n".join(lines)


def _heading(graph: Graph, rows: dict[str, Any]) -> list[str]:
    """Return the first lines of the card: the name of the graph, the given rows, and those on its source."""
    return [graph.name, *(f"  {key:<11}{value}" for key, value in (rows | _source(graph)).items())]


def _source(graph: Graph) -> dict[str, str]:
    """Return the rows of the card that describe the graph's file and the names of its nodes."""
    rows = {"read as": graph.reading, "warning": graph.note}
    if graph.names:
        pairs = [f"{i} = {graph.names[i]}" for i in graph.ids[:NAMED]]
        lines = [", ".join(pairs[i : i + 6]) for i in range(0, len(pairs), 6)]
        if graph.n_agents > NAMED:
            lines.append(f"… ({graph.n_agents - NAMED} more; run.json lists all)")
        rows["names"] = f",\n{'':13}".join(lines)
    return {key: value for key, value in rows.items() if value}


def _drawn(matrices: list[MixingMatrix]) -> list[str]:
    """Return lines of text that draw the matrices side by side, below their names."""
    lines = [""] * (matrices[0].graph.n_agents + 1)
    for w in matrices:
        drawn = [
            w.name,
            *("".join("-" if v < 0 else " ░▒▓█"[math.ceil(4 * v)] for v in row) for row in np.round(w.dense(), 9)),
        ]
        width = max(map(len, drawn))
        lines = [f"{line}  {part:<{width}} " for line, part in zip(lines, drawn, strict=True)]
    return [line.rstrip() for line in lines]


def _time_varying_rows(weights: str | MixingMatrix, graph: Graph) -> dict[str, Any]:
    w = mixing(graph, weights) if isinstance(weights, str) else weights
    which = f"in {w.period} rounds that repeat" if w.period else "of which each round uses a random subset"
    return {
        "agents": graph.n_agents,
        "a round": f"{w.sent:.4g} messages, at most {w.most} from an agent",
        "edges": f"{graph.n_arcs // 2}, {which}",
        "gap": f"{w.spectral_gap:.6g}, of the mean of the rounds' mixing matrices",
    } | ({"consensus": f"the error of x ← W x vanishes in {w.exact} rounds"} if w.exact else {})
