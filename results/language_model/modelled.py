"""Tune each method for equal modelled seconds, and run its best settings on other seeds. Write modelled.jsonl."""

# It takes 15 seconds on two cores while modelled.jsonl has all runs, and about an hour without that file.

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
METHODS = (methods.COMMON, methods.RING, methods.DILOCO, methods.ALL_REDUCE)
UNTUNED = f"{methods.COMMON.label}, not tuned"
HALVED = f"{methods.COMMON.label}, half the step size"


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


def train(problem: decentral.torch.Task, method: Method, settings: Settings, seed: int, batch: int) -> Entry:
    """Train for the method's budget. The bandwidth grows with the model, so that an exchange always takes equally long."""
    trained = sum(parameter.numel() for parameter in problem.model.parameters() if parameter.requires_grad)
    links = {
        "t_g": setting.GRADIENT_SECONDS / batch,
        "agent_bandwidth": setting.MEGABITS * trained / setting.PARAMETERS,
        "bandwidth_unit": "mbit",
        "latency": method.latency_ms / 1000,
    }
    keys = method.configuration(settings, batch) | {"task": problem, "time": links, "seed": seed}
    row = final_row(keys, ["test_loss"])
    budget = method.budget_seconds
    rounding = max(0.01, 1 / keys["rounds"])
    seconds = row["modelled_seconds"]
    if math.isfinite(row["test_loss"]) and not math.isclose(seconds, budget, rel_tol=rounding):
        raise RuntimeError(f"{method.label} with {settings} takes {seconds} modelled seconds, not {budget}")
    return {"loss": round(row["test_loss"], 4), "seconds": round(seconds, 2)}


def loss_of(method: Method, settings: Settings, seed: int = setting.TUNING_SEED) -> float:
    def run() -> Entry:
        return train(task.make(seed), method, settings, seed, setting.BATCH)

    return JOURNAL.once(run, method=method.label, seed=seed, settings=settings)["loss"]


def tuned(method: Method) -> Settings:
    axes = (method.delays, *search.ADAMW, *method.own_axes)
    return search.search(partial(loss_of, method), search.start_of("transformer", method.label), axes)


def untuned() -> Settings:
    """Return settings for the common model that need no search of their own.

    AdamW's are those of all-reduce. The parts and the delay follow from the link, and all other keys have their defaults.
    """
    settings = search.start_of("transformer", UNTUNED)
    of_all_reduce = tuned(methods.ALL_REDUCE)
    for axis in search.ADAMW:
        settings[axis.name] = of_all_reduce[axis.name]
    return settings


def halved() -> Settings:
    settings = untuned()
    return settings | {"step_size": settings["step_size"] / 2}


def seed_losses(method: Method) -> list[float]:
    return [loss_of(method, tuned(method), seed) for seed in setting.SEEDS]


def untuned_loss(seed: int) -> float:
    return loss_of(methods.COMMON, untuned(), seed)


def workers() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(WORKERS, multiprocessing.get_context("spawn"))


if __name__ == "__main__":
    with workers() as pool:
        list(pool.map(seed_losses, METHODS))
        list(pool.map(untuned_loss, setting.SEEDS))
        list(pool.map(partial(loss_of, methods.COMMON, halved()), setting.SEEDS))
