"""One rank of a timed job: a run of decentral, or a loop with DistributedDataParallel (DDP)."""

from __future__ import annotations

import json
import math
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.utils.data import DataLoader, RandomSampler

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from decentral.neighborhood.ranks import Ranks
from decentral.runner.progress import Warner
from results.lab import check_hosts
from results.language_model import setting, task
from results.language_model.search import Entry, Settings

DDP = "DDP, 16 bits"
POWER_SGD = "DDP with PowerSGD"
COMPRESS = "DDP with compress"
FIRST_STEPS = 2
"""PyTorch's PowerSGD needs so many uncompressed steps."""
EVALUATIONS = 4
"""How often a job evaluates and writes a checkpoint. It also evaluates the initial model."""


class Clock(Warner):
    """Notes how long each step of a loop took, and when each loss became known."""

    def __init__(self) -> None:
        self.began = time.time()
        self.step_seconds: list[float] = []
        self.curve: dict[int, tuple[float, float]] = {}

    def now(self) -> float:
        return round(time.time() - self.began, 3)

    def progress(self, k: int, row: dict[str, Any]) -> None:
        if row:
            self.curve.setdefault(row["round"], (self.now(), round(row["test_loss"], 4)))


def pad_gradient(module: torch.nn.Module, inputs: Any, embedded: torch.Tensor) -> None:
    """Let the backward pass sleep until the gradient has taken its time, as a host waits for its GPU."""
    if embedded.requires_grad:
        end = time.perf_counter() + len(embedded) / setting.BATCH * setting.GRADIENT_SECONDS
        embedded.register_hook(lambda gradient: time.sleep(max(0.0, end - time.perf_counter())))


@dataclass(frozen=True)
class Loop:
    """A training with DDP. One large batch stands for accumulated ones, which have the same gradient."""

    hook: str
    settings: Settings
    steps: int
    batches: int

    def schedule(self, step: int) -> float:
        """Return the factor on the step size, as `[schedule]` defines it."""
        warm_up = max(1, round(self.steps * setting.WARM_UP_PERCENT / 100))
        return min(1.0, (step + 1) / warm_up) * (0.55 + 0.45 * math.cos(math.pi * step / self.steps))

    def wrap(self, model: torch.nn.Module) -> tuple[torch.nn.Module, list[Any]]:
        """Return the model under DDP, and what a checkpoint needs of its hook."""
        # One bucket pays the latencies once. All ranks have the same weights already.
        module = torch.nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=100, gradient_as_bucket_view=True, init_sync=False
        )
        if self.hook == POWER_SGD:
            state = PowerSGDState(None, self.settings["rank"], start_powerSGD_iter=FIRST_STEPS)
            module.register_comm_hook(state, powerSGD_hook)
            return module, [state.error_dict, state.q_memory_dict]
        if self.hook == COMPRESS:
            decentral.torch.compress(module, bits=self.settings["bits"])
        else:
            module.register_comm_hook(None, fp16_compress_hook)
        return module, []

    def train(self, problem: decentral.torch.Task, seed: int, clock: Clock, checkpoint: Path | None = None) -> float:
        """Return the final loss. With a file for checkpoints, also evaluate on the way. COLLECTIVE."""
        site = torch.distributed.get_rank()
        module, hook_state = self.wrap(problem.model)
        betas = (self.settings["beta1"], 0.95)
        optimizer = torch.optim.AdamW(module.parameters(), self.settings["step_size"], betas, fused=True)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, self.schedule)
        rows = problem.train(site)
        batch = self.batches * setting.BATCH
        torch.manual_seed(seed * setting.SITES + site)
        loader = DataLoader(rows, batch, sampler=RandomSampler(rows, num_samples=self.steps * batch))

        @torch.no_grad()
        def evaluate(step: int) -> None:
            loss = task.next_token_loss(problem.model, torch.stack(problem.test(site)))
            torch.distributed.all_reduce(loss)
            clock.progress(step, {"round": step, "test_loss": loss.item() / setting.SITES})

        evaluate(0)
        for step, ids in enumerate(loader, 1):
            began = clock.now()
            task.next_token_loss(module, ids).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            clock.step_seconds.append(clock.now() - began)
            is_due = step % math.ceil(self.steps / EVALUATIONS) == 0
            if step == self.steps or (checkpoint and is_due):
                evaluate(step)
                if checkpoint:
                    states = [part.state_dict() for part in (problem.model, optimizer, scheduler)]
                    torch.save([*states, *hook_state], checkpoint)
        _, loss = clock.curve[self.steps]
        return loss


def start(seed: int, comm: Any) -> tuple[decentral.torch.Task, Clock]:
    """Build the task, and start the clock when all hosts have it. COLLECTIVE."""
    problem = task.make(seed)
    problem.model.transformer.drop.register_forward_hook(pad_gradient)
    check_hosts(comm)
    return problem, Clock()


def time_run(keys: dict[str, Any], seed: int, disk: str) -> Entry:
    problem, clock = start(seed, Ranks.start().comm.comm)
    interval = math.ceil(keys["rounds"] / EVALUATIONS)
    record = {"every": interval, "checkpoint": interval, "metrics": ["test_loss"]}
    outcome = decentral.run(keys | {"task": problem, "record": record, "seed": seed, "out": disk}, watch=clock)
    if outcome.status != "finished":
        raise SystemExit(f"the run has ended with the status {outcome.status}")
    return summary(clock) | {"training_seconds": round(outcome.row["seconds"], 2)}


def time_loop(loop: dict[str, Any], seed: int, disk: str) -> Entry:
    with process_group() as comm:
        problem, clock = start(seed, comm)
        Loop(**loop).train(problem, seed, clock, Path(disk, "checkpoint.pt"))
        return summary(clock) | {"training_seconds": round(sum(clock.step_seconds), 2)}


def time_exchanges(loops: list[dict[str, Any]], disk: str) -> Entry:
    """Return for each loop the seconds that its steps take beyond their gradients."""
    waits = []
    with process_group() as comm:
        for loop in loops:
            problem, clock = start(setting.TUNING_SEED, comm)
            Loop(**loop).train(problem, setting.TUNING_SEED, clock)
            computing = loop["batches"] * setting.GRADIENT_SECONDS
            waits.append([round(seconds - computing, 3) for seconds in clock.step_seconds])
    return {"waits": waits}


def summary(clock: Clock) -> Entry:
    return {"seconds": clock.now(), "began": clock.began, "curve": list(clock.curve.values())}


if __name__ == "__main__":
    keep_freed_memory()  # as `decentral run` does
    function, arguments, answer = sys.argv[1:]
    jobs = {job.__name__: job for job in (time_run, time_loop, time_exchanges)}
    result = jobs[function](**json.loads(arguments))
    if decentral.launcher.launched_rank() == 0:
        Path(answer).write_text(json.dumps(result))
