"""Scripts under a plain `mpirun python`, which fail early, start other processes or get SIGTERM."""

import json
import subprocess
import sys

import pytest

from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

FIT = """
import os, subprocess, sys
import decentral
from mpi4py import MPI

world = MPI.COMM_WORLD
JOB = dict(graph="ring:4", problem="quadratic", algorithm=dict(name="extra", step_size=0.01), rounds=5)
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "before", ["", "decentral.run(JOB); sys.excepthook = sys.__excepthook__"], ids=["first", "own hook"]
)
def test_an_uncaught_error_ends_the_job(before):
    status, _, err = mpirun(2, "-c", f"{FIT}{before}\nif world.rank: open('missing.csv')\nworld.Barrier()", seconds=30)
    assert status == 1 and "missing.csv" in err, err


def test_an_error_that_a_console_has_shown_ends_nothing():
    script = "import code; code.InteractiveConsole().push('1 / 0'); assert sys.last_traceback"
    status, _, err = mpirun(2, "-c", FIT + script, seconds=30)
    assert status == 0, err


def test_a_rank_that_never_uses_mpi_fails_as_python_does():
    script = "import atexit, sys; atexit.register(lambda: print('mpi4py' in sys.modules)); import decentral; 1 / 0"
    status, out, err = mpirun(2, "-c", script, seconds=30)
    assert status == 1 and set(out.split()) == {"False"} and "ZeroDivisionError" in err


@pytest.mark.parametrize("variables", [{}, {"WORLD_SIZE": "2", "RANK": "1", "TORCHELASTIC_RUN_ID": "a"}])
def test_without_a_launcher_the_import_changes_nothing(variables, monkeypatch):
    script = """
import atexit, os, sys
state = lambda: (atexit._ncallbacks(), sys.excepthook, dict(os.environ))
before = state()
import decentral
assert state() == before and "decentral.transport" not in sys.modules
"""
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    subprocess.run([sys.executable, "-c", script], check=True, timeout=30)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_processes_of_a_rank_are_refused_or_run_alone():
    script = """
import multiprocessing

def work(ranks):
    try:
        print(decentral.run(JOB, ranks=ranks).status, flush=True)
    except decentral.DecentralError as error:
        print(error, flush=True)

if world.rank == 0:
    command = [sys.executable, "-c", f"import decentral; print(decentral.run({JOB}).status)"]
    print(subprocess.run(["sh", "-c", '"$@"; true', "sh", *command], stderr=subprocess.PIPE, text=True).stderr, flush=True)
    subprocess.run(command, env={"PATH": os.environ["PATH"]}, check=True)
    for ranks in world, MPI.COMM_SELF:
        worker = multiprocessing.get_context("fork").Process(target=work, args=(ranks,))
        worker.start()
        worker.join()
decentral.run(JOB, force=True)
"""
    status, out, err = mpirun(2, "-c", FIT + script)
    assert status == 0, err
    assert "this is a subprocess of rank 0" in out and "this is a worker process of rank 0" in out
    assert out.splitlines().count("finished") == 2


def test_a_wrapper_may_start_the_rank():
    script = f"import decentral, subprocess, sys; subprocess.run([sys.executable, '-c', {FIT + 'decentral.run(JOB)'!r}], check=True)"
    status, _, err = mpirun(2, "-c", script)
    assert status == 0, err


@pytest.mark.parametrize(("name", "expected"), [("SIGTERM", 143), ("SIGINT", 130)])
def test_after_a_signal_every_group_saves_under_mpi4py(name, expected, tmp_path):
    script = """
import signal, time
from decentral.runner import Silent

class TimeLimit(Silent):
    def start(self, *_):
        world.Barrier()
        signal.raise_signal(signal.SIGTERM)
        time.sleep(3 * world.rank)

for seed in 0, 1:
    decentral.run(JOB | dict(seed=seed, rounds=10**5, out=f"out{world.rank}"), ranks=MPI.COMM_SELF, watch=TimeLimit())
"""
    status, _, err = mpirun(2, "-m", "mpi4py", "-c", FIT + script.replace("SIGTERM", name))
    records = sorted(tmp_path.glob("out*/*/run.json"))
    found = [(json.loads(path.read_text())["status"], (path.parent / "checkpoint").exists()) for path in records]
    assert status == expected and found == [("interrupted", True)] * 2, err
