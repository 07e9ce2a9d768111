"""Training steps with BatchNorm, random layers, crops and flips, against plain PyTorch and NumPy."""

from copy import deepcopy

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.estimators.training import Training
from decentral.metrics import running_statistics
from decentral.networks.array_problem import TorchModule, cross_entropy
from decentral.random import Key, Purpose, sample_batches

pytestmark = pytest.mark.core

torch = pytest.importorskip("torch")
nn = torch.nn
PTR = np.array([0, 9, 12, 30])


def problem_of(*layers, ptr=PTR, features=48, **more):
    rng = np.random.default_rng(0)
    X = rng.normal(1.0, 2.0, (30, features))
    return TorchModule(X, rng.integers(0, 3, 30), ptr, nn.Sequential(*layers), cross_entropy, 0.1, 3, **more)


def key_of(k=0, step=0, seed=0, first=0):
    return Key(seed, Purpose.BATCH, k, first + np.arange(3), step)


def test_each_agent_trains_like_its_own_module():
    norms = nn.BatchNorm1d(4), nn.BatchNorm1d(4).eval(), nn.BatchNorm1d(3, momentum=None)
    net = nn.Sequential(nn.Linear(48, 4), *norms[:2], nn.Tanh(), nn.Linear(4, 3), norms[2]).double()
    copies = [deepcopy(net) for _ in range(3)]
    problem = problem_of(*net)
    training = Training(problem, np.tile(problem.training_mode.start, (3, 1)))
    X, y = torch.tensor(problem.X), torch.tensor(problem.y)
    for k in range(3):
        x = np.random.default_rng(k).normal(size=(3, problem.d))
        g, counts = training.sampled(x, key_of(k), 5)
        problem.evaluate(x)  # must leave no trace
        assert counts.tolist() == [5, 3, 5]
        drawn = sample_batches(key_of(k), np.array([9, 5, 18]), 5)
        for i, at in enumerate([drawn[0], np.arange(9, 12), 12 + drawn[2]]):
            parameters = list(copies[i].parameters())
            nn.utils.vector_to_parameters(torch.tensor(x[i]), parameters)
            wanted = torch.autograd.grad(nn.functional.cross_entropy(copies[i](X[at]), y[at]), parameters)
            np.testing.assert_allclose(g[i], nn.utils.parameters_to_vector(wanted).numpy() + 0.1 * x[i], atol=1e-12)
    outputs = problem.outputs(np.hstack((x, training.statistics)), problem.X)
    np.testing.assert_allclose(outputs, [one.eval()(X).detach().numpy() for one in copies], atol=1e-12)


def test_pooled_statistics_are_those_of_all_samples():
    mode = problem_of(nn.Linear(48, 3), nn.BatchNorm1d(3)).training_mode
    samples = np.random.default_rng(0).normal(size=(2, 20, 3)) + np.array([[[0]], [[5]]])
    rows = [[*own.mean(axis=0), *own.var(axis=0), 7] for own in samples]
    pooled = running_statistics.pooled(mode, np.array([*rows, mode.start]))
    np.testing.assert_allclose(pooled, [*samples.mean(axis=(0, 1)), *samples.var(axis=(0, 1)), 7])


def test_an_agent_may_have_one_sample():
    problem = problem_of(nn.Linear(48, 3), nn.BatchNorm1d(3), ptr=np.array([0, 1, 12, 30]))
    x = np.tile(problem.start, (3, 1))
    g, _ = Training(problem, np.tile(problem.training_mode.start, (3, 1))).sampled(x, key_of(), 4)
    assert np.isfinite(g).all() and np.isfinite(problem.evaluate(x)[0]).all()


class Noise(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.size = size

    def forward(self, X):
        return X + self.size * torch.randn_like(X) if self.training else X


@pytest.mark.parametrize(
    ("layer", "keys"), [(nn.Dropout(), {}), (Noise(1), {}), (nn.Tanh(), {"crop": 1}), (nn.Tanh(), {"flip": True})]
)
def test_draws_depend_on_the_key_alone(layer, keys):
    problem = problem_of(layer, nn.Linear(48, 3), **keys)
    x = np.tile(problem.start, (3, 1))
    before = torch.get_rng_state()
    draws = [key_of(), key_of(), key_of(k=1), key_of(step=1), key_of(seed=1), key_of(first=3)]
    found = [Training(problem, None).sampled(x, key, 99)[0].tobytes() for key in draws]  # the batches are equal
    assert found[0] == found[1] and len(set(found)) == 5
    assert torch.equal(before, torch.get_rng_state())
    plain = problem.mean_module({"x": x})(torch.tensor(problem.X)).detach()
    np.testing.assert_allclose(problem.outputs(x, problem.X)[0], plain, atol=1e-12)


def test_layers_without_effect_need_no_training_mode():
    assert problem_of(Noise(0), nn.Dropout(0), nn.Linear(48, 3), nn.BatchNorm1d(3).eval()).training_mode is None


def test_all_crops_and_flips_occur_and_nothing_else():
    problem = problem_of(nn.Linear(48, 3), crop=1, flip=True)
    padded = np.pad(problem.X[0].reshape(3, 4, 4), ((0, 0), (1, 1), (1, 1)))
    wanted = {padded[:, i : i + 4, j : j + 4][..., ::way].tobytes() for i, j in np.ndindex(3, 3) for way in (1, -1)}
    found = problem.training_mode.augmented(torch.tensor(problem.X[[0] * 300]), key_of().words(300).T)
    assert {row.tobytes() for row in found.numpy()} == wanted


@pytest.mark.parametrize(("features", "crop", "message"), [(48, 4, "0 to 3"), (48, -1, "0 to 3"), (5, 1, "not square")])
def test_bad_crops(features, crop, message):
    with pytest.raises(ConfigError, match=message):
        problem_of(nn.Linear(features, 3), features=features, crop=crop)


def test_size_of_resnet20():
    assert TorchModule.size({"model": "resnet20", "params": {}}, 3072, 10)[0] == 272_474
