"""For generated tasks, one agent and all-reduce give the weights of a plain loop, or the run names what differs.

DECENTRAL_TASKS=COUNT:SEED draws COUNT tasks for each of the two.
"""

import math
import os
import tempfile
import warnings
from copy import deepcopy
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from hypothesis import HealthCheck, event, given, seed, settings
from hypothesis import strategies as st
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import default_collate

import decentral
from decentral.algorithms.parts import methods_with_parts
from decentral.torch import Task
from tests.all_cases import repetitions
from tests.support.watching import Warner

COUNT, SEED = map(int, os.environ.get("DECENTRAL_TASKS", f"{repetitions(35, 70)}:0").split(":"))
SETTINGS = settings(max_examples=COUNT, database=None, deadline=None, suppress_health_check=list(HealthCheck))
RATE, ROUNDS, BATCH = 0.05, 5, 6
SCHEDULES = [
    ({}, lambda k: 1),
    ({"warm_up": "30%", "linear": "100%", "final": 0}, lambda k: [1 / 2, 1, 1, 2 / 3, 1 / 3][k]),
    ({"cosine": "100%", "final": 0}, lambda k: math.cos(math.pi * k / 10) ** 2),
    ({"milestones": ["40%", 4], "factor": 0.5}, lambda k: [1, 1, 1 / 2, 1 / 2, 1 / 4][k]),
]


@dataclass
class Recipe:
    """`loss` is a mean over "samples", one over "tokens", or "pairs", which compares the samples of a batch."""

    sizes: list
    method: str
    optimizer: str
    momentum: float
    weight_decay: float
    local_steps: int
    loss: str
    has_weight: bool
    micro_batch: int
    norm: str
    extra: str
    has_groups: bool
    clip_norm: float
    schedule: int
    weighting: str
    delay: int
    exchange: str
    parts: int
    batches: str

    @property
    def estimator(self):
        if self.batches == "list":
            return {"batch": self.batch_sizes}
        return {"batch": BATCH, "proportional": self.batches == "proportional"}

    @property
    def batch_sizes(self):
        if self.batches == "list":
            return [BATCH + 2, 2, 3][: len(self.sizes)]
        if self.batches == "proportional":
            least = 2 if self.norm == "trained" else 1
            return [max(round(BATCH * len(self.sizes) * size / sum(self.sizes)), least) for size in self.sizes]
        return [BATCH] * len(self.sizes)

    @property
    def has_old_gradients(self):
        return self.delay and self.method == "all-reduce"

    def is_comparable(self):
        if self.has_old_gradients and self.extra == "some steps":  # The decay follows the new gradient.
            return False
        if (self.method, self.optimizer, self.weighting) == ("diloco", "adamw", "samples"):  # It is refused.
            return False
        return (self.norm, self.micro_batch) != ("trained", 1)


def recipes(sizes, methods):
    return st.builds(
        Recipe,
        sizes=sizes,
        method=st.sampled_from(methods),
        optimizer=st.sampled_from(["adamw", "sgd"]),
        momentum=st.sampled_from([0.9, 0.0]),
        weight_decay=st.sampled_from([0.2, 0.0]),
        local_steps=st.integers(1, 2),
        loss=st.sampled_from(["tokens", "samples", "tokens", "pairs"]),
        has_weight=st.sampled_from([True, True, False]),
        micro_batch=st.sampled_from([0, 0, 1, 2, 4]),
        norm=st.sampled_from(["none", "none", "frozen", "trained"]),
        extra=st.sampled_from(["unused", "frozen", "one site", "some steps"]),
        has_groups=st.booleans(),
        clip_norm=st.sampled_from([0.0, 0.0, 0.3]),
        schedule=st.integers(0, len(SCHEDULES) - 1),
        weighting=st.sampled_from(["equal", "samples"]),
        delay=st.integers(0, 2),
        exchange=st.sampled_from(["neighbors", "mean"]),
        parts=st.integers(1, 2),
        batches=st.sampled_from(["equal", "list", "proportional"]),
    ).filter(Recipe.is_comparable)


