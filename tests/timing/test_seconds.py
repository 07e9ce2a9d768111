"""The clock in seconds, against plain loops over NetworkX's paths and against values computed by hand."""

import random
import re
from collections import Counter
from itertools import pairwise

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.cli.preview import preview
from decentral.errors import DecentralError
from decentral.neighborhood.ranks import Ranks
from decentral.report import read_runs
from decentral.report.reading.modelled_time import Network, timed
from decentral.report.reading.runs import Run
from decentral.timing import mean
from decentral.timing.timeline import Pace
from tests.compat.archives import run_records
from tests.support.timed_runs import SAMPLES, T_G, configured, stored


def seconds(run, network, t_g=T_G):
    return timed(run, t_g, network=Network.parse(network)).along("modelled")


def random_map(folder, seed, sites=6):
    draw = random.Random(seed)
    graph = nx.relabel_nodes(nx.connected_watts_strogatz_graph(sites, 2, 0.5, seed=seed), lambda i: f"site {i}")
    graph.add_edge(*draw.choice(sorted(map(sorted, nx.non_edges(graph)))))
    for _, _, link in graph.edges(data=True):
        link.update(rate=draw.uniform(5, 90), delay=draw.uniform(1, 40))
    for _, site in graph.nodes(data=True):
        site.update(power=draw.uniform(0.3, 3))
    nx.write_gml(graph, folder / "map.gml")
    return graph, f"{folder / 'map.gml'},rate:kbit,delay:ms,agent=60kbit,speed=power"


def plain_loop(sites, graph, size, rounds, local_steps, overlaps):
    """Return the time after each round. The agents are named after their sites."""
    paths = {}
    for i, j in graph.to_directed().edges:
        nodes = [i, j] if sites.has_edge(i, j) else nx.shortest_path(sites, i, j, weight="delay")
        paths[i, j] = list(pairwise(nodes))
    users = Counter(link for path in paths.values() for link in path)
    transit = {}
    for (i, j), path in paths.items():
        busy = [users[link] * size / (125 * sites.edges[link]["rate"]) for link in path]
        busy += [graph.degree[end] * size / (125 * 60) for end in (i, j)]
        transit[i, j] = sum(sites.edges[link]["delay"] for link in path) / 1000 + max(busy)
    step = {i: n * T_G / sites.nodes[i]["power"] for i, n in zip(sorted(graph), SAMPLES, strict=True)}
    sent = dict.fromkeys(graph, 0.0)
    done = dict(sent)
    times = [0.0]
    for _ in range(rounds):
        for i in graph:
            first_step_ends = max(sent[i] + step[i], done[i]) if overlaps else done[i] + step[i]
            sent[i] = first_step_ends + (local_steps - 1) * step[i]
        done = {i: max(sent[i], *(sent[j] + transit[j, i] for j in graph[i])) for i in graph}
        times.append(max(done.values()))
    return np.array(times)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.usefixtures("no_search")
def test_a_stored_run_is_routed_over_a_map_with_more_sites(seed, tmp_path):
    sites, network = random_map(tmp_path, seed, sites=9)
    names = random.Random(seed).sample(sorted(sites), 6)
    graph = nx.relabel_nodes(nx.connected_watts_strogatz_graph(6, 4, 0.6, seed=seed), dict(enumerate(names)))
    nx.write_gml(graph, tmp_path / "agents.gml")
    local_steps = 1 + seed % 3
    method = {"name": ["lt-admm", "led"][seed % 2], "local_steps": local_steps}
    run = stored(tmp_path, method, graph=str(tmp_path / "agents.gml"), rounds=400, every=7)

    size = run.column("wire_bytes")[-1] / 400 / (2 * graph.number_of_edges())
    expected = plain_loop(sites, graph, size, 400, local_steps, overlaps=seed % 2 == 0)
    np.testing.assert_allclose(seconds(run, network), expected[run.column("round").astype(int)], rtol=1e-9)


