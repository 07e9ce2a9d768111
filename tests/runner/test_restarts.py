"""A run restarts with other step sizes if those on "auto" fail."""

import json
import signal
from typing import Any

import pytest

import decentral
from decentral import experiment, runner
from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.metrics import rows as metrics
from decentral.preparation import cache
from decentral.report.reading.runs import read_runs
from decentral.report.tables import compare
from decentral.report.tables.recorded import recorded_notes
from decentral.runner import Reason
from decentral.runner.judging import course, health
from decentral.runner.outcome import Ending

pytestmark = pytest.mark.core

LOGISTIC = {
    "problem": {"name": "logistic", "l2": 0.01}, "data": {"name": "breast-cancer", "split": "sorted"}, "graph": {"topology": "ring:8"}
}  # fmt: skip
QUADRATIC = {"problem": {"name": "quadratic", "d": 10, "mu": 0.5, "L": 1.0}}


def parsed(**tables: object) -> experiment.Experiment:
    return experiment.parse({"rounds": 3000, **tables})


def test_a_run_that_diverges_with_tried_steps_starts_again_by_formula(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(
        search,
        "search",
        lambda *args: Candidate({"step_size": 50.0, "mixing_step": 1.0, "reference_step": 0.5}, 20.0, None),
    )
    e = parsed(
        algorithm={"name": "lead"},
        graph={"topology": "ring:8"},
        out=str(tmp_path),
        target={"grad_norm_sq": 1e-8},
        **QUADRATIC,
    )
    said: list[str] = []

    class Heard(runner.Silent):
        def say(self, sentence: str) -> None:
            said.append(sentence)

    outcome = decentral.run(e, watch=Heard())
    assert outcome.status == "target", outcome
    assert sum("the run restarted with step_size" in sentence for sentence in said) == 3
    attempts = json.loads((outcome.folder / "run.json").read_text())["attempts"]
    assert [(a["restart"], a["reason"]) for a in attempts] == [
        (0, "blow_up"),
        (1, "blow_up"),
        (2, "blow_up"),
        (3, "target_reached"),
    ]
    assert [a["parameters"]["step_size"] for a in attempts] == pytest.approx([50, 25, 6.25, 1])
    assert (
        attempts[-1]["round"] == outcome.rounds
        and attempts[-1]["parameters"].items() <= outcome.record["parameters"].items()
    )


@pytest.mark.slow
def test_a_run_that_the_noise_of_messages_drives_apart_mixes_less(tmp_path, monkeypatch) -> None:
    """No step_size helps there."""
    monkeypatch.setattr(
        search,
        "search",
        lambda *args: Candidate({"step_size": 0.5, "mixing_step": 0.6, "reference_step": 0.2}, 900.0, None),
    )
    algorithm = {"name": "lead", "compressor": {"name": "rand-k", "k": 2}}
    e = parsed(
        algorithm=algorithm, graph={"topology": "ring:8"}, out=str(tmp_path), target={"grad_norm_sq": 1e-8}, **QUADRATIC
    )
    outcome = decentral.run(e, watch=runner.Silent())
    assert outcome.status == "target" and outcome.record["parameters"]["mixing_step"] == 0.6 / 4


def heard(e: experiment.Experiment, **how: bool) -> tuple[runner.Outcome, str]:
    """A run, and all that it said."""
    said: list[str] = []
    watch = runner.Silent()
    watch.say = said.append
    return decentral.run(e, watch=watch, **how), "\n".join(said)


@pytest.mark.slow
def test_a_run_that_is_stopped_before_it_begins_again_is_not_over(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*how: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(search, "search", lambda *args: Candidate(SWINGS, 1e5, None))
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("decentral.autotune.restarts.describe", interrupt)
        decentral.run(swinging(tmp_path), watch=runner.Silent())
    assert heard(swinging(tmp_path), resume=True)[0].status == "finished"


def test_a_signal_that_comes_as_the_steps_fail_is_not_forgotten(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    def stuck(self, index, row):
        signal.raise_signal(signal.SIGTERM)
        return Ending(Reason.STALLED, row["round"], "it has stalled")

    monkeypatch.setattr(search, "search", lambda *args: Candidate(SWINGS, 1e5, None))
    monkeypatch.setattr(health.Cycle, "check", stuck)
    with pytest.raises(SystemExit, match="143"):
        heard(swinging(tmp_path))
    assert len(json.loads((swinging(tmp_path).folder / "run.json").read_text())["attempts"]) == 1


SWINGS = {"step_size": 1.26, "mixing_step": 0.0067, "reference_step": 0.25}
"""Steps of LEAD with top-k with which the error falls for some hundred rounds, and then grows back to where it began."""


def swinging(out: object, **tables: object) -> experiment.Experiment:
    table = LOGISTIC | {
        "problem": {"name": "logistic", "l2": 0.003},
        "graph": {"topology": "grid:20"},
        "record": {"every": 5},
    }
    algorithm = {"name": "lead", "compressor": {"name": "top-k", "fraction": 0.1}}
    return parsed(algorithm=algorithm, out=str(out), **table | {"rounds": 1500} | tables)


@pytest.mark.slow
def test_a_run_whose_error_grows_again_slows_its_reference_and_says_so(tmp_path, monkeypatch) -> None:
    """Long before the rounds that were expected, and without ever being far above its start."""
    monkeypatch.setattr(course, "STALL_WARM_UP", 10**6)  # It would otherwise be found stalled first.
    monkeypatch.setattr(search, "search", lambda *args: Candidate(SWINGS, 1e5, None))
    outcome, told = heard(swinging(tmp_path))
    said = told.splitlines()
    numbers = outcome.record["parameters"]
    assert outcome.status == "finished" and outcome.row["grad_norm_sq"] < 1e-2
    assert numbers["reference_step"] <= SWINGS["reference_step"] / 2
    assert "has grown again" in "".join(said) and "in place of 0.0067" in said[-1] and len(set(said)) == len(said)
    longer = decentral.run(swinging(tmp_path, rounds=1510), resume=True, watch=runner.Silent())
    runs, to = read_runs(longer.folder), {"grad_norm_sq": 1e-2}
    assert runs[0].fact("parameters") == numbers
    assert (
        longer.record["attempts"][:-1] == outcome.record["attempts"][:-1]
        and longer.record["attempts"][0]["reason"] == "error_regrew"
    )
    assert longer.record["warnings"] == outcome.record["warnings"]
    assert "restarted with other step sizes" in str(recorded_notes(compare.table(runs, to), to))


@pytest.mark.slow
def test_a_resumed_run_sees_its_error_grow_in_the_same_round(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(search, "search", lambda *args: Candidate(SWINGS, 1e5, None))
    monkeypatch.setattr("decentral.autotune.plan.STRONG_RESTARTS", 0)
    whole = decentral.run(swinging(tmp_path / "whole"), watch=runner.Silent())
    decentral.run(swinging(tmp_path / "parts", rounds=whole.rounds - 20), watch=runner.Silent())
    rest = decentral.run(swinging(tmp_path / "parts"), resume=True, watch=runner.Silent())
    assert "has grown again" in whole.why and rest.why == whole.why


def test_a_few_rows_of_an_error_that_swings_end_no_run(tmp_path, monkeypatch) -> None:
    """Round 100 alone stands for the rounds from 64 to 128, and the error may pass zero there."""
    monkeypatch.setattr(search, "search", lambda *args: Candidate({"step_size": 0.01}, 1e5, None))
    flush = metrics.Metrics.flush

    def dipping(self: metrics.Metrics, limit: float) -> list:
        return [row | {"grad_norm_sq": 1e-9} if row["round"] == 100 else row for row in flush(self, limit)]

    monkeypatch.setattr(metrics.Metrics, "flush", dipping)
    e = parsed(algorithm={"name": "nids"}, rounds=400, record={"every": 100}, out=str(tmp_path), **LOGISTIC)
    assert decentral.run(e, watch=runner.Silent()).record["parameters"]["step_size"] == 0.01


def test_a_run_that_stays_where_it_is_begins_again_with_shorter_steps(
    tmp_path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Steps of 5 / L end in a cycle, which no quadratic copy of a logistic loss knows of."""
    monkeypatch.setattr(search, "search", lambda *how: Candidate({"step_size": 5.0}, 50.0, None))
    problem, data = {"name": "logistic", "l2": 0.01}, {"name": "breast-cancer", "split": "sorted"}
    table = {
        "rounds": 1000,
        "target": {"grad_norm_sq": 1e-10},
        "problem": problem,
        "data": data,
        "algorithm": {"name": "nids"},
    }
    done, said = heard(experiment.parse(table | {"graph": {"topology": "ring:8"}, "out": str(tmp_path), "seed": 71}))
    assert done.status == "target" and done.record["parameters"]["step_size"] == 2.5
    assert "round 256: grad_norm_sq has stayed at" in said
    assert done.record["attempts"][0]["reason"] == Reason.STALLED


@pytest.mark.slow
def test_a_resumed_run_continues_down_the_ladder_of_step_sizes(tmp_path, monkeypatch):
    """It has restarted once, and fails again after the checkpoint. It must not try the same step sizes twice."""

    def fails(self, index, row):
        k = row["round"]
        limit = {0.4: 10, 0.2: 50}.get(self.course.setup.parameters["step_size"])
        return Ending(Reason.STALLED, k, "it has stalled") if k == limit else None

    monkeypatch.setattr(search, "search", lambda *how: Candidate({"step_size": 0.4}, 50.0, None))
    monkeypatch.setattr(cache, "_last", cache.Cache())
    monkeypatch.setattr(health.Cycle, "check", fails)
    table = QUADRATIC | {"algorithm": "nids", "graph": "ring:4", "out": str(tmp_path), "record": {"every": 5}}
    heard(parsed(**table, rounds=30))
    attempts = heard(parsed(**table, rounds=60), resume=True)[0].record["attempts"]
    assert [(a["parameters"]["step_size"], a["round"]) for a in attempts] == [(0.4, 10), (0.2, 50), (0.05, 60)]


def test_lost_agents_end_an_attempt_without_a_restart(tmp_path):
    table = QUADRATIC | {"algorithm": {"name": "nids", "step_size": 0.4}, "graph": "ring:6", "out": str(tmp_path)}
    outcome, _ = heard(parsed(**table, rounds=20, faults=[{"round": 8, "agents": [2]}]))
    attempts = [(a["restart"], a["reason"], a["round"]) for a in outcome.record["attempts"]]
    assert attempts[0] == (0, "agents_lost", 8) and attempts[1][:2] == (0, "finished") and len(attempts) == 2
    assert not read_runs(outcome.folder)[0].began_again


def test_a_watch_is_stopped_once_for_each_start(tmp_path):
    calls, watch = [], runner.Silent()
    watch.start, watch.stop = lambda *_: calls.append("start"), lambda: calls.append("stop")
    table = QUADRATIC | {"algorithm": {"name": "nids", "step_size": 0.4}, "graph": "ring:6", "out": str(tmp_path)}
    for _ in range(2):  # the second call finds the result
        decentral.run(parsed(**table, rounds=20, faults=[{"round": 8, "agents": [2]}]), watch=watch)
    assert calls == ["start", "stop"] * 2


def test_an_error_before_the_first_round_is_recorded(tmp_path, monkeypatch):
    monkeypatch.setattr(course.Course, "__init__", lambda *_: 1 / 0)
    e = parsed(**QUADRATIC, algorithm={"name": "nids", "step_size": 0.4}, graph="ring:4", out=str(tmp_path))
    with pytest.raises(ZeroDivisionError):
        decentral.run(e)
    record = json.loads((e.folder / "run.json").read_text())
    assert record["status"] == record["attempts"][0]["reason"] == "failed"


def test_a_restart_takes_back_an_over_relaxed_mixing_step(tmp_path, monkeypatch):
    """On this ring, a mixing step above 2 is unstable with every step size."""
    monkeypatch.setattr(search, "search", lambda *how: Candidate({"step_size": 0.5, "mixing_step": 3.5}, 500.0, None))
    monkeypatch.setattr(cache, "_last", cache.Cache())
    e = parsed(**QUADRATIC, algorithm="lead", graph="ring:8", out=str(tmp_path), target={"grad_norm_sq_worst": 1e-8})
    attempts = heard(e)[0].record["attempts"]
    assert [a["reason"] for a in attempts] == ["blow_up", "target_reached"]
    assert attempts[1]["parameters"]["mixing_step"] == pytest.approx(1.9)
    assert attempts[1]["parameters"]["step_size"] == 0.5
