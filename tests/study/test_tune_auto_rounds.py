"""`decentral tune` with rounds = "auto": complete runs that vary step sizes, batch and local steps, and are cut off."""

import math
from pathlib import Path

import pytest

import decentral
from decentral.autotune import compass
from decentral.errors import ConfigError
from decentral.report import Run
from decentral.report.reading.tuned import how_tuned
from decentral.study import grid
from decentral.study.moves import BATCH, DUAL_STEP, LOCAL_STEPS, STEP_SIZE, of_complete_runs
from decentral.study.tuning import Search, prepare
from tests.commands import Command

pytest.importorskip("optuna", reason="Optuna is not installed")

TEXT = """
rounds = "auto"
published = true
graph = "ring:4"
data = { name = "breast-cancer", split = "sorted" }
problem = { l2 = 0.1 }
target = { grad_norm_sq_worst = 1e-6 }
algorithm = { name = "lt-admm-cc", estimator = "saga", compressor = "quantize:8" }
"""


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "small.toml"
    path.write_text(TEXT)
    return path


def searched(config, trials, goal, *overrides, vary=(), prices=(None, None)):
    """Return a tuning whose trials have run, without their validation."""
    e = decentral.load(config, overrides)
    (tuning,), _ = prepare([(e, e.algorithm["name"])], Search(trials, goal, vary, prices=prices), 1, False)
    tuning.open()
    for n in range(trials):
        assert tuning.run(n)
    return tuning


@pytest.mark.parametrize(
    ("goal", "prices"), [("gradients", (None, None)), ("bytes", (None, None)), ("seconds", ("1gbit,1ms", 1e-6))]
)
def test_a_trial_is_cut_off_at_the_cost_of_the_best(config, goal, prices):
    tuning = searched(config, 8, goal, prices=prices)
    trials = list(tuning.done().values())
    assert any(trial["cut"] for trial in trials)
    for n, trial in enumerate(trials[1:], 1):
        run = Run.read(trial["folder"])
        best = min(other["cost"] for other in trials[:n] if other["reached"])
        assert tuning._spent(run) < 1.1 * best
        assert not trial["cut"] or trial["cost"] > tuning._spent(run) >= best
        assert "auto" not in [value for key, value in run.settings.items() if key.startswith("algorithm.")]


def test_the_winner_repeats_its_run(config, command: Command):
    found = command("tune", config, "--trials", 6, "--for", "gradients", "--workers", 1)
    (tuning,) = decentral.tune(decentral.load(config), trials=6, goal="gradients", workers=1)
    cut = sum(trial["cut"] for trial in tuning.done().values())
    assert found.status == 0 and f"{cut} of 6 trials were cut off" in found.out
    assert tuning.done()[0]["cost"] == decentral.run(config).row["gradients"] > tuning.best["cost"]
    assert decentral.run("results/small-tune/best-lt-admm-cc-gradients.toml").row["gradients"] == tuning.best["cost"]


def test_published_lead_keeps_one_step_and_our_variant_does_not(config):
    lead = ["algorithm.name=lead", "algorithm.step_size=0.1", "algorithm.reference_step=0.5", "algorithm.mixing_step=1"]
    assert set(searched(config, 1, "rounds", *lead).values) == {STEP_SIZE, BATCH}
    variant = searched(config, 1, "rounds", *lead, "published=false", "algorithm.local_steps=auto")
    assert set(variant.values) == {STEP_SIZE, BATCH, LOCAL_STEPS}


def test_vary_limits_a_key_to_its_values(config):
    tuning = searched(config, 5, "gradients", f"{BATCH}=8", vary=[f"{BATCH}=8,16"])
    assert {Run.read(trial["folder"]).settings[BATCH] for trial in tuning.done().values()} == {8, 16}


def test_a_continued_tuning_has_the_same_trials(config):
    searched(config, 3, "gradients")
    continued = searched(config, 6, "gradients").done().values()
    at_once = searched(config, 6, "gradients", "out=other").done().values()
    assert [(trial["set"], trial["cost"]) for trial in continued] == [(one["set"], one["cost"]) for one in at_once]


def test_max_rounds_bounds_the_trials_and_their_validation(config):
    (tuning,) = decentral.tune(decentral.load(config, ["max_rounds=5"]), trials=3, workers=1)
    assert not tuning.best["reached"]
    assert {Run.read(file.parent).rounds for file in tuning.folder.glob("*/run.json")} == {5}


def test_a_step_size_that_diverges_is_lowered(config):
    tuning = searched(config, 6, "rounds", "algorithm.step_size=30", "algorithm.local_steps=5", "max_rounds=400")
    assert not tuning.done()[0]["reached"] and tuning.best["reached"]


def test_a_final_metric_is_refused(config):
    with pytest.raises(ConfigError, match="tune for rounds, bytes, gradients or seconds"):
        decentral.tune(decentral.load(config), goal="loss")


def test_the_runs_of_a_tuned_study_are_known_as_tuned(config):
    config.write_text(TEXT + "study.seeds = 2")
    frame = decentral.run_study(config, trials=2, goal="gradients", workers=1, quiet=True)
    runs = [Run.read(file.parent) for file in Path(frame.attrs["folder"]).glob("*/run.json")]
    assert len(runs) == 2 and frame["reached"].all()
    for run in runs:
        assert how_tuned(run).goal == "gradients" and {STEP_SIZE, BATCH, LOCAL_STEPS} <= set(how_tuned(run).keys)


@pytest.mark.parametrize("names", ['["lead", "d-psgd"]', '["d-psgd", "lead"]'])
def test_a_study_gives_one_method_a_number_of_rounds(config, names):
    text = TEXT.partition("algorithm")[0] + f"study.vary.algorithm.name = {names}\n"
    config.write_text(text + "study.methods.d-psgd.rounds = 200")
    rounds = {run.experiment.name: run.experiment.rounds for run in grid.load(config).runs}
    assert rounds == {"lead": "auto", "d-psgd": 200}
    config.write_text(text)
    with pytest.raises(ConfigError, match="does not apply"):
        grid.load(config)


@pytest.mark.parametrize("is_work_free", [True, False])
def test_the_moves_approach_a_limit_of_stability(is_work_free):
    def cost(values, limit):
        return 1 / values[STEP_SIZE] if values[STEP_SIZE] <= 3 else math.inf

    best = compass.search([{STEP_SIZE: 1.0}], of_complete_runs([STEP_SIZE], is_work_free), cost, math.inf)
    assert 2.95 < best.values[STEP_SIZE] <= 3


def test_the_dual_step_follows_the_local_steps(config):
    trials = [trial["steps"] for trial in searched(config, 8, "gradients").done().values()]
    products = [steps[LOCAL_STEPS] * steps[DUAL_STEP] for steps in trials]
    assert len({steps[LOCAL_STEPS] for steps in trials}) > 1
    assert products == pytest.approx([products[0]] * 8, rel=0.1)
