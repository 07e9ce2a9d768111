"""Each cause of an ending is planted, and its remedy is followed. NumPy confirms the models that a run keeps."""

import json
import warnings

import numpy as np
import pytest

import decentral
from decentral import runner
from decentral.autotune import draft
from decentral.autotune.candidate import Candidate
from decentral.errors import RunWarning
from decentral.experiment import parse
from decentral.experiment.error_floor import floor_reason
from decentral.neighborhood.ranks import Ranks
from decentral.runner.driver import run_for_fit
from decentral.runner.judging import health
from decentral.runner.running.ledger import Trace
from decentral.storage.run_record import Cause
from tests.support.watching import Warner

RNG = np.random.default_rng(0)
X = RNG.normal(size=(200, 4)) * [1, 1, 0.5, 0.2]
Y = np.sign(X @ [1, -2, 1, 3] + RNG.logistic(size=200)).astype(int)
ORDER = np.argsort(Y)
X, Y = X[ORDER], Y[ORDER]
OWNERS = np.arange(200) // 50
L2 = 1e-3
WORST = "grad_norm_sq_worst"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job(**keys):
    usual = {"rounds": "auto", "graph": "path:4", "data": (X, Y, OWNERS), "l2": L2, "target": {WORST: 1e-12}}
    return decentral.configure(objective="benchmark", **usual | {"algorithm": "nids", "step_size": 1.0} | keys)


def run(experiment, **options):
    return decentral.run(experiment, **{"try_remedies": False, "watch": runner.Silent()} | options)


def with_remedy(experiment, outcome, **options):
    assert outcome.remedy
    return run(parse(experiment.table(), outcome.remedy), **options)


def worst(models):
    signed = X * Y[:, None]
    slopes = 1 / (1 + np.exp(models @ signed.T))
    return np.square(L2 * models - slopes @ signed / len(Y)).sum(axis=1).max()


def ladder(monkeypatch, *step_sizes):
    """Make these the step sizes of the attempts."""
    monkeypatch.setattr(
        "decentral.autotune.search.search", lambda *_: Candidate({"step_size": step_sizes[0]}, 50.0, None)
    )
    monkeypatch.setattr(draft, "safer", lambda method, facts, values, n: {"step_size": step_sizes[n]})
    monkeypatch.setattr("decentral.autotune.plan.MAX_RESTARTS", len(step_sizes) - 1)
    monkeypatch.setattr("decentral.preparation.cache._last", decentral.preparation.cache.Cache())


CYCLES = (30.0, 45.0, 60.0, 90.0)
"""With these step sizes NIDS ends in cycles, each wider than the one before."""


@pytest.mark.parametrize(
    ("keys", "cause", "status"),
    [
        ({"target": {"error_rate": 0.01}}, Cause.SOLVED, "finished"),
        ({"target": {"loss": 0.1, WORST: 1e-6}}, Cause.SOLVED, "finished"),
        ({"dtype": "float32", "target": {WORST: 1e-22}}, Cause.ROUNDING, "finished"),
        ({"target": {WORST: 1e-50}}, Cause.ROUNDING, "finished"),
        ({"step_size": 30.0}, Cause.OSCILLATION, "finished"),
        ({"step_size": 30.0, "problem": "least-squares"}, Cause.DIVERGENCE, "diverged"),
        ({"max_rounds": 200}, Cause.ROUND_LIMIT, "finished"),
        ({"rounds": 70}, Cause.OUT_OF_ROUNDS, "finished"),
    ],
    ids=str,
)
def test_each_cause_is_named_and_its_remedy_reaches_the_target(keys, cause, status):
    experiment = job(**keys)
    outcome = run(experiment)
    assert (outcome.record["cause"], outcome.status) == (cause, status)
    assert len(outcome.record["attempts"]) == 1
    assert with_remedy(experiment, outcome, resume=True).status == "target"


