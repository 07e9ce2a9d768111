"""The tables and the figure of README.md: python results/build.py federated"""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from decentral.compressors.base import bits_for
from decentral.neighborhood.traffic import HEADER
from decentral.report.drawing.figures import COLORS, PAGE, blank, styled
from decentral.report.drawing.legends import legend
from decentral.report.reading.runs import Run
from results.build import band, by, cost, costs, markdown, median, median_curve, runs, save

Seeds = list[Run]


def key(run: Run, name: str) -> Any:
    """A key of the run's method."""
    return run.fact("parameters", *name.split("."))


def groups(study: str, *names: str) -> dict[tuple[Any, ...], list[Run]]:
    return by(runs(f"federated/{study}.toml"), lambda run: tuple(key(run, name) for name in names))


def tuned(found: Iterable[Run], score: Callable[[Run], float]) -> Seeds:
    """The seeds of the step size with the smallest median score."""
    by_step = by(found, lambda run: key(run, "step_size"))
    return min(by_step.values(), key=lambda seeds: median([score(run) for run in seeds]))


def last(metric: str) -> Callable[[Run], float]:
    """The final error of a run; 1 if it diverged."""
    return lambda run: 1.0 if run.status == "diverged" else float(run.column(metric)[-1])


def percent(values: Iterable[float]) -> str:
    return band((round(100 * value, 4) for value in values), ".1f")


def step(seeds: Seeds) -> str:
    return f"{key(seeds[0], 'step_size'):g}"


def until(seeds: Seeds, target: dict[str, float], name: str, spec: str = ",.0f", unit: float = 1) -> str:
    """`cost` up to a target that the runs did not have."""
    aimed = [Run(run.folder, run.config, run.record | {"target": target}, run.trace) for run in seeds]
    return cost(aimed, name, spec, unit)


def sent_share(run: Run) -> float:
    """The share of a federated run's bytes that the clients sent, for a run without a target."""
    return float(1 - run.fact("down_bytes") / run.column("wire_bytes")[-1])


def gossip() -> str:
    rows = []
    for found in groups("mnist", "name", "form").values():
        seeds = tuned(found, lambda run: costs([run])[0])
        peers = "all (global mean)" if seeds[0].fact("down_bytes") else "4 neighbors"
        rows.append([seeds[0].title, peers, step(seeds), cost(seeds), cost(seeds, "bytes_per_agent", ".1f", 1e6)])
    return markdown(["", "communicates with", "learning rate", "rounds", "MB per agent"], rows, 2)


def fedcomloc() -> str:
    error = last("test_error")
    every = groups("fedcomloc", "name", "compressor.fraction")
    found = {way: tuned(same, error) for way, same in every.items()}
    rows = []
    for fraction in (1.0, 0.3, 0.1):
        both = found["fedcomloc", fraction], found["fedavg", fraction]
        run = both[1][0]
        sent = run.column("wire_bytes")[-1] * sent_share(run) / run.rounds / key(run, "clients")
        same_rate = [run for run in every["fedavg", fraction] if step([run]) == step(both[0])]
        cells = [cell for seeds in both for cell in (percent(map(error, seeds)), step(seeds))]
        rows.append([f"{100 * fraction:g} %", f"{sent / 1e3:.0f}", *cells, percent(map(error, same_rate))])
    titles = [
        cell for name in ("fedcomloc", "fedavg") for cell in (f"{found[name, 1.0][0].title}: error, %", "learning rate")
    ]
    return markdown(["entries sent", "kB sent per client and round", *titles, "FedAvg at FedComLoc's rate"], rows, 0)


P3_ERROR, P3_TARGET = "test_error_agents", 0.1


def layers_kept() -> dict[tuple[Any, ...], Seeds]:
    """The learning rate is chosen by the mean error of the whole run, because both early and final errors are compared."""

    def error(run: Run) -> float:
        return 1.0 if run.status == "diverged" else float(run.column(P3_ERROR).mean())

    return {way: tuned(found, error) for way, found in groups("fedp3", "owned", "keep").items()}


