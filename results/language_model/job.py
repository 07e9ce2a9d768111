"""One rank of a timed job: a run of decentral, or a plain PyTorch loop."""

import json
import math
import sys
import time
from pathlib import Path
from typing import Any

import torch

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from results.lab import check_hosts
from results.language_model import setting, task
from results.language_model.loops import FIRST_STEPS, Clock, Loop
from results.language_model.search import Entry, Journal

JOURNAL = Journal(Path(__file__).with_name("measured.jsonl"))


def pad_gradient(module: torch.nn.Module, inputs: Any, embedded: torch.Tensor) -> None:
    """Let the backward pass sleep until the gradient has taken its time, as a host waits for its GPU."""
    if embedded.requires_grad:
        end = time.perf_counter() + len(embedded) / setting.BATCH * setting.GRADIENT_SECONDS
        embedded.register_hook(lambda gradient: time.sleep(max(0.0, end - time.perf_counter())))


def start(seed: int, comm: Any) -> tuple[decentral.torch.Task, Clock]:
    """Build the task, and start the clock when all hosts have it. COLLECTIVE."""
    problem = task.make(seed)
    problem.model.transformer.drop.register_forward_hook(pad_gradient)
    check_hosts(comm)
    return problem, Clock()


def time_job(job: Entry, comm: Any, folder: Path) -> Entry:
    """Run a job, which has either the `keys` of a configured run or the fields of a `loop`. COLLECTIVE."""
    seed = job["seed"]
    problem, clock = start(seed, comm)
    if "loop" in job:
        Loop(**job["loop"]).train(problem, seed, clock, folder)
        training_seconds = sum(clock.step_seconds)
    else:
        interval = math.ceil(job["keys"]["rounds"] / setting.EVALUATIONS)
        record = {"every": interval, "checkpoint": interval, "metrics": ["test_loss"], "final": "mean"}
        keys = job["keys"] | {"task": problem, "record": record, "seed": seed, "out": str(folder)}
        outcome = decentral.run(keys, watch=clock)
        if outcome.status != "finished":
            raise RuntimeError(f"the run has ended with the status {outcome.status}")
        training_seconds = outcome.row["seconds"]
    comm.Barrier()  # The job ends when every host has its files.
    result = {"seconds": clock.now(), "training_seconds": round(training_seconds, 2)}
    if "loop" in job:
        result["first_steps_seconds"] = round(sum(clock.step_seconds[:FIRST_STEPS]), 2)
    return result | {"curve": list(clock.curve.values())}


def main(jobs: list[Entry], disk: Path) -> None:
    keep_freed_memory()  # as `decentral run` does
    with process_group() as comm:
        for number, job in enumerate(jobs):
            folder = disk / str(number)
            folder.mkdir()
            result = time_job(job, comm, folder)
            if comm.rank == 0:
                JOURNAL.add(job | result)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]), Path(sys.argv[2]))
