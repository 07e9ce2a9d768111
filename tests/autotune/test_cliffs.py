"""Automatic values lie on no cliff: a slightly smaller one saves few rounds. Those called "search" ran in a trial."""

import random
from dataclasses import asdict

import numpy as np
import pytest

import decentral
from decentral.autotune.candidate import Candidate, NoValues
from decentral.autotune.own_models import Scorer
from decentral.autotune.scorer import Trials
from decentral.autotune.searches import Searches
from decentral.preparation import cache

TARGET = {"target": {"grad_norm_sq_worst": 1e-8}, "record": {"every": 4, "metrics": ["grad_norm_sq_worst"]}}
EIGHT_BITS = {"name": "lt-admm-cc", "compressor": "quantize:8"}
STEEP_SAMPLES = TARGET | {
    "graph": "path:16",
    "seed": 1,
    "published": True,
    "data": {"name": "breast-cancer", "split": "sorted"},
    "l2": 0.01,
    "rounds": 2000,
}
SAGA = {"name": "lt-admm-cc", "compressor": "quantize:4", "estimator": {"name": "saga", "batch": 4}}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_last", cache.Cache())


def run(keys, algorithm):
    return decentral.run(decentral.configure(**keys, algorithm=algorithm), try_remedies=False)


def assert_no_cliff(keys, algorithm, key):
    auto = run(keys, algorithm)
    values = auto.record["parameters"]
    coordinates = auto.record["problem"].get("settled", {}).get("problem.precondition", False)
    smaller = run(keys | {"rounds": 2000, "precondition": coordinates}, values | {key: 0.8 * values[key]})
    assert auto.status == "target" and len(auto.record["attempts"]) == 1
    assert auto.rounds < 1.5 * smaller.rounds


@pytest.mark.core
def test_form_e_needs_fewer_rounds_on_a_denser_graph():
    keys = {"problem": "quadratic", "rounds": "auto", "target": TARGET["target"]}
    rounds = [run(keys | {"graph": graph}, EIGHT_BITS).rounds for graph in ("ring:16", "hypercube:16", "complete:16")]
    assert rounds == sorted(rounds, reverse=True)
    assert_no_cliff(keys | {"graph": "complete:16"}, EIGHT_BITS, "dual_step")


def test_form_e_stays_below_its_limit_on_a_bipartite_graph():
    rng = np.random.default_rng(4)
    levels = (5, 8, 5, 16, 5, 7, 14, 6, 5, 2, 2, 2, 5, 40)
    X = np.hstack([np.eye(k)[rng.choice(k, 2048, p=rng.dirichlet(np.full(k, 0.5)))] for k in levels])
    scores = X @ rng.normal(size=X.shape[1]) + rng.logistic(size=len(X))
    data = {"X": X, "y": scores > np.quantile(scores, 0.75), "split": "sorted", "scale": "none"}
    keys = TARGET | {"graph": "torus:32", "seed": 4, "data": data, "l2": 0.01, "rounds": 1000}
    assert_no_cliff(keys, EIGHT_BITS, "dual_step")


def test_saga_stays_below_the_limit_of_its_steepest_samples():
    assert_no_cliff(STEEP_SAMPLES, SAGA, "step_size")


def test_a_run_whose_error_fluctuates_restarts(monkeypatch):
    beyond_limit = {"step_size": 0.19, "dual_step": 0.0454}
    monkeypatch.setattr(Searches, "first", lambda searches: Candidate(beyond_limit, expected=500.0))
    outcome = run(STEEP_SAMPLES, SAGA)
    assert [attempt["reason"] for attempt in outcome.record["attempts"]] == ["stalled", "target_reached"]
    assert "search" not in {source for source, *_ in outcome.record["sources"].values()}


def drawn_keys(draw):
    name = draw.choice(["lt-admm-cc", "lt-admm-cc", "lt-admm-cc", "lead", "cold", "d-psgd"])
    algorithm = {"name": name, "estimator": draw.choice(["full", "full", "saga", "sgd"])}
    if name != "d-psgd":
        algorithm["compressor"] = draw.choice(["quantize:8", "quantize:8", "quantize:4", "top-k:3"])
    keys = {
        "graph": draw.choice(["ring:6", "complete:5", "path:12"]),
        "data": {"name": "synthetic", "features": 6, "samples": 12},
        "problem": {"l2": draw.choice([0.003, 0.1])},
        "rounds": 400,
        "target": {"grad_norm_sq": 1e-8},
    }
    if draw.random() < 0.2 and name != "d-psgd" and algorithm["estimator"] != "sgd":
        keys["rounds"] = "auto"
    elif draw.random() < 0.15 and name != "cold":
        keys["problem"]["l1"] = 0.01
    return keys | {"algorithm": algorithm}


@pytest.mark.usefixtures("short_search")
def test_a_searched_value_has_run_in_a_trial_with_all_other_values(monkeypatch):
    tried = []
    run_trial, score_trial = Trials.run, Scorer.score

    def note_run(trials, method, seed):
        tried.append(asdict(method))
        return run_trial(trials, method, seed)

    def note_score(scorer, method, *arguments, **options):
        tried.append(asdict(method))
        return score_trial(scorer, method, *arguments, **options)

    monkeypatch.setattr(Trials, "run", note_run)
    monkeypatch.setattr(Scorer, "score", note_score)
    draw = random.Random(0)
    seen = set()
    for _ in range(30):
        keys = drawn_keys(draw)
        tried.clear()
        cache._last = cache.Cache()
        setup = decentral.setup(decentral.configure(**keys), optimum=False)
        sources = {origin.source for origin in setup.choice.origins.values()}
        assert "search" not in sources or asdict(setup.method) in tried, keys
        seen |= sources
    assert {"search", "derived"} <= seen