def fedp3() -> str:
    rows, target = [], {P3_ERROR: P3_TARGET}
    for (owned, keep), seeds in layers_kept().items():
        total, share = seeds[0].along("bytes_per_agent")[-1] / seeds[0].rounds / 1e3, sent_share(seeds[0])
        rows.append([
            "4 (FedAvg)" if owned == 4 else owned, "" if owned == 4 else f"{100 * keep:g} %", step(seeds),
            f"{total * share:.0f}", f"{total * (1 - share):.0f}", percent(map(last(P3_ERROR), seeds)),
            until(seeds, target, "bytes_per_agent", ".1f", 1e6 / share), until(seeds, target, "bytes_per_agent", ".1f", 1e6),
        ])  # fmt: skip
    header = [
        "layers sent",
        "weights kept in the others",
        "learning rate",
        "kB per round: up",
        "down",
        "final error, %",
    ]
    return markdown([*header, f"MB to {100 * P3_TARGET:g} % error: up", "up and down"], rows)


def scafflix() -> str:
    def rounds(run: Run) -> float:
        loss = run.column("loss_agents")
        return float(run.column("round")[np.argmax(loss - loss.min() <= 1e-6)])

    found = groups("scafflix", "probability", "common_part")
    parts = list(dict.fromkeys(part for _, part in found))
    ways = {"one local step": 1.0, "1/p = √κ, about 7 local steps": 0.15}
    rows = [[name, *(band(map(rounds, found[p, part]), ".0f") for part in parts)] for name, p in ways.items()]
    return markdown(["α", *(f"{part:g}" for part in parts)], rows)


def cohorts() -> str:
    def way(run: Run) -> tuple[Any, ...]:
        return run.settings["data.name"], run.label, key(run, "local_steps") or 1, key(run, "cohort_rounds") or 1

    rows = []
    for (data, _, steps, rounds), found in by(runs("federated/cohorts.toml"), way).items():
        seeds = tuned(found, lambda run: costs([run])[0])
        cells = [cost(seeds), cost(seeds, "modelled", ".1f"), cost(seeds, "gradients", ".0f", 1e3)]
        rows.append([data, seeds[0].title, rounds, steps, "" if cells[0] == "–" else step(seeds), *cells])
    header = [
        "data",
        "",
        "K",
        "local steps",
        "step size",
        "rounds, TK",
        "cost with a hub",
        "gradients per agent, thousands",
    ]
    return markdown(header, sorted(rows, key=lambda row: row[0] != "mushrooms"), 2)


def kta() -> str:
    error, target = last("test_error_agents"), {"test_error_agents": 0.2}
    rows = []
    for (_, distill_steps, likeness), found in groups("predictions", "name", "distill_steps", "likeness").items():
        seeds = tuned(found, error)
        title = (
            "local training" if distill_steps == 0 else seeds[0].title + ", uniform weights (FedMD)" * (likeness == 0)
        )
        rows.append([
            title, step(seeds), until(seeds, target, "rounds"), until(seeds, target, "bytes_per_agent", ".1f", 1e6),
            percent(map(error, seeds)), percent(map(last("test_error_worst"), seeds)),
        ])  # fmt: skip
    return markdown(
        ["", "learning rate", "rounds to 20 % error", "MB per agent", "final error, %", "worst agent, %"], rows
    )


def ef_bv() -> str:
    entries = {"rand-k": "random", "comp-k": "random among the largest half", "top-k": "the largest", "identity": "all"}
    rows = []
    for (_, compressor), found in groups("bits", "name", "compressor.name").items():
        seeds = tuned(found, lambda run: costs([run])[0])
        both_ways = seeds[0].along("bytes_per_agent")[-1] / seeds[0].rounds
        message = both_ways - HEADER - 8 * seeds[0].fact("problem", "d")
        rows.append(
            [seeds[0].title, entries[compressor], step(seeds), cost(seeds), cost(seeds, "rounds", ".1f", 1e3 / message)]
        )
    return markdown(["", "entries", "step size", "rounds", "kB sent per agent"], rows, 2)


