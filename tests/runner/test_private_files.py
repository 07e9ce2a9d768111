"""No other user can read a file with a number for each sample, at any moment."""

import os
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.storage import npz
from tests.compat.stored_examples import StopAfter, Stopped

SIZES = (23, 29, 31)
ROWS = sum(SIZES)
X = np.random.default_rng(0).normal(size=(ROWS, 2))
SITE = np.repeat([0, 1, 2], SIZES)
KEYS = {"graph": "ring:3", "algorithm": "lt-admm-cc", "step_size": 0.05, "rounds": 8, "checkpoint": 2}


@pytest.fixture(autouse=True)
def usual_mask(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0)
    earlier = os.umask(0o022)
    yield
    os.umask(earlier)


def source(kind):
    if kind == "arrays":
        return X, X[:, 0] > 0, SITE
    for agent in range(3):
        np.savez(f"site{agent}.npz", X=X[agent == SITE], y=X[agent == SITE, 0] > 0)
    return {"path": "site{agent}.npz"}


def is_shared(path):
    return bool(path.stat().st_mode & 0o077)


@pytest.mark.parametrize(("kind", "estimator"), [("arrays", "saga"), ("sites", "saga"), ("sites", "svrg")])
def test_a_file_with_rows_is_private_from_its_creation(kind, estimator, monkeypatch):
    modes = []
    write = npz.write

    def watched(file, arrays):
        if any({ROWS, *SIZES} & set(array.shape) for array in arrays.values()):
            modes.append(os.fstat(file.fileno()).st_mode & 0o777)
        write(file, arrays)

    monkeypatch.setattr(npz, "write", watched)
    monkeypatch.setattr(os, "fchmod", None)  # A reader may have opened the file before such a call.
    outcome = decentral.run(KEYS | {"data": source(kind), "estimator": estimator}, try_remedies=False)
    assert len(modes) > 3 and set(modes) == {0o600}
    assert all(is_shared(outcome.folder / name) for name in ("final.npz", "run.json", "trace.csv", "config.toml"))


def test_a_resumed_run_closes_the_files_of_an_earlier_release():
    keys = KEYS | {"data": source("sites"), "estimator": "saga", "checkpoint": 4}
    with suppress(Stopped):
        decentral.run(keys, watch=StopAfter(5))
    files = [*Path("results").glob("*/checkpoint/*"), *Path("results").glob("*/tables/*/*")]
    for path in files:
        path.chmod(0o644)
    with suppress(Stopped):
        decentral.run(keys, resume=True, watch=StopAfter(5))
    assert len(files) >= 4 and not any(map(is_shared, files))