FLAT = {"data": (X * [1, 1, 1, 1e-3], X.sum(axis=1), OWNERS), "problem": "least-squares", "l2": 0.0, "step_size": 0.5}
NOISY = {"algorithm": "lead", "mixing_step": 1.0, "reference_step": 0.5, "l2": 0.1, "target": {WORST: 1e-24}}
GRIDS = [{"name": "absolute", "step": 1e-1}, {"name": "absolute", "step": 2e-5, "bits": 16}]


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"target": {"error_rate": 0.01}}, Cause.SOLVED),
        ({"dtype": "float32", "l2": 0.1, "target": {WORST: 1e-22}}, Cause.ROUNDING),
        (NOISY | {"compressor": GRIDS[0]}, Cause.OSCILLATION),
        (NOISY | {"compressor": GRIDS[1]}, Cause.STALL),
        ({"step_size": 1e-5}, Cause.SLOW),
        (FLAT, Cause.SLOW),
        ({"step_size": 30.0}, Cause.OSCILLATION),
        ({"step_size": 30.0, "problem": "least-squares"}, Cause.DIVERGENCE),
    ],
    ids=["unreachable", "rounding", "noise", "little noise", "short steps", "flat", "cycle", "divergence"],
)
def test_a_number_of_rounds_gets_the_cause_of_auto(monkeypatch, keys, cause):
    monkeypatch.setattr(health, "SLOW_ROUNDS", 512)
    monkeypatch.setattr("decentral.algorithms.lead.LEAD.scales_messages", True)  # Nothing predicts its floor now.
    for rounds in ("auto", 1500):
        assert run(job(**keys, rounds=rounds)).record.get("cause") == cause, rounds


@pytest.mark.parametrize("grid", GRIDS, ids=["coarse", "fine"])
@pytest.mark.parametrize("rounds", [1500, "auto"])
def test_a_run_on_its_floor_neither_restarts_nor_fails(monkeypatch, grid, rounds):
    ladder(monkeypatch, 1.0, 0.5)
    experiment = job(**NOISY, compressor=grid, rounds=rounds, step_size="auto")
    outcome = run(experiment)
    assert (outcome.status, len(outcome.record["attempts"])) == ("finished", 1)
    assert outcome.record["exact"] is False and outcome.record["floor_reason"]
    if rounds == "auto":
        assert outcome.record["cause"] == Cause.FLOOR and outcome.record["floor_reason"] in outcome.advice
        assert with_remedy(experiment, outcome).status == "target"
    else:
        assert (outcome.rounds, outcome.record.get("cause"), outcome.advice) == (rounds, None, "")


@pytest.mark.parametrize("rounds", [600, "auto"])
def test_a_run_with_a_floor_restarts_if_it_diverges(monkeypatch, rounds):
    ladder(monkeypatch, 30.0, 0.3)
    outcome = run(job(**NOISY, compressor=GRIDS[0], problem="least-squares", rounds=rounds, step_size="auto"))
    assert [entry["parameters"]["step_size"] for entry in outcome.record["attempts"]] == [30.0, 0.3]


@pytest.mark.parametrize(("method", "is_exact"), [("dyna-cold", True), ("dpdc3", True), ("cold", False)])
def test_a_grid_leaves_no_floor_if_the_method_scales_its_messages(method, is_exact):
    experiment = job(algorithm=method, compressor="absolute", rounds=1, step_size=0.1)
    assert (floor_reason(decentral.setup(experiment, formulas=True)) is None) == is_exact


def test_a_plateau_that_the_error_has_left_is_no_cause(monkeypatch):
    def with_plateau(self, columns=Trace.columns):
        trace = columns(self)
        for name in ("grad_norm_sq", "consensus"):
            trace[name][trace["round"] < 1100] = trace[name][1]
        return trace

    monkeypatch.setattr(Trace, "columns", with_plateau)
    assert run(job(rounds=1500, step_size=0.1)).record["cause"] == Cause.OUT_OF_ROUNDS


def test_a_gradient_that_falls_for_ever_does_not_hide_an_unreachable_target():
    data = {"name": "breast-cancer", "test": 0.2}  # Its training samples are separable.
    outcome = run(job(data=data, l2=0.0, step_size=3.0, target={"test_error": 0.005}, max_rounds=20_000))
    assert outcome.record["cause"] == Cause.SOLVED and "leaves test_error at" in outcome.why


def test_large_values_are_not_taken_for_rounding_errors(monkeypatch):
    """The error creeps at 1e-17 of its first value, where float64 could still reach 1e-28 of it."""
    monkeypatch.setattr(health, "SLOW_ROUNDS", 512)
    flat = X * [1, 1, 1, 1e-7]
    outcome = run(job(data=(flat, 1e6 * X.sum(axis=1), OWNERS), problem="least-squares", l2=0.0, step_size=0.5))
    assert outcome.record["cause"] == Cause.SLOW and "float64" not in outcome.why + outcome.advice


