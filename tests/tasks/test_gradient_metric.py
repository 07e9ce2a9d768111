"""The gradient metric and SVRG's snapshot belong to the function that a task trains. The oracle is plain PyTorch."""

import copy
import warnings
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from tests.all_cases import long

FLOOR = "the gradient norm will not reach zero"


class Drawn:
    """A logistic head on frozen features, with a weight for the rare class and decay on the weights alone."""

    def __init__(self, seed, sizes=None):
        rng = np.random.default_rng(seed)
        torch.manual_seed(seed)
        self.sizes = sizes or rng.integers(12, 70, size=rng.integers(3, 5)).tolist()
        self.rare_weight = float(rng.choice([2.0, 5.0]))
        self.decay = float(rng.choice([0.05, 0.2]))
        self.weighting = ["equal", "samples"][seed % 2]
        self.model = nn.Sequential(nn.Linear(4, 3).requires_grad_(False), nn.Tanh(), nn.Linear(3, 1)).double()
        self.sites = []
        for size in self.sizes:
            x = 2 * torch.randn(size, 4).double() + float(rng.normal())
            self.sites.append((x, (torch.rand(size) < torch.sigmoid(x[:, 0] - 1)).double()))

    def weights(self, y):
        return 1 + (self.rare_weight - 1) * y

    def loss(self, model, batch):
        x, y = batch
        losses = nn.functional.binary_cross_entropy_with_logits(model(x)[:, 0], y, reduction="none")
        return (self.weights(y) * losses).sum() / self.weights(y).sum()

    def task(self):
        model = copy.deepcopy(self.model)
        return decentral.torch.Task(
            model,
            lambda agent: TensorDataset(*self.sites[agent]),
            loss=self.loss,
            weight=lambda batch: self.weights(batch[1]).sum(),
            param_groups=[{"params": [model[2].weight], "weight_decay": self.decay}],
        )

    def keys(self, method="lt-admm-cc", **estimator):
        estimator = {"name": "svrg", "batch": 16, "every": "auto"} | estimator
        algorithm = {"name": method, "step_size": 1.0, "compressor": "quantize:8", "estimator": estimator}
        if method == "lt-admm-cc":
            algorithm["local_steps"] = 2
        graph = f"path:{len(self.sizes)}"
        return {"task": self.task(), "graph": graph, "data": {"weighting": self.weighting}, "algorithm": algorithm}

    def objective(self, model):
        shares = np.ones(len(self.sizes))
        if self.weighting == "samples":
            shares = np.array(self.sizes, float)
        shares /= shares.sum()
        mean = sum(share * self.loss(model, site) for share, site in zip(shares, self.sites, strict=True))
        return mean + self.decay / 2 * model[2].weight.square().sum()

    def at(self, row):
        model = copy.deepcopy(self.model)
        nn.utils.vector_to_parameters(torch.tensor(row), model[2].parameters())
        return model

    def gradient(self, row):
        model = self.at(row)
        return nn.utils.parameters_to_vector(torch.autograd.grad(self.objective(model), model[2].parameters()))

    def optimum(self):
        model = copy.deepcopy(self.model)
        options = {"tolerance_grad": 1e-12, "tolerance_change": 0, "line_search_fn": "strong_wolfe"}
        solver = torch.optim.LBFGS(model[2].parameters(), max_iter=200, **options)

        def closure():
            solver.zero_grad()
            value = self.objective(model)
            value.backward()
            return value

        solver.step(closure)
        return nn.utils.parameters_to_vector(model[2].parameters()).detach().numpy()


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(keys, **options):
    """Return the outcome of a run, and its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        outcome = decentral.run(keys, **options)
    return outcome, [str(one.message) for one in caught]


@pytest.mark.parametrize(
    ("seed", "method", "estimator"),
    [
        (0, "lt-admm-cc", "svrg"),
        (1, "lead", "l-svrg"),
        *(long(seed, "lt-admm-cc", "l-svrg") for seed in (3, 4)),
        *(long(seed, "lead", "svrg") for seed in (5, 6)),
    ],
)
def test_a_convex_task_reaches_its_gradient_target(seed, method, estimator):
    drawn = Drawn(seed)
    metrics = {"metrics": ["grad_norm_sq"], "every": 20}
    more = {"rounds": 1000, "target": {"grad_norm_sq_worst": 1e-11}, "record": metrics}
    outcome, said = run(drawn.keys(method, name=estimator) | more)
    assert outcome.status == "target" and not any(FLOOR in line for line in said)
    worst = max(float(drawn.gradient(row).square().sum()) for row in outcome.x)
    assert outcome.row["grad_norm_sq_worst"] == pytest.approx(worst, rel=1e-4, abs=0)
    of_mean = float(drawn.gradient(outcome.x.mean(axis=0)).square().sum())
    assert outcome.row["grad_norm_sq"] == pytest.approx(of_mean, rel=1e-4, abs=0)
    assert np.abs(outcome.x - drawn.optimum()).max() < 1e-4


def test_the_metric_uses_all_samples_unless_loss_samples_is_given():
    drawn = Drawn(0, sizes=[300, 20])
    keys = {"rounds": 1, "target": {"grad_norm_sq": 1e-20}}
    outcome, said = run(drawn.keys() | keys)
    exact = float(drawn.gradient(outcome.x.mean(axis=0)).square().sum())
    assert outcome.row["grad_norm_sq"] == pytest.approx(exact) and not any(FLOOR in line for line in said)
    outcome, said = run(drawn.keys() | keys | {"problem": {"loss_samples": 256}})
    assert outcome.row["grad_norm_sq"] != pytest.approx(exact)
    assert sum("it uses 256 samples" in line for line in said) == 1


def test_a_run_without_a_gradient_metric_keeps_its_subsample():
    experiment = decentral.configure(**Drawn(0).keys(), rounds=1, record={"metrics": ["loss"]})
    assert experiment.problem["loss_samples"] == 256 and "gradient_samples" not in experiment.problem


def test_the_decay_of_an_optimizer_is_in_the_metric():
    drawn = Drawn(2)
    keys = drawn.keys() | {
        "rounds": 2,
        "record": {"metrics": ["grad_norm_sq"]},
        "graph": f"complete:{len(drawn.sizes)}",
    }
    keys["algorithm"] = {"name": "all-reduce", "optimizer": "sgd", "step_size": 0.1, "weight_decay": 0.3}
    outcome, _ = run(keys)
    mean = outcome.x.mean(axis=0)
    gradient = drawn.gradient(mean)
    gradient[-1] += 0.3 * mean[-1]  # The weights have the decay of their group.
    assert outcome.row["grad_norm_sq"] == pytest.approx(float(gradient.square().sum()))


class Augmented(TensorDataset):
    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return x + 0.1 * torch.randn_like(x), y


@pytest.mark.parametrize("noise", ["dropout", "augmentation"])
@pytest.mark.parametrize(("metric", "times"), [("grad_norm_sq", 1), ("loss", 0)])
def test_a_run_says_once_that_noise_keeps_the_norm_from_zero(noise, metric, times):
    drawn = Drawn(0)
    if noise == "dropout":
        drawn.model[1] = nn.Sequential(nn.Tanh(), nn.Dropout(0.1))
    keys = drawn.keys() | {"rounds": 2, "record": {"metrics": [metric], "every": 1}}
    if noise == "augmentation":
        keys["task"] = replace(keys["task"], train=lambda agent: Augmented(*drawn.sites[agent]))
    assert sum(FLOOR in line and "dropout or augmentation" in line for line in run(keys)[1]) == times


@pytest.mark.parametrize("name", ["svrg", "l-svrg"])
def test_the_first_snapshot_is_the_full_gradient_and_reads_each_sample_once(name):
    drawn = Drawn(0, sizes=[45])
    read = []

    class Counted(TensorDataset):
        def __getitem__(self, index):
            read.append(index)
            return super().__getitem__(index)

    keys = drawn.keys(name=name) | {"graph": "complete:1", "rounds": 1}
    keys["task"] = replace(keys["task"], train=lambda agent: Counted(*drawn.sites[agent]))
    with closing(decentral.setup(decentral.configure(**keys))) as setup:
        read.clear()
        x = setup.start.copy()
        memory = setup.oracle.init(x)
        setup.oracle.begin(memory, x, 0)
        assert sorted(read) == list(range(45)) and setup.oracle.evaluations.tolist() == [45]
        estimate = setup.oracle(memory, x, 0)[0]
    np.testing.assert_allclose(estimate, drawn.gradient(x[0]), atol=1e-12)


def test_auto_takes_one_snapshot_per_pass_also_after_a_resume():
    drawn = Drawn(0, sizes=[64, 128])  # A pass takes 96 / (2 * 16) = 3 rounds.
    record = {"record": {"checkpoint": 2, "metrics": ["consensus"]}}
    whole, said = run(drawn.keys() | record | {"rounds": 6, "out": "whole"})
    assert whole.record["parameters"]["estimator"]["every"] == 3 and not any("snapshot" in line for line in said)
    given, _ = run(drawn.keys(every=3) | record | {"rounds": 6, "out": "given"})
    run(drawn.keys() | record | {"rounds": 4})
    resumed, _ = run(drawn.keys() | record | {"rounds": 6}, resume=True)
    assert (whole.x == given.x).all() and (whole.x == resumed.x).all()
    loopless, _ = run(drawn.keys(name="l-svrg") | {"rounds": 1})
    assert loopless.record["parameters"]["estimator"]["probability"] == 1 / 3


def test_a_checkpoint_continues_with_other_gradient_samples():
    drawn = Drawn(0, sizes=[300, 20])
    keys = {"record": {"checkpoint": 2, "metrics": ["grad_norm_sq"]}}
    first, _ = run(drawn.keys() | keys | {"rounds": 2, "problem": {"loss_samples": 256}})
    longer, _ = run(drawn.keys() | keys | {"rounds": 4}, resume=True)
    assert longer.trace["grad_norm_sq"][0] == first.trace["grad_norm_sq"][0]  # It is that of the subsample.
    assert longer.row["grad_norm_sq"] == pytest.approx(float(drawn.gradient(longer.x.mean(axis=0)).square().sum()))


@pytest.mark.parametrize(("samples", "given", "times"), [(200, {}, 1), (200, {"every": 1}, 0), (12, {}, 0)])
def test_a_run_says_if_the_default_spends_most_gradients_on_snapshots(samples, given, times):
    X = np.random.default_rng(0).normal(size=(2 * samples, 3))
    algorithm = {"name": "lead", "step_size": 0.1, "estimator": {"name": "svrg", "batch": 10, **given}}
    keys = {"data": {"X": X, "y": X[:, 0]}, "problem": "least-squares", "graph": "path:2", "rounds": 2}
    said = run(keys | {"algorithm": algorithm})[1]
    assert sum('every = "auto" takes one per pass, here every 20 rounds' in line for line in said) == times


def test_the_refusal_of_saga_offers_one_snapshot_per_pass():
    keys = Drawn(0).keys() | {"rounds": 1}
    keys["algorithm"]["estimator"] = "saga"
    with pytest.raises(ConfigError, match='name = "svrg", batch = 32, every = "auto"'):
        run(keys)


def test_the_summary_shows_the_probability_that_auto_chose(tmp_path, capsys):
    estimator = 'estimator = { name = "l-svrg", batch = 20, every = "auto" }'
    (tmp_path / "a.toml").write_text(f'graph = "path:2"\nrounds = 2\n[algorithm]\nname = "lead"\n{estimator}\n')
    main(["run", "a.toml", "--set", "algorithm.step_size=0.1"])
    assert "l-svrg(batch=20, probability=0.2)" in capsys.readouterr().out


def test_auto_and_a_probability_exclude_each_other():
    with pytest.raises(ConfigError, match="leave out one"):
        decentral.configure(**Drawn(0).keys(name="l-svrg", probability=0.5), rounds=1)
