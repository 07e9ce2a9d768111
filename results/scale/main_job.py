"""Measure what the main job costs a rank, and write ranks.csv. With the argument "latency", write latency.csv.

Each measurement is a new job, whose ranks run this file too. They communicate by TCP, so that Linux counts their bytes.
"""

# It needs an idle machine with 20 GB of memory, and root for the latency.

import csv
import json
import os
import resource
import socket
import struct
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent
from decentral.runner.running.attempt import Attempt

HERE = Path(__file__).resolve().parent
LAUNCH = HERE.parents[1] / "launch"
JOB = LAUNCH / "demo" / "ring-a9a.toml"
LATENCY_ROUNDS = 300
LATENCY_JOB = [
    f"rounds={LATENCY_ROUNDS}",
    "target={}",
    "problem.l2=0.01",
    "data.split=iid",
    "algorithm.estimator.batch=8",
]
"""Overrides for a job with a fixed number of rounds, which records the default metrics."""
BYTES_ACKED = 120
"""The offset of this counter in Linux's `struct tcp_info`."""


def bytes_sent() -> int:
    """Return the bytes that this process has sent on its open TCP connections."""
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.fromfd(int(name), socket.AF_INET, socket.SOCK_STREAM) as connection:
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            total += struct.unpack_from("Q", info, BYTES_ACKED)[0]
    return total


def counters() -> dict[str, float]:
    peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {"cpu": time.process_time(), "wall": time.perf_counter(), "bytes": bytes_sent(), "peak": peak}


def measured_run(ranks: Ranks, out: str, overrides: list[str]) -> dict[str, float]:
    """Return this rank's costs since the start of its process, and those of a round."""
    marks = []
    run_rounds = Attempt.run

    def run_between_marks(attempt: Attempt) -> Any:
        marks.append(counters())
        ending = run_rounds(attempt)
        marks.append(counters())
        return ending

    job = decentral.load(JOB, [f"graph=ring:{ranks.size}", f"out={out}", "transport.timeout=600", *overrides])
    with patch.object(Attempt, "run", run_between_marks):
        outcome = decentral.run(job, watch=Silent(), force=True)
    assert outcome.status == "target" or outcome.rounds == job.rounds
    before, after = marks
    costs = {f"setup_{name}": before[name] for name in ("cpu", "bytes", "peak")}
    costs |= {f"round_{name}": (after[name] - before[name]) / outcome.rounds for name in ("cpu", "wall", "bytes")}
    steps = ranks.share(lambda: outcome.record["parameters"]["local_steps"])
    return costs | {"peak": after["peak"], "rounds": outcome.rounds, "local_steps": steps}


def on_rank(out: str, *overrides: str) -> None:
    ranks = Ranks.start()
    first, *others = ranks.all_gather(measured_run(ranks, out, list(overrides)))
    if ranks.rank == 0:
        typical = {name: float(np.median([other[name] for other in others])) for name in first}
        Path(out, "costs.json").write_text(json.dumps({"typical": typical, "0": first}))


def sleeping(ranks: int) -> dict[str, str]:
    """Return variables with which a rank that waits for a message leaves the cores to the others."""
    return {
        "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",
        "OMPI_MCA_threads_pthreads_nanosleep_time": str(max(200_000, 500 * ranks**2)),
    }


def measure(launcher: list[Any], ranks: int, overrides: list[str], variables: dict[str, str]) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as out:
        command = ["bash", *launcher, "-n", str(ranks), sys.executable, __file__, out, *overrides]
        subprocess.run(command, check=True, env=os.environ | sleeping(ranks) | variables)
        by_rank = json.loads(Path(out, "costs.json").read_text())
    rows = []
    for rank, costs in by_rank.items():
        rounded = {name: f"{value:.6g}" for name, value in costs.items()}
        rows.append({"ranks": ranks, "rank": rank, **rounded})
        print(rows[-1], flush=True)
    return rows


def write(name: str, rows: list[dict[str, Any]]) -> None:
    with (HERE / name).open("w") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)


def by_ranks() -> None:
    by_tcp = {"OMPI_MCA_pml": "ob1", "OMPI_MCA_btl": "tcp,self", "OMPI_MCA_btl_tcp_if_include": "lo"}
    rows = []
    for ranks in (8, 32, 128):
        rows += measure([LAUNCH / "mpirun.sh", "--oversubscribe"], ranks, [], by_tcp)
    write("ranks.csv", rows)


def with_latency() -> None:
    lab = LAUNCH / "lab.sh"
    subprocess.run(["bash", lab, "up", "8", "--latency", "10ms"], check=True)
    try:
        rows = []
        for every in (1, 10, 50, LATENCY_ROUNDS):
            typical, _ = measure([lab, "run"], 8, [*LATENCY_JOB, f"record.every={every}"], {})
            rows.append({"every": every, **typical})
        write("latency.csv", rows)
    finally:
        subprocess.run(["bash", lab, "down"], check=True)


if __name__ == "__main__":
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        on_rank(*sys.argv[1:])
    elif sys.argv[1:] == ["latency"]:
        with_latency()
    else:
        by_ranks()
