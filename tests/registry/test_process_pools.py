"""The functions of a user's file can be the work of a process pool."""

import subprocess
import sys

import pytest

POOLS = """
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import Pool
import numpy as np
def part(number):
    return np.full((2, 1), number)
def load():
    with ProcessPoolExecutor(1) as executor, Pool(1) as pool:
        return np.vstack([*executor.map(part, [1]), *pool.map(part, [2])]), np.arange(4) % 2
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_a_data_function_uses_pools(tmp_path):
    (tmp_path / "mine.py").write_text(POOLS)
    code = "from decentral.data import load; print(load('mine.py:load').X.sum())"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and float(done.stdout) == 6, done.stderr