def dense_keys(graph, seed):
    return {
        "graph": graph,
        "seed": seed,
        "data": "breast-cancer",
        "l2": 0.01,
        "rounds": "auto",
        "target": TARGET["target"],
    }


@pytest.mark.parametrize("name", ["lead", "cedas", "cold"])
def test_a_baseline_has_no_cliff_on_a_complete_graph(name):
    outcome = run(dense_keys("complete:16", 0), {"name": name, "compressor": "quantize:8", "estimator": "saga"})
    assert outcome.status == "target" and len(outcome.record["attempts"]) == 1
    assert outcome.record["parameters"]["mixing_step"] == pytest.approx(1.9)
    assert outcome.rounds < 60


@pytest.mark.parametrize(
    ("graph", "algorithm", "ceiling"),
    [
        ("complete:8", {"name": "lead"}, 1.9),
        ("ring:8", {"name": "cold"}, 1.9),  # λ_max(I − W) = 4/3, so the method diverges from 2 on.
        ("star:8", {"name": "cedas"}, 0.95 * 8 / 3),
        ("ring:8", {"name": "lead", "dual_step": 2.0}, 0.95 * 1.5),
    ],
)
def test_the_ceiling_of_the_mixing_step_follows_the_graph(graph, algorithm, ceiling):
    experiment = decentral.configure(
        graph=graph, problem="quadratic", rounds=10, algorithm=algorithm | {"step_size": 0.1, "mixing_step": 0.5}
    )
    setup = decentral.setup(experiment, optimum=False)
    assert setup.method.ceilings(setup.facts) == {"mixing_step": pytest.approx(ceiling)}


def restarted(monkeypatch, keys, algorithm, numbers):
    """Return the attempts of a run whose search finds these numbers."""
    monkeypatch.setattr(Searches, "first", lambda searches: Candidate(numbers, expected=100.0))
    outcome = run(keys, algorithm)
    assert outcome.status == "target"
    return [attempt["parameters"] for attempt in outcome.record["attempts"]]


@pytest.mark.parametrize("name", ["lead", "cedas", "cold"])
def test_a_restart_takes_back_an_unsafe_over_relaxation_before_it_shortens_the_step(monkeypatch, name):
    keys = TARGET | {"graph": "ring:16", "problem": {"name": "quadratic", "d": 100, "mu": 0.1}, "rounds": 1000}
    algorithm = {"name": name, "compressor": "quantize:4"}
    first, second = restarted(monkeypatch, keys, algorithm, {"step_size": 0.5, "mixing_step": 2.5})
    assert second["step_size"] == first["step_size"]
    assert 1 < second["mixing_step"] < 1.7


def test_a_restart_keeps_a_safe_over_relaxation(monkeypatch):
    """With a mixing step of 1, half of this step size is still unstable."""
    algorithm = {"name": "lead", "compressor": "quantize:8", "estimator": "full"}
    _, second = restarted(monkeypatch, dense_keys("complete:16", 0), algorithm, {"step_size": 10.0, "mixing_step": 1.9})
    assert (second["step_size"], second["mixing_step"]) == (5.0, 1.9)


@pytest.mark.parametrize(("rounds", "restart"), [(1000, 1000), (5000, 520)])
def test_top_k_with_a_given_step_size_restarts_if_it_stays_far_from_its_target(monkeypatch, rounds, restart):
    """The search finds values that converge, so here the first attempt keeps those of the formulas."""
    first = Searches.first

    def fails_at_first(searches):
        return first(searches) if searches.setup.method.edge_update == "plain" else NoValues.DIVERGED

    monkeypatch.setattr(Searches, "first", fails_at_first)
    if restart == rounds:  # Only the check at the end may notice.
        monkeypatch.setattr("decentral.runner.judging.health._has_three_spans", lambda course: False)
    keys = {
        "graph": "ring:6",
        "data": {"name": "synthetic", "features": 20, "samples": 40},
        "l2": 0.05,
        "seed": 3,
        "rounds": rounds,
        "target": TARGET["target"],
        "record": {"every": 20},
    }
    algorithm = {"name": "lt-admm-cc", "compressor": "top-k:2", "estimator": "saga", "step_size": 0.1, "local_steps": 5}
    stalled, last = run(keys, algorithm).record["attempts"]
    assert (stalled["reason"], stalled["round"]) == ("stalled", restart)
    assert last["reason"] == "target_reached" and last["parameters"]["step_size"] == 0.1


def test_a_run_that_is_only_too_short_does_not_restart():
    keys = TARGET | {"graph": "ring:6", "problem": {"name": "quadratic", "mu": 0.001}, "rounds": 1000}
    outcome = run(keys, {"name": "cold", "compressor": "top-k:5", "step_size": 0.002})
    assert [attempt["reason"] for attempt in outcome.record["attempts"]] == ["finished"]
