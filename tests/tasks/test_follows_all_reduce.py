"""By default, LT-ADMM-CC with AdamW ends near the loss of all-reduce, at equal step sizes and with two bits."""

import json
from functools import cache
from pathlib import Path
from statistics import mean

import pytest

from tests.all_cases import ALL_CASES, repetitions
from tests.support.mpirun import MPIRUN, mpirun
from tests.tasks.hard_models import MODELS, RECIPE, final_loss

TESTED = ["own words"]
if ALL_CASES:
    TESTED = list(MODELS)


def mean_loss(model, method, **setting):
    loss = mean(final_loss(MODELS[model], method, seed, **setting) for seed in (2, 3, 4)[: repetitions(1, 3)])
    print(f"{loss:.2f}", model, method, setting)
    return loss


@cache
def allowed_loss(model, **setting):
    return 1.2 * mean_loss(model, {"name": "all-reduce"}, **setting) + 0.02


@pytest.mark.parametrize("model", TESTED)
def test_on_a_ring_and_with_a_common_model(model):
    allowed = allowed_loss(model)
    assert mean_loss(model, RECIPE) <= allowed
    if model in ("own words", "large feature"):
        assert mean_loss(model, RECIPE | {"gains": "block"}) > allowed
    if model == "own words":
        allowed = 1.5 * (allowed - 0.02) / 1.2
    assert mean_loss(model, RECIPE | {"exchange": "mean"}, graph="complete:8") <= allowed


@pytest.mark.parametrize(("graph", "sites"), [("star:8", 8), ("complete:8", 8), ("torus:3x4", 12)])
@pytest.mark.long
def test_gains_are_relayed_on_other_graphs(graph, sites):
    setting = {"graph": graph, "sites": sites}
    assert mean_loss("own words", RECIPE, **setting) <= allowed_loss("own words", **setting)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.warm
@pytest.mark.long
def test_in_a_plain_loop():
    status, _, err = mpirun(8, "-m", "tests.tasks.in_a_plain_loop", *TESTED, seconds=1200)
    assert status == 0, err
    losses = json.loads(Path("losses.json").read_text())
    print({model: f"{mean(losses[model]):.2f}" for model in TESTED})
    assert [model for model in TESTED if not mean(losses[model]) <= allowed_loss(model)] == []