class Model(nn.Module):
    def __init__(self, recipe):
        super().__init__()
        self.recipe = recipe
        if recipe.parts > 1:
            self.padding = nn.Parameter(torch.randn(240))  # The second part begins inside the body.
        self.norm = nn.Identity() if recipe.norm == "none" else nn.BatchNorm1d(3)
        self.body = nn.Linear(3, 4)
        self.extra = nn.Parameter(torch.randn(4), requires_grad=recipe.extra != "frozen")
        self.head = nn.Linear(4, 4)

    def train(self, mode=True):
        super().train(mode)
        if self.recipe.norm == "frozen":
            self.norm.eval()
        return self

    def forward(self, batch):
        hidden = self.body(self.norm(batch["x"])).tanh()
        uses = {"one site": batch["site"] == 0, "some steps": batch["index"] == 0, "frozen": batch["index"] >= 0}
        if self.recipe.extra in uses and uses[self.recipe.extra].any():
            hidden = hidden + uses[self.recipe.extra][:, None] * self.extra
        outputs = self.head(hidden)
        if self.recipe.loss == "pairs":
            return F.cross_entropy(outputs @ batch["y"].T, torch.arange(len(outputs)))
        errors = (outputs - batch["y"]).square()
        if self.recipe.loss == "tokens":
            return errors[batch["mask"]].mean()
        return errors.mean()


def site(number, size):
    x, y = torch.randn(size, 3).double() + number, torch.randn(size, 4).double()
    masks = [torch.arange(4) <= i % 4 for i in range(size)]
    return [{"x": x[i], "y": y[i], "mask": masks[i], "site": number, "index": i} for i in range(size)]


def groups_of(model, recipe):
    if not recipe.has_groups:
        return []
    return [
        {"params": [model.body.bias, model.extra], "weight_decay": 0.5},
        {"params": list(model.head.parameters()), "lr_scale": 3.0, "weight_decay": 0.0},
    ]


class Started(Warner):
    has_started = False

    def start(self, record, first, rounds):
        self.has_started = True


def our_run(recipe, model, sites):
    """Return the exported weights, the warnings, and for each site the samples that it has trained on, in order."""
    seen = [[] for _ in sites]
    watch = Started()

    def loss(model, batch):
        if model.training and watch.has_started:  # The check of micro_batch comes before the start.
            number = int(batch["site"][0])
            seen[number] += [sites[number][index] for index in batch["index"]]
        return model(batch)

    weight = (lambda batch: batch["mask"].sum()) if recipe.has_weight and recipe.loss == "tokens" else None
    task = Task(model, lambda agent: sites[agent], loss=loss, weight=weight, param_groups=groups_of(model, recipe))
    method = {"name": recipe.method, "optimizer": recipe.optimizer, "step_size": RATE, "beta1": recipe.momentum}
    method |= {"beta2": 0.99, "weight_decay": recipe.weight_decay, "estimator": recipe.estimator}
    if recipe.method != "all-reduce":
        method["local_steps"] = recipe.local_steps
    method["delay"] = bool(recipe.delay)
    if recipe.method in methods_with_parts():
        method["parts"] = recipe.parts
        method["delay"] = min(recipe.delay, recipe.parts * recipe.local_steps)
    if recipe.method == "lt-admm-cc-inner":
        method["exchange"] = recipe.exchange
    if recipe.method == "diloco":
        method |= {"outer_step": 1, "outer_momentum": 0, "evaluate": "mean"}
    table = {
        "rounds": ROUNDS,
        "graph": f"complete:{len(sites)}",
        "problem": {"task": task, "micro_batch": recipe.micro_batch, "clip_norm": recipe.clip_norm},
        "data": {"weighting": recipe.weighting},
        "algorithm": method,
        "schedule": SCHEDULES[recipe.schedule][0],
        "record": {"metrics": []},
    }
    with tempfile.TemporaryDirectory() as out, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        weights = load_file(decentral.export(decentral.run(table | {"out": out}, watch=watch, try_remedies=False)))
    return weights, " ".join(str(warning.message) for warning in caught), seen


