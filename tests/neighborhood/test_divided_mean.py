"""A compressed mean that the ranks divide by columns: the bits of one server, and the bytes of the modelled time."""

import subprocess
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from decentral import compressors
from decentral.graph import Graph, mixing
from decentral.neighborhood import InProcess, launched
from tests.all_cases import long

CODECS = {
    "eden": {"name": "eden", "bits": 2},
    "quantize": {"name": "quantize", "bits": 3},
    "small blocks": {"name": "quantize", "bits": 4, "block": 96, "symbols": "paper"},
    "identity": {"name": "identity"},
}


def hoods(agents, dtype=np.float32):
    """Return a neighborhood on the ranks, whose agents are not in the order of the ranks, and one in this process."""
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    graph = Graph.from_networkx(nx.path_graph(agents))
    weights = mixing(graph, "metropolis")
    placement = np.arange(agents)[::-1] % MPI.COMM_WORLD.size
    return MPINeighborhood(graph, weights, placement, seed=5, dtype=dtype), InProcess(graph, weights, 5, dtype)


@pytest.mark.mpi
@pytest.mark.core
@pytest.mark.parametrize("d", [520, 2048, 9_999])
@pytest.mark.parametrize(
    ("up", "back"), [(name, name) for name in CODECS] + [("eden", "identity"), ("eden", "quantize")]
)
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_the_bits_are_those_of_one_process(up, back, d, dtype):
    up, back = compressors.build(CODECS[up]), compressors.build(CODECS[back])
    x = 1 + np.random.default_rng(d).standard_normal((29, d)).astype(dtype)
    weights = np.arange(1.0, 30)[:, None]
    results = []
    for hood in hoods(29, dtype):
        message = hood.to_neighbors(up, x[hood.agents], 7, stream=2)
        in_flight = [
            hood.start_mean(message, back=back),
            hood.start_mean(message, weights=weights[hood.agents], back=back),
        ]
        means = list(map(hood.finish_mean, in_flight))
        hood.take_part(np.arange(29) % 3 != 1)  # One of three ranks then has nobody.
        results.append([*means, hood.mean(hood.to_neighbors(up, x[hood.agents], 8), back=back)])
        hood.close()
    for on_ranks, alone in zip(*results, strict=True):
        np.testing.assert_array_equal(on_ranks, alone, strict=True)


def check_bytes():
    """Each agent of the model sends (N − 1)/N of a message to the mean, and as much back."""
    from mpi4py import MPI

    ranks = MPI.COMM_WORLD.size
    hood, _ = hoods(ranks)
    for name in ("eden", "quantize"):
        for d in (8_208, 88_452):
            codec = compressors.build(CODECS[name])
            hood.count_from()
            hood.mean(hood.to_neighbors(codec, np.ones((1, d), np.float32), 0), back=codec)
            modelled = 2 * (ranks - 1) * codec.nbytes(d, np.float32)
            assert 1 <= MPI.COMM_WORLD.allreduce(hood.sent) / modelled <= 1.15


@pytest.mark.skipif(launched() > 1, reason="needs mpirun, outside of mpirun")
@pytest.mark.parametrize("ranks", [8, long(16), long(4)])
def test_the_bytes_are_those_of_the_modelled_time(ranks):
    root = Path(__file__).parents[2]
    program = [sys.executable, "-m", "mpi4py", "-c", f"from {__name__} import check_bytes; check_bytes()"]
    subprocess.run(["bash", "launch/mpirun.sh", "-n", str(ranks), *program], cwd=root, check=True, timeout=300)
