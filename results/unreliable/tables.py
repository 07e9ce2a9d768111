"""The tables of README.md: python results/build.py unreliable"""

from collections.abc import Callable

import numpy as np

from decentral.report import Run
from results.build import band, by, cost, costs, markdown, median, runs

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


DELAYS = {"delay 1": (1, 1), "delay 4": (4, 4), "delay 0 to 4": (0, 4)}


def disturbance_of(run: Run) -> str:
    delay, noise, loss = (run.settings.get(f"network.{key}") for key in ("delay", "noise", "loss"))
    if delay:
        return f"delay {delay}" if isinstance(delay, int) else f"delay {delay[0]} to {delay[1]}"
    if noise:
        return f"noise {noise:g}"
    return f"loss {loss:g}" if loss else "undisturbed"


def disturbed() -> dict[str, dict[str, list[Run]]]:
    """The runs of each method on each network."""
    methods = by(runs("unreliable/late-and-noisy.toml"), lambda run: run.fact("label"))
    return {method: by(found, disturbance_of) for method, found in methods.items()}


def disturbed_errors() -> str:
    methods = disturbed()
    rows = []
    for method, networks in methods.items():
        last_errors = ([run.trace["grad_norm_sq_worst"][-1] for run in same] for same in networks.values())
        rows.append([method, *(f"{median(errors):.0e}" for errors in last_errors)])
    return markdown(["last error", *methods["LEAD"]], rows)


def rounds_with_waiting(rounds: int, least: int, most: int, seed: int) -> int:
    """The time of so many rounds on the ring, if each agent waits for the messages of both neighbors."""
    random = np.random.default_rng(seed)
    done = np.zeros(10, int)
    for _ in range(rounds):
        arrivals = [np.roll(done, side) + random.integers(least, most + 1, len(done)) for side in (1, -1)]
        done = np.maximum.reduce([done, *arrivals]) + 1
    return int(done.max())


def disturbed_rounds() -> str:
    methods = disturbed()
    rows = []
    for method, networks in methods.items():
        rows.append([method, *(cost(networks[name]) for name in ("undisturbed", *DELAYS, "loss 0.3"))])
        plain = list(enumerate(map(int, costs(networks["undisturbed"]))))
        waits = [[rounds_with_waiting(rounds, *delay, seed) for seed, rounds in plain] for delay in DELAYS.values()]
        rows.append(["&emsp;*waiting*", "", *(band(times, ",.0f") for times in waits), ""])
    return markdown(["rounds", "undisturbed", *DELAYS, "loss 0.3"], rows)
