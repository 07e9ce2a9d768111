"""Time one case on four emulated hosts that are 10 ms apart, and write latency.csv."""

# It needs root, and an idle machine.

import os
import tempfile
import time

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent
from results import lab
from results.local_training.measure import METHODS, Case, job, write

CASE = Case("a9a", 1e-3, f"ring:{lab.HOSTS}")


def on_rank() -> None:
    ranks = Ranks.start()
    lab.check_hosts(ranks.comm)
    rows = []
    with tempfile.TemporaryDirectory() as own:
        out = ranks.all_gather(own)[0]
        for method in METHODS:
            began = time.perf_counter()
            outcome = decentral.run(decentral.parse(job(CASE, method, out)), watch=Silent())
            seconds = round(time.perf_counter() - began, 1)
            rows.append(
                {
                    "method": method,
                    "status": outcome.status,
                    "rounds": outcome.rounds,
                    "seconds": seconds,
                    "in_rounds": round(outcome.row["seconds"], 1),
                }
            )
    if ranks.rank == 0:
        write("latency.csv", rows)


if __name__ == "__main__":
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        on_rank()
    else:
        with lab.hosts("200mbit", "10ms"):
            lab.launch("results.local_training.latency")
