"""`tune` holds the keys that a study varies, and its runs know which values it has chosen."""

import json
from pathlib import Path

import pytest
import tomli_w

from decentral.cli import main
from decentral.errors import ConfigError
from decentral.study import grid, tuned_study
from decentral.study.tuning import Search

pytestmark = pytest.mark.usefixtures("no_search")

STEP, BATCH, LOCAL_STEPS = "algorithm.step_size", "algorithm.estimator.batch", "algorithm.local_steps"
BASE = {
    "rounds": "auto",
    "target": {"grad_norm_sq": 1e-4},
    "graph": {"topology": "ring", "agents": 4},
    "data": {"name": "synthetic", "features": 3, "samples": 16},
    "problem": {"name": "logistic", "l2": 0.3},
    "algorithm": {"name": "lt-admm-cc", "estimator": "saga"},
}
TWO_METHODS = {"algorithm.name": ["lt-admm-cc", "lead"]}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def study_file(study, **keys):
    Path("s.toml").write_text(tomli_w.dumps(BASE | keys | {"study": study}))
    return "s.toml"


@pytest.mark.parametrize(
    ("study", "vary", "held"),
    [
        ({"vary": {BATCH: [1, 4]}}, [], [{BATCH}, {BATCH}]),
        ({"vary": {BATCH: [1, 4]}}, [f"{BATCH}=2,8"], [set(), set()]),
        ({"vary": {BATCH: [4], "graph.agents": [4, 5]}}, [], [set(), set()]),
        ({"cases": [{LOCAL_STEPS: 5}, {LOCAL_STEPS: "auto"}]}, [], [{LOCAL_STEPS}, set()]),
        ({"vary": {STEP: [0.1, 0.2]}}, [], [{STEP}, {STEP}]),
        ({"vary": TWO_METHODS, "methods": {"lead": {BATCH: 8, STEP: 0.1}}}, [], [set(), {BATCH}]),
        ({"vary": {"algorithm.name": ["lt-admm-cc", "scaffnew"]}}, [], [set(), set()]),
    ],
)
def test_the_search_moves_all_keys_but_those_that_the_study_varies(study, vary, held, monkeypatch):
    monkeypatch.setattr(tuned_study, "run_trials", lambda *arguments: None)
    tuned = tuned_study.tune_study(grid.load(study_file(study)), Search(2, "rounds", vary), 1, False, None)
    assert [set(tuning.held) for tuning in tuned.tunings] == held
    for tuning in tuned.tunings:
        moved = {*tuning.study.user_attrs["start"]["steps"], *tuning.varied}
        assert moved.isdisjoint(tuning.held) and moved | tuning.held.keys() >= {STEP, BATCH}


def test_a_study_of_the_only_step_size_is_refused():
    study = grid.load(study_file({"vary": {STEP: [0.1, 0.2]}}, rounds=50, algorithm={"name": "nids"}))
    with pytest.raises(ConfigError, match="the study varies algorithm.step_size, so nids has nothing left to tune"):
        tuned_study.tune_study(study, Search(2, "rounds"), 1, False, None)


def records(pattern):
    return [json.loads(file.read_text()) for file in Path("results").glob(f"{pattern}/*/run.json")]


def test_stored_runs_keep_their_batches_and_their_sources():
    assert not main(["study", study_file({"seeds": 2, "vary": {BATCH: [1, 4]}}), "--workers", "1"])
    assert not main(["tune", "results/s", "--for", "bytes", "--trials", "3", "--workers", "1"])
    final = records("s-tuned-bytes")
    assert {record["parameters"]["estimator"]["batch"] for record in final} == {1, 4}
    sources = [{key: origin[0] for key, origin in record["sources"].items()} for record in final + records("s-tune")]
    for one in sources:
        assert {key for key in one if one[key] == "given"} == {"estimator", "estimator.batch"}
    assert any(one["step_size"] == "tuned" for one in sources)


def test_tuning_again_frees_what_the_first_tuning_chose(monkeypatch):
    file = study_file({"seeds": 2, "vary": {"graph.agents": [4, 9]}})
    assert not main(["tune", file, "--trials", "3", "--workers", "1"])
    assert len({record["parameters"]["step_size"] for record in records("s-tuned-rounds")}) > 1
    held = []

    def stop(tunings, *arguments):
        held.extend(tuning.held for tuning in tunings)
        raise ConfigError("enough")

    monkeypatch.setattr(tuned_study, "run_trials", stop)
    for tuned in ("results/s-tuned-rounds", "results/s-tune/s-tuned-rounds.toml"):
        main(["tune", tuned, "--for", "bytes", "--workers", "1"])
    assert held == [{}] * 4
