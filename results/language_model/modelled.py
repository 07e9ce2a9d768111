"""Tune each method for equal modelled seconds, and run its best settings on other seeds. Write modelled.jsonl."""

# It takes 15 seconds on two cores while modelled.jsonl has all runs, and about 45 minutes without that file.
from __future__ import annotations

import math
import multiprocessing
import tempfile
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import decentral
from decentral.host import keep_freed_memory
from results.language_model import methods, search, setting, task
from results.language_model.methods import Method
from results.language_model.search import Entry, Journal, Settings

JOURNAL = Journal(Path(__file__).with_name("modelled.jsonl"))
WORKERS = 2
METHODS = (methods.OURS_PARTS, methods.DILOCO_PARTS, methods.ALL_REDUCE)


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
    links |= {"agent_bandwidth": setting.MEGABITS, "latency": setting.LATENCY_MS / 1000}
    if "slow_share" in settings:
        links["speed"] = [1 / setting.SLOWDOWN] + [1] * (setting.SITES - 1)
    keys = method.configuration(settings) | {"task": task.make(seed), "time": links, "seed": seed}
    row = final_row(keys, ["test_loss"])
    budget = setting.BUDGET_SECONDS
    rounding = max(0.01, 1 / keys["rounds"])
    seconds = row["modelled_seconds"]
    if math.isfinite(row["test_loss"]) and not math.isclose(seconds, budget, rel_tol=rounding):
        raise RuntimeError(f"{method.label} with {settings} takes {seconds} modelled seconds, not {budget}")
    return {"loss": round(row["test_loss"], 4), "seconds": round(seconds, 2)}


def loss_of(method: Method, settings: Settings, seed: int = setting.TUNING_SEED) -> float:
    entry = JOURNAL.once(lambda: train(method, settings, seed), method=method.label, seed=seed, settings=settings)
    return entry["loss"]


def tuned(method: Method) -> Settings:
    start = search.start_of("transformer", method.label)
    return search.search(partial(loss_of, method), start, method.axes)


def tuned_for_slow_site(method: Method) -> Settings:
    start = tuned(method) | {"slow_share": 1 / setting.SLOWDOWN}
    return search.search(partial(loss_of, method), start, (search.SLOW_SHARE, search.STEP_SIZE))


def seed_losses(method: Method) -> list[float]:
    return [loss_of(method, tuned(method), seed) for seed in setting.SEEDS]


def slow_site_losses(method: Method) -> list[float]:
    return [loss_of(method, tuned_for_slow_site(method), seed) for seed in setting.SEEDS]


def workers() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn"))


if __name__ == "__main__":
    with workers() as pool:
        list(pool.map(seed_losses, METHODS))
        list(pool.map(slow_site_losses, METHODS))
