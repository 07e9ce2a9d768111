"""The costs of retransmissions, of unequal links and of unequal agents."""

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.errors import DecentralError
from decentral.neighborhood import HEADER
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.ranks import Ranks
from decentral.report import read_runs
from decentral.report.reading.modelled_time import timed

EDGES = [
    (3, 0, 2.0, 7.0),
    (0, 1, 50.0, 90.0),
    (2, 1, 9.0, 30.0),
    (1, 3, 4.0, 1.0),
    (4, 3, 3.0, 55.0),
    (5, 4, 80.0, 2.0),
]
SPEEDS = [1.0, 3.0, 0.25, 2.0, 0.5, 4.0]
SAMPLES = [3, 9, 4, 12, 5, 7]
LINKS = {"t_g": 0.01, "bandwidth": "rate", "bandwidth_unit": "kbit", "latency": "delay", "latency_unit": "ms"}
TIME = LINKS | {"speed": "power"}
LOSSY = {"loss": 0.3, "burst": 2, "retransmit": True}
GOSSIP = [name for name in algorithms.NAMES if not algorithms.build({"name": name}).common]


def sites():
    graph = nx.Graph((i, j, {"rate": rate, "delay": delay}) for i, j, rate, delay in EDGES)
    nx.set_node_attributes(graph, dict(enumerate(SPEEDS)), "power")
    return graph


def configured(folder, method="lead", **keys):
    X = np.random.default_rng(0).normal(size=(40, 3))
    data = {"X": X, "y": np.sign(X[:, 0]), "agent": np.repeat(np.arange(6), SAMPLES)}
    defaults = {"graph": sites(), "rounds": 12, "x0": "random", "problem": "logistic", "data": data}
    return decentral.configure(
        algorithm={"name": method, "step_size": 0.02}, out=str(folder), objective="benchmark", **defaults | keys
    )


def run(*arguments, **keys):
    return decentral.run(configured(*arguments, **keys), ranks=Ranks())


@pytest.mark.parametrize("method", GOSSIP)
@pytest.mark.usefixtures("no_search")
def test_retransmission_keeps_the_iterates_and_costs_bytes(method, tmp_path):
    def end(network):
        data = {"name": "synthetic", "public": 0.1} if method == "kta" else "synthetic"
        e = configured(tmp_path, method, network=network, graph="path:4", data=data)
        setup = decentral.setup(e, ranks=Ranks(), formulas=True, optimum=False)
        *_, (_, state) = decentral.rounds(setup, 100 if method == "proxskip" else 6)
        return state.x, setup.hood.wire_bytes

    x, nbytes = end({})
    lossy_x, lossy_bytes = end(LOSSY)
    np.testing.assert_array_equal(lossy_x, x)
    assert lossy_bytes > nbytes or (method == "no-communication" and lossy_bytes == 0)


@pytest.mark.parametrize("source", ["networkx", "gml", "graphml", "csv"])
def test_time_and_bytes_follow_the_formula(source, tmp_path):
    file = tmp_path / f"sites.{source}"
    keys = {"graph": str(file), "time": TIME}
    if source == "networkx":
        del keys["graph"]
    elif source == "csv":
        file.write_text("source,target,rate,delay\n" + "".join(",".join(map(str, edge)) + "\n" for edge in EDGES))
        keys["time"] = LINKS | {"speed": SPEEDS}
    else:
        graph = nx.empty_graph(6)
        graph.update(sites())
        getattr(nx, f"write_{source}")(graph, file)
    row = run(tmp_path, "atc", network=LOSSY, seed=5, **keys).row

    arcs = sorted(EDGES + [(j, i, rate, delay) for i, j, rate, delay in EDGES])
    meter = Meter(len(arcs), 0.3, 2)
    size = HEADER + 3 * 8
    times = [0.0] * 6
    nbytes = 0
    for k in range(12):
        meter.turn(5, k)
        ready = [times[i] + SAMPLES[i] * 0.01 / SPEEDS[i] for i in range(6)]
        times = list(ready)
        for (i, j, rate, delay), attempts in zip(arcs, meter.attempts, strict=True):
            times[j] = max(times[j], ready[i] + attempts * (delay / 1000 + 8 * size / (1000 * rate)))
            nbytes += attempts * size
    assert row["wire_bytes"] == nbytes
    assert row["modelled_seconds"] == pytest.approx(max(times), rel=1e-12)


@pytest.mark.parametrize("method", ["lead", "diging", "pairs"])
@pytest.mark.usefixtures("no_search")
def test_without_a_lost_message_the_costs_are_those_of_a_reliable_network(method, tmp_path):
    row = run(tmp_path, method, network={"loss": 1e-12, "retransmit": True}).row
    reliable = run(tmp_path, method).row
    for cost in ("wire_bytes", "ideal_bits", "modelled_seconds"):
        assert row[cost] == pytest.approx(reliable[cost], rel=1e-12)


