"""`decentral.run_study`, and the tuning of a whole study."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.report import read_runs, table

OWN = """
from dataclasses import dataclass
from decentral.algorithms.lead import LEAD

@dataclass(frozen=True)
class Mine(LEAD):
    label = "Mine"
"""
STUDY = """
rounds = 400
problem = "quadratic"
target = { grad_norm_sq_worst = 1e-6 }
algorithm = { name = "nids", step_size = 0.1 }

[study]
seeds = 2
cases = [{ algorithm = { name = "nids", step_size = 0.1 } }, { algorithm = { name = "atc-tracking", step_size = 0.05 } }]
vary.graph.topology = ["ring:4", "star:5", "one-peer-exponential:4"]
vary.graph.label = ["Ring", "Star", "Changing"]
"""


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_dictionary_with_graph_objects_in_another_thread(capfd):
    ladder = nx.ladder_graph(3)
    ladder.name = "Ladder"
    vary = {"graph": [ladder, "ring:6"], "algorithm": ["nids", "extra"]}
    study = {"problem": "quadratic", "d": 3, "target": {"gap": 1e-6}, "study": {"seeds": 2, "vary": vary}}
    with ThreadPoolExecutor(1) as pool:
        frame = pool.submit(decentral.run_study, study, workers=2).result()
    assert "8 runs: 8 reached the target" in capfd.readouterr().out
    assert frame.groupby(["graph.label", "method"]).size().to_dict() == {
        (graph, method): 2 for graph in ("Ladder", "ring:6") for method in ("NIDS", "EXTRA")
    }
    pd.testing.assert_frame_equal(frame, decentral.results(frame.attrs["folder"]))
    pd.testing.assert_frame_equal(frame, decentral.run_study(study))  # even the seconds: nothing is repeated


GRAPHS = [nx.wheel_graph(6), nx.cycle_graph(6)]


@pytest.mark.parametrize(
    "study",
    [
        {"vary": {"graph.topology": GRAPHS}},
        {"vary": {"graph": {"topology": [nx.to_numpy_array(graph) for graph in GRAPHS], "label": ["Wheel", "Ring"]}}},
        {"cases": [{"graph.topology": graph} for graph in GRAPHS]},
    ],
)
def test_graph_objects_under_any_spelling_of_their_key(study):
    frame = decentral.run_study({"algorithm": "nids", "problem": "quadratic", "rounds": 2, "study": study}, workers=1)
    assert frame["edges"].tolist() == [10, 6]


def test_arrays_of_data_and_weights_can_vary():
    X = np.random.default_rng(0).normal(size=(12, 2))
    vary = {"data": [(X, X[:, 0] > 0), (X[:9], X[:9, 0] > 0)], "graph.weights": [np.full((3, 3), 1 / 3)]}
    frame = decentral.run_study(
        {"algorithm": "nids", "graph": "ring:3", "rounds": 2, "study": {"vary": vary}}, workers=1
    )
    assert [run.run_record.data.rows for run in read_runs(*frame["folder"])] == [12, 9]


def test_the_frame_has_the_metrics_at_a_budget():
    study = {"algorithm": "nids", "graph": "ring:4", "rounds": 9, "record": {"every": 1}, "study": {"seeds": 1}}
    frame = decentral.run_study(study, workers=1, at="rounds=4")
    (run,) = read_runs(frame.attrs["folder"])
    assert frame["grad_norm_sq"].tolist() == [run.trace["grad_norm_sq"][4]]


@pytest.mark.core
@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda: decentral.run_study("missing.toml", at="round=5"), 'did you mean "rounds"'),
        (lambda: decentral.run_study({"rounds": 3}), 'needs a key "study"'),
        (lambda: decentral.run_study(["a.toml"]), "give the path"),
        (lambda: decentral.configure(study={}), "decentral.run_study"),
    ],
)
def test_mistakes(call, message):
    with pytest.raises(ConfigError, match=message):
        call()


def test_tune_gives_each_method_in_each_setting_the_same_trials(command):
    Path("s.toml").write_text(STUDY.replace("nids", "extra"))  # It does not run on a changing graph.
    done = command("tune", "s.toml", "--trials", 4, "--workers", 2)
    assert "extra was not tuned" in done.out and "12 runs: 10 reached the target, 2 refused" in done.out, done
    assert "decentral compare results/s-tuned-rounds" in done.out
    tried = read_runs("results/s-tune")
    trials = [(run.label, run.graph_name) for run in tried if run.settings["seed"] == 0 and run.fact("target")]
    assert len(set(trials)) == 5 and len(trials) >= 5 * 3
    final = read_runs("results/s-tuned-rounds")
    assert {run.settings["seed"] for run in final}.isdisjoint(run.settings["seed"] for run in tried)
    rows = table(final, sort="study")
    assert [(row.group.where, row.group.label) for row in rows if not row.refused] == [
        ("Ring", "EXTRA"), ("Ring", "ATC tracking"), ("Star", "EXTRA"), ("Star", "ATC tracking"), ("Changing", "ATC tracking"),
    ]  # fmt: skip
    assert all(row.group.middle.settings["algorithm.step_size"] > 0.1 for row in rows if not row.refused)
    assert "values chosen for each setting" in command("compare", "results/s-tuned-rounds").out
    assert "leave out --methods" in command("tune", "s.toml", "--methods", "lead").err


def test_published_binds_a_method_of_ones_own():
    Path("mine.py").write_text(OWN)

    def experiment(published):
        algorithm = {"name": "mine.py:Mine", "mixing_step": "auto"}
        return decentral.configure(algorithm=algorithm, graph="ring:16", problem="quadratic", published=published)

    assert decentral.setup(experiment(False)).method.mixing_step > 1
    assert decentral.setup(experiment(True)).method.mixing_step <= 1
    with pytest.raises(ConfigError, match="not tuned beyond its paper"):
        decentral.tune(experiment(True), vary=["algorithm.mixing_step=1,1.5"])
