"""A small regression on an irregular graph, whose six agents have unequal data."""

from pathlib import Path

import numpy as np

import decentral

FUNCTIONS = Path(__file__).with_name("own_functions.py")
EDGES = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (0, 2), (2, 5)]
AGENT = np.repeat(np.arange(6), 30)
_random = np.random.default_rng(0)
X = _random.normal(size=(180, 8)) + 0.3 * _random.normal(size=(6, 8))[AGENT]
Y = X @ [2, -1, 0.5, 0, 0, 0, 0, 0.05] + X[:, 1] * (AGENT - 2.5) / 3 + 0.1 * _random.normal(size=180)


def configured(out, algorithm="nids", **keys):
    usual = {"graph": EDGES, "data": (X, Y, AGENT), "problem": "least-squares", "l2": 0.0, "x0": "random"}
    usual |= {"intercept": False, "precondition": False}
    return decentral.configure(out=str(out), algorithm=algorithm, **usual | keys)


def run(out, algorithm="nids", **keys):
    return decentral.run(configured(out, algorithm, **keys), try_remedies=False)


def iterates(out, algorithm="nids", **keys):
    setup = decentral.setup(configured(out, algorithm, **keys), formulas=True)
    return np.array([state.x.copy() for _, state in decentral.rounds(setup)])
