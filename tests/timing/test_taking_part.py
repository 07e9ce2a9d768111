"""Agents cost time until they leave, and clients only in the rounds in which they are drawn."""

import numpy as np
import pytest

from decentral.random import some_of
from decentral.report.reading.modelled_time import Network, timed
from tests.support.timed_runs import SAMPLES, T_G, stored


def seconds(run, network, t_g=T_G):
    return timed(run, t_g, network=Network.parse(network)).along("modelled")


def star(folder):
    """Agent 5 is 500 ms from the hub, and the others are 1 ms from it."""
    file = folder / "star.csv"
    file.write_text("source,target,ms\n0,1,1\n0,2,1\n0,3,1\n0,4,1\n0,5,500\n")
    return str(file)


@pytest.mark.parametrize("every", [1, 5])
def test_a_straggler_counts_until_it_leaves(every, tmp_path):
    """Agent 3 has the most samples, and then agent 1. With `every` = 5, the trace has no row at the losses."""
    faults = [{"round": 4, "agents": [3]}, {"round": 8, "agents": [1, 0]}]
    run = stored(tmp_path, "atc", graph="complete:6", faults=faults, every=every)
    size = run.column("wire_bytes")[-1] / (4 * 30 + 4 * 20 + (run.rounds - 8) * 6)
    by_hand = [0.0]
    for agents, rounds in (([0, 1, 2, 3, 4, 5], 4), ([0, 1, 2, 4, 5], 4), ([2, 4, 5], run.rounds - 8)):
        done = dict.fromkeys(agents, by_hand[-1])
        transit = 0.01 + (len(agents) - 1) * size / 1000
        for _ in range(rounds):
            sent = {i: done[i] + SAMPLES[i] * T_G for i in agents}
            done = {i: max(sent[j] + transit * (i != j) for j in agents) for i in agents}
            by_hand.append(max(done.values()))
    assert seconds(run, "8kbit,10ms") == pytest.approx(np.array(by_hand)[run.column("round").astype(int)])


@pytest.mark.parametrize("gone_at_once", [[], [{"round": 0, "agents": [2]}]])
def test_the_links_of_a_graph_file_count_until_their_agent_leaves(gone_at_once, tmp_path):
    faults = [*gone_at_once, {"round": 3, "agents": [1]}, {"round": 6, "agents": [5]}]
    run = stored(tmp_path, "atc", graph=star(tmp_path), faults=faults, rounds=9)
    found = seconds(run, f"{star(tmp_path)},ms:ms,times=one-way", t_g=0)
    assert found[:4] == pytest.approx([0, 1.5, 3, 3.003])


def test_a_run_that_is_timed_while_it_loses_agents_agrees_with_its_report(tmp_path):
    time = {"t_g": T_G, "latency": 0.01, "speed": [1, 1, 0.1, 1, 1, 1]}
    run = stored(tmp_path, "atc", graph="complete:6", faults=[{"round": 7, "agents": [2]}], time=time)
    assert run.along("modelled")[1] == pytest.approx(3 * 10 * SAMPLES[2] * T_G + 0.01)
    assert seconds(run, "10ms") == pytest.approx(run.along("modelled"))


@pytest.mark.parametrize("clients", [1, 2])
def test_a_far_client_delays_only_its_own_rounds(clients, tmp_path):
    time = {"t_g": 0, "latency": "ms", "latency_unit": "ms"}
    run = stored(tmp_path, {"name": "fedavg", "clients": clients}, graph=star(tmp_path), time=time, every=1, rounds=20)
    by_hand = []
    for k in range(20):
        to_hub = np.array([0, 1, 1, 1, 1, 500])[some_of(6, clients, 0, k)]
        by_hand.append(max(to_hub.sum(), 1) / 1000)  # The hub alone exchanges with a neighbor.
    assert min(by_hand) < 0.01 < max(by_hand)
    assert np.diff(run.along("modelled")) == pytest.approx(by_hand)
    assert np.diff(seconds(run, f"{star(tmp_path)},ms:ms,times=one-way", t_g=0)) == pytest.approx(by_hand)


@pytest.mark.parametrize("network", ["8kbit,1ms", "8kbit,1ms,per_node=1"])
def test_idle_clients_use_no_bandwidth(network, tmp_path):
    run = stored(tmp_path, {"name": "fedavg", "clients": 2})
    size = run.column("wire_bytes")[-1] / (12 * 2 * 2)
    assert seconds(run, network, t_g=0)[-1] == pytest.approx(12 * (0.001 + size / 1000))
