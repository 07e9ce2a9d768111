"""Runs whose modelled seconds are known."""

import numpy as np

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.report import read_runs

SAMPLES = [3, 9, 4, 12, 5, 7]
T_G = 0.002


def configured(folder, method="lead", **keys):
    X = np.random.default_rng(0).normal(size=(40, 3))
    data = {"X": X, "y": np.sign(X[:, 0]), "agent": np.repeat(np.arange(6), SAMPLES)}
    if isinstance(method, str):
        method = {"name": method}
    defaults = {"graph": "ring:6", "rounds": 12, "every": 3, "problem": "logistic", "data": data}
    return decentral.configure(
        algorithm=method | {"step_size": 0.02}, out=str(folder), objective="benchmark", **defaults | keys
    )


def stored(*arguments, **keys):
    return read_runs(decentral.run(configured(*arguments, **keys), ranks=Ranks()).folder)[0]
