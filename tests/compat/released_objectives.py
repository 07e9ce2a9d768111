"""Runs of 0.17.0 whose configurations now mean something else, for `test_objectives.py`.

With that release, `python -m tests.compat.released_objectives` wrote releases/objectives.tar.gz.
Each run is stored twice: stopped in "results", and finished in "straight".
"""

import json
import pickle
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import numpy as np

import decentral
from tests.compat import archives
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names

COMMON = {"graph": "path:3", "algorithm": "nids", "rounds": 8, "record": {"checkpoint": 4}, "problem": "least-squares"}
TABLE = {"name": "file", "path": "rows.csv", "label": "y"}
LIBSVM = {"name": "file", "path": "rows.svm"}
GIVEN_STEP = {"name": "nids", "step_size": 1e-4}
FILES = {
    "table": {"data": TABLE},
    "libsvm": {"data": LIBSVM},
    "libsvm-sites": {"data": {"name": "file", "path": "site{agent}.svm"}},
    "published": {"data": TABLE, "published": True},
    "published-diabetes": {"data": "diabetes", "published": True},
    "diabetes": {"data": "diabetes"},
    "former": {"data": TABLE, "defaults": "0.16.0"},
    "lasso": {"data": TABLE, "problem": {"name": "least-squares", "l1": 0.01}},
    "plain-lasso": {"data": TABLE, "problem": {"name": "least-squares", "l1": 0.01, "precondition": False}},
    "given-step": {"data": TABLE, "algorithm": GIVEN_STEP},
    "rare-sites": {"data": {"name": "file", "path": "site{agent}.csv", "label": "y"}},
    "groups": {"problem": {"task": "groups.py:task"}, "data": {"split": "group"}, "algorithm": GIVEN_STEP},
}
CODE = """import torch
from torch.utils.data import TensorDataset

import decentral


def task():
    layer = torch.nn.Linear(1, 1).double()
    torch.nn.init.zeros_(layer.weight)
    torch.nn.init.zeros_(layer.bias)
    x = torch.arange(30).double()[:, None] % 7
    group = torch.tensor([0] * 20 + [1] * 6 + [2] * 4)
    samples = TensorDataset(x, x * (1 + group[:, None]))
    return decentral.torch.Task(layer, samples, labels=group, loss=lambda model, b: (model(b[0]) - b[1]).square().mean())
"""


def write_inputs():
    import tomli_w

    row = np.arange(30)
    rare = np.where(row % 10 == 3, 50.0 + row, 0.0)
    rows = np.column_stack([37 + row * 7 % 11 / 8, row * 5 % 13 / 4, rare, rare / 4 + (row == 3)])
    table = np.column_stack([rows, rows @ [3, -2, 0.1, 0] - 80 + row % 4 / 8])
    for name, part in {"rows": table, "site0": table[:16], "site1": table[16:25], "site2": table[25:]}.items():
        np.savetxt(f"{name}.csv", part, "%g", ",", header="a,b,gain,tax,y", comments="")
        Path(f"{name}.svm").write_text("".join(f"{y} 1:{a} 2:{b}\n" for a, b, _, _, y in part))
    Path("groups.py").write_text(CODE)
    study = {"data": LIBSVM, "study": {"vary": {"published": [False, True]}}}
    for name, keys in (FILES | {"study": study, "tuned": {"data": LIBSVM}}).items():
        Path(f"{name}.toml").write_text(tomli_w.dumps(COMMON | keys))


def write_runs():
    """Write all examples into the current folder."""
    write_inputs()
    decentral.runner.running.attempt.HEARTBEAT = 0
    for name in FILES:
        decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), try_remedies=False)
        with suppress(Stopped):
            decentral.run(f"{name}.toml", watch=StopAfter(5))
    experiments = {name: decentral.load(f"{name}.toml") for name in ("libsvm", "former")}
    Path("experiments.pickle").write_bytes(pickle.dumps(experiments))
    decentral.run_study("study.toml", workers=1, quiet=True)
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    Path("trials.json").write_text(json.dumps([trial["cost"] for trial in tuning.done().values()]))
    remove_machine_names()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_runs()
        archives.pack(Path(folder), "objectives")
