"""Tiny runs for `test_thresholds.py`. As a script, it runs each half way and resumes it, in the folder "resumed"."""

import sys
from pathlib import Path

import numpy as np

import decentral
from decentral.runner import Silent

ROUNDS = 6
OWN = """
import numpy as np
import torch
from torch import nn

import decentral


def net(features, classes, regularized=False):
    middle = [nn.BatchNorm1d(40), nn.Dropout(0.25)] if regularized else []
    return nn.Sequential(nn.Linear(features, 40), nn.Tanh(), *middle, nn.Linear(40, classes))


def loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def task():
    with np.load("dense.npz") as arrays:
        samples = torch.utils.data.TensorDataset(torch.tensor(arrays["X"]), torch.tensor(arrays["y"]))
    return decentral.torch.Task(net(12, 3, regularized=True).double(), samples, test=samples, loss=loss)
"""
SGD = {"name": "sgd", "batch": 8}
ADMM = {"name": "lt-admm-cc", "step_size": 0.05, "local_steps": 2}
DENSE = {"path": "dense.npz", "test": 0.2, "scale": "standard"}
MODEL = {"name": "torch", "model": "own.py:net"}
CONVEX = {
    "softmax": {"data": DENSE, "problem": "softmax", "algorithm": ADMM | {"estimator": "saga"}},
    "table": {
        "data": {"path": "table.csv", "label": "y", "split": "sorted"},
        "problem": {"precondition": False},
        "algorithm": {"name": "nids", "step_size": 0.1, "estimator": {"name": "l-svrg", "batch": 3}},
        "record": {"every": 1, "metrics": ["gap", "consensus", "grad_norm_sq_worst"]},
    },
    "sparse": {
        "data": {"path": "sparse.svm", "scale": "maxabs", "objective": "benchmark"},
        "algorithm": {"name": "fedavg", "step_size": 0.1},
    },
}
NETWORKS = {
    "model": {"data": DENSE, "problem": MODEL, "algorithm": ADMM | {"estimator": {"name": "svrg", "batch": 4}}},
    "model-buffers": {
        "graph": "path:3",  # On three ranks each has one agent, as with a large model.
        "data": DENSE,
        "problem": MODEL | {"params": {"regularized": True}},
        "algorithm": ADMM | {"estimator": SGD, "compressor": "eden:2"},
    },
    "task": {"graph": "path:3", "task": "own.py:task", "algorithm": ADMM | {"estimator": SGD, "compressor": "eden:2"}},
    "task-inner": {
        "task": "own.py:task",
        "algorithm": {"name": "lt-admm-cc-inner", "step_size": 0.01, "estimator": SGD},
    },
}
CASES = CONVEX | NETWORKS


class FirstRound(Silent):
    def __init__(self):
        self.rounds = []

    def start(self, record, first, rounds):
        self.rounds.append(first)


def write_inputs():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(103, 12))
    y = X[:, :3].argmax(axis=1)
    np.savez("dense.npz", X=X, y=y)
    header = ",".join([*"abcd", "y"])
    np.savetxt("table.csv", np.column_stack([X[:, :4], y > 0]), delimiter=",", header=header, comments="")
    lines = []
    for row, label in zip(X, y, strict=True):
        columns = np.sort(rng.choice(40, 3, replace=False)) + 1
        entries = [f"{column}:{value}" for column, value in zip(columns, row[:3], strict=True)]
        lines.append(f"{int(label > 0)} {' '.join(entries)}\n")
    Path("sparse.svm").write_text("".join(lines))
    Path("own.py").write_text(OWN)


def configured(name, out, rounds=ROUNDS):
    common = {"graph": "path:7", "dtype": "float64", "record": {"every": 1}}
    return decentral.configure(**common | CASES[name], name=name, out=out, rounds=rounds)


def run_in_two_halves(name):
    decentral.run(configured(name, "resumed", ROUNDS // 2), watch=Silent())
    watch = FirstRound()
    decentral.run(configured(name, "resumed"), resume=True, watch=watch)
    assert 0 not in watch.rounds, "the run did not resume"


if __name__ == "__main__":
    for name in sys.argv[1:]:
        run_in_two_halves(name)
