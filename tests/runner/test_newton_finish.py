"""A default run ends soon with the right coefficients, and any other linear run on own data says whether it has them."""

import inspect
import json
import re
import warnings
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from scipy import sparse
from sklearn import linear_model as peer

import decentral
from decentral.autotune import prices
from decentral.autotune.candidate import NoValues
from decentral.errors import ConfigError, RunWarning
from decentral.linear_model import LogisticRegression
from decentral.problems.linear_objective import Sums
from decentral.problems.nonsmooth import Nonsmooth
from decentral.runner.judging import newton_finish
from decentral.study.tuning import Search, prepare
from tests.compat.stored_examples import StopAfter, Stopped
from tests.support import hard_tables
from tests.support.poisson import Poisson
from tests.support.released_runs import FirstRound

RNG = np.random.default_rng(0)
X = np.column_stack([RNG.integers(18, 80, 200), RNG.normal(5e4, 1.5e4, 200).round(), RNG.normal(size=200)])
IS_RICH = X[:, 1] > 5e4
PRICES = 3 + 0.05 * X[:, 0] + X[:, 2] + RNG.normal(size=200)
SEPARABLE = {"graph": "ring:4", "algorithm": "lt-admm-cc", "problem": "logistic", "data": (X, IS_RICH)}
EASY = SEPARABLE | {"problem": "least-squares", "data": (X, PRICES)}
OWN_TARGET = {"rounds": "auto", "max_rounds": 100_000, "target": {"grad_norm_sq_worst": 1e-8}}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def costly_rounds(monkeypatch):
    """The tiny tables of these tests get the treatment of large ones."""
    monkeypatch.setattr(prices, "UNNOTICED", 0.0)


def error_of(outcome, right):
    with warnings.catch_warnings(action="error"):
        return np.linalg.norm(decentral.coefficients(outcome).coef - right) / np.linalg.norm(right)


def counting(function, calls):
    def counted(*arguments):
        calls.append(function)
        return function(*arguments)

    return counted


def separating_coefficients():
    coef, _ = hard_tables.optimum(hard_tables.Case(X, IS_RICH.astype(int), 1.0, np.ones(len(X)), X))
    return np.diff(coef, axis=0)


@pytest.mark.parametrize("keys", [{}, {"dtype": "float32"}, {"record.final": "mean"}, {"max_rounds": 3}])
def test_newton_steps_finish_separable_classes(keys):
    outcome = decentral.run(SEPARABLE | keys)
    assert outcome.status == "target" and "Newton steps" in outcome.why and not outcome.advice
    assert error_of(outcome, separating_coefficients()) < 1e-3
    assert 0 < outcome.trace["round"][-1] == outcome.rounds < 1000
    assert outcome.record["newton"]["metrics"]["grad_norm_sq"] < 1e-8
    assert outcome.trace["grad_norm_sq"][-1] > 10 * outcome.record["newton"]["metrics"]["grad_norm_sq"]


def test_a_fit_gives_up_its_gossip_too():
    model = LogisticRegression().fit(X, IS_RICH)
    np.testing.assert_allclose(model.coef_, separating_coefficients(), rtol=1e-3)
    assert model.n_iter_[0] < 150


@pytest.mark.parametrize("seed", range(8))
def test_far_values_rare_classes_and_mixed_units(seed, costly_rounds):
    case = hard_tables.drawn(seed)
    coef, _ = hard_tables.optimum(case)
    problem = {"name": "softmax", "l2": 1 / (case.C * case.weights.sum())}
    if len(coef) == 2:
        coef, problem = np.diff(coef, axis=0), problem | {"name": "logistic"}
    data = {"X": case.X, "y": case.y, "sample_weight": case.weights}
    assert error_of(decentral.run(SEPARABLE | {"data": data, "problem": problem}), coef) < 1e-3


def test_sparse_rows_are_finished(costly_rounds):
    outcome = decentral.run(SEPARABLE | {"data": (sparse.csr_array(X), IS_RICH)})
    assert "newton" in outcome.record and error_of(outcome, separating_coefficients()) < 1e-3


