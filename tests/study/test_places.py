"""A result does not depend on where it is computed."""

import contextlib
import multiprocessing
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.cli import studies
from decentral.errors import ConfigError
from decentral.study import grid

JOB = {"graph": "ring:4", "rounds": 4, "every": 1, "algorithm": {"name": "nids", "step_size": 0.01}}
QUADRATIC = JOB | {"problem": "quadratic"}


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def slowly_drawn():
    parts = []
    for _ in range(4):
        parts.append(np.random.randn(10, 3))  # noqa: NPY002
        time.sleep(0.01)
    X = np.concatenate(parts)
    return X, X[:, 0] > X[:, 1] ** 2


@pytest.mark.core
def test_runs_in_threads_have_their_own_draws():
    def models(seed, out="threads"):
        return decentral.run(JOB | {"data": slowly_drawn, "seed": seed, "out": out}).x

    with ThreadPoolExecutor(3) as pool:
        together = list(pool.map(models, range(3)))
    np.testing.assert_array_equal(together, [models(seed, "alone") for seed in range(3)])


def study_twice_and_tune():
    for _ in range(2):  # The second call checks the stored runs in a child.
        frame = decentral.run_study(JOB | {"data": slowly_drawn, "study": {"seeds": 2}}, workers=2, quiet=True)
    [tuning] = decentral.tune(decentral.configure(**QUADRATIC), goal="gap", trials=2, workers=2)
    return frame["status"].tolist(), len(tuning.done()), multiprocessing.current_process().daemon


def test_a_worker_of_a_pool_runs_studies_and_tunings():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply(study_twice_and_tune) == (["finished"] * 2, 2, True)


def test_a_function_with_a_shared_generator_is_refused():
    rng = np.random.default_rng(0)
    keys = JOB | {"data": lambda: (rng.normal(size=(40, 2)), np.arange(40) % 2)}
    with pytest.raises(ConfigError, match="changed between two calls"):
        decentral.run_study(keys | {"study": {"seeds": 2}}, quiet=True)
    with pytest.raises(ConfigError, match="changed between two calls"):
        decentral.tune(decentral.configure(**keys), goal="loss", trials=2, workers=1)


def test_each_job_of_an_array_repeats_its_runs_after_new_data():
    Path("reader.py").write_text(
        "import numpy\ndef make():\n    X = numpy.load('X.npy')\n    return X, X[:, 0] > X[:, 1] ** 2"
    )
    Path("s.toml").write_text(
        'graph = "ring:4"\ndata = "reader.py:make"\nrounds = 2\nalgorithm.step_size = 0.1\n'
        'study.vary.algorithm = [{name = "nids", step_size = 0.1}, {name = "extra", step_size = 0.1}]'
    )
    for version in range(2):
        np.save("X.npy", np.random.default_rng(version).normal(size=(40, 2)))
        plan = grid.load("s.toml")
        assert [studies.execute(plan, [run], workers=1, quiet=True) for run in plan.runs] == [0, 0]


def test_results_outlast_a_change_of_directory(tmp_path):
    Path("job").mkdir()
    with contextlib.chdir("job"):
        outcomes = [decentral.run(QUADRATIC) for _ in range(2)]
        assert outcomes[0].folder == decentral.configure(**QUADRATIC).folder and outcomes[1].again
        [tuning] = decentral.tune(decentral.configure(**QUADRATIC), goal="gap", trials=2, workers=1)
        tuned = tuning.tuned
    for outcome in outcomes:
        assert outcome.trace["round"].tolist() == [0, 1, 2, 3, 4] and len(decentral.results(outcome)) == 1
        assert outcome.folder.parent == tmp_path / "job" / "results"
    assert tuning.tuned == tuned and not Path("results").exists()
