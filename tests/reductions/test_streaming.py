"""All-reduce with `delay`, and DiLoCo with `parts` and `delay`, give the weights of plain PyTorch loops."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters
from torch.utils.data import default_collate

import decentral
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch import Task
from tests.all_cases import covering
from tests.runner.in_flight import shared

pytestmark = pytest.mark.core

ROUNDS, RATE, WARM_UP, CLIP, BATCH = 8, 0.02, 4, 2.0, 5
RANGES = {1: [slice(0, 802)], 3: [slice(0, 256), slice(256, 512), slice(512, 802)]}
optimizers = pytest.mark.parametrize("optimizer", ["adamw", "sgd"])


def model_and_sites(agents=3):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(17, 40), nn.Tanh(), nn.Linear(40, 2)).double()
    sites = [list(torch.randn(BATCH, 19).double() + agent) for agent in range(agents)]
    return model, sites


def loss(model, batch):
    return (model(batch[:, :17]) - batch[:, 17:]).square().mean()


def our_run(folder, method, agents=3, ranks=None):
    """Train with parameter groups, clipping and a schedule. A batch has all samples of its site."""
    model, sites = model_and_sites(agents)
    head = {"params": model[2].parameters(), "lr_scale": 3.0, "weight_decay": 0.0}
    task = Task(model, lambda agent: sites[agent], loss=loss, param_groups=[head])
    table = {
        "out": str(folder),
        "rounds": ROUNDS,
        "graph": f"complete:{agents}",
        "problem": {"task": task, "clip_norm": CLIP},
        "algorithm": method | {"step_size": RATE, "weight_decay": 0.2, "estimator": {"batch": BATCH}},
        "schedule": {"warm_up": WARM_UP},
        "record": {"metrics": [], "final": "agents"},
    }
    return decentral.run(table, ranks=ranks, try_remedies=False)


class Worker:
    def __init__(self, model, samples, optimizer):
        self.model = deepcopy(model)
        self.parameters = list(self.model.parameters())
        self.batch = default_collate(samples)
        groups = [{"params": self.parameters[:2]}, {"params": self.parameters[2:], "weight_decay": 0.0}]
        if optimizer == "adamw":
            self.optimizer = torch.optim.AdamW(groups, RATE, (0.9, 0.95), weight_decay=0.2)
        else:
            self.optimizer = torch.optim.SGD(groups, RATE, 0.9, weight_decay=0.2)

    def weights(self):
        return parameters_to_vector(self.parameters).detach()

    def gradient(self):
        self.optimizer.zero_grad()
        loss(self.model, self.batch).backward()
        clip_grad_norm_(self.parameters, CLIP)
        return parameters_to_vector(parameter.grad for parameter in self.parameters)

    def step(self, gradient, k):
        vector_to_parameters(gradient.clone(), [parameter.grad for parameter in self.parameters])
        for group, scale in zip(self.optimizer.param_groups, (1, 3), strict=True):
            group["lr"] = scale * RATE * min(1, (k + 1) / WARM_UP)
        self.optimizer.step()

    def adopt(self, columns, values):
        weights = self.weights()
        weights[columns] = values
        vector_to_parameters(weights, self.parameters)


def new_workers(optimizer):
    model, sites = model_and_sites()
    return [Worker(model, samples, optimizer) for samples in sites]


def assert_same_weights(outcome, workers):
    np.testing.assert_allclose(outcome.x, torch.stack([worker.weights() for worker in workers]).numpy(), 1e-9, 1e-9)


@pytest.mark.slow
@optimizers
def test_delayed_all_reduce_steps_with_the_previous_mean(optimizer, tmp_path):
    workers = new_workers(optimizer)
    means = []
    for k in range(ROUNDS):
        means.append(sum(worker.gradient() for worker in workers) / len(workers))
        if k > 0:
            for worker in workers:
                worker.step(means[k - 1], k)
    assert_same_weights(our_run(tmp_path, {"name": "all-reduce", "optimizer": optimizer, "delay": True}), workers)


@pytest.mark.parametrize(
    ("timing", "local_steps", "optimizer"),
    covering([(1, False), (1, True), (3, False), (3, True), (3, 2), (3, 3)], [1, 2], ["adamw", "sgd"]),
    ids=str,
)
@pytest.mark.slow
def test_diloco_has_an_outer_optimizer_for_each_part(timing, local_steps, optimizer, tmp_path):
    parts, delay = timing
    workers = new_workers(optimizer)
    common = [workers[0].weights()[columns] for columns in RANGES[parts]]
    outer = [torch.optim.SGD([values], 0.7, 0.9, nesterov=True) for values in common]
    due = {}
    for k in range(ROUNDS):
        for worker in workers:
            for t in range(local_steps):
                worker.step(worker.gradient(), k)
                if k * local_steps + t in due:
                    columns, values, sent = due[k * local_steps + t]
                    worker.adopt(columns, values + (worker.weights() - sent[worker])[columns])
        columns = RANGES[parts][k % parts]
        values = common[k % parts]
        values.grad = sum(values - worker.weights()[columns] for worker in workers) / len(workers)
        outer[k % parts].step()
        if delay:
            due[(k + 1) * local_steps + delay - 1] = columns, values, {one: one.weights() for one in workers}
        else:
            for worker in workers:
                worker.adopt(columns, values)
    method = {"name": "diloco", "optimizer": optimizer, "parts": parts, "delay": delay, "local_steps": local_steps}
    assert_same_weights(our_run(tmp_path, method | {"evaluate": "mean"}), workers)


@pytest.mark.mpi
@pytest.mark.parametrize("method", [{"name": "all-reduce"}, {"name": "diloco", "parts": 3, "local_steps": 1}])
def test_a_task_has_the_bits_of_one_process(method, tmp_path):
    ranks = Ranks.start()
    method = method | {"delay": True}
    outcome = our_run(shared(tmp_path), method, ranks.size)
    if ranks.rank == 0:
        np.testing.assert_array_equal(outcome.x, our_run(tmp_path / "alone", method, ranks.size, Ranks()).x)


@pytest.mark.mpi
def test_join_follows_a_run_in_parts_through_a_save_in_the_middle_of_a_cycle(tmp_path):
    ranks = Ranks.start()
    model, sites = model_and_sites(ranks.size)
    method = {"name": "diloco", "parts": 3, "local_steps": 2, "step_size": RATE}
    task = Task(deepcopy(model), lambda agent: sites[agent], loss=loss)
    table = {"graph": f"complete:{ranks.size}", "problem": {"task": task}}
    table["algorithm"] = method | {"estimator": {"batch": BATCH}}
    setup = decentral.setup(decentral.parse(table))
    *_, (_, expected) = decentral.rounds(setup, ROUNDS)
    setup.close()
    with decentral.torch.join(model, algorithm=method) as peers:
        for step in range(2 * ROUNDS):
            if step == 9:
                torch.save(peers.state_dict(), tmp_path / "peers.pt")
                peers.load_state_dict(torch.load(tmp_path / "peers.pt"))
            loss(model, default_collate(sites[ranks.rank])).backward()
            peers.step()
        weights = parameters_to_vector(model.parameters()).detach().numpy()
    np.testing.assert_allclose(weights, expected.x[0], 1e-9, 1e-9)


@pytest.mark.parametrize("name", ["all-reduce", "diloco"])
def test_join_refuses_a_delay_that_would_hide_nothing(name):
    with pytest.raises(ConfigError, match="leave out delay"):
        decentral.torch.join(nn.Linear(2, 2), algorithm=name, delay=True)
