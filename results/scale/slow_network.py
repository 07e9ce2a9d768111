"""Time whole jobs of the transformer example on four emulated hosts, and write network.csv.

Run the example once before, because the hosts cannot download its model.
"""

# It needs root and an idle machine.
from __future__ import annotations

import csv
import os
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.utils.data import DataLoader

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.host import keep_freed_memory
from decentral.neighborhood.collectives import all_reduce
from decentral.networks.task_loading import load_task

THIS = Path(__file__).resolve()
EXAMPLE = "launch/examples/transformer.toml"
LAB = ["bash", "launch/lab.sh"]
ALONE = "plain PyTorch without messages"
OURS = "LT-ADMM-CC inside AdamW"
BATCHES_PER_STEP = {ALONE: 1, "DDP with PowerSGD": 1, "DDP with PowerSGD and accumulation": 5}


@torch.no_grad()
def error_on_test_set(task: Any, comm: Any) -> float:
    """The ranks divide the test set, as they do in a configured run."""
    wrong = 0.0
    for batch in DataLoader(task.test[comm.rank :: comm.size], 32, collate_fn=task.collate_fn):
        wrong += len(batch["labels"]) * float(task.metrics(task.model.eval(), batch)["error"])
    task.model.train()
    return float(all_reduce(comm, np.array([wrong]))[0] / len(task.test))


def own_loop(way: str, comm: Any) -> float:
    """Train on as many samples as the example, with its evaluations. Return the last test error."""
    e = decentral.load(EXAMPLE)
    task = load_task(e)
    accumulated = BATCHES_PER_STEP[way]
    module: Any = task.model
    if way != ALONE:
        module = torch.nn.parallel.DistributedDataParallel(module, bucket_cap_mb=100, init_sync=False)
        state = PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
        module.register_comm_hook(state, powerSGD_hook)
    rate = e.algorithm["step_size"] * (2 if accumulated > 1 else 1)  # as in results/transformer
    optimizer = torch.optim.AdamW(module.parameters(), rate, (0.9, 0.95), fused=True)
    torch.manual_seed(comm.rank)
    share = list(task.train)[comm.rank :: comm.size]  # type: ignore[arg-type]
    batches = iter(DataLoader(share, e.algorithm["estimator"]["batch"], shuffle=True, collate_fn=task.collate_fn))
    for k in range(e.rounds):
        if k % e.record.every == 0:
            error_on_test_set(task, comm)
        for number, batch in enumerate(islice(batches, e.algorithm["local_steps"]), 1):
            is_step = number % accumulated == 0
            with nullcontext() if is_step else module.no_sync():
                (module(**batch).loss / accumulated).backward()
            if is_step:
                optimizer.step()
                optimizer.zero_grad()
    return error_on_test_set(task, comm)


def on_rank(way: str, out: str) -> None:
    keep_freed_memory()  # as `decentral run` does
    if way == OURS:
        error = decentral.run(decentral.load(EXAMPLE, [f"out={out}"])).row["test_error"]
    else:
        with process_group() as comm:
            error = own_loop(way, comm)
    if os.environ["OMPI_COMM_WORLD_RANK"] == "0":
        Path(out, "error").write_text(f"{error:.3f}")


def main() -> None:
    table = [["way", "seconds", "test_error"]]
    subprocess.run([*LAB, "up", "4", "--rate", "200mbit"], check=True)
    try:
        for way in (*BATCHES_PER_STEP, OURS):
            with tempfile.TemporaryDirectory() as out:
                command = ["env", "HF_HUB_OFFLINE=1", sys.executable, str(THIS), way, out]
                began = time.perf_counter()
                subprocess.run([*LAB, "run", "-n", "4", *command], check=True)
                table.append([way, f"{time.perf_counter() - began:.1f}", Path(out, "error").read_text()])
            print(*table[-1], sep=", ", flush=True)
    finally:
        subprocess.run([*LAB, "down"], check=True)
    with THIS.with_name("network.csv").open("w") as file:
        csv.writer(file, lineterminator="\n").writerows(table)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        on_rank(*sys.argv[1:])
    else:
        main()
