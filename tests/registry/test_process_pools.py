"""The functions of a user's file can be the work of a process pool, and the script keeps its start method."""

import subprocess
import sys

import pytest

POOLS = """
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from multiprocessing import Pool, Process, get_start_method
import time, networkx as nx, numpy as np
from decentral.problems import load as load_problem

def part(number):
    return np.full((2, 1), number)
def pooled(number):
    with Pool(1) as pool:
        return pool.map(part, [number])[0]
def load():
    with ProcessPoolExecutor(1) as executor:
        return np.vstack([*executor.map(part, [1]), pooled(2)]), np.arange(4) % 2
def graph():
    return nx.path_graph(pooled(2).max())
def metric(x):
    worker = Process(target=lambda: time.sleep(100))
    worker.start()
    time.sleep(0.1)
    worker.terminate()  # It must not have the handler of the run.
    worker.join(20)
    status = worker.exitcode
    worker.kill()
    assert status == -15
    return 0.0
class Mine(load_problem("logistic")):
    @classmethod
    def build(cls, own, keys):
        assert get_start_method() == "fork"
        return super().build(own, keys)
"""
SCRIPT = """
import multiprocessing, sys, decentral
if sys.argv[1:]:
    multiprocessing.Queue()  # Like a progress bar, it makes Python fix the default start method.
before = multiprocessing.get_start_method(allow_none=True)
print(decentral.data.load("mine.py:load").X.sum())
keys = {"data": "mine.py:load", "graph": "mine.py:graph", "problem": "problem.py:Mine", "metrics": ["mine.py:metric"]}
outcome = decentral.run(decentral.configure(**keys, intercept=False, algorithm="lead", step_size=0.1, rounds=1))
assert outcome.status == "finished" and multiprocessing.get_start_method(allow_none=True) == before
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.parametrize("arguments", [[], ["fixed"]], ids=["unset", "fixed"])
def test_the_code_of_a_file_uses_pools(arguments, tmp_path):
    for name in "mine.py", "problem.py":
        (tmp_path / name).write_text(POOLS)
    command = [sys.executable, "-c", SCRIPT, *arguments]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and float(done.stdout.split()[0]) == 6, done.stderr
