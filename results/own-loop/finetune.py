"""Fine-tune a pretrained ResNet-18 on CIFAR-10: all-reduce against `compress` and two methods of `join`, on 8 ranks.

    pip install huggingface_hub safetensors
    python results/own-loop/finetune.py     # starts the MPI ranks itself
    python results/build.py own-loop        # the table, from the CSV file

Each run is appended to finetune.csv when it ends, and a run that the file has is skipped. Delete the file to measure again.
"""
# It takes 10 seconds on two cores while finetune.csv has all runs, and about 20 minutes without that file.

from __future__ import annotations

import csv
import math
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from resnet import pretrained
from torch import nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy, interpolate
from torch.nn.parallel import DistributedDataParallel
from torch.optim.lr_scheduler import LambdaLR

import decentral
from decentral import data
from decentral.host import keep_freed_memory
from decentral.launcher import launched

CSV = Path(__file__).with_suffix(".csv")
RANKS, BATCH, STEPS, SEED = 8, 8, 100, 0
PIXELS, TEST_IMAGES = 64, 4000
LEARNING_RATE = 5e-4
MEAN = torch.tensor([0.485, 0.456, 0.406]).view(3, 1, 1)
DEVIATION = torch.tensor([0.229, 0.224, 0.225]).view(3, 1, 1)
"""The colors of ImageNet, which the weights expect."""

Batch = tuple[torch.Tensor, torch.Tensor]
Buffers = dict[str, torch.Tensor]


class Run(NamedTuple):
    """The settings of one training.

    Attributes:
        method: "all-reduce", "compress:BITS", or the `algorithm` of `join`.
        split: "sorted" or "iid".
        batch_norm: "per rank" normalizes with each rank's batch, and "frozen" with the pretrained statistics.
        warm_up: The steps over which the learning rate rises.
    """

    method: str
    split: str
    batch_norm: str
    beta2: float = 0.999
    warm_up: int = 10
    dual_step: float | str = "auto"


RUNS = [
    Run("all-reduce", "sorted", "frozen"),
    Run("primal-dual", "sorted", "frozen"),
    Run("pairs", "sorted", "frozen"),
    Run("compress:4", "sorted", "frozen"),
    Run("compress:2", "sorted", "frozen"),
    Run("all-reduce", "sorted", "per rank"),
]


def as_batch(pixels: np.ndarray, labels: np.ndarray) -> Batch:
    """Enlarge and normalize rows of the data set."""
    images = torch.tensor(pixels).view(-1, 3, 32, 32) / 255
    images = interpolate(images, PIXELS, mode="bilinear")
    return (images - MEAN) / DEVIATION, torch.tensor(labels)


def batches(cifar: data.Dataset, split: str, rank: int) -> Iterator[Batch]:
    """The batch of a rank in each step."""
    owners = data.split(cifar, name=split, agents=RANKS, seed=SEED)
    own = np.flatnonzero(owners == rank)
    generator = np.random.default_rng([SEED, rank])
    for rows in generator.choice(own, (STEPS, BATCH), replace=False):
        yield as_batch(cifar.X[rows], cifar.y[rows])


def schedule(step: int, warm_up: int) -> float:
    """The factor of the learning rate: a linear warm-up, and a cosine decay to a tenth."""
    rise = min(1.0, (step + 1) / warm_up)
    decay = 0.55 + 0.45 * math.cos(math.pi * step / STEPS)
    return rise * decay


def prepare(run: Run) -> tuple[nn.Module, torch.optim.Optimizer, LambdaLR]:
    torch.manual_seed(SEED)
    model = pretrained(classes=10).to(memory_format=torch.channels_last)
    model.train(run.batch_norm != "frozen")
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, betas=(0.9, run.beta2), fused=True)
    scheduler = LambdaLR(optimizer, lambda step: schedule(step, run.warm_up))
    return model, optimizer, scheduler


@torch.no_grad()
def test_error(model: nn.Module, cifar: data.Dataset, rows: np.ndarray) -> float:
    """The percentage of these test images that the model gets wrong."""
    pixels, labels = cifar.test
    wrong = 0
    for some in np.array_split(rows, math.ceil(len(rows) / 50)):
        x, y = as_batch(pixels[some], labels[some])
        wrong += int((model(x).argmax(1) != y).sum())
    return 100 * wrong / len(rows)


