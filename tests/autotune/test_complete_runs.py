"""The search by complete runs: how its trials end, and that its values are fair."""

import math
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.algorithms import LEAD, NIDS
from decentral.algorithms.base import AUTO, Algorithm, Count, Number
from decentral.autotune.meter import Meter, Reading
from decentral.autotune.scorer import FAILED, CompleteRuns
from decentral.errors import ConfigError
from decentral.preparation import cache

TARGET = {"grad_norm_sq_worst": 1e-8}
JOB = {"graph": "ring:6", "problem": {"name": "quadratic", "d": 6, "mu": 0.2}, "target": TARGET, "rounds": 1000}
CANCER = JOB | {"data": {"name": "breast-cancer", "split": "sorted"}, "problem": {"l2": 0.1}}
SGD = {"name": "lead", "estimator": {"name": "sgd", "batch": 16}}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cache, "_last", cache.Cache())


def values(keys):
    cache._last = cache.Cache()
    return decentral.setup(decentral.configure(**keys), optimum=False).parameters


class Scripted:
    """Trials whose relative error after k rounds is `error(k)`. The target is an error of 1e-6."""

    affordable_rounds = math.inf

    def __init__(self, error, judges_agents=True):
        self.error, self.k = error, 0
        self.meter = self.problem = self
        self.n, self.judges_agents = 1, judges_agents

    def run(self, method, seed):
        while True:
            self.k += 10
            yield Reading(self.k, self.error(self.k) / 1e-6, self.error(self.k), self.error(self.k), 1)


def trial(error, best=FAILED, has_floor=False, judges_agents=True):
    """Return the cost of a trial of at most 1,000 rounds, and the rounds that it has made."""
    trials = Scripted(error, judges_agents)
    return CompleteRuns(None, trials, 1000, has_floor)._cost(None, best), trials.k


@pytest.mark.core
def test_a_trial_ends_at_the_target_at_divergence_or_behind_the_best():
    best, rounds = trial(lambda k: 10 ** (-k / 54))
    assert best.rounds == pytest.approx(6 * 54) and rounds == 330
    assert trial(lambda k: 10 ** (k / 10)) == (FAILED, 40)
    assert trial(lambda k: 10 ** (-k / 56), best) == (FAILED, 100)
    assert trial(lambda k: 10 ** (-k / 56 + (k % 20) / 40), best) == (FAILED, 320)  # It wavers.
    assert trial(lambda k: 10 ** (-k / 52), best)[0].is_finished
    assert trial(lambda k: 10 ** (-k / 48 + 0.5), best)[0].is_finished  # It is behind at first, but gains.
    cost, rounds = trial(lambda k: 10 ** (-k / 540), best)
    assert cost == FAILED and rounds < 100
    assert trial(lambda k: 10 ** (-k / 540), best, has_floor=True) == (FAILED, 320)


@pytest.mark.core
def test_an_unfinished_trial_is_ranked_by_its_error_and_not_by_its_rate():
    level, _ = trial(lambda k: 1e-5)
    falling, _ = trial(lambda k: 10 ** (-k / 200))
    growing, _ = trial(lambda k: 10 ** (k / 200 - 9.7) + 2e-6)
    assert not level.is_finished and level.clearly_beats(falling) and level.clearly_beats(growing)


@pytest.mark.core
def test_a_mean_model_that_passes_through_the_optimum_has_not_reached_it():
    def error(k):
        return 1e-7 if k == 100 else 1e-3

    assert trial(error)[0].is_finished and not trial(error, judges_agents=False)[0].is_finished


@pytest.mark.core
@pytest.mark.parametrize("metric", ["grad_norm_sq", "grad_norm_sq_worst", "gap", "gap_worst", "distance_sq"])
def test_the_meter_reads_the_metrics_of_the_trace(metric):
    keys = JOB | {"algorithm": {"name": "nids", "step_size": 0.5}, "rounds": 9, "target": {}, "metrics": [metric]}
    outcome, setup = decentral.run(keys), decentral.setup(keys)
    optimum = np.linalg.solve(setup.problem.hessian(np.zeros(6)), -setup.problem.evaluate(np.zeros((1, 6)))[1][0])
    meter = Meter(setup.problem, {metric: 100.0}, setup.facts.L, optimum)
    assert 100 * meter.read(9, outcome.x).miss == pytest.approx(outcome.row[metric])


@pytest.mark.parametrize("compressor", ["identity", "quantize:2"])
def test_the_values_of_an_exact_method_do_not_depend_on_the_rounds(compressor):
    keys = JOB | {"algorithm": {"name": "lead", "compressor": compressor}}
    assert values(keys | {"rounds": 99}) == values(keys | {"rounds": 2000})