UNEVEN = {"momentum-tracking", "pairs", "proxskip"}
"""Their rounds differ in ways that a trace does not record."""


@pytest.mark.parametrize("method", sorted(set(algorithms.NAMES) - UNEVEN - {"kta", "relay-sgd"}))
@pytest.mark.usefixtures("no_search")
def test_configured_links_and_a_priced_run_have_the_same_seconds(method, tmp_path):
    _, network = random_map(tmp_path, 1)
    links = {"bandwidth": "rate", "bandwidth_unit": "kbit", "latency": "delay", "latency_unit": "ms"}
    time = links | {"t_g": T_G, "agent_bandwidth": 60, "speed": "power"}
    graph = str(tmp_path / "map.gml")
    expected = stored(tmp_path, method, graph=graph, time=time).along("modelled")
    np.testing.assert_allclose(seconds(stored(tmp_path, method, graph=graph), network), expected, rtol=1e-9)


@pytest.mark.parametrize(
    ("method", "latencies"),
    [
        ({"name": "lead"}, 1),
        ({"name": "lt-admm-cc", "form": "A", "local_steps": 1}, 1),
        ({"name": "atc-tracking"}, 2),
        ({"name": "diging"}, 2),
        ({"name": "gossip-adamw", "exchanges": 3}, 3),
        ({"name": "all-reduce"}, 1),
    ],
)
@pytest.mark.usefixtures("no_search")
def test_each_message_that_waits_for_another_costs_a_latency(method, latencies, tmp_path):
    times = seconds(stored(tmp_path, method), "50ms", t_g=0)
    assert (times[-1] - times[-2]) / 3 == pytest.approx(0.05 * latencies)


@pytest.mark.parametrize("name", sorted(set(algorithms.NAMES) - {"kta", "pairs", "diging"}))
def test_the_methods_declare_the_messages_that_they_start(name, tmp_path):
    setup = decentral.setup(configured(tmp_path, name, graph="path:6"), ranks=Ranks(), formulas=True, optimum=False)
    begun = [setup.hood.begun for _ in decentral.rounds(setup, 60)]
    assert max(np.diff(begun[1:])) == Pace.of(setup.method).messages * bool(setup.method.vectors)


@pytest.mark.core
def test_pairs_waits_for_one_matching_in_each_round(tmp_path):
    file = tmp_path / "ring.csv"
    file.write_text("source,target,delay\n0,1,10\n2,3,10\n4,5,10\n1,2,70\n3,4,70\n5,0,70\n")
    assert seconds(stored(tmp_path, "pairs"), f"{file},delay:ms", t_g=0)[-1] == pytest.approx(6 * 2 * (0.01 + 0.07))


def test_a_run_of_an_earlier_release_overlaps_too(tmp_path):
    run = stored(tmp_path, {"name": "lt-admm-cc", "local_steps": 1})
    (old,) = read_runs(run.folder)
    del old.record["cost"]["overlap"]
    assert seconds(old, "10ms")[-1] == seconds(run, "10ms")[-1] == pytest.approx(12 * 12 * T_G + 0.01)


@pytest.mark.core
def test_a_changing_graph_is_timed_on_a_switch_and_refused_if_it_needs_a_file(tmp_path):
    run = stored(tmp_path, "atc", graph="matchings:6")
    size = 16 + 3 * 8
    assert seconds(run, "8kbit,5ms", t_g=0)[-1] == pytest.approx(12 * (0.005 + size / 1000))
    (tmp_path / "own.py").write_text("import topologies\ndef make(agents): return topologies.build('matchings:6')")
    run = stored(tmp_path, "atc", graph={"topology": f"{tmp_path / 'own.py'}:make", "agents": 6})
    with pytest.raises(DecentralError, match="does not list the edges"):
        seconds(run, "1mbit")


