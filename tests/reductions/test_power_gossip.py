"""PowerGossip on a model with matrices and vectors: a transcription, its invariants, and equal bits on ranks."""

from typing import Any

import networkx as nx
import numpy as np
import pytest

from decentral.algorithms.d_psgd import DPSGD
from decentral.algorithms.power_gossip import PowerGossip
from decentral.errors import ConfigError
from decentral.neighborhood import HEADER, place
from decentral.testing import on_blocks
from tests.cases import hood_of, run
from tests.support.power_gossip import GRAPH, START, gossip

pytestmark = pytest.mark.core


def test_without_matrices_it_is_d_psgd() -> None:
    found, expected = (run(method(step_size=0.1), 20).state.x for method in (PowerGossip, DPSGD))
    np.testing.assert_allclose(found, expected, rtol=1e-10, atol=1e-13)


def test_it_is_power_iteration_on_the_differences() -> None:
    """Edge by edge, with two iterations a round."""
    hood = hood_of(GRAPH)
    W, first, x = hood.mixing.dense(), gossip(hood, 0).q[0], START.copy()
    places = {(0, 60, 3): first[:20], (63, 79, 4): first[20:]}
    units = {(edge, at): q for edge in GRAPH.edges for at, q in places.items()}
    for _ in range(3):
        g = x.copy()
        for transposed in (False, True):
            before = x.copy()
            for ((i, j), (a, b, rows)), unit in units.items():
                apart = (before[j] - before[i])[a:b].reshape(rows, -1)
                product = unit @ apart if transposed else apart @ unit
                move = W[i, j] * (np.outer(unit, product) if transposed else np.outer(product, unit)).ravel()
                x[i, a:b] += move
                x[j, a:b] -= move
                units[(i, j), (a, b, rows)] = product / np.linalg.norm(product)
        x[:, 60:63] = W @ x[:, 60:63]
        x -= 0.1 * g
    np.testing.assert_allclose(gossip(hood, 3, slope=1.0, iterations=2).x, x, rtol=1e-9, atol=1e-12)
    assert hood.wire_bytes == 3 * hood.m * (2 * HEADER + 8 * ((3 + 4) + (20 + 4) + 3))


def test_agents_agree_on_their_mean() -> None:
    hood = hood_of(GRAPH)
    s = gossip(hood, 600)
    np.testing.assert_allclose(s.x.mean(axis=0), START.mean(axis=0), atol=1e-12)
    assert s.x.std(axis=0).max() < 1e-6
    for unit in (s.p, s.q):
        np.testing.assert_array_equal(unit, unit[hood.graph.reverse])


@pytest.mark.parametrize("start", [np.ones((10, 79)), 1e-30 * START], ids=["equal", "tiny"])
def test_the_vectors_keep_length_one(start: Any) -> None:
    s = gossip(hood_of(GRAPH, dtype=np.float32), 4, start=start)
    np.testing.assert_allclose([(s.p**2).sum(axis=1), (s.q**2).sum(axis=1)], 2, rtol=1e-5)
    assert s.x.dtype == s.p.dtype == np.float32


def test_one_agent_descends() -> None:
    np.testing.assert_allclose(gossip(hood_of(nx.empty_graph(1)), 2, slope=1.0).x, 0.81 * START[:1])


def test_blocks_have_the_bits_of_one_process() -> None:
    alone = hood_of(GRAPH)
    expected = gossip(alone, 5, 1.0).x
    for agents, x in on_blocks(lambda h: (h.agents, gossip(h, 5, 1.0).x), alone.graph, np.arange(10) % 4, seed=7):
        np.testing.assert_array_equal(x, expected[agents])


@pytest.mark.mpi
def test_ranks_have_the_bits_and_bytes_of_one_process() -> None:
    from mpi4py import MPI

    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood

    alone = hood_of(GRAPH)
    hood = MPINeighborhood(alone.graph, alone.mixing, place(10, MPI.COMM_WORLD.size, "cyclic"), seed=7)
    found, nbytes = gossip(hood, 5, 1.0, iterations=3).x, hood.sum(np.array([hood.wire_bytes]))
    hood.close()
    np.testing.assert_array_equal(found, gossip(alone, 5, 1.0, iterations=3).x[hood.agents])
    assert nbytes == alone.wire_bytes


def test_bad_keys_are_refused() -> None:
    with pytest.raises(ConfigError, match="iterations = 0: give an integer, at least 1"):
        PowerGossip(iterations=0)
