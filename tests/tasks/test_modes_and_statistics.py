"""A run respects the modes of a module's layers, and weights BatchNorm's statistics as it weights the agents."""

from copy import deepcopy

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.checkpoint import checkpoint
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


class Merging(nn.Module):
    """An adapter that adds its update to a frozen weight in evaluation mode."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.randn(5, 3), requires_grad=False)
        self.update = nn.Parameter(torch.randn(5, 3))
        self.is_merged = False
        self.switches = 0

    def train(self, mode=True):
        self.switches += 1
        if mode and self.is_merged:
            self.base.data -= self.update.data
        if not mode and not self.is_merged:
            self.base.data += self.update.data
        self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        if self.is_merged:
            return x @ self.base
        return x @ (self.base + self.update)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("outer", [True, False])
@pytest.mark.parametrize("inner", [True, False])
def test_an_adapter_that_merges_learns_as_in_a_plain_loop(outer, inner):
    torch.manual_seed(0)
    model = nn.Sequential().train(outer).append(Merging().train(inner))
    data = jobs.points(8)
    plain = deepcopy(model).train()
    optimizer = torch.optim.SGD(plain.parameters(), 0.5)
    for _ in range(40):
        optimizer.zero_grad()
        jobs.cross_entropy(plain, data.tensors).backward()
        optimizer.step()
    method = {"name": "d-psgd", "step_size": 0.5, "estimator": {"batch": 8}}
    task = Task(model, data, test=data, loss=jobs.cross_entropy)
    outcome = jobs.run(
        task, ["problem.micro_batch=4", "record.every=40"], algorithm=method, graph="complete:1", rounds=40
    )
    torch.testing.assert_close(load_file(decentral.export(outcome, trained_only=True))["0.update"], plain[0].update)
    assert outcome.row["test_loss"] == pytest.approx(jobs.cross_entropy(plain.eval(), data.tensors).item(), rel=1e-5)
    assert (model.training, model[0].training, model[0].is_merged) == (outer, inner, not inner)
    assert model[0].switches < 40


class Checkpointed(nn.Module):
    """Its noise is dropout at a rate that it stores, or at one that it does not."""

    def __init__(self, stores_rate):
        super().__init__()
        self.layers = jobs.mlp(nn.Dropout())
        self.stores_rate = stores_rate
        self.dropout = 0.5

    def forward(self, x):
        x = nn.functional.dropout(x, self.dropout if self.stores_rate else 0.5, self.training)
        if self.training:
            return checkpoint(self.layers, x, use_reentrant=False)
        assert not torch.is_grad_enabled(), "all activations are kept"
        return self.layers(x)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("stores_rate", [True, False])
def test_micro_batches_are_checked_without_a_gradient_in_evaluation_mode(stores_rate):
    torch.manual_seed(0)
    model = Checkpointed(stores_rate)
    jobs.run(Task(model, jobs.points(40), loss=jobs.cross_entropy), ["problem.micro_batch=2"])
    with pytest.warns(RunWarning, match="problem.micro_batch = 2 changes the gradient"):
        jobs.run(Task(model, jobs.points(40), loss=contrastive), ["problem.micro_batch=2"])
    assert (model.dropout, model.layers[1].p) == (0.5, 0.5)
