"""Time, traffic and memory of a training step: `decentral.torch.join` against DistributedDataParallel and its hooks.

The workload is a transformer of 12.6 M parameters with fused AdamW, on 128 tokens per rank.
"join, default" is the call without further arguments.
"join, common model" is a call for a narrow link: LT-ADMM-CC with eden:2, exchange="mean", parts=6 and delay=2.

s/step  The median interval between the times at which the last rank ends consecutive steps, after a warm-up. No barrier separates
        the steps, so an exchange that outlasts its step delays the next one. The ratios are of this column.
mean    The time of all these steps, and of completing the last exchange, divided by their number.
MB      What a rank sends per step, in the mean over all steps. The row "join" runs "pairs", whose first exchanges need more bits.
copies  The peak resident memory from the creation of the model on, on the rank where it is largest, minus that of training alone,
        in copies of the model. It needs Linux and glibc.

Memory and time are measured in separate passes, so that neither depends on what earlier variants have left in the allocator.
In the first, freed arrays return to the system at once; in the second, they never do.
"""

import ctypes
import gc
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn

from decentral.cli.bench.trainers import (
    ALONE,
    DDP,
    FP16,
    POWER_SGD,
    VARIANTS,
    Stopwatch,
    Trainer,
    model_bytes,
    process_group,
)
from decentral.host import M_MMAP_THRESHOLD, keep_freed_memory
from decentral.transport.collectives import all_gather_values

LARGE, SMALL = (4, 512), (1, 128)
"""Layers and width of the transformer."""
VOCABULARY, BATCH = 81, (2, 64)
WARM_UP = 8
"""Steps until every variant has allocated its state and repeats the same work: a cycle of parts, and their delay."""


def rows(steps: int, small: bool) -> list[dict[str, Any]]:
    """The rows of the table, on rank 0; [] elsewhere. COLLECTIVE over the world."""
    shape = SMALL if small else LARGE
    with process_group() as comm:
        peaks = peak_memory(comm, shape)
        keep_freed_memory()
        timings = {variant: timing(comm, variant, shape, steps) for variant in VARIANTS}
    copy = model_bytes(transformer(*shape))
    table = [
        {
            "variant": variant, "ranks": comm.size, "s/step": median, "mean s/step": mean,
            "/ DDP": median / timings[DDP][0], "/ fp16": median / timings[FP16][0], "/ PowerSGD": median / timings[POWER_SGD][0],
            "MB sent/step": sent / 1e6, "extra copies": (peaks[variant] - peaks[ALONE]) / copy,
        }
        for variant, (median, mean, sent) in timings.items()
    ]  # fmt: skip
    return table if comm.rank == 0 else []


def transformer(layers: int, width: int) -> nn.Module:
    """The same model at each call."""
    torch.manual_seed(0)
    inner = (nn.TransformerEncoderLayer(width, 8, 4 * width, 0.0, batch_first=True) for _ in range(layers))
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *inner, nn.Linear(width, VOCABULARY))


def new_trainer(variant: str, shape: tuple[int, int]) -> Trainer:
    model = transformer(*shape)
    return Trainer(variant, model, torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True))


def batches(rank: int, steps: int) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Random tokens and their targets."""
    for x in torch.randint(VOCABULARY, (steps, *BATCH), generator=torch.Generator().manual_seed(1 + rank)):
        yield x, x.roll(1, 1)


def timing(comm: Any, variant: str, shape: tuple[int, int], steps: int) -> tuple[float, float, float]:
    """The median and the mean of the seconds per step, and the bytes per step. COLLECTIVE."""
    gc.collect()
    trainer = new_trainer(variant, shape)
    clock = Stopwatch(comm)
    for x, y in batches(comm.rank, WARM_UP + steps):
        trainer.step(x, y)
        clock.mark()
    trainer.close()
    clock.mark()
    seconds = np.diff(clock.slowest()[WARM_UP - 1 :])
    return (
        float(np.median(seconds[:-1])),
        float(seconds.sum() / steps),
        max(all_gather_values(comm, trainer.bytes_per_step())),
    )


def peak_memory(comm: Any, shape: tuple[int, int]) -> dict[str, float]:
    """By how many bytes each variant raises the resident memory at its peak; NaN where that cannot be measured. COLLECTIVE."""

    def peak(variant: str, shape: tuple[int, int]) -> float:
        before = reset_peak()
        trainer = new_trainer(variant, shape)
        for x, y in batches(comm.rank, WARM_UP):
            trainer.step(x, y)
        trainer.close()
        return float(np.max(all_gather_values(comm, before if math.isnan(before) else high_water_mark() - before)))

    for variant in VARIANTS:  # loads the code that each needs
        peak(variant, SMALL)
    peak(ALONE, shape)  # the BLAS library keeps its work space
    return {variant: peak(variant, shape) for variant in VARIANTS}


def reset_peak() -> float:
    """Return free memory to the system, now and whenever an array is freed. Returns the resident bytes, which are the new peak."""
    gc.collect()
    try:
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_THRESHOLD, 1 << 16)
        libc.malloc_trim(0)
        Path("/proc/self/clear_refs").write_text("5", encoding="ascii")
    except AttributeError, OSError, TypeError:
        return math.nan
    return high_water_mark()


def high_water_mark() -> float:
    """The most resident bytes of this process since `reset_peak`."""
    return 1024.0 * int(Path("/proc/self/status").read_bytes().partition(b"VmHWM:")[2].split()[0])
