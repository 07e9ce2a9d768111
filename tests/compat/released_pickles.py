"""The objects that users pickle, for `test_pickles.py`. `write_release.py` stores them.

    python released_pickles.py    # writes into the current folder, with whichever release is installed

It uses only what 0.1.0 offers, apart from the names that it looks up first.
"""

import json
import pickle
from importlib.util import find_spec
from pathlib import Path

import numpy as np

import decentral

CONFIGURATION = """rounds = 20
graph.topology = "ring:4"
problem.name = "least-squares"
data.name = "diabetes"
algorithm.name = "nids"
algorithm.step_size = 0.1
"""


def table():
    """Return a frame with a text column, labels, and numbers to fit."""
    import pandas

    rows = np.arange(60)
    age = 20 + rows * 7 % 53
    X = pandas.DataFrame({"age": age, "ward": np.array(["east", "north", "west"])[rows % 3]})
    amount = age + rows * 11 % 31
    return X, np.where(amount > 60, "yes", "no"), amount


def estimators():
    """Return estimators by name, with the predictions of those that are fitted."""
    from decentral.linear_model import LogisticRegression, Ridge

    X, labels, amount = table()
    objects = {
        "logistic": LogisticRegression(C=0.5).fit(X, labels),
        "ridge": Ridge(2.0, standardize=True).fit(X[["age"]].to_numpy(), amount),
        "unfitted": LogisticRegression(C=0.5, graph="path"),
    }
    expected = {
        "logistic": objects["logistic"].predict_proba(X).tolist(),
        "ridge": objects["ridge"].predict(X[["age"]].to_numpy()).tolist(),
    }
    return objects, expected


def write_pickles():
    Path("job.toml").write_text(CONFIGURATION)
    experiment = decentral.load("job.toml")
    outcome = decentral.run(experiment)
    outcome.record.update(hosts=["host"], command="decentral")
    outcome.own_folder = None
    objects = {"experiment": experiment, "outcome": outcome}
    expected = {"x": outcome.x.tolist(), "folder": experiment.folder.name}
    if "coefficients" in decentral.__all__:
        objects["coefficients"] = decentral.coefficients(outcome)
    if find_spec("decentral.linear_model"):
        fitted, predictions = estimators()
        objects |= fitted
        expected |= predictions
    for name, value in objects.items():
        Path(f"{name}.pickle").write_bytes(pickle.dumps(value))
    Path("expected.json").write_text(json.dumps(expected) + "\n")


if __name__ == "__main__":
    write_pickles()
