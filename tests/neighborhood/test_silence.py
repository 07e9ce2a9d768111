"""Agents and arcs that send nothing in a round, and agents that rest."""

from dataclasses import dataclass

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.algorithms import LTADMMCC
from decentral.algorithms.base import PLAIN
from decentral.compressors import build
from decentral.errors import ConfigError
from decentral.neighborhood import HEADER, place
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.ranks import Ranks
from decentral.transport import fragments
from tests.cases import hood_of
from tests.support.shared_folder import shared

GRAPH = nx.erdos_renyi_graph(10, 0.4, seed=1)
COMPRESSORS = ["identity", "quantize", "eden", "scaled-sign", {"name": "top-k", "k": 2}]
D = 12


def drawn(hood, share, seed=0):
    """Return rows and a mask for all agents, and for all arcs."""
    rng = np.random.default_rng(seed)
    sizes = hood.graph.n_agents, hood.graph.n_arcs
    return [(rng.normal(size=(size, D)), rng.random(size) < share) for size in sizes]


@pytest.mark.core
@pytest.mark.parametrize("name", COMPRESSORS, ids=str)
@pytest.mark.parametrize("share", [0, 0.5, 1])
def test_silent_rows_arrive_as_zeros_and_cost_a_header(name, share):
    hood, C = hood_of(GRAPH), build(name)
    (x, agents), (z, arcs) = drawn(hood, share)
    qx, qz = hood.to_neighbors(C, x, 0), hood.along_arcs(C, z, 0)
    sent_x, sent_z = qx.decode() * ~agents[:, None], qz.decode() * ~arcs[:, None]
    np.testing.assert_array_equal(hood.exchange(qx, silent=agents), sent_x)
    np.testing.assert_array_equal(hood.exchange(qz, silent=arcs), sent_z[hood.reverse])
    rows = sum(GRAPH.degree[i] for i in np.flatnonzero(~agents)) + np.count_nonzero(~arcs)
    assert hood.wire_bytes == 2 * hood.m * HEADER + rows * qx.row_bytes
    assert hood.ideal_bits == pytest.approx(rows * qx.ideal_bits)

    u = np.ones_like(x)
    estimate, from_arcs = hood.exchange(qx, qz, onto=(u, None), step=0.5, silent=agents)
    np.testing.assert_allclose([estimate, u], [1 + sent_x, 1 + sent_x / 2], atol=1e-14)
    np.testing.assert_array_equal(from_arcs, (qz.decode() * ~agents[hood.tail, None])[hood.reverse])


@pytest.mark.core
def test_the_meter_repeats_only_the_header_of_a_silent_agent():
    hood = hood_of(GRAPH)
    hood.meter = Meter(hood.m, loss=0.5)
    hood.turn(1)
    (x, agents), _ = drawn(hood, 0.5)
    hood.exchange(hood.to_neighbors(PLAIN, x, 1), silent=agents)
    expected = hood.meter.attempts * (HEADER + 8 * D * ~agents[hood.tail])
    assert hood.meter.nbytes.tolist() == expected.tolist() and hood.wire_bytes == expected.sum()


@pytest.mark.core
def test_a_doubtful_mask_is_refused():
    hood = hood_of(GRAPH)
    (x, agents), (z, arcs) = drawn(hood, 0.5)
    for mask in arcs, agents.astype(int), True:
        with pytest.raises(ConfigError, match=r"a boolean for each local agent, shape \(10,\)"):
            hood.exchange(hood.to_neighbors(PLAIN, x, 0), silent=mask)
    with pytest.raises(ConfigError, match="leave out the step"):
        hood.exchange(hood.along_arcs(PLAIN, z, 0, minus=0 * z, step=1.0), silent=arcs)


@pytest.mark.mpi
@pytest.mark.parametrize("is_long", [False, True])
def test_ranks_send_only_the_rows_of_the_others(is_long, monkeypatch):
    from decentral.neighborhood.mpi_neighborhood import MPINeighborhood
    from decentral.transport import mpi

    if is_long:
        monkeypatch.setattr(fragments, "FRAGMENT", 64)
        monkeypatch.setattr(mpi, "may_use_tcp", lambda: True)
        monkeypatch.setattr(mpi.MPI, "Get_processor_name", lambda: str(mpi.MPI.COMM_WORLD.rank))
    one, C = hood_of(GRAPH), build("quantize")
    placement = place(10, Ranks.start().size, "random", seed=3)
    hood = MPINeighborhood(one.graph, one.mixing, placement, seed=one.seed)
    for k, share in enumerate([0, 0.3, 0.5, 0.8, 1]):
        (x, agents), (z, arcs) = drawn(one, share, k)
        found = []
        for where in one, hood:
            qx, qz = where.to_neighbors(C, x[where.agents], k), where.along_arcs(PLAIN, z[where.arcs], k)
            both = where.start(qx, qz, silent=agents[where.agents])
            before = where.sent
            by_arc = where.exchange(qz, silent=arcs[where.arcs])
            found.append([*where.finish(both), by_arc])
        for whole, part, rows in zip(*found, (hood.known, hood.arcs, hood.arcs), strict=True):
            np.testing.assert_array_equal(part, whole[rows])
        leaving = hood.arcs[placement[one.graph.head[hood.arcs]] != hood.rank]
        framing = hood.sent - before - 8 * D * np.count_nonzero(~arcs[leaving]) - len(leaving)
        assert HEADER * len(hood.peers) <= framing <= 2 * HEADER * len(hood.peers)
    assert hood.sum(np.array([hood.wire_bytes]))[0] == one.wire_bytes
    hood.close()


@dataclass(frozen=True)
class Resting(LTADMMCC):
    def init(self, x, hood, oracle):
        hood.rest(np.array([1, 1, 2, 1, 3, 3]))
        return super().init(x, hood, oracle)


def resting(form, out, rounds, **keys):
    method = {"name": Resting, "form": form, "local_steps": 2, "step_size": 0.02, "dual_step": 0.05, "penalty": 1.0}
    method |= {"compressor": "quantize", "relaxation": 0.5, "reference_step": 1.0}
    return {"algorithm": method, "graph": "ring:6", "problem": "quadratic", "rounds": rounds, "out": out, **keys}


@pytest.mark.parametrize("form", "ABCDE")
def test_lt_admm_cc_converges_while_agents_rest(form, tmp_path):
    outcome = decentral.run(resting(form, tmp_path, 6000, target={"grad_norm_sq_worst": 1e-12}), ranks=Ranks())
    assert outcome.status == "target"
    cost = outcome.record["cost"]
    turns = np.ceil(cost["counted_rounds"] / np.array([1, 1, 2, 1, 3, 3]))
    assert len(set(cost["gradients_by_agent"] / turns)) == 1


@pytest.mark.mpi
@pytest.mark.parametrize("form", "ABCDE")
def test_resting_agents_give_the_same_bits_on_ranks(form, tmp_path):
    alone = decentral.run(resting(form, tmp_path / "alone", 12), ranks=Ranks())
    together = decentral.run(resting(form, shared(tmp_path), 12))
    if Ranks.start().rank == 0:
        np.testing.assert_array_equal(together.x, alone.x)
        assert together.row["wire_bytes"] == alone.row["wire_bytes"]
        assert together.record["cost"] == alone.record["cost"]


def test_rest_is_refused_on_an_unreliable_network(tmp_path):
    with pytest.raises(ConfigError, match="hood.rest needs a static graph"):
        decentral.run(resting("D", tmp_path, 2, network={"sleep": 0.1}), ranks=Ranks())