def plain_loop(recipe, model, seen):
    """Train as DistributedDataParallel does, with the whole batch of each site in one pass. Return the parameters."""
    groups = [group | {"lr": RATE * group.get("lr_scale", 1)} for group in groups_of(model, recipe)]
    grouped = {id(parameter) for group in groups for parameter in group["params"]}
    groups.append({"params": [parameter for parameter in model.parameters() if id(parameter) not in grouped]})
    if recipe.optimizer == "adamw":
        optimizer = torch.optim.AdamW(groups, RATE, (recipe.momentum, 0.99), weight_decay=recipe.weight_decay)
    else:
        optimizer = torch.optim.SGD(groups, RATE, recipe.momentum, weight_decay=recipe.weight_decay)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: SCHEDULES[recipe.schedule][1](min(k, ROUNDS - 1)))
    shares = [size if recipe.weighting == "samples" else 1 for size in recipe.sizes]
    remaining = [iter(samples) for samples in seen]
    old_gradients = {}
    model.train()
    for _ in range(ROUNDS):
        for _ in range(1 if recipe.method == "all-reduce" else recipe.local_steps):
            optimizer.zero_grad()
            for size, drawn, share, samples in zip(recipe.sizes, recipe.batch_sizes, shares, remaining, strict=True):
                batch = default_collate([next(samples) for _ in range(min(drawn, size))])
                (share / sum(shares) * model(batch)).backward()
            if recipe.clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), recipe.clip_norm)
            if recipe.has_old_gradients:
                for parameter in model.parameters():
                    parameter.grad, old_gradients[parameter] = old_gradients.get(parameter), parameter.grad
            optimizer.step()
        schedule.step()
    assert all(next(samples, None) is None for samples in remaining)
    return dict(model.named_parameters())


def possible_causes(recipe):
    """Return the words by which a warning names each feature of the recipe that may excuse a difference."""
    causes = []
    is_no_mean = recipe.loss == "pairs" or (recipe.loss == "tokens" and not recipe.has_weight)
    if recipe.micro_batch and (is_no_mean or recipe.norm == "trained"):
        causes.append("micro_batch")
    if recipe.clip_norm and len(recipe.sizes) > 1:
        causes.append("clip_norm")
    if recipe.extra == "some steps" and (recipe.momentum or recipe.optimizer == "adamw"):
        causes.append('"extra" has no gradient')
    return causes


def check(recipe):
    torch.manual_seed(len(repr(recipe)))
    model = Model(recipe).double()
    sites = [site(number, size) for number, size in enumerate(recipe.sizes)]
    weights, said, seen = our_run(recipe, deepcopy(model), sites)
    expected = plain_loop(recipe, model, seen)
    named = [cause for cause in ("micro_batch", "clip_norm", '"extra" has no gradient') if cause in said]
    assert set(named) <= set(possible_causes(recipe)), said
    event(f"named: {named}")
    if not named:
        torch.testing.assert_close({name: weights[name] for name in expected}, expected, rtol=1e-9, atol=1e-9)


@seed(SEED)
@SETTINGS
@given(recipes(st.tuples(st.sampled_from([13, 4])), ["lt-admm-cc-inner", "primal-dual", "all-reduce", "diloco"]))
def test_one_agent_is_a_plain_loop(recipe):
    check(recipe)


@seed(SEED)
@SETTINGS
@given(recipes(st.lists(st.sampled_from([13, 4, 7, 30]), min_size=2, max_size=3), ["all-reduce"]))
def test_all_reduce_is_distributed_data_parallel(recipe):
    check(recipe)
