"""The plan for the step sizes, and the rules that keep a search from doing harm."""

from dataclasses import replace

import numpy as np
import pytest

import decentral
from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.autotune.plan import Place, make_plan
from decentral.cli.preview import preview
from decentral.preparation import cache

SAGA = {"name": "saga", "batch": 8}
FLAT = {"graph": "ring:8", "data": {"name": "breast-cancer", "split": "sorted"}, "l2": 1e-4, "published": True}


def plan_of(**keys):
    e = decentral.configure(**{"graph": "star:4", "algorithm": "lead"} | keys)
    setup = decentral.setup(e, formulas=True, optimum=False)
    return make_plan(replace(setup, method=e.method()[0], facts=None), setup.facts, e.target)


@pytest.mark.core
@pytest.mark.parametrize(
    "keys, place, has_complete_runs, moves_step",
    [
        ({}, Place.PROBLEM, True, True),
        ({"estimator": SAGA}, Place.PROBLEM, True, True),
        ({"estimator": SAGA, "local_steps": 2000}, Place.SURROGATE, True, True),
        ({"estimator": "sgd", "rounds": 5}, Place.PROBLEM, True, True),
        ({"graph": "ring:1025", "problem": {"name": "quadratic", "d": 20}}, Place.SURROGATE, True, True),
        ({"algorithm": "choco-sgd", "compressor": "top-k:1"}, Place.PROBLEM, True, False),
        ({"algorithm": "d-psgd", "target": {"distance_sq": 1e-3}}, Place.PROBLEM, True, True),
        ({"l1": 0.1, "rounds": 5}, Place.PROBLEM, False, True),
        ({"problem": "nonconvex-logistic"}, Place.PROBLEM, True, True),
        ({"problem": "consensus", "compressor": "top-k:1"}, Place.RANKS, False, False),
        ({"problem": "consensus", "compressor": "quantize:8"}, None, False, False),
        ({"schedule": {"warm_up": 3}}, None, False, False),
    ],
)
def test_the_plan_follows_the_problem(keys, place, has_complete_runs, moves_step):
    plan = plan_of(**keys)
    assert (plan.place, plan.seconds > 0, "step_size" in plan.keys) == (place, has_complete_runs, moves_step)


@pytest.mark.parametrize(
    "keys, varied",
    [
        ({}, ("step_size", "mixing_step")),
        ({"compressor": "quantize:8"}, ("step_size", "mixing_step")),
        ({"algorithm": "lt-admm-cc", "compressor": "quantize:4"}, ("step_size", "dual_step")),
        ({"compressor": "top-k:5"}, ("mixing_step", "step_size", "reference_step")),
        ({"algorithm": "d-psgd"}, ()),
        ({"algorithm": "d-psgd", "target": {"loss": 0.1}}, ("step_size",)),
        ({"step_size": 0.1}, ()),
        ({"step_size": 0.1, "target": {"loss": 0.1}}, ("mixing_step",)),
    ],
)
@pytest.mark.usefixtures("short_search")
def test_the_keys_that_long_trials_vary_on_a_small_network(keys, varied):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    network = {"name": "torch", "model": "mlp", "params": {"hidden": [4]}}
    assert plan_of(data="iris", problem=network, **keys).keys == varied


def test_trials_on_the_ranks_grow_with_the_run():
    plans = [plan_of(problem="consensus", compressor="top-k:1", rounds=k) for k in (30, 99, 100, 299, 400)]
    assert [(plan.trials, plan.rounds) for plan in plans] == [(0, 0), (8, 100), (9, 100), (9, 299), (9, 300)]


def test_a_short_run_says_why_it_keeps_the_formulas_and_can_be_extended(tmp_path):
    keys = {"graph": "star:4", "algorithm": "lead", "compressor": "top-k:2", "out": str(tmp_path)}
    keys["problem"] = "consensus"
    short = decentral.run(keys | {"rounds": 30}).record
    assert short["plan"].startswith("formulas, because trials would take far longer")
    assert short["plan"] in preview(decentral.configure(**keys, rounds=30))
    longer = decentral.run(keys | {"rounds": 110}, resume=True).record
    assert (longer["parameters"], longer["plan"]) == (short["parameters"], short["plan"])


def test_the_classes_do_not_count_toward_the_size_of_the_data(monkeypatch):
    monkeypatch.setattr("decentral.autotune.plan.MAX_SAMPLED_ENTRIES", 150 * 4 + 1)
    assert plan_of(data="iris", problem="softmax", estimator=SAGA).place is Place.PROBLEM


def test_unfinished_trials_choose_no_unstable_step_and_forecast_nothing():
    """In plain NumPy, this recursion converges with a step size of 0.8, and not with 2.8."""
    setup = decentral.setup(decentral.configure(**FLAT, algorithm="cedas", estimator=SAGA), optimum=False)
    assert 0.4 < setup.method.step_size < 1.2
    assert not setup.forecast and setup.is_rough


@pytest.mark.usefixtures("short_search")
def test_trials_that_end_before_a_pass_over_the_table_do_not_starve_the_step(tmp_path):
    rng = np.random.default_rng(0)
    X = np.hstack([np.eye(5)[rng.choice(5, 12000, p=rng.dirichlet(np.full(5, 0.4)))] for _ in range(4)])
    y = X @ rng.normal(size=20) + rng.logistic(size=len(X)) > 0
    keys = FLAT | {"graph": "path:3", "data": (X, y.astype(int)), "split": "sorted", "out": str(tmp_path)}
    keys["objective"] = "benchmark"
    setup = decentral.setup(decentral.configure(**keys, algorithm="lead", estimator=SAGA), optimum=False)
    assert setup.method.step_size > 2 * setup.facts.step


@pytest.mark.parametrize("step_size, restarts", [(6.0, True), (1e-7, False)])
def test_a_stall_restarts_whatever_was_forecast_but_slow_progress_does_not(tmp_path, monkeypatch, step_size, restarts):
    monkeypatch.setattr(cache, "_last", cache.Cache())
    monkeypatch.setattr(search, "search", lambda *_: Candidate({"step_size": step_size}, 1e8))
    keys = FLAT | {"l2": 0.01, "algorithm": "nids", "rounds": 1100, "every": 25, "out": str(tmp_path)}
    attempts = decentral.run(keys, try_remedies=False).record["attempts"]
    assert (attempts[0]["reason"] == "stalled") == restarts


@pytest.mark.usefixtures("short_search")
def test_a_module_of_the_user_may_be_pretrained(tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    (tmp_path / "net.py").write_text("from torch.nn import Linear\ndef net(a, b): return Linear(a, b)\n")
    keys = {"graph": "path:3", "data": "iris", "algorithm": "choco-sgd", "compressor": "top-k:5"}
    keys["problem"] = {"name": "torch", "model": f"{tmp_path}/net.py:net"}
    assert not decentral.setup(decentral.configure(**keys)).restarts_if_untrained
    assert decentral.setup(decentral.configure(**keys, x0="random")).restarts_if_untrained
