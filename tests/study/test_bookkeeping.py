"""What a study counts and remembers. These tests execute no run."""

from pathlib import Path
from types import SimpleNamespace

import pytest

import decentral
from decentral.study import notes, trials

pytestmark = pytest.mark.core


@pytest.fixture
def experiment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return decentral.parse({"graph": "path:2", "problem": {"name": "quadratic", "d": 2}, "algorithm": "extra"})


def test_a_tuning_belongs_to_the_content_of_its_network_file(experiment):
    def key(latency):
        Path("links.csv").write_text(f"source,target,ms\n0,1,{latency}\n")
        tuning = trials.Tuning(experiment, "extra", 2, "seconds", True, ("links.csv,ms:ms,times=one-way", 0.001))
        tuning.open()
        return tuning.key

    first = key(5)
    assert key(6) != first
    assert key(5) == first


def test_parallel_trials_get_one_thread_each(experiment):
    assert trials.Tuning(experiment, "extra", 2, "rounds", alone=False).base.transport.threads == 1


def test_a_trial_is_validated_beyond_its_target_and_against_the_untuned_one(experiment, monkeypatch):
    untuned = {"set": {}, "reached": True}
    best = {"set": {"algorithm.step_size": 0.25}, "steps": {}, "reached": True, "rounds": 10}
    monkeypatch.setattr(trials.Tuning, "best", best)
    monkeypatch.setattr(trials.Tuning, "done", lambda tuning: {0: untuned, 1: best})
    monkeypatch.setattr(trials, "OTHER_SEEDS", (1, 2))
    runs = trials.Tuning(experiment, "extra", 2, "rounds", alone=True).validation_runs()
    assert [run.seed - experiment.seed for run in runs] == [0, 1, 2, 1, 2]
    assert [run.algorithm.get("step_size") == 0.25 for run in runs] == [True, True, True, False, False]
    assert not runs[0].target


@pytest.mark.parametrize(
    ("facts", "words"),
    [
        ({"other_version": "0.1.0"}, "came from 0.1.0"),
        ({"changes": ["job.py"]}, "--accept-changes"),
        ({"data": SimpleNamespace(name="digits")}, '"digits" because "mnist"'),
        ({"target": {"loss": 0.1}, "expected_rounds": 50}, "up to 50 for EXTRA"),
    ],
)
def test_unsettled_runs_are_counted_by_reason(facts, words, tmp_path):
    def run(**facts):
        settled = dict.fromkeys(["other_version", "changes", "target", "expected_rounds", "advice"])
        record = SimpleNamespace(**settled | {"data": SimpleNamespace(name="mnist")} | facts)
        settings = {"data.name": "mnist"}
        return SimpleNamespace(
            run_record=record,
            status="finished",
            folder=tmp_path,
            settings=settings,
            rounds=10,
            label="EXTRA",
            has_fault=False,
        )

    ((reason, count),) = notes.unsettled([run(**facts), run(), run(**facts)]).items()
    assert words in reason
    assert count == 2