@pytest.mark.parametrize("rounds", ["auto", 1100])
def test_a_slow_run_gets_no_smaller_steps(monkeypatch, rounds):
    monkeypatch.setattr(health, "SLOW_ROUNDS", 1024)
    ladder(monkeypatch, 1e-5, 1e-6)
    outcome = run(job(step_size="auto", rounds=rounds))
    assert outcome.status == "finished" and len(outcome.record["attempts"]) == 1
    assert rounds != "auto" or outcome.record["cause"] == Cause.SLOW


def test_an_error_that_rises_until_a_slow_reference_catches_up_is_no_instability():
    keys = {
        "algorithm": "lead",
        "compressor": "top-k:1",
        "step_size": 4.0,
        "mixing_step": 0.22,
        "reference_step": 0.0087,
    }
    data = {"name": "breast-cancer", "split": "sorted"}
    outcome = run(
        job(**keys, data=data, estimator={"name": "saga", "batch": 40}, graph="ring:6", published=True, max_rounds=1300)
    )
    assert outcome.record["cause"] == Cause.ROUND_LIMIT


def test_a_run_that_is_far_slower_than_expected_warns_once_and_goes_on(monkeypatch):
    ladder(monkeypatch, 0.15)
    forecasts = []
    watch = Warner()
    watch.forecast = forecasts.append
    with pytest.warns(RunWarning, match="expected about 50 rounds, but needs about") as caught:
        outcome = run(job(step_size="auto"), watch=watch)
    assert outcome.status == "target" and len(caught) == 1
    assert forecasts[-20] == pytest.approx(outcome.rounds, rel=0.25)


@pytest.mark.core
def test_a_run_that_meets_its_expectation_is_quiet():
    with warnings.catch_warnings(action="error"):
        outcome = run(job(algorithm="lt-admm-cc", step_size="auto", max_rounds=10_000), watch=None)
    assert outcome.status == "target" and "cause" not in outcome.record


def test_the_progress_line_has_the_forecast(command, monkeypatch, tmp_path):
    monkeypatch.setattr("decentral.cli.printing.LINE_SECONDS", 0)
    (tmp_path / "job.toml").write_text(job().toml())
    assert " rounds (0 s) left" in command("run", "job.toml").out