def test_an_own_loss_without_auto_rounds_is_finished(costly_rounds):
    counts = np.random.default_rng(0).poisson(np.exp(0.2 * PRICES)) + 0.5
    problem = {"name": Poisson, "precondition": True}
    outcome = decentral.run(EASY | {"data": (X, counts), "problem": problem, "algorithm": "nids", "step_size": 1e-4})
    right = peer.PoissonRegressor(alpha=1 / len(X), solver="newton-cholesky", tol=1e-8).fit(X, counts)
    assert outcome.status == "target" and outcome.rounds < 1000
    np.testing.assert_allclose(outcome.x[0, :3], right.coef_, rtol=1e-3)


def test_gossip_keeps_a_table_that_it_solves_in_few_rounds(costly_rounds, monkeypatch):
    monkeypatch.setattr(prices, "NEWTON_FITS", 0)
    outcome = decentral.run(EASY)
    assert outcome.status == "target" and outcome.why is None and "newton" not in outcome.record
    assert error_of(outcome, peer.Ridge().fit(X, PRICES).coef_) < 1e-3


@pytest.mark.parametrize(
    ("affordable", "expected", "rounds", "rounds_left", "is_due"),
    [
        (10, 300, 1, np.inf, False),
        (10, 320, 1, np.inf, True),
        (1000, 2400, 1, np.inf, False),
        (1000, 2600, 1, np.inf, True),
        (10, None, 31, np.inf, False),
        (10, None, 32, 90, False),
        (10, None, 32, 100, True),
        (1000, None, 499, np.inf, False),
        (1000, None, 500, 499, False),
        (1000, None, 500, 501, True),
    ],
)
def test_the_rule_follows_the_forecast(affordable, expected, rounds, rounds_left, is_due, monkeypatch):
    monkeypatch.setattr(prices, "on_problem", lambda *_: prices.Prices(prices.UNNOTICED / affordable, 0.0))
    assert newton_finish.is_due(SimpleNamespace(facts=(), expected=expected), rounds, rounds_left) is is_due


def test_the_search_costs_no_more_than_the_rounds_may(monkeypatch):
    budgets = []
    monkeypatch.setattr(
        "decentral.autotune.searches.Searches._search",
        lambda self, _: budgets.append(self.plan.seconds) or NoValues.NO_TRIALS,
    )
    for keys in ({}, OWN_TARGET):
        decentral.setup(EASY | {"algorithm": "nids"} | keys)
    assert budgets[0] < 0.3 and budgets[1] > 3


def test_without_a_penalty_separable_classes_have_no_optimum(costly_rounds):
    outcome = decentral.run(SEPARABLE | {"l2": 0})
    assert (outcome.status, outcome.record["cause"]) == ("finished", "no_optimum") and outcome.rounds < 1000


def test_steps_that_fail_leave_the_models_of_the_rounds(costly_rounds, monkeypatch):
    monkeypatch.setattr(newton_finish, "MOST_STEPS", 1)
    outcome = decentral.run(SEPARABLE)
    assert (outcome.status, outcome.record["cause"]) == ("finished", "newton_failed") and np.ptp(
        outcome.x, axis=0
    ).any()
    with pytest.warns(RunWarning, match="may be inaccurate"):
        decentral.coefficients(outcome)


@pytest.mark.parametrize(
    "keys", [{"rounds": 200}, OWN_TARGET | {"max_rounds": 200}, {"newton_finish": False, "max_rounds": 200}]
)
def test_a_run_with_its_own_length_or_target_gets_a_notice_and_no_steps(keys, costly_rounds, command):
    outcome = decentral.run(SEPARABLE | keys)
    assert outcome.rounds == 200 and "newton" not in outcome.record and outcome.record["accurate"] is False
    for read in (decentral.coefficients, lambda run: decentral.predict(run, X)):
        with pytest.warns(RunWarning, match="accurate"):
            read(outcome)
    assert "accurate" in command("export", outcome.folder).err


