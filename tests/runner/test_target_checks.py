"""With rounds = "auto", a run ends in the first round at its target. NumPy evaluates every round of a plain loop."""

import os
import signal

import networkx as nx
import numpy as np
import pytest
from scipy.special import expit

import decentral
from decentral.loop import rounds
from decentral.metrics.objective import Objective
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent
from decentral.runner.judging.gradient_bound import GradientBound
from decentral.runner.running import attempt
from tests.support.watching import run_or_stop

RNG = np.random.default_rng(1)
LEVELS = RNG.choice(8, size=(2400, 5), p=0.5 ** np.arange(1, 9) / (1 - 0.5**8))
X = np.eye(8)[LEVELS].reshape(2400, -1)  # one-hot columns, some of them rare
Y = np.sign(X @ RNG.normal(size=40) + 2 * RNG.normal(size=2400)).astype(int)
OWNERS = np.argsort(np.argsort(Y, kind="stable")) // 400
L2 = 1e-3
MEAN, WORST = "grad_norm_sq", "grad_norm_sq_worst"


def job(out, method="lt-admm-cc", target=None, **keys):
    return decentral.configure(
        out=str(out),
        rounds="auto",
        published=True,
        objective="benchmark",
        graph=nx.lollipop_graph(4, 2),
        data=(X, Y, OWNERS),
        l2=L2,
        target=target or {WORST: 1e-8},
        algorithm={"name": method, "estimator": "saga", "compressor": "quantize:8"},
        **keys,
    )


def error(metric, models):
    if metric == MEAN:
        models = models.mean(axis=0, keepdims=True)
    signed = X * Y[:, None]
    return np.square(L2 * models - expit(-models @ signed.T) @ signed / len(Y)).sum(axis=1).max()


def assert_few_rows_after_the_first(outcome):
    recorded = outcome.trace["round"]
    assert recorded[:17].tolist() == list(range(min(17, outcome.rounds + 1))) and len(recorded[17:]) < 30


def first_round(experiment):
    ((metric, level),) = experiment.target.items()
    for k, state in rounds(decentral.setup(experiment, optimum=False), 5000):
        if error(metric, state.x) <= level:
            return k


@pytest.mark.parametrize(
    "method, target",
    [
        ("lt-admm-cc", {WORST: 1e-8}),
        ("lead", {WORST: 1e-7}),
        ("lt-admm-cc", {MEAN: 1e-9}),
        ("lt-admm-cc", {MEAN: 1e-3}),
    ],
)
def test_a_run_ends_in_the_first_round_at_a_target_on_the_gradient(tmp_path, monkeypatch, method, target):
    passes, gradients = [], Objective.gradients
    monkeypatch.setattr(Objective, "gradients", lambda self, x: passes.append(len(x)) or gradients(self, x))
    experiment = job(tmp_path, method, target)
    outcome = decentral.run(experiment)
    ((metric, level),) = target.items()
    assert outcome.rounds == first_round(experiment) == outcome.record["last_miss"] + 1
    assert error(metric, outcome.x) == pytest.approx(outcome.row[metric], rel=1e-6) and outcome.row[metric] <= level
    assert_few_rows_after_the_first(outcome)
    assert len(passes) < outcome.rounds / 3


@pytest.mark.parametrize("target", [{"gap_worst": 1e-7}, {WORST: 1e-6, "distance_sq": 1e-4}])
def test_other_targets_are_found_in_their_first_round_too(tmp_path, target):
    outcome = decentral.run(job(tmp_path, target=target))
    dense = decentral.run(job(tmp_path, target=target, every=1))
    assert outcome.rounds == dense.rounds == outcome.record["last_miss"] + 1
    assert_few_rows_after_the_first(outcome)


