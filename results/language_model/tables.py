"""The tables and the figure, from the three journals."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from matplotlib.figure import Figure

from results.build import band, markdown, median, median_curve, save
from results.language_model import job, limits, measured, methods, modelled, setting, task
from results.language_model.search import Entry, Journal, Settings

COLORS = ("#0072b2", "#009e73", "#d55e00", "#777777")
MARKERS = "os^v"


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
    ours = modelled.seed_losses(methods.OURS_PARTS)
    our_other = modelled.losses_with_other_beta2(methods.OURS_PARTS)
    ranked = sorted(methods.METHODS, key=lambda method: median(modelled.seed_losses(method)))
    rows = []
    for method in [*ranked, *modelled.references()]:
        losses = modelled.seed_losses(method)
        other = modelled.losses_with_other_beta2(method)
        row = [method.label, f"{method.budget:.0f}", band(losses, ".2f"), against(losses, ours)]
        row += [band(other, ".2f"), against(other, our_other)]
        rows.append(row)
    header = ["method", "modelled seconds", "test loss", "against the first row"]
    header += [f"with beta2 = {modelled.OTHER_BETA2}", "against the first row"]
    return markdown(header, rows)


def tuned_settings() -> str:
    rows = []
    for method in [*methods.METHODS, *modelled.references()]:
        best = modelled.tuned(method)
        counts = {key: count for key, count in method.counts(best).items() if count > 1}
        rows.append(settings_row(method.label, best | counts, modelled.JOURNAL))
    for rival in measured.RIVALS:
        loop = rival.tuned(measured.stored_loss)
        rows.append(settings_row(rival.label, loop.settings | {"batches": loop.batches}, measured.JOURNAL))
    return markdown(["method", "settings", "trials"], rows, text_columns=2)


def settings_row(label: str, settings: Settings, journal: Journal) -> list[str]:
    shown = [f"{key}={value:g}" for key, value in settings.items() if key != "period"]
    trials = journal.entries(method=label, seed=setting.TUNING_SEED)
    return [label, ", ".join(shown), str(len(trials))]


def jobs_by_method() -> dict[str, list[Entry]]:
    jobs = {}
    for method in (measured.our_best(), measured.best_diloco()):
        jobs[method.label] = measured.timed_runs(method)
    for rival in measured.RIVALS:
        jobs[rival.label] = rival.timed()
    return jobs


def final_losses(entries: list[Entry]) -> list[float]:
    return [entry["curve"][-1][1] for entry in entries]


def all_reduce_seconds(bits: float) -> float:
    sent = 2 * (setting.SITES - 1) / setting.SITES * bits
    return sent / (setting.MEGABITS * 1e6) + 2 * setting.LATENCY_MS / 1000


def bits_by_all_reduce(loop: job.Loop) -> list[float]:
    """Return the size of each all-reduce of a step."""
    if loop.hook == job.DDP:
        return [loop.settings["bits"] * setting.PARAMETERS]
    in_vectors = rows = columns = 0
    for parameter in task.make(setting.TUNING_SEED).model.parameters():
        if parameter.ndim == 1:
            in_vectors += len(parameter)
        else:
            rows += parameter.shape[0]
            columns += parameter.shape[1]
    if loop.hook == job.POWER_SGD:
        rank = loop.settings["rank"]
        return [32 * in_vectors, 32 * rank * rows, 32 * rank * columns]
    quantized = (loop.settings["bits"] + methods.SCALE_BITS) * (setting.PARAMETERS - in_vectors)
    return [32 * (in_vectors + rows + columns), quantized]


def modelled_loop_seconds(loop: job.Loop) -> float:
    exchange = sum(map(all_reduce_seconds, bits_by_all_reduce(loop)))
    seconds = loop.steps * (loop.batches * setting.GRADIENT_SECONDS + exchange)
    if loop.hook == job.POWER_SGD:
        seconds += job.FIRST_STEPS * (all_reduce_seconds(32 * setting.PARAMETERS) - exchange)
    return seconds


def modelled_seconds(entry: Entry) -> float:
    """Return the time of a job's steps, if only gradients, bytes and latency counted."""
    if "loop" in entry:
        return modelled_loop_seconds(job.Loop(**entry["loop"]))
    return modelled.JOURNAL.entries(method=entry["method"], seed=entry["seed"])[0]["seconds"]


def measured_jobs() -> str:
    jobs = jobs_by_method()
    ours = final_losses(jobs[measured.our_best().label])
    rows = []
    for label, entries in jobs.items():
        losses = final_losses(entries)
        whole = band([entry["seconds"] for entry in entries], ".0f")
        steps = band([entry["training_seconds"] for entry in entries], ".0f")
        predicted = f"{modelled_seconds(entries[0]):.0f}"
        rows.append([label, band(losses, ".2f"), against(losses, ours), whole, steps, predicted])
    header = ["method", "test loss", "against the first row", "whole job, s", "steps, s", "steps, modelled s"]
    return markdown(header, rows)


def other_cases() -> str:
    rows = []
    for method in limits.METHODS:
        row = [method.label]
        for case in limits.CASES:
            errors = case.errors(method)
            verdict = against(errors, case.errors(methods.OURS_PARTS))
            row.append(f"{band([100 * error for error in errors], '.1f')} {verdict}".strip())
        rows.append(row)
    return markdown(["test error, %", *(case.label for case in limits.CASES)], rows)


def figures() -> None:
    figure = Figure(figsize=(8.5, 2.5), layout="constrained")
    axes = figure.subplots()
    jobs = jobs_by_method()
    del jobs[measured.best_diloco().label]  # Our implementation sends twice the bytes that the method needs.
    for (label, entries), color, marker in zip(jobs.items(), COLORS, MARKERS, strict=True):
        curves = np.array([entry["curve"] for entry in entries])
        seconds = median_curve(curves[:, :, 0])
        losses = curves[:, :, 1]
        final = median(final_losses(entries))
        end = median(entry["seconds"] for entry in entries)
        axes.plot([seconds[-1], end], [final, final], color=color, linestyle=":")
        legend = f"{label}: {final:.2f}"
        axes.plot(seconds, median_curve(losses), color=color, marker=marker, markersize=4, label=legend)
        axes.fill_between(seconds, losses.min(axis=0), losses.max(axis=0), color=color, alpha=0.15, linewidth=0)
    axes.set(xlabel="measured seconds, with evaluations and checkpoints", ylabel="test loss", xlim=0, ylim=(3, 5.2))
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(reverse=True, frameon=False, loc="center left", bbox_to_anchor=(1, 0.4))
    hosts = f"{setting.SITES} emulated hosts at {setting.MEGABITS} Mbit/s"
    figure.suptitle(f"A GPT-2 of {setting.PARAMETERS:,} parameters on {hosts}")
    save(figure, "language_model/loss.png")