@pytest.mark.core
def test_max_rounds_changes_nothing_else_and_can_be_raised():
    keys = {"algorithm": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:4", "step_size": "auto"}
    whole = run(job(**keys, out="whole"))
    stopped = run(job(**keys, max_rounds=37))
    assert stopped.rounds == 37 and stopped.exit_status == 0
    assert stopped.record["parameters"] == whole.record["parameters"]
    assert stopped.row[WORST] == pytest.approx(worst(stopped.x))
    firsts = []
    watch = runner.Silent()
    watch.start = lambda record, first, rounds: firsts.append(first)
    rest = run(job(**keys, max_rounds=10_000), resume=True, watch=watch)
    assert firsts == [37]
    np.testing.assert_array_equal(rest.x, whole.x)
    np.testing.assert_array_equal(rest.trace["round"], whole.trace["round"])
    assert run(job(**keys, max_rounds=20), resume=True).rounds == 20


def test_max_rounds_says_if_a_number_of_rounds_exceeds_it():
    with warnings.catch_warnings(action="error"):
        assert job(rounds=50, max_rounds=100).folder == job(rounds=50).folder
    with pytest.warns(RunWarning, match="max_rounds = 100 has no effect"):
        job(rounds=500, max_rounds=100)


def assert_first_attempt_is_kept(outcome, attempts):
    record = json.loads((outcome.folder / "run.json").read_text())
    assert len(record["attempts"]) == attempts and record["kept_restart"] == 0
    assert record["parameters"]["step_size"] == CYCLES[0]
    assert outcome.rounds == record["rounds_run"] == outcome.trace["round"][-1] == record["attempts"][0]["round"]
    assert worst(outcome.x) == pytest.approx(outcome.row[WORST])
    assert outcome.row[WORST] == outcome.trace[WORST][-1]
    assert f"those of attempt 1 of {attempts}" in record["warnings"][-1]


def test_futile_restarts_end_the_run_with_its_best_attempt(monkeypatch):
    ladder(monkeypatch, *CYCLES)
    for _ in range(2):  # The second call reads the folder.
        outcome = run(job(step_size="auto"))
        assert outcome.status == "finished" and "have not helped" in outcome.why
        assert_first_attempt_is_kept(outcome, attempts=3)


def test_a_run_without_a_folder_also_ends_with_its_best_attempt(monkeypatch):
    ladder(monkeypatch, *CYCLES)
    monkeypatch.setattr("decentral.runner.judging.newton_finish.is_due", lambda *_: False)
    e = job(step_size="auto", record={"final": "mean"})
    result = run_for_fit(e, Ranks(), None)
    assert not e.folder.exists() and len(result.attempts) == 3
    np.testing.assert_array_equal(result.mean, run(e).x)


@pytest.mark.parametrize("rounds", ["auto", 2000])
def test_a_last_attempt_that_diverges_leaves_the_models_of_an_earlier_one(monkeypatch, rounds):
    ladder(monkeypatch, CYCLES[0], 1e6)
    outcome = run(job(step_size="auto", rounds=rounds))
    assert outcome.status == "diverged" and outcome.exit_status == 1
    assert_first_attempt_is_kept(outcome, attempts=2)
    with pytest.warns(RunWarning, match="without reaching its target"):
        np.testing.assert_allclose(decentral.coefficients(outcome).coef[0], outcome.x.mean(axis=0))


def test_max_rounds_counts_all_attempts_and_a_resume_keeps_the_best(monkeypatch):
    ladder(monkeypatch, *CYCLES)
    whole = run(job(step_size="auto", out="whole"))
    first = whole.record["attempts"][0]["round"]
    stopped = run(job(step_size="auto", max_rounds=first + 100))
    assert [attempt["round"] for attempt in stopped.record["attempts"]] == [first, 100]
    assert_first_attempt_is_kept(stopped, attempts=2)
    rest = run(job(step_size="auto", max_rounds=10_000), resume=True)
    assert rest.record["attempts"] == whole.record["attempts"]
    assert_first_attempt_is_kept(rest, attempts=3)
    assert len(run(job(step_size="auto", max_rounds=first)).record["attempts"]) == 1


def test_a_resumed_attempt_that_wins_has_its_own_trace(monkeypatch):
    ladder(monkeypatch, CYCLES[0], 1.0)
    whole = run(job(step_size="auto", out="whole"))
    limit = whole.record["attempts"][0]["round"] + 1
    assert run(job(step_size="auto", max_rounds=limit)).record["kept_restart"] == 0
    rest = run(job(step_size="auto"), resume=True)
    assert rest.status == "target" and "kept_restart" not in rest.record
    np.testing.assert_array_equal(rest.trace["grad_norm_sq"], whole.trace["grad_norm_sq"])


@pytest.mark.parametrize("moment", ["between attempts", "in an attempt", "while restoring"])
def test_the_best_attempt_survives_a_kill(monkeypatch, moment):
    def kill(*arguments):
        raise KeyboardInterrupt

    def kill_in_second_attempt(self, index, row):
        if self.course.setup.method.step_size == CYCLES[1] and row["round"] > 250:
            kill()

    def kill_after_trace(source, target, copy=decentral.storage.attempts._copy):
        copy(source, target)
        if target == experiment.folder / "trace.csv":
            kill()

    ladder(monkeypatch, *CYCLES)
    experiment = job(step_size="auto", checkpoint=200)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        if moment == "between attempts":
            patch.setattr("decentral.autotune.restarts.describe", kill)
        elif moment == "in an attempt":
            patch.setattr(health.Solved, "check", kill_in_second_attempt)
        else:
            patch.setattr(decentral.storage.attempts, "_copy", kill_after_trace)
        run(experiment)
    assert_first_attempt_is_kept(run(experiment, resume=True), attempts=3)


def test_force_forgets_the_attempts_of_an_earlier_run(monkeypatch):
    ladder(monkeypatch, *CYCLES)
    experiment = job(step_size="auto")
    run(experiment)
    ladder(monkeypatch, 32.0, *CYCLES[1:])
    assert run(experiment, force=True).record["parameters"]["step_size"] == 32.0
