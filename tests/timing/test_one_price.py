"""The live clock, a stored run, `show` and "auto" agree on the seconds. DECENTRAL_PRICES=COUNT draws more runs."""

import os
import random
import re
from dataclasses import fields

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.parts import methods_with_parts
from decentral.cli.cluster.links import Link
from decentral.cli.cluster.step import cluster_of
from decentral.cli.preview import preview
from decentral.errors import ConfigError
from decentral.experiment.assembly import build_graph
from decentral.report import read_runs
from decentral.report.tables.comparison import priced

METHODS = sorted(set(algorithms.NAMES) - {"kta"})  # It needs public samples.
SAMPLES = [3, 9, 4, 12, 5, 7, 2, 6]


def configured(folder, method, **keys):
    X = np.random.default_rng(0).normal(size=(sum(SAMPLES), 1024)) / 32
    data = {"X": X, "y": np.sign(X[:, 0]), "agent": np.repeat(np.arange(8), SAMPLES)}
    defaults = {"graph": "ring:8", "rounds": 150, "every": 7, "problem": "logistic", "data": data}
    return decentral.configure(
        algorithm={"step_size": 1e-3} | method, out=str(folder), objective="benchmark", **defaults | keys
    )


def drawn(seed):
    """Return the table of a method, and the other keys."""
    draw = random.Random(seed)
    name = METHODS[seed % len(METHODS)]
    built = algorithms.build({"name": name})
    choices = {
        "clients": [2, 0.4],
        "local_steps": [1, 3],
        "cohort_rounds": [1, 3],
        "delay": [False, True],
        "compressor": ["identity", "quantize:8"],
        "estimator": ["full", {"name": "sgd", "batch": 2}],
        "probability": [0.8],
    }
    if name in methods_with_parts():
        choices["parts"] = [2, 3]
    own = {field.name for field in fields(built) if field.init} | {"estimator"}
    method = {"name": name} | {key: draw.choice(values) for key, values in choices.items() if key in own}

    keys = {"seed": seed, "graph": draw.choice(["ring:8", "star:8", "complete:8"])}
    if built.trees:
        keys["graph"] = "path:8"
    if built.changing and not built.common:
        keys["graph"] = draw.choice(["one-peer:8", "matchings:8", "ring:8,active=0.4"])
    if not built.common:
        keys["network"] = draw.choice([{}, {}, {"loss": 0.2, "retransmit": True}])
    speed = [draw.uniform(0.5, 2) for _ in SAMPLES]
    keys["time"] = {"t_g": draw.choice([1e-4, 3e-3]), "bandwidth": 1e5, "latency": 0.005, "speed": speed}
    return method, keys


def assert_agreement(experiment, folder):
    live = decentral.run(experiment, try_remedies=False).trace["modelled_seconds"]
    nx.write_edgelist(nx.Graph(build_graph(experiment).edges.tolist()), folder / "links.edgelist", data=False)
    (stored,) = priced(experiment.folder, f"{folder / 'links.edgelist'},800kbit,5ms", None)
    assert stored.along("modelled")[-1] == pytest.approx(live[-1], rel=0.1)
    shown = re.search(r"(\S+) in all, modelled", preview(experiment))[1]
    assert float(shown) == pytest.approx(live[-1], rel=0.1)


