"""`algorithm.factors`, and studies that vary step sizes and nothing else."""

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.report.drawing.grid_maps import grids_of
from decentral.report.tables.comparison import compared
from decentral.storage.records import read_run_record
from decentral.study import grid
from decentral.study.sweeps import swept_keys

JOB = {"graph": "ring:6", "problem": "quadratic", "rounds": 150, "published": True, "target": {"gap": 1e-6}}
FORM_A = {"name": "lt-admm-cc", "compressor": "quantize:4"}


def run(folder, keys, resume=False, **top):
    return decentral.run(decentral.parse(JOB | top | {"algorithm": FORM_A | keys, "out": str(folder)}), resume=resume)


def planned(folder, study, **top):
    tables = JOB | {"algorithm": dict(FORM_A), "out": str(folder), "study": study} | top
    return grid.from_tables(tables, [], folder / "study.toml")


def records_of(study):
    return [read_run_record(decentral.run(one.experiment).folder) for one in study.runs]


def test_a_factor_scales_its_key_and_leaves_the_others_as_chosen(tmp_path):
    chosen = read_run_record(run(tmp_path, {}).folder).parameters
    outcome = run(tmp_path, {"factors": {"step_size": 0.5}})
    record = read_run_record(outcome.folder)
    assert record.parameters == chosen | {"step_size": chosen["step_size"] / 2, "factors": {"step_size": 0.5}}
    assert record.sources["step_size"][0] == "scaled"
    given = {key: record.parameters[key] for key in ("step_size", "dual_step", "reference_step", "edge_update")}
    assert np.array_equal(run(tmp_path, given).x, outcome.x)


def test_a_resumed_run_is_not_scaled_twice(tmp_path, no_search):
    keys = {"dual_step": 0.02, "factors": {"step_size": 0.5, "dual_step": 2}}
    whole = run(tmp_path / "whole", keys, rounds=20, target={})
    run(tmp_path, keys, rounds=10, target={})
    resumed = run(tmp_path, keys, resume=True, rounds=20, target={})
    assert read_run_record(resumed.folder).sources["step_size"][0] == "checkpoint"
    assert np.array_equal(resumed.x, whole.x)


@pytest.mark.parametrize(
    ("factors", "message"),
    [
        (0.5, "give a table"),
        ({"stepsize": 2}, 'did you mean "step_size"'),
        ({"relaxation": 2}, "no such real number"),
        ({"local_steps": 2}, "no such real number"),
        ({"edge_update": 2}, "no such real number"),
        ({"step_size": 0}, "positive finite"),
        ({"step_size": "2"}, "positive finite"),
        ({"reference_step": 4}, "factors.reference_step = 4 multiplies .* from 0 to 1"),
    ],
)
def test_bad_factors_are_refused(factors, message, tmp_path, no_search):
    with pytest.raises(ConfigError, match=message):
        run(tmp_path, {"factors": factors})


def test_a_misspelled_key_of_a_sweep_is_refused(tmp_path):
    with pytest.raises(ConfigError, match='did you mean "dual_step"'):
        run(tmp_path, {}, sweep=["dualstep"])


def test_a_single_run_that_a_factor_makes_unstable_is_told_so(tmp_path, no_search):
    record = read_run_record(run(tmp_path, {"factors": {"step_size": 64}}).folder)
    assert (record.status, len(record.attempts)) == ("diverged", 1)
    assert record.advice.set == ["algorithm.factors.step_size=1.0"]


def test_a_grid_over_step_sizes_keeps_one_recursion_and_never_restarts(tmp_path, no_search):
    vary = {"algorithm": {"step_size": [0.02, 30.0], "dual_step": [0.005, 0.09]}}
    free = records_of(planned(tmp_path / "free", {"vary": vary}, sweep=[]))
    assert len({record.parameters["edge_update"] for record in free}) == 2
    assert any(len(record.attempts) > 1 for record in free)
    records = records_of(planned(tmp_path, {"vary": vary}))
    assert {record.parameters["edge_update"] for record in records} == {"zero-sum"}
    assert all(len(record.attempts) == 1 for record in records)
    assert "diverged" in {record.status for record in records}
    assert not any(record.advice.set for record in records if record.status == "diverged")


def test_a_grid_has_the_cells_at_the_default_of_a_newer_key(tmp_path):
    vary = {"algorithm": {"step_size": [0.01, 0.02], "mixing_step": [0.5, 1.0]}}
    outcomes = [
        decentral.run(one.experiment) for one in planned(tmp_path, {"vary": vary}, algorithm={"name": "nids"}).runs
    ]
    assert sum("mixing_step =" in (outcome.folder / "config.toml").read_text() for outcome in outcomes) == 2
    (cells,) = grids_of(compared(outcomes).rows)
    assert sorted(cells.rows) == [(0.01, 0.5), (0.01, 1.0), (0.02, 0.5), (0.02, 1.0)]


def test_a_network_of_unknown_smoothness_can_be_swept(tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    network = {"problem": {"name": "torch", "model": "mlp"}, "data": "iris", "rounds": 2, "target": {}}
    study = planned(tmp_path, {"vary": {"algorithm": {"step_size": [0.01, 0.02]}}}, **network)
    assert [record.parameters["step_size"] for record in records_of(study)] == [0.01, 0.02]


def test_one_grid_of_factors_suits_methods_with_other_keys(tmp_path, no_search):
    vary = {"name": ["lt-admm-cc", "cold"], "factors": {"step_size": [1, 64], "dual_step": [0.5, 1]}}
    study = planned(tmp_path, {"vary": {"algorithm": vary}})
    assert list(study.dropped) == ["The study drops algorithm.factors.dual_step for COLD: there is no such key."]
    records = records_of(study)
    assert len(records) == 6 and all(len(record.attempts) == 1 for record in records)
    assert all((record.status == "diverged") == (record.parameters["factors"]["step_size"] == 64) for record in records)


def test_only_runs_that_are_otherwise_alike_make_a_sweep():
    tuned = [{"algorithm.name": name, "algorithm.step_size": step} for name, step in (("lead", 0.1), ("cold", 0.2))]
    assert swept_keys(tuned) == []
    assert swept_keys([{"algorithm.step_size": 0.1, "graph.agents": n} for n in (4, 8)]) == []
    assert swept_keys([*tuned, {"algorithm": {"name": "lead", "step_size": 0.3}, "name": "x"}]) == ["step_size"]


def test_a_study_that_began_without_the_key_resumes_in_its_folders(tmp_path, no_search):
    study = {"vary": {"algorithm": {"step_size": [0.02, 0.04]}}}
    assert grid.with_stored_defaults(planned(tmp_path, study)).folders == planned(tmp_path, study).folders
    former = planned(tmp_path, study, sweep=[])
    decentral.run(former.runs[0].experiment)
    assert planned(tmp_path, study).folders != former.folders
    assert grid.with_stored_defaults(planned(tmp_path, study)).folders == former.folders


def test_a_case_that_sets_no_varied_step_size_is_an_ordinary_run(tmp_path, no_search):
    cases = [{"algorithm": table} for table in ({"name": "cold"}, {"name": "lead"}, {"name": "lead", "dual_step": 4.0})]
    study = planned(tmp_path, {"cases": cases})
    sweeps = {(run.experiment.algorithm["name"], *run.experiment.sweep) for run in study.runs}
    assert sweeps == {("cold",), ("lead",), ("lead", "dual_step")}

    former = planned(tmp_path, {"cases": cases}, sweep=[])
    records_of(former)
    assert grid.with_stored_defaults(study).folders == former.folders
