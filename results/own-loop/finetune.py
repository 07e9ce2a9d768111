"""Fine-tune a pretrained ResNet-18 on sorted data: all-reduce against `compress` and three methods of `join`, on 8 ranks.

    pip install huggingface_hub safetensors
    python results/own-loop/finetune.py     # starts the MPI ranks itself
    python results/build.py own-loop        # the table, from the CSV file

Each run is appended to finetune.csv when it ends, and a run that the file has is skipped. Delete the file to measure again.
"""
# It takes 10 seconds on two cores while finetune.csv has all runs, and a few minutes for each that it lacks.

import csv
import math
import resource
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
LEARNING_RATE, WARM_UP = 5e-4, 10
ARGUMENTS = {"mean": {"exchange": "mean"}, "mean:6": {"exchange": "mean", "parts": 6, "delay": 2}}
MEAN = torch.tensor([0.485, 0.456, 0.406]).view(3, 1, 1)
DEVIATION = torch.tensor([0.229, 0.224, 0.225]).view(3, 1, 1)
"""The colors of ImageNet, which the weights expect."""

Batch = tuple[torch.Tensor, torch.Tensor]
Buffers = dict[str, torch.Tensor]


class Run(NamedTuple):
    """The settings of one training.

    Attributes:
        data: "fashion-mnist" or "cifar-10".
        method: "all-reduce", "compress:BITS", a key of `ARGUMENTS`, or another `algorithm` of `join`.
        batch_norm: "per rank" normalizes with each rank's batch, and "frozen" with the pretrained statistics.
    """

    data: str
    method: str
    batch_norm: str = "frozen"
    learning_rate: float = LEARNING_RATE


RUNS = [
    Run("fashion-mnist", "mean:6"),
    Run("fashion-mnist", "mean:6", learning_rate=LEARNING_RATE / 2),
    Run("fashion-mnist", "mean"),
    *(Run("fashion-mnist", method) for method in ("pairs", "all-reduce", "compress:2")),
    *(Run("cifar-10", method) for method in ("pairs", "all-reduce", "compress:2", "primal-dual", "compress:4")),
    Run("cifar-10", "all-reduce", "per rank"),
]
SHAPES = {784: (1, 28, 28), 3072: (3, 32, 32)}
"""The shape of an image, by the length of its row. A gray image gets three equal colors."""


def as_batch(pixels: np.ndarray, labels: np.ndarray) -> Batch:
    """Enlarge and normalize rows of the data set."""
    images = torch.tensor(pixels).view(-1, *SHAPES[pixels.shape[1]]) / 255
    images = interpolate(images, PIXELS, mode="bilinear")
    return (images - MEAN) / DEVIATION, torch.tensor(labels)


def batches(dataset: data.Dataset, rank: int) -> Iterator[Batch]:
    """The batch of a rank in each step."""
    owners = data.split(dataset, name="sorted", agents=RANKS, seed=SEED)
    own = np.flatnonzero(owners == rank)
    generator = np.random.default_rng([SEED, rank])
    for rows in generator.choice(own, (STEPS, BATCH), replace=False):
        yield as_batch(dataset.X[rows], dataset.y[rows])


def schedule(step: int) -> float:
    """The factor of the learning rate: a linear warm-up, and a cosine decay to a tenth."""
    rise = min(1.0, (step + 1) / WARM_UP)
    decay = 0.55 + 0.45 * math.cos(math.pi * step / STEPS)
    return rise * decay


def prepare(run: Run) -> tuple[nn.Module, torch.optim.Optimizer, LambdaLR]:
    torch.manual_seed(SEED)
    model = pretrained(classes=10).to(memory_format=torch.channels_last)
    model.train(run.batch_norm != "frozen")
    optimizer = torch.optim.AdamW(model.parameters(), run.learning_rate, fused=True)
    scheduler = LambdaLR(optimizer, schedule)
    return model, optimizer, scheduler


@torch.no_grad()
def test_error(model: nn.Module, dataset: data.Dataset, rows: np.ndarray) -> float:
    """The percentage of these test images that the model gets wrong."""
    pixels, labels = dataset.test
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


