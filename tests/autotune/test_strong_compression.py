"""Under strong compression, "auto" finds step sizes with which the noise dies out, or says that its search has failed."""

from pathlib import Path

import pytest

import decentral
from decentral.autotune.candidate import NoValues
from tests.all_cases import long
from tests.autotune import against_grid

WIDE = Path(__file__).parents[2] / "results/paper/wide.toml"
TALL = {
    "published": True,
    "rounds": 6000,
    "graph": "ring:10",
    "data": {"name": "breast-cancer", "split": "sorted"},
    "problem": {"name": "logistic", "l2": 0.01},
    "target": {"grad_norm_sq_worst": 1e-6},
    "record": {"every": 20},
}


@pytest.mark.parametrize(
    ("name", "compressor", "seed"),
    [("lt-admm-cc", "quantize:2", 0), long("lt-admm-cc", "rand-k:375", 0), long("cold", "quantize:2", 5)],
)
def test_auto_reaches_the_target_on_wide_data(name, compressor, seed, tmp_path):
    algorithm = {"name": name, "compressor": compressor, "estimator": {"name": "saga", "batch": 1}}
    keys = {"algorithm": algorithm, "seed": seed, "rounds": 6000, "record.every": 50, "out": str(tmp_path)}
    assert decentral.run(decentral.load(WIDE, keys.items()), try_remedies=False).status == "target"


@pytest.mark.long
def test_auto_finds_the_narrow_range_of_form_a_on_tall_data():
    _, outcome = against_grid.cost_of_auto(TALL | {"algorithm": {"name": "lt-admm-cc", "compressor": "rand-k:10"}})
    assert outcome.status == "target"


@pytest.mark.parametrize("seed", [0, 1, 20, 27, 34, 41])
@pytest.mark.long
def test_auto_does_not_lose_to_the_grid(seed):
    keys = against_grid.case(seed)
    assert (
        against_grid.cost_of_auto(keys)[0] <= against_grid.ALLOWED * against_grid.best_of_grid(keys)[0] < float("inf")
    )


@pytest.fixture
def unsearched(monkeypatch, tmp_path):
    """A case that diverges with the mixing of the formulas, if they take top-k for exact."""
    monkeypatch.setattr("decentral.autotune.measured_error.on_first_vectors", lambda setup, facts: facts)
    monkeypatch.setattr("decentral.autotune.searches.Searches.first", lambda self: NoValues.NO_TRIALS)
    keys = against_grid.case(26)
    keys["algorithm"]["compressor"] = "top-k:1"
    return keys | {"out": str(tmp_path)}


def test_a_run_without_a_search_restarts_with_less_mixing(unsearched):
    outcome = decentral.run(unsearched, try_remedies=False)
    first, *_, last = (attempt["parameters"] for attempt in outcome.record["attempts"])
    assert outcome.status == "finished" and last["mixing_step"] < first["mixing_step"]
    errors = outcome.trace[against_grid.METRIC]
    assert errors[-1] < errors[0]


def test_tune_retreats_along_every_key_and_stays_in_the_ranges_of_the_paper(unsearched, monkeypatch):
    monkeypatch.setattr("decentral.autotune.plan.STRONG_RESTARTS", 0)
    (tuning,) = decentral.tune(decentral.configure(**unsearched), trials=20, goal=against_grid.METRIC, workers=1)
    first, *others = tuning.done().values()
    assert first["value"] > 1 > 10 * tuning.best["value"]
    assert all(trial["set"][f"algorithm.{key}_step"] <= 1 for trial in others for key in ("mixing", "reference"))


def test_a_failure_is_not_blamed_on_the_step_sizes():
    _, outcome = against_grid.cost_of_auto(TALL | {"algorithm": {"name": "lt-admm-cc", "compressor": "rand-k:6"}})
    assert outcome.status == "diverged" and outcome.advice.startswith("the run diverged. ")
    assert not any("every step size" in warning for warning in outcome.record["warnings"])
