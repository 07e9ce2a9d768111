"""Runs of 0.18.0 whose configurations now get other coordinates, an intercept or a refusal, for `test_defaults.py`.

With that release, `python -m tests.compat.released_defaults` wrote releases/defaults.tar.gz.
Each run is stored twice: stopped in "results", and finished in "straight".
"""

import json
import tempfile
from contextlib import chdir, suppress
from pathlib import Path

import numpy as np
import tomli_w

import decentral
from tests.compat import archives
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names

TABLE = {"name": "file", "path": "rows.csv", "label": "y"}
COMMON = {"graph": "path:3", "algorithm": "nids", "rounds": 8, "record": {"checkpoint": 4}}
COMMON |= {"problem": "least-squares", "data": TABLE}
OWN = "losses.py:Squared"
FILES = {
    "well-conditioned": {},
    "published": {"published": True},
    "published-pooled": {"published": True, "data": TABLE | {"objective": "pooled"}},
    "own-loss": {"problem": OWN},
    "own-constant": {"problem": {"name": OWN, "l2": 0.01}, "data": TABLE | {"intercept": True}},
    "own-penalty": {"problem": "losses.py:Doubled"},
    "footer": {"data": TABLE | {"path": "footer.csv"}},
}
CODE = """from dataclasses import dataclass

import numpy as np

from decentral.problems.linear_models import LinearModel


@dataclass(eq=False)
class Squared(LinearModel):
    name = "squared"

    def loss(self, t, b):
        return 0.5 * (t - b) ** 2

    def derivative(self, t, b):
        return t - b

    def curvature(self, t, b):
        return np.ones_like(t)


@dataclass(eq=False)
class Doubled(Squared):
    def regularizer(self, x):
        return 2 * super().regularizer(x)

    def penalty(self, points):
        return 2 * super().penalty(points)
"""
ROWS = np.column_stack([np.arange(30) * 7 % 11 / 4 - 1, np.arange(30) * 5 % 13 / 4 - 1.5])


def write_inputs():
    table = np.column_stack([ROWS, ROWS @ [3, -2] + 20 + np.arange(30) % 4 / 8])
    footer = np.vstack([table, [0.25, 0.1, table[:, 2].sum()]])
    for name, part in {"rows": table, "footer": footer}.items():
        np.savetxt(f"{name}.csv", part, "%.10g", ",", header="a,b,y", comments="")
    Path("losses.py").write_text(CODE)
    study = {"published": True, "study": {"vary": {"problem.name": ["least-squares", OWN]}}}
    for name, keys in (FILES | {"study": study, "tuned": {"published": True}}).items():
        Path(f"{name}.toml").write_text(tomli_w.dumps(COMMON | keys))


def write_runs():
    """Write all examples into the current folder."""
    write_inputs()
    decentral.runner.running.attempt.HEARTBEAT = 0
    for name in FILES:
        decentral.run(decentral.load(f"{name}.toml", ["out=straight"]), try_remedies=False)
        with suppress(Stopped):
            decentral.run(f"{name}.toml", watch=StopAfter(5))
    decentral.run_study("study.toml", workers=1, quiet=True)
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    Path("trials.json").write_text(json.dumps([trial["cost"] for trial in tuning.done().values()]))
    remove_machine_names()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_runs()
        archives.pack(Path(folder), "defaults")
