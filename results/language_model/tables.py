"""The tables and the figure, from the journals."""

from collections.abc import Callable, Sequence

import numpy as np
from matplotlib.figure import Figure

from results.build import band, markdown, median, median_curve, save
from results.language_model import equal_steps, fine_tuning, limits, measured, methods, modelled, setting
from results.language_model.methods import Method
from results.language_model.search import Entry, Settings

COLORS = ("#0072b2", "#56b4e9", "#332288", "#cc79a7", "#009e73", "#d55e00")
MARKERS = "oPXDs^"


def against(values: Sequence[float], ours: Sequence[float]) -> str:
    """Compare two medians. A difference within the wider range of the seeds is a tie."""
    if values == ours:
        return ""
    difference = median(values) - median(ours)
    if abs(difference) <= max(max(values) - min(values), max(ours) - min(ours)):
        return "tie"
    if difference < 0:
        return "better"
    return "worse"


def equal_seconds() -> str:
    runs = {method.label: (method, modelled.tuned(method)) for method in modelled.METHODS}
    runs[modelled.UNTUNED] = methods.COMMON, modelled.untuned()
    runs[modelled.HALVED] = methods.COMMON, modelled.halved()
    return modelled_table(runs, modelled.loss_of)


def calls_of_join() -> str:
    losses = equal_steps.losses()
    rows = [[label, band(values, ".2f"), against(values, losses["DDP"])] for label, values in losses.items()]
    return markdown(["DDP, or the arguments of `join`", "test loss", "against the first row"], rows)


def short_fine_tuning() -> str:
    runs = {method.label: (method, fine_tuning.tuned(method)) for method in fine_tuning.METHODS}
    return modelled_table(runs, fine_tuning.loss_of)


def modelled_table(runs: dict[str, tuple[Method, Settings]], loss_of: Callable[[Method, Settings, int], float]) -> str:
    losses = {label: [loss_of(*run, seed) for seed in setting.SEEDS] for label, run in runs.items()}
    rows = []
    for label, (method, settings) in runs.items():
        verdict = against(losses[label], losses[methods.COMMON.label])
        counts = {key: count for key, count in method.counts(settings).items() if count > 1}
        shown = listed(settings | counts | {"delay": method.delay(settings)})
        rows.append([label, shown, band(losses[label], ".2f"), verdict, method.rounds(settings)])
    return markdown(["method", "settings", "test loss", "against the first row", "steps"], rows, text_columns=2)


def ddp_settings() -> str:
    rows = []
    for rival in measured.RIVALS:
        loop = rival.loop(rival.tuned(measured.stored_loss))
        rows.append([rival.label, listed(loop.settings | {"batches": loop.batches})])
    return markdown(["method", "settings"], rows, text_columns=2)


def listed(settings: Settings) -> str:
    return ", ".join(f"{key}={value:g}" for key, value in settings.items() if key != "period")


def final_losses(entries: list[Entry]) -> list[float]:
    return [entry["curve"][-1][1] for entry in entries]


def steps_of(entry: Entry) -> int:
    if "loop" in entry:
        return entry["loop"]["steps"]
    return entry["keys"]["rounds"]


def measured_jobs() -> str:
    jobs = measured.equal_jobs()
    ours = final_losses(jobs[methods.COMMON.label])
    rows = []
    for label, entries in jobs.items():
        losses = final_losses(entries)
        whole = band([entry["seconds"] for entry in entries], ".0f")
        outside = median(measured.seconds_outside_steps(entry) for entry in entries)
        rows.append([label, band(losses, ".2f"), against(losses, ours), steps_of(entries[0]), whole, f"{outside:.0f}"])
    header = ["method", "test loss", "against the first row", "steps", "whole job, s", "outside the steps, s"]
    return markdown(header, rows)


def other_cases() -> str:
    rows = []
    for method in limits.METHODS:
        row = [method.label]
        for case in limits.CASES:
            errors = case.errors(method)
            verdict = against(errors, case.errors(methods.COMMON))
            row.append(f"{band([100 * error for error in errors], '.1f')} {verdict}".strip())
        rows.append(row)
    return markdown(["test error, %", *(case.label for case in limits.CASES)], rows)


def figures() -> None:
    figure = Figure(figsize=(8.5, 3), layout="constrained")
    axes = figure.subplots()
    jobs = measured.equal_jobs()
    styles = dict(zip(jobs, zip(COLORS, MARKERS, strict=True), strict=True))
    for label in sorted(jobs, key=lambda label: median(final_losses(jobs[label]))):
        entries = jobs[label]
        color, marker = styles[label]
        curves = np.array([entry["curve"] for entry in entries])
        seconds = median_curve(curves[:, :, 0])
        losses = curves[:, :, 1]
        final = median(final_losses(entries))
        legend = f"{label}: {final:.2f}"
        axes.plot(seconds, median_curve(losses), color=color, marker=marker, markersize=4, label=legend)
        axes.fill_between(seconds, losses.min(axis=0), losses.max(axis=0), color=color, alpha=0.15, linewidth=0)
    axes.set(xlabel="measured seconds, with evaluations and checkpoints", ylabel="test loss", xlim=0, ylim=(3, 5.2))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(reverse=True, frameon=False, loc="center left", bbox_to_anchor=(1, 0.4))
    hosts = f"{setting.SITES} emulated hosts at {setting.MEGABITS} Mbit/s, {setting.LATENCY_MS} ms apart"
    figure.suptitle(f"A GPT-2 of {setting.PARAMETERS:,} parameters on {hosts}")
    save(figure, "language_model/loss.png")