def merge_statistics(model: nn.Module, buffers: list[Buffers]) -> None:
    """Give BatchNorm the statistics of all ranks' samples together, as `peers.average()` does."""
    for name, module in model.named_modules():
        if isinstance(module, nn.BatchNorm2d):
            means = torch.stack([own[f"{name}.running_mean"] for own in buffers])
            variances = torch.stack([own[f"{name}.running_var"] for own in buffers])
            module.running_mean = means.mean(0)
            module.running_var = variances.mean(0) + means.var(0, correction=0)


def simulate_all_reduce(run: Run, cifar: data.Dataset) -> None:
    """Step along the mean of the ranks' gradients, in one process, and record the result."""
    model, optimizer, scheduler = prepare(run)
    buffers = [{name: buffer.clone() for name, buffer in model.named_buffers()} for _ in range(RANKS)]
    loaders = [batches(cifar, run.split, rank) for rank in range(RANKS)]
    for _ in range(STEPS):
        optimizer.zero_grad()
        for own_buffers, loader in zip(buffers, loaders, strict=True):
            x, y = next(loader)
            loss = cross_entropy(functional_call(model, own_buffers, x), y)
            (loss / RANKS).backward()
        optimizer.step()
        scheduler.step()
    merge_statistics(model, buffers)
    record(run, test_error(model.eval(), cifar, np.arange(TEST_IMAGES)), bits=None)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: LambdaLR, loader: Iterator[Batch]) -> None:
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        scheduler.step()


def train_with_join(run: Run, cifar: data.Dataset) -> None:
    """Train on the MPI ranks, and record the result. COLLECTIVE."""
    model, optimizer, scheduler = prepare(run)
    keys = {} if run.dual_step == "auto" else {"dual_step": run.dual_step}
    with decentral.torch.join(model, optimizer, algorithm=run.method, **keys) as peers:
        train(model, optimizer, scheduler, batches(cifar, run.split, peers.rank))
        bytes_sent = peers.mean(peers.metrics()["bytes_sent"])
        own_rows = np.arange(peers.rank, TEST_IMAGES, RANKS)
        error = peers.mean(test_error(peers.average(), cifar, own_rows))
        if peers.rank == 0:
            record(run, error, bits_per_step(bytes_sent, model))


def train_with_compress(run: Run, cifar: data.Dataset) -> None:
    """Train under DistributedDataParallel, and record the result. COLLECTIVE."""
    if not dist.is_initialized():
        decentral.torch.init_process_group("gloo")
    rank = dist.get_rank()
    model, optimizer, scheduler = prepare(run)
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)
    decentral.torch.compress(ddp, bits=int(run.method.removeprefix("compress:")))
    train(ddp, optimizer, scheduler, batches(cifar, run.split, rank))
    own_rows = np.arange(rank, TEST_IMAGES, RANKS)
    error = torch.tensor(test_error(model.eval(), cifar, own_rows) / RANKS)
    dist.all_reduce(error)
    if rank == 0:
        record(run, float(error), bits_per_step(ddp.compression_state.bytes_sent, model))


def bits_per_step(bytes_sent: float, model: nn.Module) -> float:
    parameters = sum(parameter.numel() for parameter in model.parameters())
    return 8 * bytes_sent / (parameters * STEPS)


def record(run: Run, error: float, bits: float | None) -> None:
    """Append a row to the CSV file. A simulated run has no count of bits."""
    row = [*run, f"{error:.3f}", "" if bits is None else f"{bits:.3f}"]
    with CSV.open("a", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if file.tell() == 0:
            writer.writerow([*Run._fields, "error", "bits"])
        writer.writerow(row)
    print(*row, sep=", ", flush=True)


def missing_runs() -> list[Run]:
    """The runs that the CSV file lacks."""
    if not CSV.exists():
        return RUNS
    with CSV.open(encoding="utf-8", newline="") as file:
        recorded = [row[: len(Run._fields)] for row in csv.reader(file)]
    return [run for run in RUNS if list(map(str, run)) not in recorded]


def main() -> None:
    if launched() not in (0, RANKS):
        sys.exit(f"the study needs {RANKS} ranks, not {launched()}: run it without a launcher, and it starts them")
    keep_freed_memory()
    missing = missing_runs()
    if not missing:
        return
    cifar = data.load("cifar-10")
    distributed = [run for run in missing if run.method != "all-reduce"]
    if launched():
        for run in distributed:
            if run.method.startswith("compress"):
                train_with_compress(run, cifar)
            else:
                train_with_join(run, cifar)
        return
    for run in missing:
        if run not in distributed:
            simulate_all_reduce(run, cifar)
    if distributed:
        sys.exit(subprocess.call([sys.executable, "-m", "decentral", "launch", "-n", str(RANKS), __file__]))


if __name__ == "__main__":
    main()
