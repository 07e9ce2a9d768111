"""The search and the restarts with a target that every agent's own model must reach."""

import pytest

import decentral
from decentral import experiment
from decentral.autotune import search
from decentral.runner import Reason
from decentral.runner.judging.course import Course
from decentral.runner.judging.health import Cycle
from tests.support.settling import settled

RING = {"graph": "ring:24", "problem": {"name": "quadratic", "d": 6, "mu": 0.2, "L": 1.0}, "rounds": 3000}


def parsed(target, algorithm="lead", **tables):
    return experiment.parse({**RING, "algorithm": algorithm, "target": target, **tables})


@pytest.mark.parametrize("metric", ["grad_norm_sq_worst", "gap_worst"])
def test_the_search_predicts_the_rounds_until_every_agent_reaches_the_target(metric, tmp_path, monkeypatch):
    found, choose = [], search.search
    monkeypatch.setattr(search, "search", lambda *args: found.append(choose(*args)) or found[-1])
    outcome = decentral.run(parsed({metric: 2e-9}, out=str(tmp_path)))
    assert outcome.status == "target"
    assert found[0].rounds == pytest.approx(outcome.rounds, abs=2)


def test_a_method_with_an_error_floor_gets_every_agent_to_the_target(tmp_path):
    outcome = decentral.run(parsed({"grad_norm_sq_worst": 1e-2}, "atc", graph="ring:6", out=str(tmp_path)))
    assert outcome.status == "target" and outcome.expected is not None


@pytest.mark.parametrize("recorded", [[], ["grad_norm_sq"]])
def test_agents_that_stay_apart_end_the_attempt(recorded):
    class Metrics:
        beyond = (0,)
        worst_every = 1

    e = parsed({"grad_norm_sq_worst": 1e-9}, record={"metrics": ["consensus", *recorded]})
    course = Course(*settled(e), Metrics(), None)
    rows = ({"round": k, "grad_norm_sq": 0.5**k, "grad_norm_sq_worst": 1e-3 + 0.5**k} for k in range(3000))
    endings = (Cycle(course).check(0, row) for row in rows if course.note(row))
    ending = next(filter(None, endings))
    assert ending.reason is Reason.STALLED and "grad_norm_sq_worst" in ending.detail


def test_momentum_on_auto_saves_rounds_on_an_ill_conditioned_problem(tmp_path):
    tables = {
        "graph": "complete:4",
        "problem": {"name": "quadratic", "d": 4, "mu": 0.01, "L": 1.0, "alike": True},
        "out": str(tmp_path),
    }
    plain, heavy = (
        decentral.run(parsed({"grad_norm_sq_worst": 1e-8}, {"name": "lead", "momentum": momentum}, **tables))
        for momentum in (0.0, "auto")
    )
    assert heavy.record["parameters"]["momentum"] > 0 and heavy.rounds < plain.rounds / 1.5
