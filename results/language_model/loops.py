"""One plain PyTorch loop, under DistributedDataParallel (DDP) or with `join`."""

import math
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.utils.data import DataLoader, RandomSampler

import decentral
from decentral.runner.progress import Silent
from results.language_model import setting, task
from results.language_model.search import Settings

JOIN = "join"
DDP = "DDP"
POWER_SGD = "DDP with PowerSGD"
COMPRESS = "DDP with compress"
JOIN_KEYS = ("exchange", "parts", "delay", "compressor", "dual_step", "outer_momentum")
FIRST_STEPS = 2
"""PyTorch's PowerSGD needs so many uncompressed steps."""


class Clock(Silent):
    """Notes how long each step of a loop took, and when each loss became known."""

    def __init__(self) -> None:
        self.began = time.time()
        self.step_seconds: list[float] = []
        self.curve: dict[int, tuple[float, float]] = {}

    def say(self, sentence: str) -> None:
        if sentence.startswith("warning: "):
            print(sentence)

    def now(self) -> float:
        return round(time.time() - self.began, 3)

    def progress(self, k: int, row: dict[str, Any]) -> None:
        if row:
            self.curve.setdefault(row["round"], (self.now(), round(row["test_loss"], 4)))


class UnderDDP:
    """A model whose gradients are averaged by DDP, or by a hook of it."""

    def __init__(self, model: torch.nn.Module, hook: str, settings: Settings) -> None:
        # One bucket pays the latencies once. All ranks have the same weights already.
        self.module = torch.nn.parallel.DistributedDataParallel(
            model, bucket_cap_mb=100, gradient_as_bucket_view=True, init_sync=False
        )
        self.hook_state: list[Any] = []
        if hook == POWER_SGD:
            state = PowerSGDState(None, settings["rank"], start_powerSGD_iter=FIRST_STEPS)
            self.module.register_comm_hook(state, powerSGD_hook)
            self.hook_state = [state.error_dict, state.q_memory_dict]
        elif hook == COMPRESS:
            decentral.torch.compress(self.module, bits=settings["bits"])

    def mean_model(self) -> torch.nn.Module:
        return self.module.module

    def save(self, path: Path, *others: Any) -> None:
        states = [part.state_dict() for part in (self.module, *others)]
        torch.save([*states, *self.hook_state], path)

    def close(self) -> None:
        """All ranks have the final model already."""


class Joined:
    """A model whose optimizer exchanges with the other ranks. `settings` is the table [algorithm] of a Task."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, settings: Settings) -> None:
        self.module = model
        keys = {key: settings[key] for key in JOIN_KEYS if key in settings} or {"algorithm": "pairs"}
        if "algorithm" not in keys:
            keys.setdefault("exchange", "neighbors")  # as in a Task
        peers = decentral.torch.join(model, optimizer, **keys)
        self.mean_model = partial(peers.average, stale=True)
        self.save = peers.save
        self.close = peers.close


@dataclass(frozen=True)
class Loop:
    """A training. One large batch stands for accumulated ones, which have the same gradient."""

    method: str
    settings: Settings
    steps: int
    batches: int

    def schedule(self, step: int) -> float:
        """Return the factor on the step size, as `[schedule]` defines it."""
        warm_up = max(1, round(self.steps * setting.WARM_UP_PERCENT / 100))
        return min(1.0, (step + 1) / warm_up) * (0.55 + 0.45 * math.cos(math.pi * step / self.steps))

    def distribute(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> UnderDDP | Joined:
        if self.method == JOIN:
            return Joined(model, optimizer, self.settings)
        return UnderDDP(model, self.method, self.settings)

    def train(self, problem: decentral.torch.Task, seed: int, clock: Clock, folder: Path | None = None) -> float:
        """Return the final loss. With a folder, also evaluate on the way, and write files. COLLECTIVE."""
        site = torch.distributed.get_rank()
        betas = (self.settings["beta1"], self.settings["beta2"])
        optimizer = torch.optim.AdamW(problem.model.parameters(), self.settings["step_size"], betas, fused=True)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, self.schedule)
        distributed = self.distribute(problem.model, optimizer)
        rows = problem.train(site)
        batch = self.batches * setting.BATCH
        torch.manual_seed(seed * setting.SITES + site)
        loader = DataLoader(rows, batch, sampler=RandomSampler(rows, num_samples=self.steps * batch))

        @torch.no_grad()
        def evaluate(model: torch.nn.Module, step: int) -> None:
            loss = task.next_token_loss(model, torch.stack(problem.test(site)))
            torch.distributed.all_reduce(loss)
            clock.progress(step, {"round": step, "test_loss": loss.item() / setting.SITES})
            if folder and step:
                torch.save(model.state_dict(), folder / "model.pt")

        evaluate(problem.model, 0)
        for step, ids in enumerate(loader, 1):
            began = clock.now()
            task.next_token_loss(distributed.module, ids).backward()
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            clock.step_seconds.append(clock.now() - began)
            is_due = step % math.ceil(self.steps / setting.EVALUATIONS) == 0
            is_last = step == self.steps
            if folder and (is_due or is_last):
                distributed.save(folder / "checkpoint", optimizer, scheduler)
            if folder and is_due and not is_last:
                evaluate(distributed.mean_model(), step)
        distributed.close()
        evaluate(problem.model, self.steps)
        _, loss = clock.curve[self.steps]
        return loss