def test_with_sgd_neither_one_more_round_nor_another_metric_changes_much():
    keys = CANCER | {"algorithm": SGD, "rounds": 300, "target": {}}
    others = [{}, {"rounds": 299}, {"target": {"gap": 1e-12}}, {"target": {"distance_sq": 1e-12}}]
    steps = [values(keys | other)["step_size"] for other in others]
    assert max(steps) < 1.5 * min(steps)


@pytest.mark.usefixtures("short_search")
def test_methods_with_the_same_iterates_get_the_same_values():
    """The budget ends these searches, so a price that depended on the method would change them."""

    @dataclass(frozen=True)
    class Copy(LEAD):
        vectors = 5

    keys = CANCER | {"compressor": "quantize:3", "estimator": {"name": "saga", "batch": 8}}
    steps = ("step_size", "mixing_step", "reference_step")
    found = [[values(keys | {"algorithm": name})[key] for key in steps] for name in ("lead", Copy)]
    assert found[0] == found[1]


def test_a_run_of_a_study_does_not_inherit_the_values_of_another():
    """The target decides the values."""
    keys = CANCER | {"algorithm": "lead", "name": "twice", "study": {"seeds": 1}}
    decentral.run_study(keys | {"rounds": 3, "target": {"grad_norm_sq_worst": 0.1}}, workers=1, quiet=True)
    frame = decentral.run_study(keys, workers=1, quiet=True)
    alone = decentral.run(CANCER | {"algorithm": "lead", "out": "alone"})
    assert frame["chosen.step_size"].item() == alone.record["parameters"]["step_size"]
    assert frame["rounds"].item() == alone.rounds


def test_an_edit_of_a_file_that_a_method_imports_gives_a_new_search(monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("edited.py").write_text(
        "from dataclasses import replace\nfrom decentral.algorithms import NIDS\nfrom edited_rule import FACTOR\n"
        "class Mine(NIDS):\n    def round(self, s, k, hood, oracle):\n"
        "        return NIDS.round(replace(self, step_size=FACTOR * self.step_size), s, k, hood, oracle)\n"
    )
    steps = []
    for factor in (1.0, 0.125):
        Path("edited_rule.py").write_text(f"FACTOR = {factor}\n")
        steps.append(decentral.run(JOB | {"algorithm": "edited.py:Mine"}).record["parameters"]["step_size"])
    assert steps[1] == pytest.approx(8 * steps[0])


@dataclass(frozen=True)
class Shortened(LEAD):
    shrink: Number = AUTO


@dataclass(frozen=True)
class Repeated(Algorithm):
    step_size: Number = AUTO
    repeats: Count = AUTO
    init, round = NIDS.init, NIDS.round


@dataclass(frozen=True)
class WithText(LEAD):
    mode: str = "auto"


@pytest.mark.core
@pytest.mark.usefixtures("no_search")
def test_an_own_number_that_no_formula_sets_is_refused_by_name():
    for method, key in (Shortened, "shrink"), (Repeated, "repeats"):
        with pytest.raises(ConfigError, match=f'algorithm.{key} is "auto", but no formula'):
            decentral.run(JOB | {"algorithm": method})
    assert values(JOB | {"algorithm": {"name": Shortened, "shrink": 0.5}})["shrink"] == 0.5
    assert values(JOB | {"algorithm": WithText})["mode"] == "auto"


@pytest.mark.usefixtures("short_search")
def test_a_wide_table_with_an_intercept_gets_a_surrogate(monkeypatch):
    monkeypatch.setattr("decentral.autotune.surrogate.MAX_HESSIAN_ENTRIES", 1000)
    rng = np.random.default_rng(0)
    X = rng.normal(size=(600, 300))
    keys = {"data": (X, X @ rng.normal(size=300)), "problem": "least-squares", "graph": "ring:4", "rounds": 60}
    outcome = decentral.run(keys | {"algorithm": "lead"}, try_remedies=False)
    assert outcome.row["grad_norm_sq"] < 1e-3 * outcome.trace["grad_norm_sq"][0]


@pytest.mark.long
@pytest.mark.parametrize("agents", [64, 128])
def test_diging_converges_on_a_long_ring(agents):
    """Short trials favor step sizes with which it takes several times as long."""
    keys = {"graph": f"ring:{agents}", "problem": {"name": "quadratic", "d": 10, "mu": 0.1}, "algorithm": "diging"}
    outcome = decentral.run(keys | {"target": {"grad_norm_sq": 1e-8}, "rounds": 20_000, "every": 50})
    assert outcome.status == "target"


@pytest.mark.long
def test_lead_keeps_its_long_step_on_a_large_graph():
    """Its trials lag behind those of shorter steps for thousands of rounds. Half the step size takes 11,000."""
    keys = {"graph": "ring:64", "data": {"name": "a9a", "split": "sorted"}, "problem": {"l2": 1e-4}, "published": True}
    keys |= {"algorithm": {"name": "lead", "estimator": "saga", "compressor": "quantize:8"}, "target": TARGET}
    assert decentral.run(keys | {"rounds": "auto"}).rounds < 8000
