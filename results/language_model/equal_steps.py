"""Compare calls of `join` with DDP after the same number of steps, at DDP's learning rate. Write equal_steps.jsonl."""

# It takes 15 seconds on two cores while equal_steps.jsonl has all runs, and about 12 processor minutes without that file.

import subprocess
import sys
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from results.language_model import loops, search, setting, task
from results.language_model.loops import Loop
from results.language_model.search import Journal, Settings

JOURNAL = Journal(Path(__file__).with_name("equal_steps.jsonl"))
STEPS = 300
START = {"step_size": 0.002, "beta1": 0.9, "beta2": 0.999}
"""The betas are PyTorch's defaults."""
CALLS: dict[str, dict[str, Any]] = {
    '`exchange="mean"`': {"exchange": "mean"},
    '`algorithm="pairs"`': {},
    '`exchange="mean", parts=6, delay=2`': {"exchange": "mean", "parts": 6, "delay": 2},
}

LossOf = Callable[[Loop, int], float]


def stored_loss(loop: Loop, seed: int) -> float:
    return JOURNAL.entries(loop=asdict(loop), seed=seed)[0]["loss"]


def trained_loss(comm: Any, loop: Loop, seed: int) -> float:
    """Return the final loss of a loop, and train it unless the journal has it. COLLECTIVE."""
    if not JOURNAL.entries(loop=asdict(loop), seed=seed):
        loss = loop.train(task.make(seed), seed, loops.Clock())
        if comm.rank == 0:
            JOURNAL.add({"loop": asdict(loop), "seed": seed, "loss": loss})
        comm.Barrier()
    return stored_loss(loop, seed)


def under_ddp(settings: Settings) -> Loop:
    return Loop(loops.DDP, settings, STEPS, batches=1)


def losses(loss_of: LossOf = stored_loss) -> dict[str, list[float]]:
    """Tune the step size of DDP, and return the test losses of DDP and of each call with it."""
    tuned = search.search(lambda settings: loss_of(under_ddp(settings), setting.TUNING_SEED), START, [search.STEP_SIZE])
    compared = {loops.DDP: under_ddp(tuned)}
    for label, arguments in CALLS.items():
        compared[label] = Loop(loops.JOIN, tuned | arguments, STEPS, batches=1)
    return {label: [loss_of(loop, seed) for seed in setting.SEEDS] for label, loop in compared.items()}


if __name__ == "__main__":
    if decentral.launcher.launched() > 1:
        keep_freed_memory()
        with process_group() as comm:
            losses(partial(trained_loss, comm))
    else:
        this_module = [sys.executable, "-m", "results.language_model.equal_steps"]
        subprocess.run(["bash", "launch/mpirun.sh", "-n", str(setting.SITES), *this_module], check=True)