@pytest.mark.parametrize(("penalty", "most_passes"), [({}, 10), ({"l1": 1e-3}, 110)])
def test_a_model_far_from_the_optimum_is_unmasked_in_few_passes(penalty, most_passes, monkeypatch):
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(200, 40)) @ rng.normal(size=(40, 40))
    passes = []
    for owner, name in ((Sums, "hessian_times"), (Nonsmooth, "apply")):
        monkeypatch.setattr(owner, name, counting(getattr(owner, name), passes))
    outcome = decentral.run(
        SEPARABLE
        | {"data": (rows, rows[:, 0] > 0), "algorithm": "nids", "step_size": 0.01, "rounds": 2, "metrics": ["loss"]}
        | penalty
    )
    assert outcome.record["accurate"] is False and 0 < len(passes) <= most_passes


def test_the_export_of_an_own_loss_has_the_notice(command):
    keys = {
        "data": (X, np.abs(PRICES)),
        "problem": {"name": f"{inspect.getfile(Poisson)}:Poisson", "precondition": True},
    }
    outcome = decentral.run(EASY | keys | {"algorithm": "nids", "step_size": 0.01, "rounds": 2})
    assert "before its coefficients were accurate" in command("export", outcome.folder, "--out", "model.npz").err


def test_published_arrays_are_tested_too():
    outcome = decentral.run(SEPARABLE | {"algorithm": "nids", "step_size": 1e-10, "published": True})
    with pytest.warns(RunWarning, match="before its coefficients were accurate"):
        decentral.coefficients(outcome)


def test_only_a_default_run_has_the_key():
    default = decentral.configure(**SEPARABLE)
    assert default.newton_finish and default.folder != decentral.configure(**SEPARABLE | OWN_TARGET).folder
    for keys in ({"l1": 0.1}, {"record.best": "loss"}, {"rounds": 10}):
        assert not decentral.configure(**SEPARABLE | keys).newton_finish
        with pytest.raises(ConfigError, match="newton_finish = true needs"):
            decentral.configure(**SEPARABLE | keys, newton_finish=True)


def test_the_stored_configuration_has_it_until_it_gets_another_target():
    outcome = decentral.run(EASY)
    assert decentral.load(outcome.folder / "config.toml").folder == outcome.folder
    assert not decentral.load(outcome.folder / "config.toml", ["target.grad_norm_sq_worst=1e-12"]).newton_finish


def test_studies_and_tunings_get_no_steps(costly_rounds, command):
    np.savez("rows.npz", X=X, y=IS_RICH)
    job = 'graph = "ring:4"\nalgorithm = "lt-admm-cc"\nmax_rounds = 20\ndata = { path = "rows.npz" }\n'
    Path("job.toml").write_text(job)
    Path("study.toml").write_text(job + "[study]\nseeds = 1\n")
    assert command("study", "study.toml", "--workers", "1").status == 0
    (record,) = (json.loads(path.read_text()) for path in Path("results/study").glob("*/run.json"))
    assert record["rounds_run"] == 20 and "newton" not in record
    (tuning,), _ = prepare([(decentral.load("job.toml"), "lt-admm-cc")], Search(2, "rounds"), workers=1, join=False)
    assert not tuning.given.newton_finish and not tuning.base.newton_finish


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_unit_of_the_labels_changes_no_outcome(dtype):
    rounds = set()
    for unit in (1e-8, 1, 1e5, 1e13):
        with warnings.catch_warnings(action="error"):
            outcome = decentral.run(EASY | {"data": (X, unit * PRICES), "dtype": dtype})
        assert (outcome.status, outcome.why) == ("target", None)
        assert error_of(outcome, peer.Ridge().fit(X, unit * PRICES).coef_) < 1e-3
        rounds.add(outcome.rounds)
    assert len(rounds) == 1


@pytest.mark.parametrize("keys", [{"rounds": 300}, {"rounds": 300, "target": {"grad_norm_sq": 1e-8}}])
def test_an_accurate_run_gets_no_notice_whatever_its_target(keys, no_search):
    outcome = decentral.run(EASY | {"data": (X, 1e13 * PRICES), "algorithm": "nids"} | keys)
    assert outcome.status == "finished" and error_of(outcome, peer.Ridge().fit(X, 1e13 * PRICES).coef_) < 1e-3


