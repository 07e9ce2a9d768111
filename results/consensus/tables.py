"""The tables of README.md: python results/build.py consensus"""

import numpy as np

from decentral.report import Run
from decentral.report.reading.runs import title_of
from results.build import by, cost, costs, markdown, median, runs

SIZES = (16, 64, 100, 1024)


def rounds_and_messages(same: list[Run]) -> str:
    rounds, graph = median(costs(same)), same[0].fact("graph")
    if rounds == np.inf:
        return f"more than {same[0].rounds:,}"
    per_round = graph.get("messages", 2 * graph["edges"]) / graph["agents"]
    return f"{cost(same)} / {rounds * per_round:,.0f}"


def averaging() -> str:
    graphs = by(runs("consensus/consensus-graphs.toml"), lambda run: run.settings["graph.topology"])
    rows = []
    for name in ("ring", "torus", "exponential", "matchings", "one-peer-exponential", "base-2", "base-3", "base-5"):
        sizes = by(graphs[name], lambda run: run.fact("graph", "agents"))
        rows.append([f"`{name}`", *(rounds_and_messages(sizes[n]) if n in sizes else "no such graph" for n in SIZES)])
    return markdown(["rounds / messages", *(f"N = {n:,}" for n in SIZES)], rows)


def compressed_or_changing() -> str:
    def key(run: Run) -> tuple[str, str, str]:
        bits = run.settings.get("algorithm.compressor.bits", 64)
        return run.label, f"`{run.settings['graph.topology']}`", str(bits)

    found = by(runs("consensus/compressed-or-changing.toml"), key)
    order = sorted(found, key=lambda row: median(costs(found[row], "bytes_per_agent")))
    rows = [
        [title_of(found[row]), *row[1:], cost(found[row]), cost(found[row], "bytes_per_agent", unit=1000)]
        for row in order
    ]
    return markdown(["method", "graph", "bits per entry", "rounds", "kB sent per agent"], rows, 2)