def threshold() -> str:
    def entries(run: Run) -> float:
        """Per message. The ideal bits count each value, its place, and the mean, in double precision."""
        d = run.fact("problem", "d")
        bits = run.column("ideal_bits")[-1] / run.rounds / run.fact("graph", "agents")
        return float((bits - 64 * d) / (64 + bits_for(d)))

    def way(run: Run) -> tuple[Any, ...]:
        return run.fact("data", "split"), key(run, "compressor.k"), key(run, "compressor.threshold")

    rows = [
        [
            "sorted by label" if "sorted" in split else "shuffled", f"top-{k}" if k else f"threshold {level:g}",
            band(map(entries, seeds), ".2f"), band(map(last("total_error"), seeds)), band(map(last("gap"), seeds), ".1e"),
        ]
        for (split, k, level), seeds in by(runs("federated/threshold.toml"), way).items()
    ]  # fmt: skip
    return markdown(["data", "compressor", "entries per round", "total error", "final F(x̄) − F*"], rows, 2)


def energy() -> str:
    def way(run: Run) -> tuple[Any, ...]:
        return "first" if key(run, "compressor.costs")[0] > 1 else "last", key(run, "compressor.fraction")

    rows = []
    for (layer, fraction), found in by(runs("federated/energy.toml"), way).items():
        orders = by(found, lambda run: key(run, "compressor.exponent"))
        rows.append([layer, f"{100 * fraction:g} %", *(percent(map(last("test_error"), orders[n])) for n in range(3))])
    header = ["expensive layer", "budget", "top-k", "CWMP (reconstructed), abs(v)/c", "CWMP (reconstructed), v²/c"]
    return markdown(header, rows)


def step_ahead() -> str:
    def window(first: int, end: int) -> Callable[[Run], float]:
        return lambda run: float(run.column("test_error")[np.isin(run.column("round"), range(first, end + 1))].mean())

    early, late, names = window(20, 40), window(100, 120), {0: "0 (EF)", 0.85: "0.85 (SA-PEF)", 1: "1 (SAEF)"}
    rows = []
    for (ahead,), found in groups("step-ahead", "step_ahead").items():
        seeds = tuned(found, lambda run: 1.0 if run.status == "diverged" else late(run))
        rows.append([names[ahead], step(seeds), percent(map(early, seeds)), percent(map(late, seeds))])
    return markdown(["step ahead", "learning rate", "error in rounds 20 to 40, %", "in rounds 100 to 120, %"], rows)


def figures() -> None:
    with styled():
        figure = blank(PAGE, 3.0)
        up, both = figure.subplots(1, 2, sharey=True)
        for (owned, keep), seeds in layers_kept().items():
            accuracy = 100 * (1 - np.array([run.column(P3_ERROR) for run in seeds]))
            label = "4 layers (FedAvg)" if owned == 4 else f"{owned} layer{'s' * (owned > 1)}, {100 * keep:g} % kept"
            for panel, share in ((up, sent_share(seeds[0])), (both, 1)):
                megabytes, color = seeds[0].along("bytes_per_agent") * share / 1e6, COLORS[4 - owned]
                panel.plot(megabytes, median_curve(accuracy), "-" if keep > 0.5 else "--", color=color, label=label)
                panel.fill_between(megabytes, accuracy.min(axis=0), accuracy.max(axis=0), color=color, alpha=0.15, lw=0)
        up.set(xlabel="MB sent per client", ylabel="test accuracy, %", ylim=(60, 100))
        both.set(xlabel="MB sent and received per client")
        legend(figure, up.lines, PAGE)
    save(figure, "federated/fedp3.png")
