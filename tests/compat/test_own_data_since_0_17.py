"""The runs on a user's own data that a release since 0.17.0 began predict and resume as they did."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked, versions_since
from tests.support.released_runs import FirstRound, read_final, stored_folder

pytest.importorskip("pyarrow", reason="pyarrow is not installed")
from tests.compat import own_data_runs


@pytest.fixture(params=versions_since("0.17.0"))
def expected(request, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked(request.param) / "own-data", tmp_path / "work"))
    return json.loads(Path("expected.json").read_text())


@pytest.mark.parametrize("name", own_data_runs.LINEAR)
def test_a_finished_run_predicts_as_before(name, expected):
    folder = stored_folder("straight", name)
    assert decentral.coefficients(folder).names == expected[name]["names"]
    np.testing.assert_allclose(own_data_runs.predictions(name, folder), expected[name]["predictions"], rtol=1e-12)


@pytest.mark.parametrize("name", [*own_data_runs.FILES, "frame", "frame-and-y", "arrays"])
def test_a_stopped_run_resumes_to_the_same_model(name, expected):
    watch = FirstRound()
    outcome = decentral.run(own_data_runs.experiment(name), resume=True, watch=watch)
    assert (watch.first, outcome.status) == (4, expected[name]["status"])
    np.testing.assert_allclose(outcome.x, read_final(stored_folder("straight", name))["x"], rtol=1e-6, atol=1e-7)


def test_a_tuning_continues(expected):
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == expected["trials"]
