"""The figure and the tables of README.md. They set stored measurements beside the times of today's clock."""

import csv
import tempfile
from dataclasses import dataclass
from functools import cache

from decentral.report.drawing.figures import PAGE, blank, styled
from decentral.report.drawing.legends import legend
from decentral.report.reading.modelled_time import Network, timed
from decentral.report.reading.runs import Run
from results.build import markdown, save
from results.clock import jitter, measure
from results.clock.steps import SCHEMES, step_seconds

TOLERANCE = 0.25
GPUS = (16, 32, 64, 128, 256)
GBITS = (10, 25, 100)
PARAMETERS = 100e6
GRADIENT_SECONDS = 0.1
SETTINGS = {"float32, blocking": (4, False), "float32, overlapped": (4, True), "8 bits, overlapped": (1, True)}
"""The bytes of a parameter, and whether a message travels beside the next gradient."""
COLORS = ("black", "#0072b2", "#009e73", "#d55e00")


@dataclass(frozen=True)
class Case:
    """The seconds per round of a method on a graph and a network."""

    network: str
    method: str
    graph: str
    measured: float
    modelled: float

    @property
    def error(self) -> float:
        return self.modelled / self.measured - 1


def measured_seconds() -> dict[tuple[str, str, str], float]:
    """The measured times by network, method and graph."""
    with measure.MEASURED.open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    return {(row["network"], row["method"], row["graph"]): float(row["seconds_per_round"]) for row in rows}


@cache
def stored_run(method: str, graph: str) -> Run:
    """Repeat a run in this process and without sleeping, which does not change its messages."""
    algorithm = {"name": method} | measure.METHODS.get(method, {})
    with tempfile.TemporaryDirectory() as out:
        return measure.train(algorithm, graph, out, before_gradient=lambda: None, every=1)


def modelled_seconds(run: Run, network: str, gradient_seconds: float) -> float:
    """The modelled seconds per round, over the rounds that measure.py times."""
    seconds = timed(run, t_g=gradient_seconds / measure.BATCH, network=Network.parse(network)).along("modelled")
    return float(seconds[measure.WARM_UP + measure.TIMED] - seconds[measure.WARM_UP]) / measure.TIMED


@cache
def cases() -> list[Case]:
    measured = measured_seconds()
    found = []
    for network in measure.NETWORKS:
        for method in measure.METHODS:
            for graph in measure.GRAPHS:
                modelled = modelled_seconds(stored_run(method, graph), network, measure.GRADIENT_SECONDS)
                found.append(Case(network, method, graph, measured[network, method, graph], modelled))
    return found


def milliseconds(seconds: float) -> str:
    return f"{1000 * seconds:,.0f}"


def rounds() -> str:
    rows = []
    for case in cases():
        times = [milliseconds(case.measured), milliseconds(case.modelled)]
        rows.append([f"`{case.network}`", f"`{case.method}`", case.graph, *times, f"{100 * case.error:+.0f} %"])
    return markdown(["network", "method", "graph", "measured, ms", "modelled, ms", "error"], rows, text_columns=3)


def agreement() -> str:
    close = [case for case in cases() if abs(case.error) <= TOLERANCE]
    return f"The modelled time is within {100 * TOLERANCE:.0f} % of the measured time in {len(close)} of {len(cases())} cases."


def means() -> str:
    measured = measured_seconds()
    run = stored_run("all-reduce", "complete")
    rows = []
    for network in measure.NETWORKS:
        times = [modelled_seconds(run, network, 0.0), measured[network, "gloo", ""], measured[network, "MPI", ""]]
        rows.append([f"`{network}`", *map(milliseconds, times)])
    return markdown(["network", "modelled, ms", "gloo, ms", "Open MPI, ms"], rows)


def on_cluster(scheme: str, gpus: int, gbits: int, setting: str, percent: int) -> float:
    width, overlaps = SETTINGS[setting]
    network = f"{gbits}Gbps,10us,per_node=4,inside=600Gbps,jitter={percent}%"
    return step_seconds(scheme, gpus, network, GRADIENT_SECONDS, width * PARAMETERS, overlaps)


def largest() -> str:
    rows = []
    for setting in SETTINGS:
        cells = []
        for scheme in SCHEMES:
            steady, varying = (milliseconds(on_cluster(scheme, 256, 25, setting, percent)) for percent in (0, 10))
            cells.append(f"{steady} ({varying})")
        rows.append([setting, *cells])
    return markdown(["ms (with jitter)", *SCHEMES], rows)


def published() -> str:
    def messages(scheme: str, gpus: int) -> float:
        return 1000 * step_seconds(scheme, gpus, "25Gbps,per_node=4", 0.0, 4 * 65e6, False)

    times = [
        ("all-reduce", 188.5, messages("all-reduce", 32)),
        ("one peer, taken as a one-peer ring", 110.8, messages("one-peer ring", 32)),
        ("by nodes, taken as a mean of two nodes in every second step", 67.9, messages("all-reduce", 8) / 2),
    ]
    rows = [[name, theirs, f"{ours:.1f}", f"{theirs - ours:.1f}"] for name, theirs, ours in times]
    return markdown(["ms", "published step", "modelled messages", "difference"], rows)


def sleeping() -> str:
    with jitter.MEASURED.open(encoding="utf-8", newline="") as file:
        measured = list(csv.DictReader(file))
    schemes = {"all-reduce": ("all-reduce", False), "lead": ("ring", False), "d-psgd": ("ring", True)}
    cells: dict[str, list[str]] = {method: [] for method in schemes}
    for row in measured:
        scheme, overlaps = schemes[row["method"]]
        network = f"0ms,jitter={row['percent']}%"
        modelled = step_seconds(scheme, jitter.AGENTS, network, jitter.GRADIENT_SECONDS, 1, overlaps)
        cells[row["method"]] += [milliseconds(float(row["seconds_per_round"])), milliseconds(modelled)]
    header = ["ms", "measured, no jitter", "modelled", "measured, 30 % jitter", "modelled"]
    return markdown(header, [[f"`{method}`", *times] for method, times in cells.items()])


def figures() -> None:
    with styled():
        figure = blank(PAGE, 5.6)
        panels = figure.subplots(len(SETTINGS), len(GBITS), sharex=True)
        for row, setting in zip(panels, SETTINGS, strict=True):
            row[0].set_ylabel(f"{setting}\nstep, ms")
            for panel, gbits in zip(row, GBITS, strict=True):
                for scheme, color in zip(SCHEMES, COLORS, strict=True):
                    for percent, dashes in (0, "-"), (10, ":"):
                        times = [1000 * on_cluster(scheme, gpus, gbits, setting, percent) for gpus in GPUS]
                        panel.plot(list(map(str, GPUS)), times, dashes, color=color, label=scheme)
                panel.set_ylim(95, max(panel.get_ylim()[1], 130))
        for top, bottom, gbits in zip(panels[0], panels[-1], GBITS, strict=True):
            top.set_title(f"{gbits} Gbit/s per node")
            bottom.set_xlabel("GPUs")
        title = "A gradient takes 100 ms. Dotted: with 10 % jitter. Each panel has its own scale."
        legend(figure, panels[0, 0].lines[::2], PAGE, title=title)
    save(figure, "clock/cluster.png")
