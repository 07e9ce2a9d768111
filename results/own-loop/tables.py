"""The tables and the figures of README.md, from the CSV files that the scripts of this folder write."""

import csv
from typing import NamedTuple

import numpy as np

from decentral.report.drawing.figures import COLORS, PALETTE, blank, styled
from results.build import RESULTS, markdown, save

MARGINS = (0.10, 0.05, 0.01)
"""The targets lie above the final loss of DDP by these fractions. The figure has the last."""
LABELS = {
    "DDP, fp16": "DDP, fp16 hook",
    "DDP, PowerSGD": "DDP, PowerSGD of rank 4",
    "DDP, 4 bits": "`compress`, 4 bits (ours)",
    "DDP, 2 bits": "`compress`, 2 bits (ours)",
    "join": "`join`, `pairs` (ours)",
    "join, patience=1.5": "`join`, `pairs`, `patience=1.5` (ours)",
    "join, primal-dual": "`join`, `primal-dual` (ours)",
    "join, delay=True": "`join`, `pairs`, `delay=True` (ours)",
    "join, parts=1": "`join`, LT-ADMM-CC on a ring, `parts=1` (ours)",
    "join, parts=8": "`join`, LT-ADMM-CC on a ring, `parts=8` (ours)",
}
LEARNING_RATE = 5e-4
"""That of finetune.py."""
FINE_TUNED = {
    "all-reduce": "all-reduce",
    "compress:4": "`compress`, 4 bits (ours)",
    "compress:2": "`compress`, 2 bits (ours)",
    "mean:6": '`join`, `exchange="mean"`, `parts=6`, `delay=2` (ours)',
    "mean": '`join`, `exchange="mean"` (ours)',
    "pairs": "`join`, `pairs` (ours)",
    "primal-dual": "`join`, `primal-dual` (ours)",
}


class Point(NamedTuple):
    step: int
    seconds: float
    loss: float


Curves = dict[str, list[Point]]


def read() -> tuple[Curves, list[float]]:
    """The curves, and the target losses."""
    curves: Curves = {}
    with (RESULTS / "own-loop/time-to-loss.csv").open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            point = Point(int(row["step"]), float(row["seconds"]), float(row["loss"]))
            curves.setdefault(row["variant"], []).append(point)
    return curves, [curves["DDP"][-1].loss * (1 + margin) for margin in MARGINS]


def seconds_to(curve: list[Point], loss: float) -> float | None:
    """When the curve first reaches a loss, interpolated linearly; None if it never does."""
    for before, after in zip([None, *curve], curve, strict=False):
        if after.loss <= loss:
            if before is None:
                return after.seconds
            return float(np.interp(loss, [after.loss, before.loss], [after.seconds, before.seconds]))
    return None


def time_to_loss() -> str:
    curves, targets = read()
    rows = []
    for variant, curve in curves.items():
        last, times = curve[-1], [seconds_to(curve, loss) for loss in targets]
        cells = ["not reached" if seconds is None else f"{seconds:.1f}" for seconds in times]
        rows.append([LABELS.get(variant, variant), f"{last.seconds / last.step:.3f}", f"{last.loss:.3f}", *cells])
    return markdown(["", "seconds per step", "final loss", *(f"seconds to {loss:.3f}" for loss in targets)], rows)


def read_stragglers() -> tuple[dict[str, Curves], float]:
    """The curves for each kind of trouble, and the target loss."""
    found: dict[str, Curves] = {}
    with (RESULTS / "own-loop/stragglers.csv").open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            point = Point(int(row["step"]), float(row["seconds"]), float(row["loss"]))
            found.setdefault(row["trouble"], {}).setdefault(row["variant"], []).append(point)
    return found, found["undisturbed"]["DDP"][-1].loss * (1 + MARGINS[1])