def simulate_all_reduce(run: Run, dataset: data.Dataset) -> None:
    """Step along the mean of the ranks' gradients, in one process, and record the result."""
    model, optimizer, scheduler = prepare(run)
    buffers = [{name: buffer.clone() for name, buffer in model.named_buffers()} for _ in range(RANKS)]
    loaders = [batches(dataset, rank) for rank in range(RANKS)]
    for _ in range(STEPS):
        optimizer.zero_grad()
        for own_buffers, loader in zip(buffers, loaders, strict=True):
            x, y = next(loader)
            loss = cross_entropy(functional_call(model, own_buffers, x), y)
            (loss / RANKS).backward()
        optimizer.step()
        scheduler.step()
    merge_statistics(model, buffers)
    record(run, test_error(model.eval(), dataset, np.arange(TEST_IMAGES)), bits=None, memory=None)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, scheduler: LambdaLR, loader: Iterator[Batch]) -> None:
    for x, y in loader:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
        scheduler.step()


def train_with_join(run: Run, dataset: data.Dataset) -> None:
    """Train on the MPI ranks, and record the result. COLLECTIVE."""
    model, optimizer, scheduler = prepare(run)
    keys = ARGUMENTS.get(run.method, {"algorithm": run.method})
    with decentral.torch.join(model, optimizer, **keys) as peers:
        train(model, optimizer, scheduler, batches(dataset, peers.rank))
        bytes_sent = peers.mean(peers.metrics()["bytes_sent"])
        memory = peers.mean(peak_memory())
        own_rows = np.arange(peers.rank, TEST_IMAGES, RANKS)
        error = peers.mean(test_error(peers.average(), dataset, own_rows))
        if peers.rank == 0:
            record(run, error, bits_per_step(bytes_sent, model), memory)


def train_with_ddp(run: Run, dataset: data.Dataset) -> None:
    """Train under DistributedDataParallel, and record the result. COLLECTIVE."""
    if not dist.is_initialized():
        decentral.torch.init_process_group("gloo")
    rank = dist.get_rank()
    model, optimizer, scheduler = prepare(run)
    ddp = DistributedDataParallel(model, gradient_as_bucket_view=True)
    is_compressed = run.method != "all-reduce"
    if is_compressed:
        decentral.torch.compress(ddp, bits=int(run.method.removeprefix("compress:")))
    train(ddp, optimizer, scheduler, batches(dataset, rank))
    memory = torch.tensor(peak_memory() / RANKS)
    dist.all_reduce(memory)
    own_rows = np.arange(rank, TEST_IMAGES, RANKS)
    error = torch.tensor(test_error(model.eval(), dataset, own_rows) / RANKS)
    dist.all_reduce(error)
    if rank == 0:
        bits = bits_per_step(ddp.compression_state.bytes_sent, model) if is_compressed else None
        record(run, float(error), bits, float(memory))


def bits_per_step(bytes_sent: float, model: nn.Module) -> float:
    parameters = sum(parameter.numel() for parameter in model.parameters())
    return 8 * bytes_sent / (parameters * STEPS)


def peak_memory() -> float:
    """The largest resident memory of this process so far, in MB. Linux counts it in KiB."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6


def record(run: Run, error: float, bits: float | None, memory: float | None) -> None:
    """Append a row to the CSV file. A figure that the run does not measure stays empty."""
    row = [*run, *("" if figure is None else f"{figure:.3f}" for figure in (error, bits, memory))]
    with CSV.open("a", encoding="utf-8", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        if file.tell() == 0:
            writer.writerow([*Run._fields, "error", "bits", "memory"])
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
    if launched() and (launched() != RANKS or len(sys.argv) != 2):
        sys.exit(f"the study needs {RANKS} ranks for each run: run it without a launcher, and it starts them")
    keep_freed_memory()
    if launched():
        run = RUNS[int(sys.argv[1])]
        train_on_ranks = train_with_ddp if run.method.startswith(("all-reduce", "compress")) else train_with_join
        train_on_ranks(run, data.load(run.data))
        return
    for run in missing_runs():
        if run.batch_norm == "per rank":
            simulate_all_reduce(run, data.load(run.data))
        else:
            # Each run gets new processes, so that their peak memory is its own.
            launch = [sys.executable, "-m", "decentral", "launch", "-n", str(RANKS)]
            subprocess.run([*launch, __file__, str(RUNS.index(run))], check=True)


if __name__ == "__main__":
    main()
