"""Configured runs with BatchNorm, dropout, crops and flips."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.storage.records import read_arrays
from tests.support.mpirun import mpirun
from tests.support.mpirun import pytestmark as needs_mpirun

torch = pytest.importorskip("torch")
pytest.importorskip("sklearn", reason="the digits come with scikit-learn")

NET = """
from torch import nn

def net(features, classes):
    return nn.Sequential(nn.Linear(features, 13), nn.BatchNorm1d(13), nn.ReLU(), nn.Dropout(0.1), nn.Linear(13, classes))
"""
CONFIG = """
rounds  = 12
dtype   = "float32"
graph   = { topology = "path", agents = 4 }
problem = { name = "torch", model = "normed.py:net", crop = 1, flip = true }
data    = { name = "digits", test = 0.2, split = { name = "dirichlet", alpha = 0.5 } }
record  = { every = 2, metrics = ["test_loss", "test_loss_worst", "loss", "loss_worst", "error_rate", "grad_norm_sq_worst"] }
[algorithm]
name      = "atc"
step_size = 1.0
estimator = { name = "momentum", steps = 2, batch = 16, step_size = 0.05 }
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("normed.py").write_text(NET)
    Path("run.toml").write_text(CONFIG)


def run(*overrides, **options):
    return decentral.run(decentral.load("run.toml", overrides), **options)


def final(outcome):
    return read_arrays(outcome.folder / "final.npz")


def assert_same_bits(one, other):
    for name in ("x", "statistics"):
        np.testing.assert_array_equal(final(one)[name], final(other)[name])


def module_of(x, mean, variance):
    scope = {}
    exec(NET, scope)
    module = scope["net"](64, 10).eval()
    torch.nn.utils.vector_to_parameters(torch.tensor(x), module.parameters())
    module[1].running_mean = torch.tensor(mean)
    module[1].running_var = torch.tensor(variance)
    return module


def loss_of(module, X, y):
    return torch.nn.functional.cross_entropy(module(torch.tensor(X).float()), torch.tensor(y).long())


def test_metrics_predictions_and_exports_use_the_statistics():
    from sklearn.datasets import load_digits

    from decentral.torch.pruning import prune_run

    outcome = run()
    means, variances, counts = np.split(final(outcome)["statistics"], [13, 26], axis=1)
    assert (counts == 24).all() and len(np.unique(means[:, 0])) == 4
    own = [module_of(*parts) for parts in zip(outcome.x, means, variances, strict=True)]
    mean = module_of(outcome.x.mean(axis=0), means.mean(axis=0), variances.mean(axis=0) + means.var(axis=0))
    e = decentral.load("run.toml")
    setup = decentral.setup(e)
    held = setup.data.held_out(e)
    test = decentral.data.numbers(held.X, held.unit, "float32"), held.y
    parts = [(setup.problem.X[part], setup.problem.y[part]) for part in setup.problem.slices()]
    gradients = [torch.autograd.grad(sum(loss_of(m, *part) for part in parts) / 4, m.parameters()) for m in own]
    wanted = {
        "test_loss": loss_of(mean, *test).item(),
        "test_loss_worst": max(loss_of(m, *test).item() for m in own),
        "loss": np.mean([loss_of(mean, *part).item() for part in parts]),
        "loss_worst": max(loss_of(m, *part).item() for m, part in zip(own, parts, strict=True)),
        "error_rate": np.mean([(mean(torch.tensor(X)).argmax(1).numpy() != y).mean() for X, y in parts]),
        "grad_norm_sq_worst": max(sum(g.square().sum().item() for g in one) for one in gradients),
    }
    assert {name: outcome.row[name] for name in wanted} == pytest.approx(wanted, rel=1e-5)

    rows = load_digits().data[:200]
    stored = final(outcome)
    scaled = (rows - stored.get("shift", 0)) / stored.get("size", 1)
    classes = mean(torch.tensor(scaled).float()).argmax(1).tolist()
    assert decentral.predict(outcome, rows).astype(int).tolist() == classes
    assert int(decentral.predict(outcome, rows[:1])[0]) == classes[0]

    assert loss_of(setup.problem.mean_module(stored), *test).item() == pytest.approx(wanted["test_loss"], rel=1e-5)
    whole, pruned = prune_run(outcome.folder, ["magnitude"], ["0.5"])
    assert whole.metrics["test_loss"] == pytest.approx(wanted["test_loss"], rel=1e-5)
    mean.load_state_dict({name: torch.tensor(array) for name, array in read_arrays(pruned.path).items()})
    assert pruned.metrics["test_loss"] == pytest.approx(loss_of(mean, *test).item(), rel=1e-5)


def test_resuming_and_evaluating_change_no_bit(caplog):
    run("rounds=5")
    caplog.set_level("INFO", "decentral")
    resumed = run(resume=True)
    assert "continuing from round 5" in caplog.text
    assert_same_bits(resumed, run("record.every=12", 'record.metrics=["consensus"]'))


def test_a_target_stores_the_statistics_of_its_round():
    short = run("rounds=6")
    assert_same_bits(short, run(f"target.test_loss={short.row['test_loss'] + 1e-6}"))


@pytest.mark.usefixtures("short_search")
def test_trials_of_step_sizes_change_no_bit():
    sgd = 'algorithm.estimator={name="sgd",batch=16}'
    searched = run(sgd, "algorithm.step_size=auto")
    assert_same_bits(
        searched, run(sgd, f"algorithm.step_size={searched.record['attempts'][0]['parameters']['step_size']}")
    )


def test_survivors_keep_their_statistics():
    outcome = run("faults=[{round=4,agents=[0]}]")
    assert final(outcome)["statistics"][:, -1].tolist() == [2 * outcome.rounds] * 3


def test_only_clients_that_take_part_update_their_statistics():
    outcome = run("algorithm.name=fedavg", "graph.topology=complete", "algorithm.clients=2", "algorithm.local_steps=1")
    assert final(outcome)["statistics"][:, -1].sum() == 12 * 2 * 2


@pytest.mark.parametrize("name", ["full", "saga", "svrg", "l-svrg", "sgd"])
def test_refusals(name):
    with pytest.raises(ConfigError, match="needs a fixed loss" if name in ("full", "saga") else "give at least 2"):
        run(f'algorithm.estimator={{name="{name}"}}')


@needs_mpirun
@pytest.mark.warm
def test_resnet20_resumed_on_three_ranks_has_the_bits_of_one():
    text = CONFIG.replace('"normed.py:net"', '"resnet20", params = { dropout = 0.1 }').replace("= 12", "= 3")
    text = text.replace(', "loss", "loss_worst", "error_rate", "grad_norm_sq_worst"', "")
    Path("run.toml").write_text(text + 'compressor = "scaled-sign"\n')
    method = "algorithm.name=choco-sgd"
    run(method, "rounds=1")
    status, out, err = mpirun(3, "-m", "decentral", "run", "run.toml", "--resume", "--set", method, seconds=180)
    assert status == 0 and "continuing from round 1" in out + err, err
    spread = run(method)
    alone = run(method, "out=alone", "transport.threads=2")
    assert spread.again
    assert_same_bits(spread, alone)
    assert spread.row["test_loss"] == pytest.approx(alone.row["test_loss"], rel=1e-5)
