"""The tables and the figure of README.md: python results/build.py network"""

from dataclasses import replace

from decentral.report import Run
from decentral.report.drawing.choice import Scales
from decentral.report.drawing.cost_plots import by_method_and_graph
from decentral.report.drawing.plots import convergence
from decentral.report.tables.comparison import compared
from results.build import band, by, by_method, markdown, runs, save

GRAPHS, SAGA = "network/network-graphs.toml", "network/network-saga.toml"
METRIC = "test_error_agents"


def compressor(run: Run) -> str:
    return str(run.settings["algorithm.compressor.name"])


def graph(run: Run) -> str:
    return str(run.settings["graph.topology"])


def error(seeds: list[Run]) -> str:
    text = band((100 * run.column(METRIC)[-1] for run in seeds), ".1f")
    if failed := sum(run.status == "diverged" or run.run_record.did_not_learn for run in seeds):
        text += f"; {failed} did not learn"
    return text


def by_graph(name: str) -> str:
    found = by(runs(GRAPHS), compressor)[name]
    rows = []
    for title, same in by_method(found).items():
        graphs = by(same, graph)
        sent = graphs["ring"][0].column("wire_bytes")[-1] / graphs["ring"][0].run_record.graph.agents
        rows.append([title, *map(error, graphs.values()), f"{sent / 1000:.0f}"])
    return markdown(["method", *by(found, graph), "kB per agent on the ring"], rows)


def quantized() -> str:
    return by_graph("quantize")


def top_k() -> str:
    return by_graph("top-k")


def saga() -> str:
    found = runs(SAGA)
    rows = [[title, *map(error, by(same, compressor).values())] for title, same in by_method(found).items()]
    return markdown(["method", *by(found, compressor)], rows)


def figures() -> None:
    comparison = compared(by(runs(GRAPHS), compressor)["top-k"], metrics=[METRIC])
    curves = [
        replace(row.group, method="", label=name, place={"algorithm.name": method})
        for method, rows in by_method_and_graph(comparison.rows).items()
        for name, row in rows.items()
    ]
    save(convergence(curves, "bytes_per_agent", METRIC, scales=Scales("log", "log")), "network/by-graph.png")
