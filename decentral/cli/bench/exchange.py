"""Time the rounds of D-PSGD on a ring with one agent per rank, against the same recursion written with mpi4py and NumPy.

The baseline uses persistent sends and receives. The variants take turns, and the fastest time window of each counts.
LEAD with 4 bits per entry is timed too, without a baseline.
"""

import time
from collections.abc import Callable
from typing import Any

import numpy as np
from mpi4py import MPI

from decentral.algorithms import load
from decentral.cli.bench.workload import ring, workload
from decentral.compressors import Quantize
from decentral.estimators import Full, Oracle
from decentral.graph.weights import mixing
from decentral.loop import Setup, rounds
from decentral.neighborhood.mpi_neighborhood import MPINeighborhood
from decentral.problems import Logistic
from decentral.state import Array

SIZES = ((100, 1000, "float64"), (10_000, 100, "float64"), (1_000_000, 10, "float32"))
"""Entries of x, samples of an agent, and their type."""
STEP = 1e-3
WINDOWS = 6


def rows(seconds: float) -> list[dict[str, Any]]:
    """The rows of the table, on rank 0; [] elsewhere. COLLECTIVE over the world."""
    comm, table = MPI.COMM_WORLD, []
    graph = ring(comm.size)
    for d, samples, dtype in SIZES:
        hood = MPINeighborhood(graph, mixing(graph), np.arange(comm.size), comm, dtype=dtype)
        problem = workload(hood.agents, d, samples, dtype=dtype)
        lead = {"mixing_step": 0.5, "reference_step": 0.5, "compressor": Quantize(bits=4)}
        spent = race(
            comm,
            seconds,
            ours=method(hood, problem, "d-psgd"),
            lead=method(hood, problem, "lead", **lead),
            by_hand=by_hand(hood, problem),
        )
        rate = {name: 1 / each for name, each in spent.items()}
        table.append({
            "d": d, "ranks": comm.size, "D-PSGD rounds/s": rate["ours"], "by hand rounds/s": rate["by_hand"],
            "D-PSGD / by hand": rate["ours"] / rate["by_hand"], "LEAD 4 bits rounds/s": rate["lead"],
        })  # fmt: skip
        hood.close()
    return table if comm.rank == 0 else []


def method(hood: MPINeighborhood, problem: Logistic, name: str, **parameters: Any) -> Callable[[int], None]:
    """A round of a method."""
    under_way = rounds(Setup(load(name)(step_size=STEP, **parameters), hood, Oracle(problem, Full(), hood.agents)))
    next(under_way)  # the start

    def body(k: int) -> None:
        next(under_way)

    return body


def by_hand(hood: MPINeighborhood, problem: Logistic) -> Callable[[int], None]:
    """A round of D-PSGD as one would write it on mpi4py."""
    X, y, w = problem.X, problem.y, hood.dtype.type(hood.weights[0])
    peers = [peer.rank for peer in hood.peers]
    x, received = np.zeros(problem.d, hood.dtype), np.empty((len(peers), problem.d), hood.dtype)
    requests = [hood.comm.Recv_init(row, peer, 77) for row, peer in zip(received, peers, strict=True)]
    requests += [hood.comm.Send_init(x, peer, 77) for peer in peers]

    def body(k: int) -> None:
        gradient: Array = X.T @ (-y / (1 + np.exp(y * (X @ x)))) / len(y) + problem.l2 * x
        MPI.Prequest.Startall(requests)
        MPI.Request.Waitall(requests)
        x[:] = (1 - len(peers) * w) * x + w * received.sum(axis=0) - STEP * gradient

    return body


def race(comm: MPI.Comm, seconds: float, **bodies: Callable[[int], None]) -> dict[str, float]:
    """Return the seconds per call of each body: the best of interleaved windows, each timed on the slowest rank. COLLECTIVE."""

    def window(body: Callable[[int], None], count: int) -> float:
        comm.Barrier()
        start = time.perf_counter()
        for k in range(count):
            body(k)
        spent = np.array((time.perf_counter() - start) / count)
        comm.Allreduce(MPI.IN_PLACE, spent, MPI.MAX)
        return float(spent)

    counts = {}
    for name, body in bodies.items():  # how many calls fill a window
        tried = [window(body, count) for count in (1, 4, 16)]
        counts[name] = int(np.clip(seconds / WINDOWS / tried[-1], 3, 100_000))
    best = dict.fromkeys(bodies, np.inf)
    for _ in range(WINDOWS):
        for name, body in bodies.items():
            best[name] = min(best[name], window(body, counts[name]))
    return best