@pytest.mark.core
def test_the_agents_that_remain_keep_their_sites(tmp_path):
    file = tmp_path / "line.csv"
    file.write_text("source,target,delay\n0,1,500\n1,2,1\n2,3,2\n3,4,4\n4,5,3\n")
    run = stored(tmp_path, "atc", graph="path:6", faults=[{"round": 0, "agents": [0, 3]}])
    assert seconds(run, f"{file},delay:ms", t_g=0)[-1] == pytest.approx(12 * 0.006)


def mean_seconds(network, agents, size):
    links = Network.parse(network).links(range(agents), (), agents)
    return min(routing.seconds(size, size) for routing in mean.routings(links))


@pytest.mark.core
def test_a_mean_takes_the_fastest_routing(tmp_path):
    assert mean_seconds("8mbit,10ms", 5, 100) == pytest.approx(0.01 + 4 * 100 / 1e6)  # all-gather
    assert mean_seconds("8mbit,10ms", 5, 1e6) == pytest.approx(0.02 + 2 * 4 / 5)  # slices
    file = tmp_path / "fork.csv"
    file.write_text("source,target,delay\n0,1,10\n1,2,20\n2,3,5\n2,4,15\n")
    assert mean_seconds(f"{file},delay:ms", 5, 100) == pytest.approx(0.045)  # from 0 to 4
    assert mean_seconds(f"{file},delay:ms,8mbit", 5, 1e6) == pytest.approx(2 * 0.03 + 1)  # the tree from 2


@pytest.mark.core
def test_all_reduce_waits_for_its_slowest_agent_and_the_mean(tmp_path):
    run = stored(tmp_path, "all-reduce", time={"t_g": T_G, "latency": 0.01})
    assert run.along("modelled")[-1] == pytest.approx(12 * (12 * T_G + 3 * 0.01))


@pytest.mark.parametrize("method", ["lt-admm-cc", "lead", "fedavg", "all-reduce"])
@pytest.mark.usefixtures("no_search")
def test_show_predicts_the_seconds_of_the_run(method, tmp_path):
    _, network = random_map(tmp_path, 2)
    named = {"graph": str(tmp_path / "map.gml"), "rounds": 300}
    shown = re.search(r"([\d.]+) in all", preview(configured(tmp_path, method, **named), 1, network, T_G))[1]
    times = seconds(stored(tmp_path, method, **named), network)
    assert shown == f"{times[-1] - times[0]:.4g}"


@pytest.mark.core
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("1gbit,2gbit", "more than one bandwidth"),
        ("1gbit,delay:ms", "cannot read"),
        ("1e999ms", "impossible"),
        ("MAP", "attributes .*delay"),
        ("MAP,delay", "cannot read"),
        ("MAP,dely:ms", 'did you mean "delay"'),
        ("MAP,delay:ms,agent=3ms", "agent=200mbit"),
        ("MAP,delay:ms,speed=sped", "no such node attribute"),
        ("MAP,delay:ms", "has 7 nodes, and the run has 6 agents"),
        ("absent.csv,1ms", "absent.csv"),
    ],
)
def test_refusals(text, reason, tmp_path):
    random_map(tmp_path, 0, sites=7)
    with pytest.raises(DecentralError, match=reason):
        Network.parse(text.replace("MAP", str(tmp_path / "map.gml"))).links(range(6), (), 6)


@pytest.mark.core
def test_an_agent_without_a_site_is_named(tmp_path):
    _, network = random_map(tmp_path, 0)
    with pytest.raises(DecentralError, match='no node for the agent "sit 1".*"site 1"'):
        Network.parse(network).links([0, 1], ["site 0", "sit 1"], 2)


def test_the_runs_of_all_releases_are_priced():
    records = run_records()
    assert len(records) > 100
    for record in records:
        if record.parent.name.startswith(
            ("links-faults", "arrows-faults")
        ):  # Only its graph file has the edges of the lost agent.
            with pytest.raises(DecentralError, match="does not list the edges"):
                seconds(Run.read(record.parent), "1mbit,5ms")
            continue
        times = seconds(Run.read(record.parent), "1mbit,5ms")
        assert (np.diff(times) > 0).all(), record