@pytest.mark.parametrize("seed", range(int(os.environ.get("DECENTRAL_PRICES", len(METHODS)))))
def test_the_three_clocks_agree(seed, no_search, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.timing.advice.StepAdvice.lines", lambda _: {})  # It prices many other plans.
    method, keys = drawn(seed)
    assert_agreement(configured(tmp_path, method, **keys), tmp_path)


def test_the_three_clocks_count_the_sums_of_an_extrapolation(no_search, tmp_path):
    keys = {"time": {"t_g": 1e-5, "bandwidth": 1e5, "latency": 0.005}}
    method = {"name": "lead", "compressor": "quantize:4"}
    extrapolated = configured(tmp_path, method, extrapolate=True, **keys)
    assert_agreement(extrapolated, tmp_path)
    plain = configured(tmp_path, method, **keys)
    slow, fast = (decentral.run(one, try_remedies=False).row["modelled_seconds"] for one in (extrapolated, plain))
    assert slow > 1.3 * fast


LATE = [{"name": "diloco"}, {"name": "lt-admm-cc-inner"}, {"name": "lt-admm-cc-inner", "exchange": "mean"}]


@pytest.mark.parametrize("method", LATE, ids=str)
def test_a_longer_delay_hides_the_latency_and_not_the_bytes(method, no_search, tmp_path):
    """A gradient takes 0.12 s, and the latency of an exchange is 0.3 s."""
    latency = 0.15 if "exchange" in method else 0.3

    def late(delay, bandwidth=1e9, folder=tmp_path, **keys):
        time = {"t_g": 0.01, "latency": latency, "agent_bandwidth": bandwidth}
        table = method | {"parts": 4, "local_steps": 1, "delay": delay}
        return configured(folder, table, graph="complete:8", time=time, **keys)

    def step(experiment, **how):
        return decentral.run(experiment, try_remedies=False, **how).row["modelled_seconds"] / 150

    assert [step(late(delay)) for delay in (1, 2, 3)] == pytest.approx([0.3, 0.15, 0.12], rel=0.02)
    assert "algorithm.parts = 4 with algorithm.delay = 3" in preview(late(1))
    assert step(late(4, 100)) == pytest.approx(step(late(1, 100)) - 0.3, rel=0.02)
    step(late(2, folder=tmp_path / "resumed", rounds=71))
    assert step(late(2, folder=tmp_path / "resumed"), resume=True) == step(late(2), resume=True)
    time = {"t_g": 1e-4, "bandwidth": 1e5, "latency": 0.005}
    table = method | {"parts": 4, "local_steps": 1, "delay": 2}
    assert_agreement(configured(tmp_path, table, graph="complete:8", time=time), tmp_path)


@pytest.mark.core
def test_sleeping_agents_are_drawn_again_or_refused(no_search, tmp_path):
    keys = {"network": {"sleep": 0.5, "loss": 0.1}, "time": {"t_g": 0.02, "bandwidth": 1e5, "latency": 0.005}}
    assert_agreement(configured(tmp_path, {"name": "atc"}, **keys), tmp_path)
    pairs = configured(tmp_path, {"name": "pairs"}, rounds=3, **keys)
    assert "not known with network.sleep" in preview(pairs)
    with pytest.raises(ConfigError, match="network.sleep"):
        priced(decentral.run(pairs).folder, "1mbit", 0)


def test_a_comparison_has_one_time_for_a_gradient(no_search, tmp_path):
    for compressor in ("identity", "eden:2"):
        decentral.run(configured(tmp_path, {"name": "lead", "compressor": compressor}, rounds=3))
    first, second = priced(read_runs(tmp_path), "1us", None)
    assert first.along("modelled")[-1] == pytest.approx(second.along("modelled")[-1])


def chosen(key, time):
    keys = {"graph": "ring:6", "data": "breast-cancer", "target": {"grad_norm_sq": 1e-8}, "time": time}
    experiment = decentral.configure(algorithm={"name": "lt-admm-cc", key: "auto"}, **keys)
    return getattr(decentral.setup(experiment, optimum=False).method, key)


def test_auto_follows_the_configured_links():
    assert (
        chosen("local_steps", {"t_g": 1e-4, "latency": 1e-4})
        < 5
        <= chosen("local_steps", {"t_g": 1e-7, "latency": 1.0})
    )
    assert chosen("compressor", {"t_g": 1e-6, "bandwidth": 1250}).name != "identity"


@pytest.mark.parametrize("name", methods_with_parts())
def test_the_advised_parts_hide_the_messages(name, no_search, tmp_path):
    method = {"name": name, "local_steps": 1, "compressor": "identity"}
    keys = {"graph": "complete:8", "time": {"t_g": 0.01, "agent_bandwidth": 3e5 if name != "diloco" else 8e4}}
    text = preview(configured(tmp_path, method, **keys))
    assert "algorithm.parts = 2 with algorithm.delay = true" in text

    def step(table):
        return decentral.run(configured(tmp_path, table, **keys)).row["modelled_seconds"] / 150

    computing = max(SAMPLES) * 0.01
    assert step(method | {"parts": 2, "delay": True}) == pytest.approx(computing, rel=0.05)
    assert step(method | {"delay": True}) > 1.2 * computing
    for label, table in ("step", method), ("all-reduce", {"name": "all-reduce"}):
        seconds, percent = re.search(rf"{label} +(\S+) s per step, (\d+) %", text).groups()
        assert float(seconds) == pytest.approx(step(table), rel=0.01)
        assert int(percent) == pytest.approx(100 * (1 - computing / step(table)), abs=1)


@pytest.mark.core
def test_measured_links_become_a_cluster():
    measured = [Link((0, 1), 1e-6, 9e9), Link((1, 2), 2e-3, 5e6), Link((0, 2), 1e-3, 4e6)]
    cluster = cluster_of(measured, ["a", "a", "b"], np.array([0, 1, 2, 2]))
    assert cluster.nodes.tolist() == [0, 0, 1, 1]
    assert (cluster.bandwidth, cluster.latency, cluster.inside, cluster.inside_latency) == (4e6, 2e-3, 9e9, 1e-6)
