"""Runs on a user's own data that leave the defaults alone, for `test_own_data.py`. `write_release.py` stores them.

Each is stored twice: stopped in "results", and finished in "straight".
"""

import json
from contextlib import suppress
from pathlib import Path

import numpy as np
import pandas as pd

import decentral
from decentral.runner.running import attempt
from tests.compat.stored_examples import StopAfter, Stopped, remove_machine_names

LAST_ROUND = 5
COMMON = {"graph": "path:3", "algorithm": "nids", "record": {"checkpoint": 4}}
TO_OPTIMUM = COMMON | {"rounds": 5000, "target": {"grad_norm_sq_worst": 1e-16}}
SHORT = COMMON | {"rounds": 8, "algorithm": {"name": "nids", "step_size": 0.02, "estimator": "sgd"}}
SITE_SIZES = (60, 20, 4)

CODE = """import torch
from torch.utils.data import TensorDataset

import decentral


def line(features, outputs):
    layer = torch.nn.Linear(features, 1).double()
    torch.nn.init.zeros_(layer.weight)
    torch.nn.init.zeros_(layer.bias)
    return layer


def squared_error(outputs, targets):
    return (outputs.flatten() - targets).square().mean()


def samples(agent):
    x = torch.arange(4 + 12 * agent).double()[:, None] % 7 / 4
    return TensorDataset(x, (1 + agent) * x[:, 0])


def task():
    return decentral.torch.Task(line(1, 1), samples, loss=lambda model, batch: squared_error(model(batch[0]), batch[1]))
"""


def patients():
    """Return a table with numbers, booleans, text and three columns that can be labels."""
    row = np.arange(sum(SITE_SIZES))
    age = (20 + row * 7 % 53) / 16
    risk = age + row * 11 % 31 / 8
    return pd.DataFrame(
        {
            "age": age,
            "ward": np.array(["Zürich", "east", "Genève"])[row % 3],
            "visits": row * 5 % 4,
            "smokes": row % 5 < 2,
            "ill": np.where(risk > 4.5, "yes", "no"),
            "cost": np.where(risk > 4, 250, 100),
            "grade": np.round(risk) / 2 * 4.0,
        }
    )


def file(path, label="ill", **keys):
    unused = [name for name in ("ill", "cost", "grade") if name != label]
    return {"name": "file", "path": path, "label": label, "drop": unused, **keys}


NETWORK = {"name": "torch", "model": "line.py:line"}
FILES = {
    "sites": TO_OPTIMUM | {"data": file("sites/{agent}.csv")},
    "site-costs": TO_OPTIMUM | {"data": file("sites/{agent}.csv", "cost"), "problem": "least-squares"},
    "costs": TO_OPTIMUM | {"data": file("plain.csv", "cost", intercept=True), "problem": "least-squares"},
    "wards": TO_OPTIMUM | {"data": file("plain.csv", "grade"), "problem": "softmax"},
    "titled": TO_OPTIMUM | {"data": file("titled.csv")},
    "windows": TO_OPTIMUM | {"data": file("windows.csv", encoding="cp1252")},
    "parquet": TO_OPTIMUM | {"data": file("patients.parquet")},
    "diabetes": TO_OPTIMUM | {"data": "diabetes", "problem": "least-squares"},
    "network-costs": SHORT | {"data": file("plain.csv", "cost"), "problem": NETWORK | {"loss": "mse"}},
    "network-grades": SHORT
    | {"data": file("plain.csv", "grade"), "problem": NETWORK | {"loss": "line.py:squared_error"}},
    "task": SHORT | {"problem": {"task": "line.py:task"}},
}
"""The runs that have a configuration file."""
LINEAR = ("sites", "site-costs", "costs", "wards", "titled", "windows", "parquet", "frame", "frame-and-y", "arrays")


def scripts():
    """Return the arguments of the runs whose data are Python objects."""
    table = patients()
    typed = table.astype({"visits": "category"})
    agent = np.repeat([0, 1, 2], SITE_SIZES)
    data = {
        "frame": {"X": typed, "label": "ill", "drop": ["cost", "grade"]},
        "frame-and-y": {"X": new_rows("frame-and-y"), "y": table["ill"]},
        "arrays": (new_rows("arrays"), table["ill"].to_numpy(str), agent),
    }
    return {name: TO_OPTIMUM | {"name": name, "data": value} for name, value in data.items()}


def new_rows(name):
    """Return the rows for which a run's predictions are stored."""
    if name == "arrays":
        return patients()[["age", "visits"]].to_numpy()
    return patients()[["age", "ward", "visits", "smokes"]]


def experiment(name, out="results", **changes):
    """Return the configuration of a run as its user has written it."""
    if name in FILES:
        return decentral.load(f"{name}.toml", [("out", out), *changes.items()])
    return decentral.configure(**scripts()[name] | {"out": out} | changes)


def write_inputs():
    import tomli_w

    table = patients()
    Path("sites").mkdir()
    ends = np.cumsum(SITE_SIZES)
    for agent, (size, end) in enumerate(zip(SITE_SIZES, ends, strict=True)):
        table[end - size : end].to_csv(f"sites/{agent}.csv", index=False)
    table.to_csv("plain.csv", index=False)
    Path("titled.csv").write_text("Patients of 2026\n\n" + table.to_csv(index=False), encoding="utf-8")
    table.to_csv("windows.csv", index=False, sep=";", decimal=",", encoding="cp1252")
    table.astype({"visits": "category"}).to_parquet("patients.parquet")
    Path("line.py").write_text(CODE)
    study = FILES["titled"] | {"study": {"vary": {"algorithm": {"name": ["nids", "extra"]}}}}
    tuned = FILES["titled"] | {"rounds": 8, "target": {}}
    for name, configuration in (FILES | {"study": study, "tuned": tuned}).items():
        Path(f"{name}.toml").write_text(tomli_w.dumps(configuration))


def predictions(name, run):
    is_regression = name in ("site-costs", "costs")
    return decentral.predict(run, new_rows(name), probabilities=not is_regression).tolist()


def write_own_data_runs():
    """Write all examples into the current folder."""
    write_inputs()
    attempt.HEARTBEAT = 0
    expected = {}
    for name in [*FILES, *scripts()]:
        outcome = decentral.run(experiment(name, "straight"), try_remedies=False)
        with suppress(Stopped):
            decentral.run(experiment(name), watch=StopAfter(LAST_ROUND))
        expected[name] = {"status": outcome.status}
        if name in LINEAR:
            expected[name]["predictions"] = predictions(name, outcome)
            expected[name]["names"] = list(decentral.coefficients(outcome).names)
    decentral.run_study("study.toml", workers=1, quiet=True)
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=2, goal="grad_norm_sq", workers=1)
    expected["trials"] = [trial["cost"] for trial in tuning.done().values()]
    Path("expected.json").write_text(json.dumps(expected) + "\n")
    remove_machine_names()
