"""Outside its runs, a user's script behaves as it would without decentral. This holds on every MPI."""

import json
import os
import signal

import pytest

from tests.mpis.shell import Shell, is_running
from tests.slurm.cluster import PATIENCE, wait_for

FIT = """
import ctypes, sys
import numpy as np
from mpi4py import MPI
import decentral

world = MPI.COMM_WORLD
X = np.random.default_rng(world.rank).normal(size=(50, 3))

def fit(ranks=world, **keys):
    data = {"X": X, "y": X[:, 0], "per_rank": True}
    usual = dict(data=data, problem="least-squares", algorithm="nids", step_size=0.1, graph="ring:2", rounds=5, timeout=2)
    return decentral.run(usual | keys, ranks=ranks)
"""
EXITS = """
fit(timeout=60)
if world.rank == 1:
    sys.exit(7)
world.Barrier()
"""
KEEPS_THE_GIL = """
def solve(rank):
    if world.rank == rank:
        ctypes.PyDLL(None).sleep(5)

fit(timeout=60)
fit(seed=1)
solve(0)
fit(seed=2)
fit(seed=3, ranks=None)
solve(1)
fit(seed=4, ranks=None)
solve(0)
print("solved")
"""
CATCHES_ERRORS = """
def free_handle():
    probe = world.Dup()
    handle = probe.py2f()
    probe.Free()
    return handle

handles = []
for _ in range(4):
    for keys in {"x0": np.zeros(7)}, {"problem": "logistic"}, {"record": {"metrics": ["test_error"]}}:
        try:
            fit(timeout=60, **keys)
            sys.exit(f"{keys} were accepted")
        except decentral.DecentralError:
            handles.append(free_handle())
assert len(set(handles[1:])) == 1, handles
"""
every_mpi = pytest.mark.parametrize("mpi", ["own", "mpich"])


def python(shell, code, *command):
    (shell.folder / "fit.py").write_text(FIT + code)
    return shell.run("decentral", "launch", "-n", "2", *command, "fit.py")


@every_mpi
@pytest.mark.parametrize("command", [(), ("python", "-m", "mpi4py")], ids=["launch", "mpi4py"])
def test_a_rank_that_exits_with_an_error_ends_the_job(mpi, command, tmp_path):
    done = python(Shell(mpi, tmp_path), EXITS, *command)
    assert done.returncode == 7, done.stderr


@every_mpi
def test_compiled_code_may_keep_the_gil_between_and_after_runs(mpi, tmp_path):
    done = python(Shell(mpi, tmp_path), KEEPS_THE_GIL)
    assert done.returncode == 0 and done.stdout.count("solved") == 2, done.stderr


def test_a_caught_error_leaves_no_communicator(tmp_path):
    done = python(Shell("own", tmp_path), CATCHES_ERRORS)
    assert done.returncode == 0, done.stderr


def lines(shell):
    """Return what the script has noted of each fold since the last call."""
    file = shell.folder / "folds"
    found = {int(line.split()[0]): line.split()[1:] for line in file.read_text().splitlines()}
    file.unlink()
    return found


def statuses(shell):
    return sorted(json.loads(file.read_text())["status"] for file in shell.folder.glob("results/*/run.json"))


@every_mpi
def test_sigterm_stops_every_fold_and_each_resumes_its_own(mpi, tmp_path):
    shell = Shell(mpi, tmp_path)
    with shell.held(3, "-n", "4", "folds.py") as (launcher, _):
        launcher.terminate()
        assert launcher.wait(PATIENCE) == 143, shell.log()
        wait_for(lambda: not any(map(is_running, shell.ranks())), shell.log)
    assert statuses(shell) == ["finished", "finished", "interrupted", "interrupted"], shell.log()
    assert len({file.parent for file in tmp_path.glob("results/*/checkpoint/*.npz")}) == 4
    traces = {file: file.read_text() for file in tmp_path.glob("results/*/trace.csv")}

    done = shell.run("decentral", "launch", "-n", "4", "folds.py")
    assert done.returncode == 0 and "changed" not in done.stderr, done.stderr
    assert statuses(shell) == ["finished"] * 5
    assert len({folder for _, _, folder in lines(shell).values()}) == 5
    for file, begun in traces.items():  # A fit that started again would have other seconds in these rows.
        assert file.read_text().startswith(begun)


def test_a_group_that_has_saved_waits_for_the_other(tmp_path):
    """Slurm signals the ranks itself at `scancel`."""
    shell = Shell("own", tmp_path)
    script = tmp_path / "folds.py"
    script.write_text(script.read_text().replace("world.Barrier()", ""))
    with shell.held(3, "-n", "3", "folds.py") as (launcher, _):
        for rank in shell.ranks():
            os.kill(rank, signal.SIGTERM)
        assert launcher.wait(PATIENCE) == 143, shell.log()
    assert statuses(shell) == ["finished", "finished", "interrupted", "interrupted"], shell.log()
