"""Time a default run of each kind that the tutorials show, on generated data that are larger than theirs.

    python results/scale/default_runs.py [JOB...]

docs/performance.md has the table. *Training* is the time of the rounds, which run.json calls "seconds". In Python, the
whole is the call, after the imports. On the command line, it is the process.
"""
# It needs an idle machine.

import json
import os
import subprocess
import sys
import tempfile
import time
import warnings
from contextlib import chdir, redirect_stdout
from pathlib import Path

import numpy as np
import pandas as pd
import tomli_w
import torch  # noqa: F401

import decentral
from decentral.linear_model import LogisticRegression, solver

CODE = """
import numpy as np

def shifted(agents, seed):
    rng = np.random.default_rng(seed)
    agent = np.repeat(np.arange(agents), 500)
    X = rng.normal(size=(len(agent), 60)) + rng.normal(size=(agents, 60))[agent]
    return X, X.sum(axis=1) > 4 * rng.logistic(size=len(X)), agent

def task(has_sites=False):
    import torch, decentral
    X, y = (torch.from_numpy(array) for array in np.load("images.npz").values())
    def samples(rows):
        return torch.utils.data.TensorDataset(X[rows], y[rows])
    def loss(model, batch):
        return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
    model = torch.nn.Sequential(torch.nn.Linear(200, 256), torch.nn.ReLU(), torch.nn.Linear(256, 10))
    if has_sites:
        train, test = (lambda agent: samples(slice(2000 + agent, None, 4))), (lambda agent: samples(slice(agent, 2000, 4)))
        return decentral.torch.Task(model, train, test=test, loss=loss)
    return decentral.torch.Task(model, samples(slice(2000, None)), test=samples(slice(2000)), loss=loss)

def sites():
    return task(has_sites=True)
"""
TO_TARGET = {"rounds": "auto", "target": {"grad_norm_sq_worst": 1e-8}}
ADMM = {"name": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:8"}
ADAMW = {"name": "lt-admm-cc-inner", "step_size": 0.003, "estimator": {"name": "sgd", "batch": 32}}
TABLE = {"path": "table.csv", "label": "label"}
JOBS = {
    "table": TO_TARGET | {"published": True, "graph": "ring:8", "data": TABLE, "algorithm": ADMM},
    "site-files": TO_TARGET | {"graph": "ring:4", "data": TABLE | {"path": "site{agent}.csv"}, "algorithm": ADMM},
    "methods": TO_TARGET
    | {"published": True, "graph": "ring:12", "data": {"name": "mine.py:shifted"}, "algorithm": ADMM}
    | {"study": {"vary": {"algorithm.name": ["lt-admm-cc", "lead"]}}},
    "graphs": {
        "rounds": 400,
        "dtype": "float32",
        "problem": {"name": "torch", "model": "mlp", "params": {"hidden": [32]}},
        "data": {"path": "images.npz", "split": "sorted", "test": 0.1},
        "graph": {"agents": 16},
        "algorithm": {"name": "lead", "compressor": "quantize:4", "estimator": "sgd"},
        "study": {"vary": {"graph.topology": ["ring", "torus"]}},
    },
    "task": {"epochs": 5, "graph": "ring:4", "problem": {"task": "mine.py:task"}, "algorithm": ADAMW},
    "task-at-sites": {"rounds": 1000, "graph": "ring:4", "problem": {"task": "mine.py:sites"}, "algorithm": ADAMW},
}


def write_inputs():
    rng = np.random.default_rng(0)
    rows = 120_000
    numbers = rng.normal(size=(rows, 25))
    table = pd.DataFrame((numbers * 10 ** rng.uniform(0, 4, 25)).round(2)).add_prefix("x")
    table["ward"] = rng.choice(list("abcdef"), rows)
    table["label"] = (numbers @ rng.normal(size=25) / 3 > rng.logistic(size=rows)).astype(int)
    table.to_csv("table.csv", index=False)
    for agent in range(4):
        table[agent::4].to_csv(f"site{agent}.csv", index=False)
    classes = rng.integers(10, size=24_000)
    images = 0.15 * rng.normal(size=(10, 200))[classes] + rng.normal(size=(len(classes), 200))
    np.savez("images.npz", X=images.astype(np.float32), y=classes)
    Path("mine.py").write_text(CODE)


def timed(work, *arguments, **options):
    start = time.perf_counter()
    work(*arguments, **options)
    return time.perf_counter() - start


def training_seconds(out):
    return sum(json.loads(path.read_text())["seconds"] for path in Path(out).rglob("run.json"))


def in_python(name):
    keys = JOBS[name] | {"name": name, "out": f"python-{name}"}
    if "study" in keys:
        with redirect_stdout(None):
            return timed(decentral.run_study, keys, workers=1, quiet=True), training_seconds(keys["out"])
    return timed(decentral.run, keys), training_seconds(keys["out"])


def as_command(name):
    keys = JOBS[name] | {"out": f"command-{name}"}
    Path(f"{name}.toml").write_text(tomli_w.dumps(keys))
    command = ["study", "--workers", "1"] if "study" in keys else ["run"]
    arguments = [sys.executable, "-m", "decentral", *command, f"{name}.toml"]
    return timed(subprocess.run, arguments, check=True, capture_output=True), training_seconds(keys["out"])


def fit():
    """Training is the call of the solver, with its gossip and its Newton steps."""
    X = pd.read_csv("table.csv")
    y = X.pop("label")
    by_gossip = solver.by_gossip
    seconds = []

    def timed_solver(*arguments, **options):
        start = time.perf_counter()
        solution = by_gossip(*arguments, **options)
        seconds.append(time.perf_counter() - start)
        return solution

    solver.by_gossip = timed_solver
    return timed(LogisticRegression().fit, X, y), sum(seconds)


def cell(whole, training):
    return f"{whole:.1f} s, {training / whole:.0%}"


def main():
    warnings.simplefilter("ignore")
    os.environ["OMP_NUM_THREADS"] = "1"
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_inputs()
        for name in sys.argv[1:] or [*JOBS, "fit"]:
            if name == "fit":
                print(f"| fit | {cell(*fit())} | |")
            else:
                print(f"| {name} | {cell(*in_python(name))} | {cell(*as_command(name))} |", flush=True)


if __name__ == "__main__":
    main()
