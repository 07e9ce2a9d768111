"""The one search: it finds a minimum, continues any history, runs no needless trial, and shows that it is alive."""

import logging
import math
import random
import re

import pytest

import decentral
from decentral.autotune import progress
from decentral.autotune.compass import Trial, both_ways, propose, search
from decentral.autotune.own_models import Scorer
from decentral.autotune.scorer import Trials
from decentral.preparation import cache
from decentral.runner import Silent

DIRECTIONS = [both_ways([{"a": 2.0}, {"b": 2.0}], length) for length in (1, 1 / 2, 1 / 4)]
START = {"a": 1.0, "b": 1.0}


def distance_to(optimum):
    return lambda values, limit=None: sum(math.log2(values[key] / optimum[key]) ** 2 for key in optimum)


@pytest.mark.parametrize("seed", range(10))
def test_it_ends_within_half_of_its_shortest_move_and_tries_nothing_twice(seed):
    draw = random.Random(seed)
    optimum = {key: 10 ** draw.uniform(-3, 3) for key in START}
    tried = []

    def score(values, limit):
        tried.append(tuple(f"{value:.4g}" for value in values.values()))
        return distance_to(optimum)(values)

    best = search([START], DIRECTIONS, score, math.inf)
    assert all(abs(math.log2(best.values[key] / optimum[key])) <= 1 / 8 for key in optimum)
    assert len(set(tried)) == len(tried) < 60


def test_a_history_of_another_search_continues_from_its_best_trial():
    history = [Trial(START, 9.0), Trial({"a": 7.0, "b": 3.0}, 1.0), Trial({"a": 14.0, "b": 3.0}, 2.0)]
    assert propose(START, DIRECTIONS, history) == propose(START, DIRECTIONS, history) == {"a": 3.5, "b": 3.0}


def test_a_move_that_wins_is_repeated_first():
    history = [Trial(START, 9.0), Trial({"a": 1.0, "b": 0.5}, 1.0)]
    assert propose(START, DIRECTIONS, history) == {"a": 1.0, "b": 0.25}


def test_a_move_that_two_stages_share_does_not_lead_back_to_the_first():
    directions = [[{"a": 4.0}, {"b": 3.0}], [{"a": 2.0}, {"b": 3.0}]]
    points = [(1, 1), (4, 1), (1, 3), (2, 1), (4, 1), (2, 3), (2, 9)]
    costs = [5, 9, 9, 4, 9, 3, 9]
    history = [Trial({"a": a, "b": b}, cost) for (a, b), cost in zip(points, costs, strict=True)]
    assert propose(START, directions, history) == {"a": 4, "b": 3}


def test_only_admitted_values_are_proposed():
    def whole(values):
        return None if values["a"] > 5 else {key: max(1, round(value)) for key, value in values.items()}

    cost = distance_to({"a": 100.0, "b": 3.0})
    history = []
    while (values := propose(START, DIRECTIONS, history, whole)) is not None:
        history.append(Trial(values, cost(values)))
    assert min(history, key=lambda trial: trial.cost).values == {"a": 5, "b": 3}


def test_it_begins_at_the_first_start_that_works():
    def score(values, limit):
        return 1 / values["a"] if values["a"] < 0.2 else math.inf

    starts = [{"a": 10.0**-n} for n in range(3)]
    assert search(starts, [], score, math.inf) == ({"a": 0.1}, 10)
    assert search(starts[:1], DIRECTIONS, score, math.inf) is None


@pytest.fixture
def trials(monkeypatch, tmp_path):
    """The methods of all trials."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_last", cache.Cache())
    tried = []

    def noting(run):
        def noted(self, method, *arguments, **options):
            tried.append(method)
            return run(self, method, *arguments, **options)

        return noted

    monkeypatch.setattr(Trials, "run", noting(Trials.run))
    monkeypatch.setattr(Scorer, "score", noting(Scorer.score))
    return tried


QUADRATIC = {"graph": "ring:4", "problem": {"name": "quadratic", "d": 8}, "rounds": 100}
ADMM = {"name": "lt-admm-cc", "step_size": 0.1, "dual_step": 0.05}
LEAD = {"name": "lead", "step_size": 0.1, "mixing_step": 0.5}


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize(
    ("algorithm", "searches"),
    [
        (ADMM | {"form": "A", "compressor": "quantize:4", "reference_step": 1.0}, False),
        (ADMM | {"form": "B", "compressor": "top-k:2", "reference_step": 0.5}, False),
        (ADMM | {"form": "C", "compressor": "quantize:4", "reference_step": 1.0}, True),
        (LEAD | {"compressor": "identity"}, False),
        (LEAD | {"compressor": "quantize:8"}, False),
        (LEAD | {"compressor": "quantize:3"}, True),
        ({"name": "dpdc3", "compressor": "quantize:3", "step_size": 0.1, "penalty": 0.5, "dual_step": 0.5}, False),
    ],
)
def test_trials_run_only_for_a_key_that_has_an_effect(trials, algorithm, searches):
    decentral.setup(decentral.configure(**QUADRATIC, algorithm=algorithm), optimum=False)
    assert bool(trials) == searches


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("compressor", ["quantize:8", "quantize:4", "top-k:2"])
def test_no_trial_of_form_a_varies_the_relaxation(trials, compressor):
    algorithm = {"name": "lt-admm-cc", "form": "A", "compressor": compressor}
    decentral.setup(decentral.configure(**QUADRATIC, algorithm=algorithm), optimum=False)
    assert len({method.relaxation for method in trials}) == 1 < len({method.step_size for method in trials})


NETWORK = {"graph": "ring:3", "problem": {"name": "torch", "model": "mlp"}, "data": "iris", "rounds": 6}


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("keys", [QUADRATIC, NETWORK], ids=["convex", "network"])
@pytest.mark.parametrize("compressor", ["quantize:8", "top-k:2"])
def test_a_long_search_shows_its_progress_and_its_advice_skips_it(trials, monkeypatch, capsys, keys, compressor):
    if keys is NETWORK:
        pytest.importorskip("torch", reason="PyTorch is not installed")
    monkeypatch.setattr(progress, "QUIET_SECONDS", 0.0)
    algorithm = {"name": "lead", "compressor": compressor}
    first = decentral.run(keys | {"algorithm": algorithm}, try_remedies=False).record["attempts"][0]["parameters"]
    lines = [line for line in capsys.readouterr().err.splitlines() if "searching for step sizes" in line]
    assert len(lines) > 1 and ["skip" in line for line in lines] == [True] + [False] * (len(lines) - 1)

    trials.clear()
    named = re.findall(r"algorithm\.(\w+)", lines[0])
    given = {key: first[key] for key in named}
    assert len(given) == len(named)
    decentral.setup(decentral.configure(**keys, algorithm=algorithm | given), optimum=False)
    assert not trials


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("reason", ["short", "watch", "handler"])
def test_when_a_search_prints_nothing(trials, monkeypatch, capsys, reason):
    monkeypatch.setattr(progress, "QUIET_SECONDS", math.inf if reason == "short" else 0.0)
    if reason == "handler":
        monkeypatch.setattr(logging.getLogger("decentral"), "handlers", [logging.NullHandler()])
    decentral.run(QUADRATIC | {"algorithm": "lead"}, watch=Silent() if reason == "watch" else None)
    assert trials and not capsys.readouterr().err
