"""A study, and a tuning, can give every method the same samples per round."""

import pytest
import tomli_w

import decentral
from decentral.errors import ConfigError
from decentral.report import Run
from decentral.study import load
from decentral.study.trials import Tuning

pytestmark = pytest.mark.core


def planned(tmp_path, *methods, samples=40, **more):
    study = {"samples_per_round": samples, "cases": [{"algorithm": method} for method in methods]} | more
    base = {"graph": "ring:4", "rounds": 4, "out": str(tmp_path), "algorithm": {"name": "d-psgd", "estimator": "saga"}}
    (tmp_path / "study.toml").write_text(tomli_w.dumps(base | {"study": study}))
    return [run.experiment for run in load(tmp_path / "study.toml").runs]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "batch"),
    [
        ({"name": "lead"}, 40),
        ({"name": "lt-admm-cc"}, 8),
        ({"name": "proxskip", "probability": 0.2}, 40),
        ({"name": "scaffnew", "probability": 0.4}, 16),
        ({"name": "scaffnew", "probability": 0.4, "fixed_steps": True}, 20),
        ({"name": "fedavg", "local_steps": 2, "estimator": {"name": "adamw", "steps": 4}}, 5),
    ],
)
def test_the_batch_follows_from_the_local_steps(tmp_path, method, batch):
    (e,) = planned(tmp_path, method | {"step_size": 0.01})
    assert e.algorithm["estimator"]["batch"] == batch
    assert decentral.run(e).record["cost"]["samples_per_round"] == pytest.approx(40)


@pytest.mark.parametrize(
    ("method", "more", "message"),
    [
        ({"name": "lead", "local_steps": 3}, {}, "40 is not a multiple of the 3 local steps per round of LEAD"),
        ({"name": "lt-admm-cc"}, {"samples": 2}, "not a multiple of the 5 local steps"),
        ({"name": "lead", "estimator": "full"}, {}, 'estimator "full" of LEAD has none'),
        ({"name": "lt-admm-cc", "local_steps": "auto"}, {}, "give algorithm.local_steps a number"),
        ({"name": "scaffnew"}, {}, "give algorithm.probability a number"),
        ({"name": "lead", "estimator": {"batch": 4}}, {}, "remove algorithm.estimator.batch"),
        ({"name": "lead"}, {"samples": -1}, "at least 1"),
    ],
)
def test_what_cannot_be_equal_is_refused(tmp_path, method, more, message):
    with pytest.raises(ConfigError, match=message):
        planned(tmp_path, method, **more)


def experiment(tmp_path, estimator="saga"):
    keys = {"graph": "ring:4", "rounds": 5, "out": str(tmp_path), "target": {"gap_worst": 1e-3}}
    return decentral.configure(algorithm={"name": "d-psgd", "estimator": estimator}, **keys)


@pytest.mark.parametrize(
    ("method", "estimator", "varied"),
    [
        ("lead", "saga", {"algorithm.local_steps": "1,4"}),
        ("scaffnew", "saga", {"algorithm.probability": "1.0,0.25"}),
        ("proxskip", "saga", {"algorithm.probability": "1.0,0.25"}),
        ("d-psgd", "momentum", {"algorithm.estimator.steps": "1,4"}),
        ("d-psgd", "saga", {}),
    ],
)
def test_local_steps_are_varied_for_every_method_that_has_them(tmp_path, method, estimator, varied):
    tuning = Tuning(experiment(tmp_path, estimator), method, 4, "rounds", True)
    tuning.vary("algorithm.local_steps=1,4")
    assert tuning.varied == varied and bool(tuning.lacks) != bool(varied)


@pytest.mark.slow
def test_all_trials_have_the_same_samples(tmp_path):
    pytest.importorskip("optuna")
    search = {"trials": 4, "goal": "gap_worst", "vary": ["algorithm.local_steps=1,4"], "workers": 1}
    for tuning in decentral.tune(experiment(tmp_path), ["fedavg", "scaffnew"], samples_per_round=8, **search):
        runs = [Run.read(trial["folder"]) for trial in tuning.done().values()]
        assert len(runs) == 4 and {run.fact("cost", "samples_per_round") for run in runs} == {8}
        assert {run.fact("parameters", "estimator", "batch") for run in runs} == {2, 8}
    with pytest.raises(ConfigError, match="not a multiple of the 4 local steps"):
        decentral.tune(experiment(tmp_path), ["fedavg"], samples_per_round=6, **search)
