"""Measure the peak memory of a rank, and write memory.csv. Arguments such as "11 M,LEAD" select rows.

Each row is a new job of four ranks, which run this file too.
"""

# It needs 16 GB of memory.

import csv
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import decentral
from decentral.host import keep_freed_memory
from decentral.neighborhood.ranks import Ranks
from decentral.networks.task_loading import load_task
from decentral.runner import Silent

HERE = Path(__file__).resolve().parent
JOBS = HERE / "jobs.py"
MODELS: dict[str, dict[str, Any]] = {
    "11 M": {"task": f"{JOBS}:mlp", "params": {"width": 2150}},
    "82 M": {"task": f"{JOBS}:distilgpt2", "eval_batch": 2},
}
ADAMW = {"name": "lt-admm-cc-inner", "step_size": 1e-4, "delay": True}
METHODS: dict[str, dict[str, Any]] = {
    "LT-ADMM-CC with AdamW": ADAMW,
    "LT-ADMM-CC with AdamW and 4 parts": ADAMW | {"parts": 4},
    "LT-ADMM-CC with SGD": {"name": "lt-admm-cc"},
    "LT-ADMM-CC with SVRG": {"name": "lt-admm-cc", "estimator": {"name": "svrg", "batch": 16}},
    "LEAD": {"name": "lead", "local_steps": 5},
}
PLAIN = "plain PyTorch"
MEASURED = {"11 M": list(METHODS), "82 M": ["LT-ADMM-CC with SGD"]}
ROWS = [(model, way) for model in MODELS for way in (PLAIN, "DDP", *MEASURED[model])]


def configured(model: str, way: str, out: str, more_rounds: int = 0) -> decentral.Experiment:
    is_largest = model == "82 M"
    estimator = {"name": "sgd", "batch": 2 if is_largest else 16}
    defaults = {"name": "lt-admm-cc", "step_size": 0.002, "compressor": "eden:2", "estimator": estimator}
    table = {"out": out, "graph": "ring:4", "problem": MODELS[model], "algorithm": defaults | METHODS.get(way, {})}
    table["rounds"] = (2 if is_largest else 4) + more_rounds
    table["record"] = {"every": 1}
    table["transport"] = {"timeout": 600}
    return decentral.parse(table)


def own_loop(model: str, way: str, out: str, ranks: Ranks) -> None:
    """Train with torch.optim.SGD."""
    import torch

    e = configured(model, way, out)
    task = load_task(e)
    module = task.model.train()
    if way == "DDP":
        torch.distributed.init_process_group("gloo", f"file://{out}/store", rank=ranks.rank, world_size=ranks.size)
        module = torch.nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.SGD(module.parameters(), e.algorithm["step_size"])
    loader = torch.utils.data.DataLoader(task.train, e.algorithm["estimator"]["batch"], shuffle=True)
    for _ in range(e.rounds):
        for _, batch in zip(range(5), loader, strict=False):
            optimizer.zero_grad()
            loss = task.loss(module, batch) if task.loss else module(**batch).loss
            loss.backward()
            optimizer.step()


def configured_run(model: str, way: str, out: str, ranks: Ranks) -> None:
    """Train, resume for another round and export."""
    keep_freed_memory()  # as `decentral run` does
    decentral.run(configured(model, way, out), watch=Silent())
    resumed = decentral.run(configured(model, way, out, more_rounds=1), resume=True, watch=Silent())
    if ranks.rank == 0:
        decentral.export(resumed)


def on_rank(model: str, way: str, out: str) -> None:
    import torch._dynamo  # noqa: F401  torch.optim imports it, so all rows must.

    ranks = Ranks.start()
    if way in METHODS:
        configured_run(model, way, out, ranks)
    else:
        own_loop(model, way, out, ranks)
    peak = max(ranks.all_gather(1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss))
    if ranks.rank == 0:
        Path(out, "peak").write_text(str(peak))


def main(selected: list[str]) -> None:
    path = HERE / "memory.csv"
    stored = {(row[0], row[1]): row for row in csv.reader(path.read_text().splitlines())} if path.exists() else {}
    for model, way in ROWS:
        if selected and f"{model},{way}" not in selected:
            continue
        with tempfile.TemporaryDirectory() as out:
            command = [sys.executable, "-m", "decentral", "launch", "-n", "4", __file__, model, way, out]
            subprocess.run(command, check=True)
            stored[model, way] = [model, way, Path(out, "peak").read_text()]
        print(*stored[model, way], sep=", ", flush=True)
        with path.open("w") as file:
            header = ["model", "way", "peak_bytes"]
            csv.writer(file, lineterminator="\n").writerows([header, *(stored[row] for row in ROWS if row in stored)])


if __name__ == "__main__":
    if "RANK" in os.environ:
        on_rank(*sys.argv[1:])
    else:
        main(sys.argv[1:])
