"""Time whole jobs on four emulated hosts with private disks. Write measured.jsonl.

A short pilot job tells how many steps of each method fit into the budget, beside its evaluations and checkpoints.
Our method and DiLoCo have the settings of the modelled study. The loops with DDP are tuned here.
"""

# It needs root and an idle machine.

import json
import math
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from results import lab
from results.language_model import job, loops, methods, modelled, search, setting, task
from results.language_model.job import JOURNAL
from results.language_model.loops import Loop
from results.language_model.methods import Method
from results.language_model.search import Axis, Entry, Settings

PILOT_STEPS = 200
DDP_PILOT_STEPS = 16


def on_hosts(jobs: list[Entry]) -> list[Entry]:
    """Return the journal's entry for each job. The missing ones first run on new hosts, one after another."""
    missing = [wanted for wanted in jobs if not JOURNAL.entries(**wanted)]
    if missing:
        with tempfile.TemporaryDirectory() as folder:
            disk = f"{folder}/disk"
            with lab.hosts(f"{setting.MEGABITS}mbit", f"{setting.LATENCY_MS}ms", "--disks", disk):
                lab.launch(job.__name__, json.dumps(missing), disk)
    return [JOURNAL.entries(**wanted)[0] for wanted in jobs]


def pilot(**description: Any) -> Entry:
    return {"role": "pilot", "seed": setting.TUNING_SEED} | description


def on_all_seeds(**description: Any) -> list[Entry]:
    return on_hosts([{"role": "result", "seed": seed} | description for seed in setting.SEEDS])


def seconds_outside_steps(entry: Entry) -> float:
    return entry["seconds"] - entry["training_seconds"]


def steps_that_fit(**description: Any) -> int:
    """Return the steps with which a job takes the budget. The described job has PILOT_STEPS."""
    (entry,) = on_hosts([pilot(**description)])
    step_seconds = entry["training_seconds"] / PILOT_STEPS
    return round((setting.JOB_SECONDS - seconds_outside_steps(entry)) / step_seconds)


def timed_runs(method: Method) -> list[Entry]:
    keys = method.configuration(modelled.tuned(method))
    rounds = steps_that_fit(keys=keys | {"rounds": PILOT_STEPS})
    return on_all_seeds(keys=keys | {"rounds": rounds})


def timed_join(method: Method, settings: Settings) -> list[Entry]:
    loop = Loop(loops.JOIN, method.algorithm(settings), PILOT_STEPS, batches=1)
    steps = steps_that_fit(loop=asdict(loop))
    return on_all_seeds(loop=asdict(replace(loop, steps=steps)))


@dataclass(frozen=True)
class Rival:
    """A hook of DDP, and the levels of its compression."""

    label: str
    levels: Axis

    def pilots(self) -> dict[float, Entry]:
        """Return for each level a timed job with one batch in a step."""
        jobs = []
        for level in self.levels.values:
            settings = search.start_of("transformer", self.label) | {self.levels.name: level}
            jobs.append(pilot(loop=asdict(Loop(self.label, settings, DDP_PILOT_STEPS, batches=1))))
        return dict(zip(self.levels.values, on_hosts(jobs), strict=True))

    def loop(self, settings: Settings) -> Loop:
        """Return the loop whose whole job takes the budget."""
        entry = self.pilots()[settings[self.levels.name]]
        later_steps = entry["training_seconds"] - entry["first_steps_seconds"]
        pilot_step = later_steps / (DDP_PILOT_STEPS - loops.FIRST_STEPS)
        fixed_seconds = entry["seconds"] - DDP_PILOT_STEPS * pilot_step
        exchange = pilot_step - setting.GRADIENT_SECONDS
        batches = math.ceil(settings["period"] * exchange / setting.GRADIENT_SECONDS)
        steps = round((setting.JOB_SECONDS - fixed_seconds) / (batches * setting.GRADIENT_SECONDS + exchange))
        return Loop(self.label, settings, steps, batches)

    def tuned(self, loss_of: Callable[[Loop], float]) -> Settings:
        start = search.start_of("transformer", self.label)
        axes = (*search.ADAMW, self.levels, search.PERIOD)
        return search.search(lambda settings: loss_of(self.loop(settings)), start, axes)

    def timed(self) -> list[Entry]:
        return on_all_seeds(loop=asdict(self.loop(self.tuned(stored_loss))))


RIVALS = (Rival(loops.COMPRESS, Axis("bits", (1, 2))), Rival(loops.POWER_SGD, Axis("rank", (4, 8, 16, 32))))


def trial_key(loop: Loop) -> Entry:
    return {"role": "trial", "method": loop.method, "seed": setting.TUNING_SEED, "loop": asdict(loop)}


def stored_loss(loop: Loop) -> float:
    return JOURNAL.entries(**trial_key(loop))[0]["loss"]


def trial_loss(comm: Any, loop: Loop) -> float:
    """Return the validation loss of a loop. It needs neither the hosts nor the clock. COLLECTIVE."""
    if not JOURNAL.entries(**trial_key(loop)):
        loss = loop.train(task.make(setting.TUNING_SEED), setting.TUNING_SEED, loops.Clock())
        if math.isnan(loss):
            loss = math.inf
        if comm.rank == 0:
            JOURNAL.add(trial_key(loop) | {"loss": loss})
        comm.Barrier()
    return stored_loss(loop)


def tune_rivals() -> None:
    """COLLECTIVE."""
    keep_freed_memory()
    with process_group() as comm:
        for rival in RIVALS:
            rival.tuned(partial(trial_loss, comm))


def equal_jobs() -> dict[str, list[Entry]]:
    """Return the jobs of each method that take the budget."""
    jobs = {method.label: timed_join(method, modelled.tuned(method)) for method in (methods.COMMON, methods.RING)}
    jobs[modelled.UNTUNED] = timed_join(methods.COMMON, modelled.untuned())
    jobs[methods.DILOCO.label] = timed_runs(methods.DILOCO)
    for rival in RIVALS:
        jobs[rival.label] = rival.timed()
    return jobs


def main() -> None:
    for rival in RIVALS:
        rival.pilots()
    this_module = [sys.executable, "-m", "results.language_model.measured"]
    subprocess.run(["bash", "launch/mpirun.sh", "-n", str(setting.SITES), *this_module], check=True)
    equal_jobs()


if __name__ == "__main__":
    if decentral.launcher.launched() > 1:
        tune_rivals()
    else:
        main()
