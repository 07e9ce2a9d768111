"""rounds = "auto": what it chooses, when it stops, and what its rows cost. NumPy confirms the targets."""

import os
import signal
import time

import networkx as nx
import numpy as np
import pytest
from scipy.special import expit

import decentral
from decentral import kernels
from decentral.errors import ConfigError, RunWarning
from decentral.metrics.objective import Objective
from decentral.neighborhood.ranks import Ranks
from decentral.report.tables.comparison import compared
from decentral.runner import Silent
from decentral.runner.judging.target_checks import TargetChecks
from decentral.runner.running import attempt
from decentral.transport.liveness import local_work
from decentral.transport.watchdog import watch
from tests.support.watching import run_or_stop

RNG = np.random.default_rng(0)
X = RNG.normal(size=(1500, 12)) * np.geomspace(1, 0.1, 12)
X[::300] *= 15
Y = np.sign(X @ RNG.normal(size=12) + RNG.normal(size=1500)).astype(int)
OWNERS = np.repeat(range(5), [100, 500, 200, 400, 300])
L2 = 1e-4
WORST = "grad_norm_sq_worst"


def job(out, method=None, **keys):
    usual = {
        "rounds": "auto",
        "published": True,
        "objective": "benchmark",
        "graph": nx.lollipop_graph(3, 2),
        "data": (X, Y, OWNERS),
        "weighting": "samples",
        "l2": L2,
        "target": {WORST: 1e-8},
        "algorithm": {"name": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:8"} | (method or {}),
    }
    return decentral.configure(out=str(out), **usual | keys)


def worst(models):
    signed = X * Y[:, None]
    return np.square(L2 * models - expit(-models @ signed.T) @ signed / len(Y)).sum(axis=1).max()


@pytest.mark.core
def test_every_agent_reaches_the_target_with_nothing_tuned(tmp_path):
    outcome = decentral.run(job(tmp_path))
    assert outcome.status == "target" and outcome.rounds < 1000
    assert worst(outcome.x) == pytest.approx(outcome.row[WORST], rel=1e-6) and outcome.row[WORST] <= 1e-8
    assert "importance sampling" in outcome.record["choice"] and outcome.record["problem"]["f_star"] is None
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder


@pytest.mark.parametrize(
    "method, kept",
    [
        ({"name": "lead"}, {"local_steps": 1}),
        ({"local_steps": 5}, {"local_steps": 5}),
        ({"step_size": 0.1}, {"step_size": 0.1}),
        ({"estimator": {"name": "saga", "batch": 40, "sampling": "uniform"}}, {"batch": 40, "sampling": "uniform"}),
        ({"form": "E", "estimator": "svrg", "compressor": "top-k:6"}, {"form": "E"}),
    ],
)
def test_given_keys_and_a_published_single_step_are_kept(tmp_path, method, kept):
    outcome = decentral.run(job(tmp_path, method, target={WORST: 1e-5}))
    used = outcome.record["parameters"] | outcome.record["parameters"]["estimator"]
    assert worst(outcome.x) <= 1e-5 and kept.items() <= used.items() and len(outcome.record["attempts"]) == 1


@pytest.mark.skipif(kernels.c is None, reason=kernels.why)
@pytest.mark.parametrize("method", [{}, {"estimator": {"name": "saga", "batch": 6}}], ids=["open", "given"])
def test_a_batch_of_all_samples_takes_no_steps_for_its_noise(tmp_path, method):
    wide = np.random.default_rng(0).normal(size=(30, 600))
    labels = np.arange(30) % 2
    parameters = decentral.setup(job(tmp_path, method, data=(wide, labels, np.arange(30) // 6))).parameters
    assert parameters["estimator"]["batch"] == 6
    assert parameters["local_steps"] < 1000


@pytest.mark.parametrize("form", "AE")
def test_compression_leaves_no_error_in_flat_directions(tmp_path, form):
    repeated = np.hstack([X, X[:, :2]])
    method = {"form": form, "compressor": "quantize:4"}
    outcome = decentral.run(job(tmp_path, method, data=(repeated, Y, OWNERS), weighting="equal"))
    mean = outcome.x.mean(axis=0)
    assert outcome.status == "target" and len(outcome.record["attempts"]) == 1
    np.testing.assert_allclose(mean[-2:], mean[:2], rtol=1e-9)


def test_a_biased_compressor_is_warned_of_with_its_effect_and_remedy(tmp_path):
    with pytest.warns(RunWarning, match="top-k is biased.*coefficients can be far from the optimum.*quantize:4"):
        decentral.run(job(tmp_path, {"compressor": "top-k:6"}, target={WORST: 1e-3}))


def test_without_the_kernel_steps_are_fewer_and_batches_larger(tmp_path, monkeypatch):
    compiled = decentral.setup(job(tmp_path))
    monkeypatch.setattr(kernels, "c", None)
    looped = decentral.setup(job(tmp_path))
    assert looped.method.local_steps < compiled.method.local_steps
    assert looped.oracle.estimator.batch > compiled.oracle.estimator.batch


@pytest.mark.parametrize(
    "method, keys, words",
    [
        ({}, {"target": {}}, "needs a target"),
        ({}, {"l1": 0.1}, "problem.l1 is not smooth"),
        ({}, {"problem": "nonconvex-logistic"}, "convex"),
        ({}, {"schedule": {"warm_up": 5}}, "constant step size"),
        ({"estimator": "sgd"}, {}, "noise floor"),
        ({"name": "choco-sgd"}, {}, "does not converge to the optimum"),
    ],
)
def test_it_says_why_it_does_not_apply(tmp_path, method, keys, words):
    with pytest.raises(ConfigError, match=words):
        job(tmp_path, method, **keys)


@pytest.mark.parametrize(
    "method, keys, cause",
    [
        ({}, {"dtype": "float32", "l2": 0.1, "target": {WORST: 1e-30}}, "as float32 allows"),
        ({"name": "cold", "step_size": 30.0, "mixing_step": 1.0}, {}, "the error "),
    ],
)
def test_a_stalled_run_ends_with_a_cause_and_keeps_its_models(tmp_path, method, keys, cause):
    outcome = decentral.run(job(tmp_path, method, **keys), try_remedies=False)
    assert outcome.status == "finished" and cause in outcome.why and WORST in outcome.row and len(outcome.x) == 5
    assert outcome.remedy


def test_a_run_that_lacks_rounds_keeps_its_defaults_and_advises_auto(tmp_path):
    outcome = decentral.run(job(tmp_path, {"step_size": 0.002, "dual_step": 0.05, "reference_step": 1.0}, rounds=60))
    assert outcome.record["parameters"]["local_steps"] == 5 and "gap" in outcome.row
    assert outcome.remedy == ["rounds=auto"]


def test_a_run_with_rare_rows_computes_no_round_past_its_target(tmp_path, monkeypatch):
    monkeypatch.setattr(attempt, "FLUSH", np.inf)
    method = {"name": "cold", "estimator": "full", "step_size": 0.5, "mixing_step": 1.0}
    outcome = decentral.run(job(tmp_path, method, rounds=5000, every=50, l2=0.1))
    assert outcome.status == "target"
    assert [path.name for path in (outcome.folder / "checkpoint").iterdir()] == [f"round-{outcome.rounds}.npz"]


def test_many_agents_are_evaluated_only_to_confirm_the_target(tmp_path, monkeypatch):
    points, at, gradients = [], Objective.at, Objective.gradients
    monkeypatch.setattr(Objective, "at", lambda self, x: points.append(len(x)) or at(self, x))
    monkeypatch.setattr(Objective, "gradients", lambda self, x: points.append(len(x)) or gradients(self, x))
    checked, meets = [], TargetChecks._meets_target
    monkeypatch.setattr(TargetChecks, "_meets_target", lambda self, k, x: checked.append(k) or meets(self, k, x))
    outcome = decentral.run(job(tmp_path, graph="torus:8x8", data=(X, Y), l2=0.001))
    rows = len(outcome.trace["round"])
    false_alarms = len(set(checked) - set(outcome.trace["round"]))
    assert outcome.status == "target" and 0 < rows - 17 < outcome.rounds / 8  # The first rounds all have a row.
    assert 63 <= sum(count for count in points if count > 1) < 2 * 64
    # A row evaluates the mean model, a suspect, and a direction of the bound. A false alarm evaluates the last two.
    assert points.count(1) <= 3 * rows + 2 * false_alarms
    assert false_alarms < rows


def test_comparisons_have_curves_and_state_a_coarse_resolution(tmp_path):
    outcomes = [decentral.run(job(tmp_path, method)) for method in ({}, {"name": "lead", "local_steps": 20})]
    comparison = compared(outcomes)
    text = " ".join(note.line for note in comparison.notes)
    assert comparison.curve_metric == "grad_norm_sq" and "checks of the target" not in text
    assert "samples per round" not in text and "well before" not in text
    assert "unknown cost" in " ".join(note.line for note in compared(outcomes, {WORST: 1e-3}).notes)
    coarse = decentral.run(job(tmp_path, every=20))
    (note,) = (note.line for note in compared([coarse]).notes if "checks of the target" in note.line)
    assert f"up to {19 / coarse.rounds:.0%} of a run apart" in note


class Stop(Silent):
    def progress(self, k, row):
        if k >= 40:
            os.kill(os.getpid(), signal.SIGTERM)


@pytest.mark.mpi
def test_a_file_for_each_agent_gives_the_same_bits_on_ranks_and_after_a_resume(tmp_path):
    ranks = Ranks.start()
    out = ranks.all_gather(str(tmp_path))[0]
    for agent in range(5):
        np.savez(tmp_path / f"{agent}.npz", X=X[agent == OWNERS], y=Y[agent == OWNERS])
    keys = {"data": {"path": ranks.all_gather(str(tmp_path))[0] + "/{agent}.npz"}, "graph": "star:5"}
    alone = decentral.run(job(tmp_path / "alone", **keys), ranks=Ranks())
    e = job(out, **keys)
    assert run_or_stop(e, watch=Stop()).status == "interrupted"
    resumed = decentral.run(e, resume=True)
    assert resumed.rounds == alone.rounds and worst(alone.x) <= 1e-8
    if ranks.rank == 0:
        assert np.array_equal(resumed.x, alone.x) and np.array_equal(resumed.trace["round"], alone.trace["round"])


@pytest.mark.mpi
@pytest.mark.skipif(kernels.c is None, reason=kernels.why)
def test_long_local_steps_are_not_taken_for_a_hang(tmp_path, monkeypatch):
    ranks = Ranks.start()
    e = decentral.configure(algorithm={"name": "lt-admm", "estimator": "saga"}, graph=f"path:{ranks.size}")
    setup = decentral.setup(e, formulas=True, optimum=False)
    local_steps, pauses, ends = kernels.steps.local_steps, [5], []

    def slow(*arguments):
        assert local_work.since is not None
        if ranks.rank == ranks.size - 1 and pauses:
            time.sleep(pauses.pop())
        local_steps(*arguments)

    monkeypatch.setattr(kernels.steps, "local_steps", slow)
    monkeypatch.setattr(watch, "end", ends.append)
    monkeypatch.setattr(watch, "limit", 2.0)
    monkeypatch.setattr("decentral.transport.watchdog.TURN", 0)
    list(decentral.rounds(setup, 4))
    setup.close()
    assert not any(ranks.all_gather(ends))