def stragglers() -> str:
    found, target = read_stragglers()
    rows = []
    for variant in found["undisturbed"]:
        cells = []
        for curves in found.values():
            seconds = seconds_to(curves[variant], target)
            cells.append(f"{'not reached' if seconds is None else f'{seconds:.1f} s'} ({curves[variant][-1].loss:.3f})")
        rows.append([LABELS.get(variant, variant), *cells])
    return markdown([f"time to {target:.3f} (final loss)", *found], rows)


def fine_tuning() -> str:
    """A row for each setting, with its error on each data set. Its costs hardly depend on the data."""
    settings: dict[str, dict[str, dict[str, str]]] = {}
    with (RESULTS / "own-loop/finetune.csv").open(encoding="utf-8", newline="") as file:
        for run in sorted(csv.DictReader(file), key=lambda run: (run["data"] != "fashion-mnist", float(run["error"]))):
            settings.setdefault(_setting(run), {})[run["data"]] = run
    rows = []
    for setting, runs in settings.items():
        fashion, cifar = runs.get("fashion-mnist", {}), runs.get("cifar-10", {})
        figures = [(fashion, "error", 1), (cifar, "error", 1), (fashion or cifar, "bits", 2), (fashion, "memory", 0)]
        cells = [f"{float(run[key]):,.{digits}f}" if run.get(key) else "–" for run, key, digits in figures]
        rows.append([setting, *cells])
    errors = ["error on Fashion-MNIST, %", "error on CIFAR-10, %"]
    return markdown(["", *errors, "bits per parameter and step", "memory of a rank, MB"], rows)


def _setting(run: dict[str, str]) -> str:
    name = FINE_TUNED[run["method"]]
    if run["batch_norm"] != "frozen":
        name += f", BatchNorm {run['batch_norm']}"
    if float(run["learning_rate"]) < LEARNING_RATE:
        name += ", half the learning rate"
    return name


def figures() -> None:
    time_to_loss_figure()
    stragglers_figure()


def stragglers_figure() -> None:
    found, target = read_stragglers()
    with styled():
        figure = blank(9.0, 3.2)
        panels = figure.subplots(1, len(found), sharex=True, sharey=True)
        for axes, (trouble, curves) in zip(panels, found.items(), strict=True):
            for (variant, curve), color, dashes in zip(curves.items(), COLORS, ("--", ":", "-"), strict=False):
                _, seconds, losses = zip(*curve, strict=True)
                reached = seconds_to(curve, target)
                name = variant.replace("join", "pairs")
                label = f"{name}: {'not reached' if reached is None else f'{reached:.0f} s'}"
                axes.plot(seconds, losses, dashes, color=color, label=label)
            axes.axhline(target, color="gray", linewidth=0.8, linestyle=":")
            axes.set(xlabel="training time (s)", title=trouble)
            axes.legend(title=f"time to a loss of {target:.3f}", loc="upper right")
        panels[0].set(ylabel="held-out loss (nats per character)", xlim=(0, None))
    save(figure, "own-loop/stragglers.png")


def time_to_loss_figure() -> None:
    curves, (*_, target) = read()
    with styled():
        figure = blank(6.4, 3.8)
        axes = figure.subplots()
        for (variant, curve), color, marker in zip(curves.items(), PALETTE, "os^DvP*X<>", strict=False):
            steps, seconds, losses = zip(*curve, strict=True)
            reached = seconds_to(curve, target)
            name = LABELS.get(variant, variant).replace("`", "")
            label = f"{name}: {'not reached' if reached is None else f'{reached:.0f} s'}"
            dashes = "--" if variant.startswith("DDP") else "-"
            axes.plot(seconds, losses, dashes, color=color, marker=marker, markersize=3, label=label)
        axes.axhline(target, color="gray", linewidth=0.8, linestyle=":")
        axes.set(
            xlabel=f"training time (s), {steps[-1]} steps each",
            ylabel="held-out loss (nats per character)",
            title="Character GPT, 1.25 M parameters, 4 hosts at 200 Mbit/s",
        )
        axes.set_xlim(left=0)
        axes.legend(title=f"time to a loss of {target:.3f}", loc="upper right")
    save(figure, "own-loop/time-to-loss.png")