@pytest.mark.parametrize("metric", [WORST, "gap", "distance_sq"])
def test_a_run_ends_in_a_dip_long_before_its_rate_suggests(tmp_path, metric):
    keys = {
        "algorithm": {"name": "extra", "step_size": 0.5, "estimator": {"name": "saga", "batch": 8}},
        "max_rounds": 150,
    }
    keys |= {"graph": "ring:6", "data": (X, Y, OWNERS), "l2": 0.1, "rounds": "auto", "published": True}
    whole = decentral.configure(**keys, out=str(tmp_path), target={metric: 1e-30}, every=1, metrics=[metric])
    errors = decentral.run(whole, try_remedies=False).trace[metric]
    is_dip = (errors == np.minimum.accumulate(errors))[:-1] & (errors[1:] > errors[:-1])
    for k in np.flatnonzero(is_dip)[[0, -3, -1]]:
        thinned = decentral.configure(**keys, out=str(tmp_path), target={metric: 1.0001 * float(errors[k])})
        assert decentral.run(thinned).rounds == k


def test_a_loose_target_is_not_left_to_the_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(GradientBound, "values", lambda self, projections: np.full(projections.shape[:-1], np.inf))
    experiment = job(tmp_path, "lead", {WORST: 1e-3})
    assert decentral.run(experiment).rounds == first_round(experiment) > 16


def test_the_bound_forgets_an_outdated_curvature():
    curvature = np.array([4.0, 1.0])
    bound = GradientBound(lambda x: curvature * x, 2, "float64")
    bound.learn(np.array([1.0, 0.0]), np.array([4.0, 0.0]), 16.0)
    assert bound.projections(np.array([0.5, 3.0])) == pytest.approx([2.0])
    curvature[0] = 2.0
    bound.learn(np.array([0.1, 0.0]), np.array([0.2, 0.0]), 0.04)
    assert bound.projections(np.array([0.5, 3.0])) == pytest.approx([1.0])


class StopAt(Silent):
    def __init__(self, k):
        self.k = k

    def progress(self, k, row):
        if k >= self.k:
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.parametrize("target", [{WORST: 1e-8}, {"gap_worst": 1e-7}])
def test_a_run_that_is_resumed_among_its_checks_ends_alike(tmp_path, monkeypatch, target):
    whole = decentral.run(job(tmp_path / "whole", target=target))
    monkeypatch.setattr(attempt, "HEARTBEAT", 0.0)
    experiment = job(tmp_path / "parts", target=target)
    stopped = run_or_stop(experiment, watch=StopAt(whole.rounds - 12))
    assert stopped.status == "interrupted"
    resumed = decentral.run(experiment, resume=True)
    assert np.array_equal(resumed.x, whole.x) and np.array_equal(resumed.trace["round"], whole.trace["round"])
    assert resumed.record["last_miss"] == whole.record["last_miss"]


def test_a_higher_limit_continues_to_the_same_round(tmp_path):
    whole = decentral.run(job(tmp_path / "whole"))
    assert decentral.run(job(tmp_path, max_rounds=whole.rounds - 5), try_remedies=False).status == "finished"
    resumed = decentral.run(job(tmp_path, max_rounds=10 * whole.rounds), resume=True)
    assert np.array_equal(resumed.x, whole.x) and np.array_equal(resumed.trace["round"], whole.trace["round"])


@pytest.mark.mpi
@pytest.mark.parametrize("target", [{WORST: 1e-8}, {MEAN: 1e-9}])
def test_ranks_end_in_the_same_round_and_check_cheaply(tmp_path, target):
    ranks = Ranks.start()
    alone = decentral.run(job(tmp_path / "alone", target=target), ranks=Ranks())
    outcome = decentral.run(job(ranks.all_gather(str(tmp_path))[0], target=target))
    assert outcome.rounds == alone.rounds
    start = decentral.run(job(outcome.folder.parent / "start", target=target, max_rounds=16), try_remedies=False)
    if ranks.rank == 0:
        assert np.array_equal(outcome.x, alone.x)
        of_first_rows = start.record["overhead_bytes"]["metrics"]
        assert outcome.record["overhead_bytes"]["metrics"] - of_first_rows <= outcome.record["transport_bytes"]
