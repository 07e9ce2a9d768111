"""Ranks that die or hang while a message is in flight, and the thread levels below MULTIPLE. Each test starts its own ranks."""

import json
from pathlib import Path

import numpy as np
import pytest

from decentral.launcher import launched
from tests.support.mpirun import MPIRUN
from tests.support.thread_levels import LEVELS, mpirun

pytestmark = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")

FAILS = """
import os, signal, sys
import decentral
from decentral.transport import fragments, mpi
from decentral.runner.running.attempt import Attempt
from tests.runner import in_flight

fragments.FRAGMENT, fragments.POSTED = 24, 4
mpi.MPI.Get_processor_name = lambda: str(mpi.MPI.COMM_WORLD.rank)
take_row = Attempt._take_row

def failing(attempt, x):
    if attempt.k == 7 and decentral.launcher.launched_rank() == 2:
        assert in_flight.is_in_flight(attempt.hood)
        os.kill(os.getpid(), getattr(signal, sys.argv[1]))
    take_row(attempt, x)

Attempt._take_row = failing
method = {"name": "lt-admm-cc", "compressor": "quantize:8", "step_size": 0.1}
keys = {
    "graph": {"topology": "ring:6"},
    "problem": {"name": "quadratic", "d": 40, "L": 1.0, "mu": 0.5},
    "rounds": 150,
    "record": {"every": 1, "metrics": ["grad_norm_sq", "consensus"]},
    "transport": {"on_loss": "continue", "timeout": float(sys.argv[2])},
}
decentral.run(in_flight.configured("runs", method, **keys))
"""


@pytest.mark.parametrize("level", LEVELS)
def test_the_survivors_of_a_rank_reach_their_optimum(level, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = mpirun(level, "-c", FAILS, "SIGKILL", "60", options=["--with-ft", "ulfm"])
    assert done.returncode == 0, done.stderr
    (folder,) = Path("runs").iterdir()
    record = json.loads((folder / "run.json").read_text())
    assert record["status"] == "finished" and record["lost"][0]["agents"] == [4, 5]
    last = np.genfromtxt(folder / "trace.csv", delimiter=",", names=True)[-1]
    assert last["grad_norm_sq"] < 1e-15 and last["consensus"] < 1e-15


@pytest.mark.parametrize("level", LEVELS)
def test_a_rank_that_hangs_is_named(level, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = mpirun(level, "-c", FAILS, "SIGSTOP", "2")
    assert done.returncode == 1
    line = next(line for line in done.stderr.splitlines() if "has waited" in line)
    assert "for rank 2" in line


def test_all_events_below_the_thread_level_multiple():
    tests = str(Path(__file__).with_name("test_overlap.py"))
    chosen = "test_an_event or test_a_restart or test_long_messages"
    done = mpirun("funneled", "-m", "pytest", "-qx", "-p", "no:cacheprovider", "--with-mpi", tests, "-k", chosen)
    assert done.returncode == 0 and " passed" in done.stdout and "skipped" not in done.stdout, done.stdout + done.stderr
