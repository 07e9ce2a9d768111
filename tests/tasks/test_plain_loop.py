"""An agent that trains a task computes what a plain PyTorch loop computes on the same batches."""

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import decentral
from decentral.networks.task_problem import TaskProblem
from tests.tasks import jobs

SGD = {"name": "d-psgd", "step_size": 0.3, "estimator": {"batch": 4}}
JOBS = "ragged several_inputs_and_targets tied_frozen_masked sparse buffers autocast recomputed lazy typed noisy"


def compare(task, algorithm, optimizer, clip=0.0):
    seen = []

    def recording(model, batch):
        if model.training:
            seen.append((deepcopy(batch), torch.get_rng_state()))
        return task.loss_of(batch)

    overrides = [("problem.clip_norm", clip)]
    outcome = jobs.run(replace(task, loss=recording), overrides, graph="complete:1", algorithm=algorithm, rounds=6)
    trained = load_file(decentral.export(outcome))
    model = task.model.train()  # The run must have left it at its initial weights.
    assert len(seen) == 6
    assert any(not torch.allclose(trained[name], p, atol=1e-4) for name, p in model.named_parameters())
    optimizer = optimizer(model.parameters())
    for batch, generator in seen:
        torch.set_rng_state(generator)
        optimizer.zero_grad()
        task.loss_of(batch).backward()
        if clip:
            assert torch.nn.utils.clip_grad_norm_(model.parameters(), clip) > clip
        optimizer.step()
    torch.testing.assert_close(trained, dict(model.state_dict()))


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(1)


@pytest.mark.parametrize("job", [*(pytest.param(job, marks=pytest.mark.core) for job in JOBS.split()), "lora"])
def test_sgd(job):
    compare(getattr(jobs, job)(), SGD, lambda parameters: torch.optim.SGD(parameters, 0.3))


@pytest.mark.parametrize("job", JOBS.split())
def test_a_step_tensor_by_tensor_has_the_bits_of_a_flat_one(job, monkeypatch):
    task = getattr(jobs, job)()
    keys = {"graph": "star:3", "algorithm": SGD | {"name": "lt-admm-cc", "step_size": 0.03}, "rounds": 2}
    with monkeypatch.context() as patched:
        patched.delattr(TaskProblem, "train")
        in_parts = jobs.run(task, out="parts", **keys)
    monkeypatch.setattr(TaskProblem, "trains_in_parts", lambda *_: False)
    flat = jobs.run(task, out="flat", **keys)
    np.testing.assert_array_equal(in_parts.x, flat.x)
    assert in_parts.row | {"seconds": 0} == flat.row | {"seconds": 0}


@pytest.mark.core
def test_clipping():
    compare(jobs.tied_frozen_masked(), SGD, lambda parameters: torch.optim.SGD(parameters, 0.3), clip=0.05)


@pytest.mark.core
def test_lt_admm_cc_with_adamw():
    algorithm = SGD | {"name": "lt-admm-cc-inner", "step_size": 0.01}
    compare(jobs.ragged(), algorithm, lambda parameters: torch.optim.AdamW(parameters, 0.01, (0.9, 0.95)))


@pytest.mark.parametrize(("module", "rows"), [("float64", "float64"), ("bfloat16", "float32")])
def test_the_type_follows_the_module(module, rows):
    outcome = jobs.run("typed", [("problem.params.dtype", module), "algorithm.step_size=0.3"], rounds=20)
    assert outcome.x.dtype == rows
    assert outcome.row["loss"] < 0.8 * outcome.trace["loss"][0]
    assert load_file(decentral.export(outcome))["0.weight"].dtype == getattr(torch, module)


def test_each_agent_has_its_own_buffers():
    def site(agent):
        return [(torch.full((5,), 3.0 * agent), 0)] * (2 + agent)

    model = torch.nn.Sequential(torch.nn.BatchNorm1d(5, momentum=None), jobs.mlp(), jobs.Counting())
    outcome = jobs.run(decentral.torch.Task(model, site, loss=jobs.cross_entropy))
    for agent, batch in enumerate([2, 3, 4, 4]):
        weights = load_file(decentral.export(outcome, agent=agent))
        assert weights["2.seen"] == 8 * batch
        assert weights["0.running_mean"][0] == pytest.approx(3 * agent)
    pooled = load_file(decentral.export(outcome))
    samples = np.repeat([0, 3, 6, 9], [2, 3, 4, 5])  # The sites count by their samples, as in the run's metrics.
    assert pooled["0.running_mean"][0] == pytest.approx(samples.mean())
    assert pooled["0.running_var"][0] == pytest.approx(samples.var())


def test_exported_weights_give_the_reported_metrics():
    task = jobs.noisy()
    outcome = jobs.run(task, record={"metrics": ["test", "test_agents", "test_loss_worst"]}, data={"split": "sorted"})

    @torch.no_grad()
    def measured(agent):
        model = jobs.noisy().model.eval()
        model.load_state_dict(load_file(decentral.export(outcome.folder, "weights.safetensors", agent=agent)))
        return jobs.cross_entropy(model, task.test.tensors), jobs.accuracy(model, task.test.tensors)["accuracy"]

    row = outcome.row
    assert [row["test_loss"], row["test_accuracy"]] == pytest.approx(np.array(measured(None)))
    agents = np.array([measured(agent) for agent in range(4)])
    assert [row["test_loss_agents"], row["test_accuracy_agents"]] == pytest.approx(agents.mean(axis=0))
    assert row["test_loss_worst"] == pytest.approx(agents[:, 0].max())
    expected = {"mean_model": row["test_loss"], "agents": row["test_loss_agents"], "worst": row["test_loss_worst"]}
    assert outcome.record["final_losses"] == pytest.approx(expected)


def test_a_file_imports_its_neighbor():
    Path("code").mkdir()
    Path("code/my_layers.py").write_text("from tests.tasks.jobs import plain")
    Path("code/job.py").write_text("import my_layers\ndef make(): return my_layers.plain()")
    np.testing.assert_array_equal(jobs.run(problem={"task": "code/job.py:make"}).x, jobs.run("plain").x)
