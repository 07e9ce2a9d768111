"""Time whole jobs on four emulated hosts with private disks. Write measured.jsonl.

Our best method and the best DiLoCo make the rounds of the modelled study. The loops with DDP are then tuned for
the seconds that our job has taken, with its evaluations and checkpoints.
"""

# It needs root and an idle machine.
from __future__ import annotations

import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from results import lab
from results.language_model import job, methods, modelled, search, setting, task
from results.language_model.methods import Method
from results.language_model.search import Axis, Entry, Journal, Settings

JOURNAL = Journal(Path(__file__).with_name("measured.jsonl"))
TIMED_STEPS = 10


def on_hosts(function: Callable[..., Entry], **arguments: Any) -> Entry:
    """Call a function of `job` on new hosts."""
    with tempfile.TemporaryDirectory() as folder:
        disk = f"{folder}/disk"
        answer = Path(folder, "answer.json")
        with lab.hosts(f"{setting.MEGABITS}mbit", f"{setting.LATENCY_MS}ms", "--disks", disk):
            launched = time.time()
            lab.launch(job.__name__, function.__name__, json.dumps(arguments | {"disk": disk}), str(answer))
        result = json.loads(answer.read_text())
    if "began" in result:
        result["startup_seconds"] = round(result.pop("began") - launched, 1)
    return result


def our_best() -> Method:
    return modelled.best_of(methods.OURS_PARTS, methods.OURS_LOCAL)


def best_diloco() -> Method:
    return modelled.best_of(methods.DILOCO_PARTS, methods.DILOCO_LOCAL)


def timed_jobs(label: str, function: Callable[..., Entry], **arguments: Any) -> list[Entry]:
    entries = []
    for seed in setting.SEEDS:
        run = partial(on_hosts, function, seed=seed, **arguments)
        entries.append(JOURNAL.once(run, method=label, seed=seed, **arguments))
    return entries


def timed_runs(method: Method) -> list[Entry]:
    return timed_jobs(method.label, job.time_run, keys=method.configuration(modelled.tuned(method)))


@dataclass(frozen=True)
class Rival:
    """A hook of DDP, the levels of its compression, and the level at which its search begins."""

    label: str
    levels: Axis
    first_level: int

    def start(self, level: float) -> Settings:
        return {"step_size": 0.004, "beta1": 0.8, "period": 1.0, self.levels.name: level}

    def waits(self) -> dict[float, list[float]]:
        """Return for each level the measured seconds that some steps take beyond their gradients."""
        loops = []
        for level in self.levels.values:
            loops.append(asdict(job.Loop(self.label, self.start(level), TIMED_STEPS, batches=1)))
        run = partial(on_hosts, job.time_exchanges, loops=loops)
        entry = JOURNAL.once(run, method=self.label, levels=list(self.levels.values))
        return dict(zip(entry["levels"], entry["waits"], strict=True))

    def loop(self, settings: Settings) -> job.Loop:
        """Return the loop whose steps take as long as our whole job."""
        budget = statistics.median(entry["seconds"] for entry in timed_runs(our_best()))
        waits = self.waits()[settings[self.levels.name]]
        exchange = statistics.median(waits[job.FIRST_STEPS :])
        slow_start = sum(waits[: job.FIRST_STEPS]) - job.FIRST_STEPS * exchange
        batches = math.ceil(settings["period"] * exchange / setting.GRADIENT_SECONDS)
        steps = math.ceil((budget - slow_start) / (batches * setting.GRADIENT_SECONDS + exchange))
        return job.Loop(self.label, settings, steps, batches)

    def tuned(self, loss_of: Callable[[job.Loop], float]) -> job.Loop:
        axes = (search.STEP_SIZE, search.BETA1, self.levels, search.PERIOD, search.FINE_STEP_SIZE)
        best = search.search(lambda settings: loss_of(self.loop(settings)), self.start(self.first_level), axes)
        return self.loop(best)

    def timed(self) -> list[Entry]:
        return timed_jobs(self.label, job.time_loop, loop=asdict(self.tuned(stored_loss)))


RIVALS = (
    Rival(job.COMPRESS, search.BITS, 1),
    Rival(job.POWER_SGD, Axis("rank", (1, 2, 4, 8, 16)), 4),
    Rival(job.DDP, Axis("bits", (16,)), 16),
)


def trial_key(loop: job.Loop) -> Entry:
    return {"method": loop.hook, "seed": setting.TUNING_SEED, "loop": asdict(loop)}


def stored_loss(loop: job.Loop) -> float:
    return JOURNAL.entries(**trial_key(loop))[0]["loss"]


def trial_loss(comm: Any, loop: job.Loop) -> float:
    """Return the validation loss of a loop. It needs neither the hosts nor the clock. COLLECTIVE."""
    if not JOURNAL.entries(**trial_key(loop)):
        loss = loop.train(task.make(setting.TUNING_SEED), setting.TUNING_SEED, job.Clock())
        if math.isnan(loss):
            loss = math.inf
        if comm.rank == 0:
            JOURNAL.once(lambda: {"loss": loss}, **trial_key(loop))
        comm.Barrier()
    return stored_loss(loop)


def tune_rivals() -> None:
    """COLLECTIVE."""
    keep_freed_memory()
    with process_group() as comm:
        for rival in RIVALS:
            rival.tuned(partial(trial_loss, comm))


def main() -> None:
    timed_runs(our_best())
    timed_runs(best_diloco())
    for rival in RIVALS:
        rival.waits()
    this_module = [sys.executable, "-m", "results.language_model.measured"]
    subprocess.run(["bash", "launch/mpirun.sh", "-n", str(setting.SITES), *this_module], check=True)
    for rival in RIVALS:
        rival.timed()


if __name__ == "__main__":
    if decentral.launcher.launched() > 1:
        tune_rivals()
    else:
        main()
