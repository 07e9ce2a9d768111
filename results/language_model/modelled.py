"""Tune each method for equal modelled seconds, and run its best settings on other seeds. Write modelled.jsonl."""

# It takes 15 seconds on two cores while modelled.jsonl has all runs, and about 85 minutes without that file.
from __future__ import annotations

import math
import multiprocessing
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import decentral
from decentral.host import keep_freed_memory
from results.language_model import methods, search, setting, task
from results.language_model.methods import Method
from results.language_model.search import Entry, Journal, Settings

JOURNAL = Journal(Path(__file__).with_name("modelled.jsonl"))
WORKERS = 2
LONGER = (2, 4)
OTHER_BETA2 = 0.99
"""The search leaves `beta2` at its default, so every winner also runs with this value."""


def final_row(keys: dict[str, Any], metrics: list[str]) -> Entry:
    """Run a configuration, and return its last evaluation. The metrics of a run that diverges are infinite."""
    keep_freed_memory()
    record = {"every": keys["rounds"], "metrics": metrics, "final": "mean"}
    with tempfile.TemporaryDirectory() as out:
        outcome = decentral.run(keys | {"record": record, "out": out}, try_remedies=False)
    if outcome.status == "diverged":
        return outcome.row | dict.fromkeys(metrics, math.inf)
    if outcome.status != "finished":
        raise SystemExit(f"a run has ended with the status {outcome.status}")
    return outcome.row


def train(method: Method, settings: Settings, seed: int) -> Entry:
    links: dict[str, Any] = {"t_g": setting.GRADIENT_SECONDS / setting.BATCH, "bandwidth_unit": "mbit"}
    if method.free_network:
        links["agent_bandwidth"] = 1e9
    else:
        links |= {"agent_bandwidth": setting.MEGABITS, "latency": setting.LATENCY_MS / 1000}
    keys = method.configuration(settings) | {"task": task.make(seed), "time": links, "seed": seed}
    row = final_row(keys, ["test_loss"])
    rounding = max(0.01, 1 / keys["rounds"])
    seconds = row["modelled_seconds"]
    if math.isfinite(row["test_loss"]) and not math.isclose(seconds, method.budget, rel_tol=rounding):
        raise RuntimeError(f"{method.label} with {settings} takes {seconds} modelled seconds, not {method.budget}")
    return {"loss": round(row["test_loss"], 4), "seconds": round(seconds, 2)}


def loss_of(method: Method, settings: Settings, seed: int = setting.TUNING_SEED) -> float:
    entry = JOURNAL.once(lambda: train(method, settings, seed), method=method.label, seed=seed, settings=settings)
    return entry["loss"]


def tuned(method: Method) -> Settings:
    return search.search(lambda settings: loss_of(method, settings), method.start, method.axes)


def seed_losses(method: Method) -> list[float]:
    settings = tuned(method)
    return [loss_of(method, settings, seed) for seed in setting.SEEDS]


def losses_with_other_beta2(method: Method) -> list[float]:
    settings = tuned(method) | {"beta2": OTHER_BETA2}
    return [loss_of(method, settings, seed) for seed in setting.SEEDS]


def best_of(*candidates: Method) -> Method:
    """Return the method with the lowest validation loss."""
    return min(candidates, key=lambda method: loss_of(method, tuned(method)))


def references() -> list[Method]:
    """Return the best all-reduce with more time, and all-reduce on a free network."""
    best = best_of(methods.ALL_REDUCE, methods.DELAYED_ALL_REDUCE)
    axes = (search.PERIOD, search.BITS, search.FINE_STEP_SIZE)
    longer = []
    for factor in LONGER:
        label = f"{best.label}, {factor} times as long"
        longer.append(replace(best, label=label, budget=factor * best.budget, start=tuned(best), axes=axes))
    return [*longer, methods.FREE_ALL_REDUCE]


def workers() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn"))


if __name__ == "__main__":
    with workers() as pool:
        list(pool.map(tuned, methods.METHODS))
        all_methods = [*references(), *methods.METHODS]
        list(pool.map(seed_losses, all_methods))
        list(pool.map(losses_with_other_beta2, all_methods))
