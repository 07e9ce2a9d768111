"""A study and a comparison show each distinct warning and cause of their runs once, with the rows that had it."""

import json
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral.report import Run
from decentral.report.tables.comparison import Kind, compared

LEAD = 'name = "lead", step_size = 0.05, mixing_step = 0.5, reference_step = 1.0'


@pytest.fixture
def made(write_run, tmp_path):
    def make(label, graph, seed=0, **record):
        folder = write_run(tmp_path / f"{label}-{graph}-{seed}", label, edit=record)
        config = (folder / "config.toml").read_text().replace("seed = 7", f"seed = {seed}")
        (folder / "config.toml").write_text(config + f'[graph]\ntopology = "{graph}"\n')
        return Run.read(folder)

    return make


def lines(runs, *kinds):
    return [note.line for note in compared(runs).notes_of(*kinds)]


@pytest.mark.core
def test_warnings_that_differ_only_in_numbers_and_graphs_share_a_line(made):
    runs = []
    for limit, graph in enumerate(("ring", "star", "path"), 1):
        runs.append(made("LEAD", graph, warnings=[f"the step exceeds {limit}.5e-03 on {graph}", "a second one"]))
        runs.append(made("NIDS", graph, warnings=["a second one"]))
    runs += [made("CEDAS", "ring", warnings=["a second one"]), made("CEDAS", "star", warnings=["a second one"])]
    runs += [made("CEDAS", "path", seed, warnings=["a second one", *["rare"] * seed]) for seed in (0, 1)]
    assert lines(runs, Kind.WARNING) == [
        "Warning: LEAD (shown for LEAD on ring): the step exceeds 1.5e-03 on ring.",
        "Warning: All rows: a second one.",
        "Warning: CEDAS on path (1 of 2 runs): rare.",
    ]


@pytest.mark.core
@pytest.mark.parametrize(("tried", "ending"), [(False, "the run stalled"), (True, "It went on with a=1")])
def test_a_miss_has_the_recorded_cause_and_only_a_remedy_that_was_tried(made, tried, ending):
    advice = {"text": "stalled. It went on with --set a=1", "set": ["a=1"], "tried": tried}
    (line,) = lines([made("D-PSGD", "ring", cause="stall", finding="stalled", advice=advice)], Kind.MISS)
    assert line.startswith("D-PSGD: not reached in 1,500 rounds: best 1.9e-05; ") and line.endswith(ending)


def test_a_run_says_if_only_its_mean_model_met_the_target(made):
    far, near = ({"worst_at_target": {"grad_norm_sq_worst": value}} for value in (3e-7, 2e-10))
    assert lines([made("LEAD", "ring", **far), made("NIDS", "ring", **near)], Kind.OUTCOME) == [
        "LEAD: only the mean model met the target, and grad_norm_sq_worst ended at 3e-07"
    ]


def test_study_and_compare_say_once_that_edge_weights_are_ignored(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, weight in (("weak", 0.05), ("strong", 5.0), ("plain", 1.0)):
        graph = nx.path_graph(4)
        graph[1][2]["weight"] = weight
        nx.write_graphml(graph, f"{name}.graphml")
    Path("s.toml").write_text(
        f'rounds = 3\nproblem = "quadratic"\nalgorithm = {{ {LEAD} }}\n[study]\nseeds = 2\n'
        'vary.graph.topology = ["weak.graphml", "strong.graphml", "plain.graphml"]'
    )
    study = ("study", "s.toml", "--workers", "1")
    named = [(study, "4 runs of LEAD")] * 2  # The second study reuses the runs.
    for arguments, who in [*named, (("compare", "results/s"), "LEAD (weak) and LEAD (strong)")]:
        (line,) = [line for line in command(*arguments).out.splitlines() if "edge weights" in line]
        assert who in line and "plain" not in line


def test_a_run_records_the_warnings_about_data_that_an_earlier_run_has_loaded(tmp_path):
    rng = np.random.default_rng(0)
    table = np.column_stack([np.arange(40), rng.normal(size=(40, 2)), rng.integers(2, size=40)])
    np.savetxt(tmp_path / "d.csv", table, delimiter=",", header="id,a,b,label", comments="", fmt="%g")
    keys = {"data": {"path": str(tmp_path / "d.csv")}, "graph": "ring:4", "rounds": 1, "out": str(tmp_path)}
    recorded = []
    for step_size in (1e-4, 2e-4):
        algorithm = {"name": "nids", "step_size": step_size, "mixing_step": 1.0}
        folder = decentral.run(decentral.configure(algorithm=algorithm, **keys)).folder
        recorded.append(json.loads((folder / "run.json").read_text())["warnings"])
    assert recorded[0] == recorded[1] and any('"id"' in warning for warning in recorded[1])
