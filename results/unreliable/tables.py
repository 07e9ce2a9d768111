"""The tables of README.md: python results/build.py unreliable"""

from collections.abc import Callable

from decentral.report import Run
from results.build import band, by, cost, markdown, runs

NETWORKS = {(0, 0, 0): "reliable", (0.5, 0, 0): "loss 0.5", (0.5, 5, 0): "loss 0.5, burst 5", (0, 0, 0.5): "sleep 0.5"}
LOSSY = {(0, 0): "reliable", (0.2, 0): "loss 0.2", (0.5, 0): "loss 0.5", (0.2, 5): "loss 0.2, burst 5"}


def network_of(run: Run) -> str:
    loss, burst, sleep = (run.settings.get(f"network.{key}", 0) for key in ("loss", "burst", "sleep"))
    return NETWORKS[loss, burst, sleep]


def table(title: str, cell: Callable[[list[Run]], str]) -> str:
    rows = []
    for name, found in by(runs("unreliable/lossy-ring.toml"), lambda run: run.fact("algorithm")).items():
        networks = by(found, network_of)
        rows.append([f"`{name}`", *(cell(networks[network]) for network in NETWORKS.values())])
    return markdown([title, *NETWORKS.values()], rows)


def method_of(run: Run) -> str:
    form = run.settings.get("algorithm.form")
    return run.fact("label") + (f", form {form}" if form else "")


def losses_of(run: Run) -> str:
    return LOSSY[run.settings.get("network.loss", 0), run.settings.get("network.burst", 0)]


def published_table(title: str, name: str, unit: float = 1) -> str:
    rows = []
    for treatment in ("repeated", "ignored"):
        for method, found in by(runs(f"unreliable/losses-{treatment}.toml"), method_of).items():
            networks = by(found, losses_of)
            rows.append([method, treatment, *(cost(networks[one], name, unit=unit) for one in LOSSY.values())])
    return markdown([title, "lost messages", *LOSSY.values()], rows, text_columns=2)


def published_rounds() -> str:
    return published_table("rounds", "rounds")


def published_kilobytes() -> str:
    return published_table("kB sent per agent", "bytes_per_agent", 1000)


def published_time() -> str:
    return published_table("modelled time", "modelled")


def errors() -> str:
    return table("last error", lambda same: band((run.trace["grad_norm_sq_worst"][-1] for run in same), ".0e", "inf"))


def rounds() -> str:
    return table("rounds", cost)


def kilobytes() -> str:
    return table("kB sent per agent", lambda same: cost(same, "bytes_per_agent", unit=1000))


def gradients() -> str:
    return table("1,000 gradients per agent", lambda same: cost(same, "gradients", unit=1000))
