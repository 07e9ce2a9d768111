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
LEAVES = """
ranks = world if sys.argv[1] == "group" else None
fit(ranks, timeout=60)
if world.rank == 0:
    sys.exit()
fit(ranks, timeout=60, seed=1)
"""
SLOW_TASK = """
import time, torch

class Files(torch.utils.data.Dataset):
    reads = 0

    def __len__(self):
        return [8, 300][world.rank]

    def __getitem__(self, index):
        Files.reads += 1
        time.sleep(0.012)
        if world.rank == 1 and Files.reads == int(sys.argv[1]):
            print("hangs", flush=True)
            time.sleep(1000)
        return torch.ones(2) * index / 300

torch.manual_seed(0)
task = decentral.torch.Task(torch.nn.Linear(2, 1), lambda agent: Files(), loss=lambda model, x: model(x).square().mean())
algorithm = dict(name="lead", step_size=0.1, estimator=dict(name="svrg", batch=4, every=2))
outcome = decentral.run(dict(task=task, graph="path:2", rounds=3, timeout=2, algorithm=algorithm, problem=dict(loss_samples=4)))
print(outcome.status)
"""
RECEIVES_ANYTHING = """
import time
from decentral.neighborhood.ranks import Ranks

box, status = np.zeros(2, np.int32), MPI.Status()
request = world.Irecv(box, MPI.ANY_SOURCE, MPI.ANY_TAG)
fit(None, timeout=4)
time.sleep(2.5 * world.rank)  # Rank 0 asks for a heartbeat after a quarter of the timeout.
Ranks.start().all_gather(0)
world.Send(np.array([7, 8], np.int32), 1 - world.rank, tag=5)
request.Wait(status)
print(f"tag {status.tag}.")
"""
every_mpi = pytest.mark.parametrize("mpi", ["own", "mpich"])


def python(shell, code, *command, arguments=()):
    (shell.folder / "fit.py").write_text(FIT + code)
    return shell.run("decentral", "launch", "-n", "2", *command, "fit.py", *arguments)


@every_mpi
@pytest.mark.parametrize("command", [(), ("python", "-m", "mpi4py")], ids=["launch", "mpi4py"])
def test_a_rank_that_exits_with_an_error_ends_the_job(mpi, command, tmp_path):
    done = python(Shell(mpi, tmp_path), EXITS, *command)
    assert done.returncode == 7, done.stderr


@every_mpi
def test_compiled_code_may_keep_the_gil_between_and_after_runs(mpi, tmp_path):
    done = python(Shell(mpi, tmp_path), KEEPS_THE_GIL)
    assert done.returncode == 0 and done.stdout.count("solved") == 2, done.stderr


@every_mpi
@pytest.mark.parametrize("ranks", ["group", "all"])
def test_a_rank_that_has_left_ends_the_wait_for_the_next_run(mpi, ranks, tmp_path):
    done = python(Shell(mpi, tmp_path), LEAVES, arguments=[ranks])
    assert done.returncode != 0 and "rank 0 has left the script, but rank 1 waits" in done.stderr, done.stderr


@every_mpi
def test_heartbeats_do_not_reach_the_script(mpi, tmp_path):
    done = python(Shell(mpi, tmp_path), RECEIVES_ANYTHING)
    assert done.returncode == 0 and done.stdout.count("tag 5.") == 2, done.stdout + done.stderr


def test_a_long_snapshot_is_no_hang(tmp_path):
    done = python(Shell("own", tmp_path), SLOW_TASK, arguments=["0"])
    assert done.returncode == 0 and done.stdout.count("finished") == 2, done.stdout + done.stderr


def test_a_hang_in_a_snapshot_is_found(tmp_path):
    done = python(Shell("own", tmp_path), SLOW_TASK, arguments=["500"])
    assert "hangs" in done.stdout and "s in round 2 for rank 1" in done.stderr, done.stdout + done.stderr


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
