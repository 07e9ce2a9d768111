"""A task keeps frozen layers frozen, counts its sites by their samples, and never returns the model of other data."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ProblemError

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
nn = torch.nn
KEYS = {"graph": "path:2", "algorithm": "nids", "step_size": 0.2, "rounds": 60}
CODE = """import numpy as np, torch, decentral
from torch.utils.data import Dataset, TensorDataset

class OnDemand(Dataset):
    def __len__(self): return 40
    def __getitem__(self, i): return tuple(torch.tensor(np.load("rows.npy")[i, :, None]))

def in_memory(): return TensorDataset(*torch.tensor(np.load("rows.npy")).T[:, :, None])
def site(agent): return TensorDataset(torch.ones(30 - 20 * agent, 1).double(), torch.full((30 - 20 * agent, 1), 4.0 * agent).double())
def loss(model, batch): return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
def task(data):
    train = {"on demand": OnDemand, "in memory": in_memory, "sites": lambda: site}[data]()
    return decentral.torch.Task(torch.nn.Linear(1, 1, bias=False).double(), train, loss=loss)

def line(features, outputs): return torch.nn.Linear(features, outputs)
def weighted(outputs, y): return torch.nn.functional.cross_entropy(outputs, y, weight=outputs.new_tensor([1, 9]))
def squares(outputs, y): return (outputs.flatten() - y).square().mean()
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.py").write_text(CODE)


def run(data, **options):
    problem = {"task": "job.py:task", "params": {"data": data}}
    return decentral.run(KEYS | {"problem": problem}, try_remedies=False, **options)


@pytest.mark.parametrize("data", ["on demand", "in memory"])
def test_a_result_is_reused_only_with_resume(data):
    x = np.linspace(-1, 1, 40)
    np.save("rows.npy", np.c_[x, np.where(np.arange(40) == 3, -999, 2 * x)])
    run(data)
    assert run(data, resume=True).again
    assert not run(data).again
    np.save("rows.npy", np.c_[x, 2 * x])
    assert run(data).x.mean() == pytest.approx(2, abs=0.01)


def test_sites_count_by_their_samples():
    assert run("sites").x.mean() == pytest.approx(1, abs=1e-3)


def modes_in_training(model):
    seen = []

    def loss(model, batch):
        if torch.is_grad_enabled():
            seen.append([layer.training for layer in model.modules()])
        return model(batch[0]).square().mean()

    task = decentral.torch.Task(model, torch.utils.data.TensorDataset(torch.randn(8, 2) + 10), loss=loss)
    decentral.run(KEYS | {"task": task, "step_size": 1e-4, "rounds": 2}, try_remedies=False).load_into(model)
    return seen[-1]


def test_a_layer_in_evaluation_mode_beside_training_ones_stays_so():
    model = nn.Sequential(nn.BatchNorm1d(2).eval(), nn.Dropout().eval(), nn.Linear(2, 1))
    assert modes_in_training(model) == [True, False, False, True]
    assert not model[0].running_mean.any()


def test_a_loaded_model_trains_also_with_adapters():
    loaded = nn.Sequential(nn.Dropout(), nn.Linear(2, 2)).eval()
    assert all(modes_in_training(loaded))
    assert all(modes_in_training(nn.Sequential(loaded.append(nn.Linear(2, 1)))))


def test_a_loaded_body_under_a_new_head_trains_unless_it_is_frozen():
    def with_head(learns):
        body = nn.Sequential(nn.BatchNorm1d(2), nn.Dropout()).requires_grad_(learns).eval()
        return nn.Sequential(body, nn.Linear(2, 1))

    assert all(modes_in_training(with_head(learns=True)))
    assert modes_in_training(with_head(learns=False)) == [True, False, False, False, True]


def network(loss, y, estimator="full"):
    problem = {"name": "torch", "model": "job.py:line", "loss": loss}
    keys = {"data": (np.linspace(-1, 1, len(y))[:, None], y), "problem": problem, "estimator": estimator, "rounds": 200}
    return decentral.run(KEYS | keys, try_remedies=False)


def test_class_weights_need_a_batch():
    with pytest.raises(ProblemError, match="weights of the loss cancel.*batch = 32"):
        network("job.py:weighted", np.arange(80) % 2, "sgd")
    assert network("job.py:weighted", np.arange(80) % 2, {"name": "sgd", "batch": 32}).status == "finished"


@pytest.mark.parametrize("loss", ["mse", "job.py:squares"])
@pytest.mark.parametrize("values", [[10.0, 25.0], [10.0, 20.0, 30.0, 50.0]])
def test_a_network_fits_the_numbers_that_it_is_given(loss, values):
    y = np.repeat(values, 40 // len(values))
    np.testing.assert_allclose(network(loss, y).x.mean(axis=0), np.polyfit(np.linspace(-1, 1, 40), y, 1), atol=1e-3)
