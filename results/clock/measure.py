"""Time three methods on two graphs, and two all-reduces, on three networks of four emulated hosts. Write measured.csv.

Start it in the root of the repository: python -m results.clock.measure
"""

# It needs root and an idle machine.

import csv
import statistics
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

import decentral
from decentral.cli.bench.trainers import process_group
from decentral.report.reading.runs import Run
from decentral.runner.progress import Silent
from results.lab import HOSTS, check_hosts, hosts, launch

NETWORKS = ("1gbit,0ms", "20mbit,0ms", "200mbit,50ms")
GRAPHS = ("ring", "star")
METHODS = {
    "lt-admm-cc": {"local_steps": 1, "compressor": "quantize:8"},
    "lead": {"compressor": "quantize:8"},
    "atc-tracking": {},
}
WIDTH = 320
PARAMETERS = WIDTH * (WIDTH + 1)
BATCH = 2
GRADIENT_SECONDS = 0.04
WARM_UP = 10
"""Rounds that are not timed. In them, TCP opens its windows."""
TIMED = 15
ROUNDS = WARM_UP + TIMED + 1
MEASURED = Path(__file__).with_name("measured.csv")


def train(algorithm: dict[str, Any], graph: str, out: str, before_gradient: Callable[[], None], every: int) -> Run:
    """Train a linear layer to map noise to zero."""

    def loss(model: torch.nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        if model.training:
            before_gradient()
        return model(batch[0]).square().mean()

    torch.manual_seed(0)
    rows = torch.utils.data.TensorDataset(torch.randn(400, WIDTH))
    task = decentral.torch.Task(torch.nn.Linear(WIDTH, WIDTH), rows, test=[rows[0]], loss=loss)
    keys = {"step_size": 0.01, "estimator": {"name": "sgd", "batch": BATCH}}
    experiment = decentral.configure(
        task=task, graph=f"{graph}:{HOSTS}", algorithm=algorithm | keys, rounds=ROUNDS, every=every, out=out
    )
    return Run.read(decentral.run(experiment, force=True, try_remedies=False, watch=Silent()).folder)


def seconds_per_round(name: str, graph: str, out: str) -> float:
    """Return the mean time from one gradient to the next on this rank. Each sleeps, as a host does while its GPU computes."""
    starts = []

    def sleep() -> None:
        starts.append(time.perf_counter())
        time.sleep(GRADIENT_SECONDS)

    train({"name": name} | METHODS[name], graph, out, sleep, every=ROUNDS)
    return (starts[-1] - starts[-1 - TIMED]) / TIMED


def seconds_per_call(function: Callable[[], Any]) -> float:
    """Return the median time of a collective call on this rank."""
    return statistics.median(timeit.repeat(function, number=1, repeat=9))


def on_rank(network: str, out: str) -> None:
    vector = torch.zeros(PARAMETERS)
    total = torch.zeros(PARAMETERS)
    with process_group() as comm:
        check_hosts(comm)

        def write(name: str, graph: str, seconds: float) -> None:
            mean = statistics.mean(comm.allgather(seconds))
            if comm.rank == 0:
                with Path(out, MEASURED.name).open("a", newline="") as file:
                    csv.writer(file, lineterminator="\n").writerow([network, name, graph, f"{mean:.4f}"])

        for graph in GRAPHS:
            for name in METHODS:
                write(name, graph, seconds_per_round(name, graph, out))
        write("gloo", "", seconds_per_call(lambda: torch.distributed.all_reduce(vector)))
        write("MPI", "", seconds_per_call(lambda: comm.Allreduce(vector.numpy(), total.numpy())))


def main() -> None:
    with tempfile.TemporaryDirectory() as out:
        table = Path(out, MEASURED.name)
        table.write_text("network,method,graph,seconds_per_round\n")
        for network in NETWORKS:
            rate, latency = network.split(",")
            with hosts(rate, latency):
                launch("results.clock.measure", network, out)
        MEASURED.write_text(table.read_text())


if __name__ == "__main__":
    if len(sys.argv) > 1:
        on_rank(*sys.argv[1:])
    else:
        main()
