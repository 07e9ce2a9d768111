"""Held-out loss against training time on a slow network: `decentral.torch.join` and five forms of DistributedDataParallel.

    decentral data fetch shakespeare
    launch/lab.sh up 4 --rate 200mbit
    launch/lab.sh run -n 4 python results/own-loop/time_to_loss.py     # about 10 minutes on two cores
    launch/lab.sh down
    python results/build.py own-loop                                   # the table and the figure, from the CSV file

Each variant trains a character GPT of 1.25 M parameters from the same weights, on the same batches, with the same schedule of AdamW.
The ranks copy their parameters at intervals, and evaluate the copies after the training, so that no message travels while the
clock is stopped. For `join` the loss is that of the mean of the ranks' copies, which a pending exchange would not change.
The time leaves out the initial broadcast of the weights, and the all-reduce that forms a mean model.
"""
# It needs root, and an idle machine.

import argparse
import csv
import math
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from decentral import data
from decentral.launcher import launched

MAIN_METHOD = {"join, parts=1": {"graph": "ring", "parts": 1}, "join, parts=8": {"graph": "ring", "parts": 8}}
VARIANTS = (
    "DDP",
    "DDP, fp16",
    "DDP, 4 bits",
    "DDP, 2 bits",
    "DDP, PowerSGD",
    "join",
    "join, delay=True",
    "join, primal-dual",
    *MAIN_METHOD,
)
LAYERS, WIDTH, BLOCK, BATCH = 4, 160, 64, 4
ADAMW = {"lr": 3e-3, "betas": (0.9, 0.95), "weight_decay": 0.1, "fused": True}
STEPS, POINTS, HELD_OUT = 300, 15, 256
"""Steps of each variant, evaluations during them, and held-out rows of BLOCK characters."""


class Point(NamedTuple):
    step: int
    seconds: float
    loss: float


Curves = dict[str, list[Point]]


def schedule(step: int, steps: int) -> float:
    """The factor of the learning rate: a linear warm-up over a tenth of the steps, and a cosine decay to a tenth."""
    return min(1.0, 10 * (step + 1) / steps) * (0.55 + 0.45 * math.cos(math.pi * step / steps))


def train(comm: Any, variant: str, text: Any, steps: int, seed: int) -> list[Point]:
    """The curve of one variant. COLLECTIVE."""
    import torch
    from torch.nn.utils import parameters_to_vector, vector_to_parameters

    from decentral.cli.bench.trainers import Stopwatch, Trainer
    from decentral.networks.models import gpt

    own = np.flatnonzero(data.split(text, agents=comm.size, seed=seed) == comm.rank)
    drawn = np.random.default_rng([seed, comm.rank]).choice(own, (steps, BATCH))
    X, Y = (torch.from_numpy(rows[drawn]).long() for rows in (text.X, text.y))
    torch.manual_seed(seed)
    model = gpt(BLOCK, len(text.classes), LAYERS, WIDTH)
    optimizer = torch.optim.AdamW(model.parameters(), **ADAMW)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: schedule(step, steps))
    trainer = Trainer(variant, model, optimizer, MAIN_METHOD.get(variant))

    evaluated, copies = {math.ceil(steps * k / POINTS) for k in range(1, POINTS + 1)}, {}
    clock = Stopwatch(comm)
    for step, (x, y) in enumerate(zip(X, Y, strict=True), 1):
        trainer.step(x, y)
        scheduler.step()
        if step == steps:
            trainer.close()
        if step in evaluated:
            copies[step] = parameters_to_vector(p.detach() for p in model.parameters())
            clock.mark()

    held_out = np.linspace(0, len(text.test[0]) - 1, HELD_OUT).astype(int)[comm.rank :: comm.size]
    x, y = (torch.from_numpy(rows[held_out]).long() for rows in text.test)
    curve = []
    for (step, copy), seconds in zip(copies.items(), clock.slowest(), strict=True):
        if trainer.peers is not None:  # under DDP all ranks have the same parameters
            comm.Allreduce(copy.numpy() / comm.size, copy.numpy())
        vector_to_parameters(copy, model.parameters())
        with torch.no_grad():
            total = torch.nn.functional.cross_entropy(model(x).flatten(0, 1), y.flatten(), reduction="sum").item()
        curve.append(Point(step, float(seconds), comm.allreduce(total) / (HELD_OUT * BLOCK)))
    return curve


def measure(steps: int, seed: int) -> Curves:
    """The curves of all variants on rank 0; {} elsewhere. COLLECTIVE."""
    from decentral.cli.bench.trainers import process_group
    from decentral.host import keep_freed_memory

    keep_freed_memory()  # as in `decentral bench ddp`
    curves = {}
    with process_group() as comm:
        text = data.load("shakespeare", block=BLOCK)
        for variant in VARIANTS:
            curves[variant] = train(comm, variant, text, steps, seed)
            if comm.rank == 0:
                print(
                    f"{variant}: loss {curves[variant][-1].loss:.3f} after {curves[variant][-1].seconds:.1f} s",
                    flush=True,
                )
    return curves if comm.rank == 0 else {}


def write(curves: Curves, path: Path) -> None:
    with path.open("w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(["variant", *Point._fields])
        writer.writerows(
            [variant, p.step, f"{p.seconds:.2f}", f"{p.loss:.4f}"] for variant, curve in curves.items() for p in curve
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=STEPS, help="of each variant (%(default)s)")
    parser.add_argument(
        "--seed", type=int, default=0, help="of the weights, the data partition and the batches (%(default)s)"
    )
    parser.add_argument("--folder", type=Path, default=Path(__file__).parent, help="for time-to-loss.csv")
    options = parser.parse_args()
    if options.steps < 1:
        parser.error("--steps must be at least 1")
    if launched() < 2:
        parser.error("training needs 2 ranks or more: start it with launch/lab.sh run -n 4")
    options.folder.mkdir(parents=True, exist_ok=True)
    if measured := measure(options.steps, options.seed):
        write(measured, options.folder / "time-to-loss.csv")


if __name__ == "__main__":
    main()
