"""Fits and runs in the threads of a rank."""

import pytest

from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

CALLS = """
from concurrent.futures import ThreadPoolExecutor
import numpy as np
from mpi4py import MPI
import decentral
from decentral.linear_model import Ridge

X = np.random.default_rng(MPI.COMM_WORLD.rank).normal(size=(40, 2))

def fit(seed, ranks=None):
    return Ridge(ranks=ranks).fit(X, X[:, 0] + seed)

def run(seed, ranks=MPI.COMM_WORLD):
    job = dict(graph="ring:4", problem="quadratic", algorithm="extra", step_size=0.01, rounds=500, seed=seed)
    return decentral.run(job, ranks=ranks)
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("call", ["fit", "run"])
def test_two_threads_at_once_end_the_job(call):
    status, _, err = mpirun(2, "-c", f"{CALLS}list(ThreadPoolExecutor(2).map({call}, range(8)))")
    assert status == 2 and "two threads of rank" in err, err


def test_threads_may_take_turns_or_work_alone():
    script = """
fit(0)
ThreadPoolExecutor(1).submit(fit, 1).result()
fit(2)
list(ThreadPoolExecutor(2).map(fit, range(4), [MPI.COMM_SELF] * 4))
"""
    status, _, err = mpirun(2, "-c", CALLS + script)
    assert status == 0, err
