"""Held-out loss against training time with a slow rank, and with a rank that stalls: `decentral.torch.join` beside DDP.

    decentral data fetch shakespeare
    decentral launch -n 4 results/own-loop/stragglers.py     # about 5 minutes
    python results/build.py own-loop

A small character GPT trains on shuffled data. Each step lasts at least `STEP` seconds, by sleeping, which stands for the computation
of a larger model and lets four ranks share two cores. The loss is that of rank 0's own model, evaluated after the training.
"""
# It needs an idle machine.

import argparse
import csv
import math
import time
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np

from decentral import data
from decentral.launcher import launched

VARIANTS = ("DDP", "join", "join, patience=1.5")
LAYERS, WIDTH, BLOCK, BATCH = 2, 32, 16, 8
ADAMW = {"lr": 1e-2, "betas": (0.9, 0.95), "weight_decay": 0.01, "fused": True}
STEPS, POINTS, HELD_OUT = 240, 24, 1024
STEP = 0.05
SLOWNESS, STALL = 4, 15.0
"""How many times longer the steps of a slow rank take, and the seconds of a stall."""


class Trouble(Enum):
    """What happens to the last rank."""

    NONE = "undisturbed"
    SLOW = "one rank is slow"
    STALLS = "one rank stalls"


def duration(trouble: Trouble, own_steps: int, steps: int) -> float:
    """Return the seconds of the last rank's next step. It stalls after a quarter of the steps."""
    if trouble is Trouble.SLOW:
        return SLOWNESS * STEP
    return STALL if trouble is Trouble.STALLS and own_steps == steps // 4 else STEP


def train(comm: Any, variant: str, trouble: Trouble, text: Any, steps: int) -> list[tuple[int, float, float]]:
    """Return the step, the seconds and the loss at intervals, on rank 0. Collective."""
    import torch
    from torch.nn.functional import cross_entropy
    from torch.nn.utils import parameters_to_vector, vector_to_parameters

    from decentral.networks.models import gpt
    from decentral.torch import join

    own = np.flatnonzero(data.split(text, agents=comm.size, seed=0) == comm.rank)
    drawn = np.random.default_rng(comm.rank).choice(own, (steps, BATCH))
    X, Y = (torch.from_numpy(rows[drawn]).long() for rows in (text.X, text.y))
    torch.manual_seed(0)
    forward = model = gpt(BLOCK, len(text.classes), LAYERS, WIDTH)
    optimizer = torch.optim.AdamW(model.parameters(), **ADAMW)
    if variant == "DDP":
        forward, peers = torch.nn.parallel.DistributedDataParallel(model), None
    else:
        peers = join(model, optimizer, algorithm="pairs", patience=0 if variant == "join" else 1.5)

    copies = []
    comm.Barrier()
    start = time.perf_counter()
    for own_steps, step in enumerate(range(steps) if peers is None else peers.range(steps)):
        begun = time.perf_counter()
        factor = min(1.0, 10 * (step + 1) / steps) * (0.55 + 0.45 * math.cos(math.pi * step / steps))
        optimizer.param_groups[0]["lr"] = factor * ADAMW["lr"]
        optimizer.zero_grad()
        loss = cross_entropy(forward(X[step]).flatten(0, 1), Y[step].flatten())
        seconds = duration(trouble if comm.rank == comm.size - 1 else Trouble.NONE, own_steps, steps)
        time.sleep(max(0.0, begun + seconds - time.perf_counter()))
        loss.backward()
        optimizer.step()
        if (step + 1) * POINTS // steps > len(copies):
            copies.append((step + 1, time.perf_counter() - start, parameters_to_vector(model.parameters()).detach()))
    if peers is not None:
        peers.close(average=False)

    held_out = np.linspace(0, len(text.test[0]) - 1, HELD_OUT).astype(int)
    x, y = (torch.from_numpy(rows[held_out]).long() for rows in text.test)
    curve = []
    for step, seconds, copy in copies if comm.rank == 0 else ():
        vector_to_parameters(copy, model.parameters())
        with torch.no_grad():
            curve.append((step, seconds, cross_entropy(model(x).flatten(0, 1), y.flatten()).item()))
    return curve


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=STEPS, help="of each run (%(default)s)")
    parser.add_argument("--folder", type=Path, default=Path(__file__).parent, help="for stragglers.csv")
    options = parser.parse_args()
    if launched() < 2:
        parser.error("training needs 2 ranks or more: start it with decentral launch -n 4")
    from decentral.cli.bench.trainers import process_group

    rows = [["trouble", "variant", "step", "seconds", "loss"]]
    with process_group() as comm:
        text = data.load("shakespeare", block=BLOCK)
        for trouble in Trouble:
            for variant in VARIANTS:
                curve = train(comm, variant, trouble, text, options.steps)
                rows += [
                    [trouble.value, variant, str(k), f"{seconds:.2f}", f"{loss:.4f}"] for k, seconds, loss in curve
                ]
    if comm.rank == 0:
        with (options.folder / "stragglers.csv").open("w", encoding="utf-8", newline="") as file:
            csv.writer(file, lineterminator="\n").writerows(rows)


if __name__ == "__main__":
    main()
