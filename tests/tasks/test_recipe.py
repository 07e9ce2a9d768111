"""Micro-batches, epochs and parameter groups compute what a plain loop with torch.optim does."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import default_collate

import decentral
from decentral.errors import RunWarning
from decentral.neighborhood.ranks import Ranks
from decentral.torch import Task
from tests.tasks import jobs

RATE = 0.02
ADAMW = {"betas": (0.9, 0.95), "weight_decay": 0.1}
LOOPS = {
    "lt-admm-cc": ({"local_steps": 2}, {}),
    "lead": ({"warm_start": False}, {}),
    "cedas": ({"warm_start": False}, {}),
    "cold": ({}, {}),
    "lt-admm-cc-inner": ({"local_steps": 2, "weight_decay": 0.1}, ADAMW),
    "all-reduce": ({"weight_decay": 0.1}, ADAMW),
    "gossip-adamw": ({"local_steps": 1, "exchanges": 1, "weight_decay": 0.1}, ADAMW),
    "all-reduce sgd": ({"optimizer": "sgd", "weight_decay": 0.1}, {"momentum": 0.9, "weight_decay": 0.1}),
    "lt-admm-cc-inner sgd": ({"optimizer": "sgd", "weight_decay": 0.1}, {"momentum": 0.9, "weight_decay": 0.1}),
}


def compare_with_plain_loop(method, options):
    torch.manual_seed(0)
    task = jobs.recipe()
    seen = []

    def collate(samples):
        seen.extend(samples)
        return default_collate(samples)

    watched = replace(task, collate_fn=collate, test=None)
    keys = {"graph": "complete:1", "algorithm": method, "record": {"metrics": []}, "epochs": 2}
    outcome = jobs.run(watched, ["problem.micro_batch=4", "rounds="], **keys)
    steps = np.reshape(np.array(seen[-2 * len(task.train) :], object), (-1, 10))
    for epoch in np.split(steps, 2):
        assert {id(sample) for sample in epoch.flat} == set(map(id, task.train))

    model = task.model
    groups = [
        {"params": [model.hidden.bias, model.spare], "weight_decay": 0.3},
        {"params": model.head.parameters(), "lr": 5 * RATE, "weight_decay": 0.0},
        {"params": [model.embedding.weight, model.hidden.weight]},
    ]
    optimizer = (torch.optim.AdamW if "betas" in options else torch.optim.SGD)(groups, RATE, **options)
    for samples in steps:
        optimizer.zero_grad()
        model(**default_collate(list(samples)))["loss"].backward()
        optimizer.step()
    torch.testing.assert_close(load_file(decentral.export(outcome)), dict(model.state_dict()))


@pytest.mark.core
@pytest.mark.parametrize("name", LOOPS)
def test_one_agent_is_a_plain_loop(name):
    keys, options = LOOPS[name]
    compare_with_plain_loop({"name": name.split()[0], "step_size": RATE, "estimator": {"batch": 10}, **keys}, options)


def test_so_is_the_step_without_the_compiled_kernel(monkeypatch):
    monkeypatch.setattr("decentral.kernels.training_of", lambda *arrays: None)
    test_one_agent_is_a_plain_loop("lt-admm-cc-inner")


@pytest.mark.parametrize(
    ("estimator", "options"),
    [({"name": "adamw", "beta2": 0.95}, ADAMW), ({"name": "momentum"}, {"momentum": 0.9, "weight_decay": 0.1})],
)
def test_so_is_a_local_optimizer(estimator, options):
    estimator |= {"steps": 2, "batch": 10, "step_size": RATE, "weight_decay": 0.1}
    compare_with_plain_loop({"name": "d-psgd", "estimator": estimator}, options)


def recipe_run(name, *overrides, epochs=2, **keys):
    method = {"name": name, "step_size": RATE, "compressor": "eden:4", "estimator": {"batch": 5}}
    overrides = ["problem.micro_batch=2", "rounds=", *overrides]
    return jobs.configured("recipe", overrides, algorithm=method, epochs=epochs, graph="star:3", **keys)


@pytest.mark.parametrize("name", list(LOOPS)[:6])
def test_the_recipe_learns_on_a_star_and_repeats_after_a_resume(name):
    whole = decentral.run(recipe_run(name, epochs=3, out="whole"))
    assert whole.row["test_loss"] < whole.trace["test_loss"][0]
    first = decentral.run(recipe_run(name, epochs=1.5))
    watch = jobs.Start()
    resumed = decentral.run(recipe_run(name, "problem.workers=1", epochs=3), resume=True, watch=watch)
    assert 0 < watch.first == first.rounds < resumed.rounds
    np.testing.assert_array_equal(resumed.x, whole.x)
    assert decentral.load(resumed.folder / "config.toml").folder == resumed.folder


@pytest.mark.mpi
@pytest.mark.parametrize("job", ["recipe", "scored", "site_tests"])
def test_ranks_compute_the_iterates_and_metrics_of_one_process(job, tmp_path):
    ranks = Ranks.start()
    out = ranks.share(lambda: {"out": str(tmp_path)})["out"]
    record = {"metrics": ["test", "test_worst"], "best": "test_loss"}
    method = {"name": "lt-admm-cc-inner", "step_size": RATE, "compressor": "eden:2", "estimator": {"batch": 3}}
    keys = {"algorithm": method, "epochs": 2, "graph": f"star:{ranks.size + 1}", "record": record}
    overrides = ["problem.micro_batch=2", "rounds="]
    spread = jobs.run(job, overrides, out=f"{out}/ranks", **keys)
    if ranks.rank == 0:
        alone = decentral.run(jobs.configured(job, overrides, **keys), ranks=Ranks())
        np.testing.assert_array_equal(spread.x, alone.x)
        assert spread.row | {"seconds": 0} == pytest.approx(alone.row | {"seconds": 0}, rel=1e-6)
        assert spread.record["best"]["round"] == alone.record["best"]["round"]


def test_a_large_lr_scale_keeps_the_agents_together():
    def consensus(scale, step_size):
        task = jobs.noisy()
        task = replace(task, param_groups=[{"params": task.model.parameters(), "lr_scale": scale}])
        method = {"name": "lt-admm-cc-inner", "step_size": step_size, "compressor": "identity"}
        return jobs.run(task, algorithm=method, rounds=12, data={"split": "sorted"}).row["consensus"]

    torch.manual_seed(0)
    scaled = consensus(16, 0.001)
    torch.manual_seed(0)
    assert scaled == pytest.approx(consensus(1, 0.016), rel=1e-3)


@pytest.mark.parametrize("name", ["lt-admm-cc-inner", "all-reduce"])
def test_weight_decay_leaves_a_parameter_without_a_gradient_alone(name):
    outcome = jobs.run("tied_frozen_masked", algorithm={"name": name, "step_size": 0.03, "weight_decay": 0.5})
    assert load_file(decentral.export(outcome))["unused"].tolist() == [1, 1, 1]


def test_all_reduce_keeps_one_model_if_only_some_agents_use_a_parameter():
    def loss(model, batch):
        return model[int(batch[1][0])](batch[0]).square().mean()

    heads = torch.nn.ModuleList([torch.nn.Linear(2, 1) for _ in range(4)])
    task = Task(heads, lambda agent: [(torch.ones(2), agent)], loss=loss)
    outcome = jobs.run(task, algorithm={"name": "all-reduce", "step_size": 0.03, "weight_decay": 0.5})
    assert (outcome.x == outcome.x[0]).all()


def test_no_forward_pass_exceeds_the_micro_batch():
    sizes = set()

    def loss(model, batch):
        sizes.add(len(batch[0]))
        return jobs.cross_entropy(model, batch)

    jobs.run(replace(jobs.noisy(), loss=loss, metrics=None), ["problem.micro_batch=3", "algorithm.estimator.batch=8"])
    assert max(sizes) == 3


def test_epochs_over_terabytes_need_no_memory_per_sample():
    outcome = jobs.run("huge", ["rounds="], epochs=4e-10)
    assert outcome.rounds == 3


@pytest.mark.parametrize(
    "change",
    [
        lambda frozen, trained: setattr(frozen, "data", 0.8 * frozen.data + 0.2 * trained.data),
        lambda frozen, trained: frozen.data.lerp_(trained.data, 0.2),
    ],
)
def test_a_moving_average_in_a_frozen_parameter_is_reported(change):
    def loss(model, batch):
        if model.training:
            change(model.teacher, model[0].weight)
        return jobs.cross_entropy(model, batch)

    model = jobs.mlp()
    model.teacher = torch.nn.Parameter(model[0].weight.detach().clone(), requires_grad=False)
    with pytest.warns(RunWarning, match='changes "teacher"'):
        jobs.run(Task(model, jobs.points(20), loss=loss))


def test_clipping_a_trained_parameter_in_the_loss_is_reported():
    def loss(model, batch):
        if model.training:
            model[0].weight.data.clamp_(-0.01, 0.01)
        return jobs.cross_entropy(model, batch)

    with pytest.warns(RunWarning, match='changes the parameter "0.weight"'):
        jobs.run(Task(jobs.mlp(), jobs.points(20), loss=loss))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_only_the_workers_read_the_dataset(is_lazy):
    class Lazy(torch.utils.data.Dataset):
        is_open = False

        def __len__(self):
            return 20

        def __getitem__(self, index):
            self.is_open = True
            return torch.full((5,), index / 20), index % 3

    data = Lazy()
    model = jobs.mlp(torch.nn.LazyLinear(7)) if is_lazy else jobs.mlp()
    task = Task(model, torch.utils.data.Subset(data, range(16)), test=data, loss=jobs.cross_entropy)
    jobs.run(task, ["problem.workers=1"], rounds=1)
    jobs.run(task, ["problem.workers=1"], rounds=2, resume=True)
    assert not data.is_open


@pytest.mark.core
@pytest.mark.parametrize(
    ("groups", "message"),
    [
        (lambda m: [{"params": m.parameters()}, {"params": m[0].bias}], '"0.bias", and so has group 0'),
        (lambda m: [{"params": m.parameters(), "lr": 0.1}], 'give "lr_scale"'),
        (lambda m: [{"params": m.parameters(), "weight_decy": 0}], 'unknown key "weight_decy".*weight_decay'),
        (lambda m: [{"params": m.parameters(), "weight_decay": -1}], "weight_decay = -1"),
        (lambda m: [{"params": m.parameters(), "lr_scale": 0}], "lr_scale = 0"),
        (lambda m: [{"params": jobs.mlp().parameters()}], "not among model.parameters"),
        (lambda m: m.parameters(), 'not a dictionary with the key "params"'),
    ],
)
def test_bad_groups_are_refused(groups, message):
    task = jobs.plain()
    with pytest.raises(decentral.DecentralError, match=message):
        replace(task, param_groups=groups(task.model))