@pytest.mark.parametrize(("retransmit", "form"), [("auto", "D"), (False, "D"), (True, "A")])
def test_lt_admm_cc_ignores_losses_unless_told(retransmit, form, tmp_path):
    e = configured(tmp_path, "lt-admm-cc", published=True, network={"loss": 0.2, "retransmit": retransmit})
    setup = decentral.setup(e, ranks=Ranks(), formulas=True, optimum=False)
    assert setup.method.form == form
    assert (setup.hood.meter is None) == (form == "D")


@pytest.mark.core
def test_a_server_waits_for_its_slowest_client(tmp_path):
    row = run(tmp_path, "ef21", time={"speed": SPEEDS}).row
    passes = row["gradients"] / np.mean(SAMPLES)
    assert row["modelled_seconds"] == pytest.approx(passes * 4 * 0.1 / 0.25 + row["vectors"])


def test_a_report_with_other_prices_keeps_the_waits(tmp_path):
    (stored,) = read_runs(run(tmp_path, network={"loss": 0.3}).folder)
    assert stored.fact("retransmits")
    row = run(tmp_path, network={"loss": 0.3}, time={"t_g": 0.5, "t_c": 7}).row
    assert timed(stored, 0.5, 7).column("modelled_seconds")[-1] == pytest.approx(row["modelled_seconds"])
    assert row["modelled_seconds"] > 1 + row["gradients"] * 0.5 + row["vectors"] * 7


def test_time_continues_after_the_loss_of_an_agent(tmp_path):
    row = run(tmp_path, "d-psgd", time={"speed": SPEEDS, "t_c": 0}, faults=[{"round": 5, "agents": [2]}]).row
    assert row["round"] == 5 + 12
    assert row["modelled_seconds"] == pytest.approx(5 * 0.4 / 0.25 + 12 * 0.5 / 0.5)


@pytest.mark.parametrize("value", [None, 0, -2.5, "fast", float("nan"), True])
def test_an_invalid_attribute_is_named(value, tmp_path):
    graph = sites()
    graph.edges[3, 1]["rate"] = value
    with pytest.raises(DecentralError, match='time.bandwidth = "rate": edge 1 – 3 has .* 1 of 6 edges'):
        run(tmp_path, graph=graph, time=TIME)


@pytest.mark.core
@pytest.mark.parametrize(
    ("keys", "reason"),
    [
        ({"time": {"latency": "dely"}}, 'did you mean "delay"'),
        ({"time": {"speed": [1, 2]}}, "has 2 numbers"),
        ({"time": {"bandwidth": 0}}, "positive finite"),
        ({"time": {"latency": 1, "t_c": 3}}, "no effect"),
        ({"time": {"agent_bandwidth": -1}}, "positive finite"),
        ({"time": TIME, "faults": [{"round": 3, "agents": [1]}]}, "repaired"),
    ],
)
def test_refusals(keys, reason, tmp_path):
    with pytest.raises(DecentralError, match=reason):
        run(tmp_path, **keys)


CASES = [
    {"method": "lt-admm-cc", "time": TIME | {"agent_bandwidth": 20}},
    {"method": "fedavg", "time": TIME},
    {"method": "lead", "network": LOSSY, "time": TIME},
    {"method": "pairs", "network": LOSSY | {"sleep": 0.2}, "time": TIME},
    {"method": "lt-admm", "network": {"loss": 0.3, "sleep": 0.2}, "time": TIME},
    {"method": "diging", "network": LOSSY, "graph": "matchings:6"},
]


def resumes_with_the_same_costs(keys, folder, ranks):
    if ranks.rank == 0:
        run(folder, rounds=5, name="resumed", **keys)
    resumed = decentral.run(configured(folder, name="resumed", **keys), resume=True, ranks=ranks)
    if ranks.rank == 0:
        straight = run(folder, name="straight", **keys)
        np.testing.assert_array_equal(resumed.x, straight.x)
        for cost in ("wire_bytes", "ideal_bits", "modelled_seconds"):
            assert resumed.row[cost] == straight.row[cost]


@pytest.mark.parametrize("keys", CASES)
@pytest.mark.usefixtures("no_search")
def test_a_resumed_run_has_the_same_costs(keys, tmp_path):
    resumes_with_the_same_costs(keys, tmp_path, Ranks())


@pytest.mark.mpi
@pytest.mark.parametrize("keys", CASES)
@pytest.mark.usefixtures("no_search")
def test_ranks_have_the_same_costs(keys, tmp_path):
    resumes_with_the_same_costs(keys, tmp_path, Ranks.start())
