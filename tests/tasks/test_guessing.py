"""A network whose loss has only fallen to that of guessing says that it did not learn."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import TensorDataset

import decentral
from decentral.torch import Task
from tests.tasks import jobs

GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(120, 5, generator=GENERATOR)
Y = X[:, :3].argmax(1)
PAIRS = TensorDataset(X, Y)


class Network(nn.Module):
    """Its first loss is high because of the last bias, which learns even if all hidden units are dead."""

    def __init__(self, is_dead):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(5, 16), nn.ReLU(), nn.Linear(16, 3))
        self.layers[0].bias.data -= 100 * is_dead
        self.layers[2].bias.data = torch.tensor([2.0, 0, -1])

    def forward(self, x, labels=None):
        if labels is None:
            return self.layers(x)
        return {"loss": cross_entropy(self.layers(x), labels)}


def one_class(site):
    return TensorDataset(X[site == Y], Y[site == Y])


def of_pairs(model):
    return Task(model, PAIRS, test=PAIRS, loss=jobs.cross_entropy)


def without_test_set(model):
    return Task(model, PAIRS, loss=jobs.cross_entropy)


def regression(model):
    return Task(model, TensorDataset(X, X[:, :3]), loss=lambda model, batch: mse_loss(model(batch[0]), batch[1]))


def with_default_loss(model):
    return Task(model, [{"x": x, "labels": y} for x, y in PAIRS])


def one_class_at_each_site(model):
    """Only the metric can tell. The test set has the class that the initial model predicts more often than the others."""
    test = TensorDataset(*PAIRS[torch.cat([torch.arange(120), torch.where(Y == 0)[0][:20]])])
    return Task(model, one_class, test=test, loss=jobs.cross_entropy, metrics=jobs.accuracy, maximize=["accuracy"])


def run(**keys):
    table = {"graph": "ring:3", "rounds": 30, "algorithm": "lt-admm-cc-inner", "step_size": 0.05}
    return decentral.run(table | keys, try_remedies=False)


def losses(outcome):
    return outcome.trace["test_loss" if "test_loss" in outcome.trace else "loss"][[0, -1]]


@pytest.mark.parametrize("task", [of_pairs, without_test_set, regression, with_default_loss, one_class_at_each_site])
@pytest.mark.parametrize("is_dead", [True, False])
def test_a_dead_network_did_not_learn_although_its_loss_fell(task, is_dead):
    outcome = run(task=task(Network(is_dead)))
    first, last = losses(outcome)
    assert last < 0.95 * first
    assert ("did not learn" in outcome.advice) == is_dead
    assert ("step_size" in outcome.advice) == is_dead


def dead_module(features, outputs):
    return Network(is_dead=True).layers


def living_module(features, outputs):
    return Network(is_dead=False).layers


@pytest.mark.parametrize("module", ["dead_module", "living_module"])
def test_so_did_a_network_on_arrays(module):
    outcome = run(data=(X.numpy(), Y.numpy()), problem={"name": "torch", "model": f"{__file__}:{module}"})
    first, last = losses(outcome)
    assert last < 0.95 * first
    assert ("no better than guessing" in outcome.advice) == (module == "dead_module")


def test_a_few_samples_that_reach_a_living_unit_do_not_hide_it():
    model = Network(is_dead=True)
    model.layers[0].weight.data[0] = torch.eye(5)[4]
    model.layers[2].weight.data[:, 0] = torch.eye(3)[Y[0]]
    inputs = X.repeat(3, 1)
    inputs[0, 4] = 200
    assert "guessing" in run(task=Task(model, TensorDataset(inputs, Y.repeat(3)), loss=jobs.cross_entropy)).advice


def test_a_loss_that_ignores_the_labels_is_no_guess():
    autoencoder = Task(Network(False), PAIRS, loss=lambda model, batch: mse_loss(model(batch[0]), batch[0][:, :3]))
    assert not run(task=autoencoder).advice


def test_a_metric_that_cannot_improve_is_no_guess():
    task = Task(
        Network(False), PAIRS, test=PAIRS, loss=jobs.cross_entropy, metrics=lambda *_: {"full": 1}, maximize=["full"]
    )
    outcome = run(task=task)
    assert np.ptp(outcome.trace["test_full"]) == 0 and not outcome.advice
