"""The functions of models and tasks get their own `params`, and different tasks never share a run."""

from dataclasses import replace

import pytest
import torch

import decentral
from decentral.errors import ConfigError
from decentral.experiment.python_values import plain
from tests.tasks import jobs

JOB = {"graph": "ring:2", "rounds": 1, "algorithm": {"name": "d-psgd", "step_size": 0.01}}


def test_functions_get_their_own_params(tmp_path):
    def model(features, outputs, sizes):
        sizes.pop()
        return torch.nn.Linear(features, outputs)

    def task(sizes):
        sizes.pop()
        return jobs.plain()

    params = {"params": {"sizes": [1]}}
    for keys in (
        {"problem": {"name": "torch", "model": model} | params, "data": "iris"},
        {"problem": {"task": task} | params},
    ):
        e = decentral.configure(**JOB, **keys, out=tmp_path)
        decentral.setup(e).close()
        assert e.problem["params"] == {"sizes": [1]}


def test_a_study_refuses_different_tasks_with_one_name():
    task = jobs.plain()

    def with_factor(factor):
        return replace(task, loss=lambda model, batch: factor * jobs.cross_entropy(model, batch))

    assert len(set(plain([with_factor(1), with_factor(1)], "study.vary.task"))) == 1
    with pytest.raises(ConfigError, match="two Task objects"):
        decentral.run_study(JOB | {"study": {"vary": {"problem.task": [with_factor(1), with_factor(2)]}}})