@pytest.mark.parametrize(("most_rotated", "has_steps"), [(610, False), (590, True)])
def test_correlated_columns_are_solved_on_both_sides_of_the_rotation(most_rotated, has_steps, monkeypatch):
    monkeypatch.setattr("decentral.preparation.preconditioning.MOST_ROTATED", most_rotated)
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(40, 600)) + rng.normal(size=(40, 1))
    y = rows[:, :5].sum(axis=1) + rng.normal(size=40)
    outcome = decentral.run(EASY | {"data": (rows, y), "seed": most_rotated})
    assert outcome.rounds < 100 and ("newton" in outcome.record) is has_steps
    assert error_of(outcome, peer.Ridge(solver="svd").fit(rows, y).coef_) < 1e-3


@pytest.mark.parametrize("intercept", ["free", "penalized", False])
def test_few_rows_give_the_rotation_of_their_second_moments(intercept, monkeypatch):
    rng = np.random.default_rng(0)
    data = {"X": rng.normal(3, 1, (8, 20)) * np.logspace(0, 3, 20), "y": PRICES[:8], "sample_weight": np.arange(1, 9)}
    inverse_hessians = []
    for wide in (19, 21):
        monkeypatch.setattr("decentral.preparation.preconditioning.WIDE", wide)
        coordinates = decentral.setup(EASY | {"data": data | {"intercept": intercept}, "seed": wide}).coordinates
        basis = coordinates.to_original(np.eye(coordinates.features))
        inverse_hessians.append([basis.T @ basis, basis.T * coordinates.l2 @ basis])
        np.testing.assert_allclose(coordinates.from_original(basis), np.eye(len(basis)), atol=1e-6)
    np.testing.assert_allclose(*inverse_hessians, rtol=1e-5, atol=1e-6)


def stop_early(keys, monkeypatch):
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0)
    with suppress(Stopped):
        decentral.run(keys, watch=StopAfter(9))


@pytest.mark.parametrize("job", [SEPARABLE | {"max_rounds": 40}, EASY | {"data": (X, 1e-6 * PRICES)}])
def test_a_stopped_run_ends_alike(job, monkeypatch):
    straight = decentral.run(job | {"out": "straight"})
    stop_early(job | {"checkpoint": 8}, monkeypatch)
    watch = FirstRound()
    resumed = decentral.run(job | {"max_rounds": 40}, resume=True, watch=watch)
    assert (watch.first, resumed.rounds, resumed.why) == (8, straight.rounds, straight.why)
    np.testing.assert_array_equal(resumed.x, straight.x)


def test_a_default_run_of_the_last_release_keeps_its_folder(monkeypatch):
    job = SEPARABLE | {"max_rounds": 40, "checkpoint": 8}
    stop_early(job | {"newton_finish": False}, monkeypatch)
    (path,) = Path("results").glob("*/run.json")
    record = json.loads(path.read_text())
    record["versions"]["decentral"] = "0.20.0"
    path.write_text(json.dumps(record))
    watch = FirstRound()
    outcome = decentral.run(job, resume=True, watch=watch)
    assert (watch.first, outcome.folder, outcome.status) == (8, path.parent, "finished")


def test_the_commands_name_the_steps(costly_rounds, command):
    np.savez("rows.npz", X=X, y=IS_RICH)
    Path("job.toml").write_text('graph = "ring:4"\nalgorithm = "lt-admm-cc"\ndata = { path = "rows.npz" }\n')
    assert "Newton steps finish it" in command("show", "job.toml").out
    assert re.search(r"reached its target after \d+ rounds? and \d+ Newton steps", command("run", "job.toml").out)
    assert "Newton steps finished it after" in command("compare", "results").out


@pytest.mark.mpi
def test_ranks_finish_their_own_rows_alike(tmp_path, costly_rounds):
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    own = slice(world.rank, None, world.size)
    data = {"X": X[own], "y": IS_RICH[own], "per_rank": True}
    outcome = decentral.run(
        SEPARABLE | {"data": data, "graph": f"path:{world.size}", "out": str(world.bcast(tmp_path))}
    )
    assert (
        outcome.status == "target" and "Newton steps" in outcome.why and len(set(world.allgather(outcome.rounds))) == 1
    )
    np.testing.assert_allclose(outcome.own_x[:3], separating_coefficients()[0], rtol=1e-3)
