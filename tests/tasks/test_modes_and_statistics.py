"""A run respects the modes of a module's layers, and weights BatchNorm's statistics as it weights the agents."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import TensorDataset, default_collate

import decentral
from decentral.errors import ProblemError, RunWarning
from decentral.torch import Task
from tests.tasks import jobs


@pytest.mark.parametrize("training", [True, False])
@pytest.mark.parametrize("fails", [False, True])
def test_each_layer_gets_its_mode_back(training, fails):
    def loss(model, batch):
        assert not (fails and model.training)
        return jobs.cross_entropy(model, batch)

    model = jobs.mlp(nn.Dropout()).train(training)
    model[1].train(not training)
    before = [layer.training for layer in model.modules()]
    try:
        jobs.run(Task(model, jobs.points(20), loss=loss))
    except ProblemError:
        assert fails
    assert [layer.training for layer in model.modules()] == before


@pytest.mark.parametrize("final", ["agents", "mean"])
@pytest.mark.parametrize(("weighting", "mean", "variance"), [("samples", 1.0, 9.0), ("equal", 5.0, 25.0)])
def test_statistics_are_pooled_with_the_weights_of_the_agents(final, weighting, mean, variance):
    sites = [TensorDataset(torch.zeros(90, 1)), TensorDataset(torch.full((10, 1), 10.0))]
    task = Task(
        nn.Sequential(nn.BatchNorm1d(1, momentum=1.0)),
        lambda agent: sites[agent],
        test=sites[1],
        loss=lambda model, batch: model(batch[0]).square().mean(),
        metrics=lambda model, batch: {"mean": model[0].running_mean[0]},
    )
    outcome = jobs.run(task, graph="path:2", data={"weighting": weighting}, record={"final": final})
    weights = load_file(decentral.export(outcome))
    assert (weights["0.running_mean"].item(), weights["0.running_var"].item()) == pytest.approx((mean, variance))
    assert outcome.row["test_mean"] == pytest.approx(mean)


def contrastive(model, batch):
    scores = model(batch[0]) @ model(batch[0].flip(1)).T
    return nn.functional.cross_entropy(scores, torch.arange(len(scores)))


def test_micro_batches_are_checked_although_the_samples_are_augmented():
    with pytest.warns(RunWarning, match="problem.micro_batch = 2 changes the gradient"):
        jobs.run(Task(jobs.mlp(), jobs.Augmented(40), loss=contrastive), ["problem.micro_batch=2"])


@pytest.mark.filterwarnings("error")
def test_a_random_collate_function_is_not_taken_for_a_fault():
    def masked(samples):
        x, y = default_collate(samples)
        return x * torch.rand(()), y

    task = Task(jobs.mlp(), jobs.points(40), loss=jobs.cross_entropy, collate_fn=masked)
    assert jobs.run(task, ["problem.micro_batch=2"]).status == "finished"
