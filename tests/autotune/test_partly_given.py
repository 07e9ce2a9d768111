"""A run converges if its configuration gives some values and leaves the others on "auto"."""

import pytest

import decentral

FULL = {"name": "full"}
SAGA = {"name": "saga", "batch": 6}
CASES = [  # method, compressor, estimator, given values, graph, l2, and three times the rounds that it has needed
    ("lt-admm-cc", "quantize:4", FULL, {"step_size": 1.4}, "path:4", 0.02, 150),
    ("lt-admm-cc", "quantize:4", FULL, {"dual_step": 0.18, "local_steps": 5}, "ring:8", 0.01, 1380),
    ("lt-admm-cc", "quantize:2", FULL, {"step_size": 0.95, "dual_step": 0.022}, "ring:4", 0.02, 240),
    ("lt-admm-cc", "quantize:8", SAGA, {"step_size": 0.16, "reference_step": 1.0}, "star:5", 0.1, 990),
    ("lt-admm-cc", "top-k:6", SAGA, {"dual_step": 0.09}, "ring:6", 0.02, 720),
    ("lt-admm-cc", "top-k:12", SAGA, {"step_size": 0.17}, "ring:6", 0.1, 420),
    ("lt-admm-cc", "rand-k:15", SAGA, {"step_size": 0.098, "reference_step": 0.5}, "path:4", 0.1, 420),
    ("lt-admm-cc", "eden:1", FULL, {"step_size": 0.48}, "path:4", 0.1, 120),
    ("lead", "top-k:12", SAGA, {"step_size": 0.86, "dual_step": 1.0, "mixing_step": 1.4}, "ring:6", 0.02, 840),
    ("cedas", "top-k:6", FULL, {"step_size": 2.8, "mixing_step": 2.0, "reference_step": 0.12}, "ring:4", 0.1, 390),
    ("cold", "top-k:12", FULL, {"step_size": 5.1, "mixing_step": 1.4}, "path:4", 0.02, 210),
]


@pytest.mark.parametrize(("method", "compressor", "estimator", "given", "graph", "l2", "most_rounds"), CASES)
def test_the_run_reaches_its_target(tmp_path, method, compressor, estimator, given, graph, l2, most_rounds):
    configuration = {
        "graph": graph,
        "data": {"name": "breast-cancer", "split": "sorted"},
        "problem": {"name": "logistic", "l2": l2},
        "algorithm": {"name": method, "compressor": compressor, "estimator": estimator} | given,
        "target": {"grad_norm_sq_worst": 1e-8},
        "record": {"every": 10, "metrics": ["grad_norm_sq_worst"]},
        "rounds": 2000,
        "out": str(tmp_path),
    }
    outcome = decentral.run(decentral.parse(configuration), try_remedies=False)
    assert outcome.status == "target" and outcome.rounds <= most_rounds


def test_longer_steps_are_tried_if_all_shorter_ones_diverge(tmp_path):
    algorithm = {
        "name": "cedas",
        "compressor": "top-k:5",
        "dual_step": 1.0,
        "mixing_step": 0.044,
        "reference_step": 1.0,
    }
    keys = {"graph": "torus:3x4", "data": {"name": "breast-cancer", "split": "iid"}, "problem": {"l2": 0.01}}
    keys |= {"target": {"grad_norm_sq_worst": 1e-8}, "rounds": 1500, "every": 10, "out": str(tmp_path)}
    assert decentral.run(keys | {"algorithm": algorithm}, try_remedies=False).status == "target"
