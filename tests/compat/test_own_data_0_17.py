"""The runs on a user's own data that release 0.17.0 began predict and resume as they did."""

import json
import shutil

import numpy as np
import pytest

import decentral
from tests.compat.archives import unpacked
from tests.support.released_runs import FirstRound, read_final, stored_folder

pytest.importorskip("pyarrow", reason="pyarrow is not installed")
from tests.compat import own_data_runs

EXAMPLES = unpacked("0.17.0") / "own-data"
EXPECTED = json.loads((EXAMPLES / "expected.json").read_text())


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))


@pytest.mark.parametrize("name", own_data_runs.LINEAR)
def test_a_finished_run_predicts_as_before(name):
    folder = stored_folder("straight", name)
    assert decentral.coefficients(folder).names == EXPECTED[name]["names"]
    np.testing.assert_allclose(own_data_runs.predictions(name, folder), EXPECTED[name]["predictions"], rtol=1e-12)


@pytest.mark.parametrize("name", [name for name in EXPECTED if name != "trials"])
def test_a_stopped_run_resumes_to_the_same_model(name):
    watch = FirstRound()
    outcome = decentral.run(own_data_runs.experiment(name), resume=True, watch=watch)
    assert (watch.first, outcome.status) == (4, EXPECTED[name]["status"])
    np.testing.assert_allclose(outcome.x, read_final(stored_folder("straight", name))["x"], rtol=1e-6, atol=1e-7)


def test_a_tuning_continues():
    (tuning,) = decentral.tune(decentral.load("tuned.toml"), trials=3, goal="grad_norm_sq", workers=1, resume=True)
    assert [trial["cost"] for trial in tuning.done().values()][:2] == EXPECTED["trials"]
