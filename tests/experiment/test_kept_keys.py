"""Another estimator or compressor keeps the keys that set the work of a round."""

import pytest

from decentral.experiment import parse

pytestmark = pytest.mark.core


@pytest.mark.parametrize(
    ("part", "old", "changes", "new"),
    [
        ("estimator", {"name": "saga", "batch": 8, "reset": True}, {"name": "svrg"}, {"batch": 8}),
        ("estimator", {"name": "saga", "batch": 8, "sampling": "smoothness"}, {"name": "sgd"}, {"batch": 8}),
        ("estimator", {"name": "saga", "batch": 8}, {"name": "full"}, {}),
        ("estimator", {"name": "sgd", "batch": [2, 3]}, {"name": "saga"}, {}),
        ("estimator", {"name": "adamw", "steps": 3, "step_size": 0.5}, {"name": "momentum"}, {"steps": 3}),
        ("compressor", {"name": "top-k", "k": 3}, {"name": "rand-k"}, {"k": 3}),
        ("compressor", {"name": "top-k", "k": 3}, {"name": "rand-k", "fraction": 0.5}, {}),
        ("compressor", {"name": "top-k", "k": 3}, {"name": "quantize"}, {}),
    ],
)
def test_kept_keys(part, old, changes, new):
    overrides = [(f"algorithm.{part}.{key}", value) for key, value in changes.items()]
    changed = parse({"algorithm": {"name": "lead", part: old}}, overrides)
    assert changed.algorithm == parse({"algorithm": {"name": "lead", part: changes | new}}).algorithm


@pytest.mark.parametrize("given", [{}, {"batch": 8}, {"sampling": "smoothness"}, {"sampling": "uniform"}])
def test_automatic_rounds_choose_the_same_keys_for_another_estimator(given):
    algorithm = {"name": "lead", "estimator": {"name": "saga"} | given}
    table = {"rounds": "auto", "target": {"gap": 1e-6}, "algorithm": algorithm}
    estimator = parse(table, ["algorithm.estimator.name=svrg"]).algorithm["estimator"]
    assert {key: estimator[key] for key in estimator.keys() & {"batch", "sampling"}} == given
