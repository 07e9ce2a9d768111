"""Modules and losses that branch on self.training are trained in one mode and evaluated in the other."""

import numpy as np
import pytest

from decentral import logs
from decentral.networks.array_problem import TorchModule, cross_entropy

torch = pytest.importorskip("torch")
nn = torch.nn
X = np.random.default_rng(0).normal(size=(30, 4))
Y = np.arange(30) % 3
PTR = np.array([0, 30])


class Branch(nn.Module):
    def __init__(self, in_evaluation):
        super().__init__()
        self.in_evaluation = in_evaluation

    def forward(self, x):
        return x if self.training else self.in_evaluation(x)


class Smoothed(nn.Module):
    def forward(self, outputs, targets):
        return nn.functional.cross_entropy(outputs, targets, label_smoothing=0.5 * self.training)


def test_metrics_use_evaluation_mode_and_gradients_training_mode():
    linear = nn.Linear(4, 3)
    problem = TorchModule(X, Y, PTR, nn.Sequential(linear, Branch(torch.neg)), cross_entropy, 0.0, 3)
    x = problem.start[None].copy()
    logits = linear(torch.tensor(X))
    loss = cross_entropy(-logits, torch.tensor(Y)).item()
    error = np.mean(logits.argmin(dim=1).numpy() != Y)
    parts = torch.autograd.grad(cross_entropy(logits, torch.tensor(Y)), list(linear.parameters()))
    gradient = nn.utils.parameters_to_vector(parts).numpy()
    np.testing.assert_allclose(problem.outputs(x, X)[0], -logits.detach().numpy())
    np.testing.assert_allclose(problem.judge(x, X, Y)[0] / 30, [loss, error])
    np.testing.assert_allclose(problem.error_rate(x), error)
    np.testing.assert_allclose([problem.loss_sums(x), problem.evaluate(x)[0]], loss)
    np.testing.assert_allclose(problem.evaluate(x)[1][0], gradient)
    np.testing.assert_allclose(problem.estimate(x)[0], gradient)


@pytest.mark.parametrize("dropout", [0.0, 0.5])
def test_a_loss_that_is_a_module_is_switched_too(dropout):
    linear = nn.Linear(4, 3)
    problem = TorchModule(X, Y, PTR, nn.Sequential(nn.Dropout(dropout), linear), Smoothed(), 0.0, 3)
    x = problem.start[None]
    loss = cross_entropy(linear(torch.tensor(X)), torch.tensor(Y)).item()
    np.testing.assert_allclose([problem.judge(x, X, Y)[0, 0] / 30, problem.evaluate(x)[0][0]], loss)
    assert problem.loss.training


@pytest.mark.core
def test_probabilities_of_evaluation_mode_are_compared_with_a_half():
    def loss(outputs, targets):
        return nn.functional.binary_cross_entropy_with_logits(outputs[:, 0], targets.double())

    linear = nn.Linear(4, 1, bias=False)
    labels = (linear.double()(torch.tensor(X))[:, 0] > 0).long().numpy()
    problem = TorchModule(X, labels, PTR, nn.Sequential(linear, Branch(torch.sigmoid)), loss, 0.0, 2)
    assert problem.error_rate(problem.start[None]) == 0


def test_outputs_that_the_loss_refuses_leave_the_module_in_training_mode():
    said = []
    module = nn.Sequential(nn.Linear(4, 3), Branch(lambda x: x.argmax(dim=1)))
    with logs.listening(logs.to_callback(said.append)):
        problem = TorchModule(X, Y, PTR, module, cross_entropy, 0.0, 3)
    assert problem.outputs(problem.start[None], X).shape == (1, 30, 3)
    assert len(said) == 1 and "use training mode" in said[0]


def test_calibration_for_pruning_leaves_a_frozen_layer_frozen():
    from decentral.neighborhood.ranks import Ranks
    from decentral.torch.pruning import look

    module = nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3).eval())
    look(module, [torch.ones(2, 4)], Ranks())
    assert [layer.training for layer in module.modules()] == [True, True, False]
