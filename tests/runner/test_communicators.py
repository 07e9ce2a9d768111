"""Runs on a script's own communicators, and scripts that finalize MPI."""

import pytest

import decentral
from decentral.errors import ConfigError
from tests.support.mpirun import mpirun, ours, pytestmark  # noqa: F401

START = """
import os, signal, sys, threading, time
import numpy as np
from mpi4py import MPI
import decentral

world = MPI.COMM_WORLD
rank = world.rank

def data(seed):
    rng = np.random.default_rng(seed)
    return rng.normal(size=(40, 3)), rng.normal(size=40)

def ridge(seed, rounds=200, **keys):
    method = dict(name="nids", step_size=0.4)
    keys |= {"intercept": False, "l2": 0.1}
    return decentral.configure(graph="ring:4", algorithm=method, problem="least-squares", data=data(seed), rounds=rounds, **keys)

def solve(seed, comm):
    outcome = decentral.run(ridge(seed), ranks=comm)
    X, y = data(seed)
    assert comm.rank or np.allclose(outcome.x, np.linalg.solve(X.T @ X / 40 + 0.1 * np.eye(3), X.T @ y / 40), atol=1e-5)
    return outcome

def refused(words, call):
    try:
        call()
    except decentral.errors.ConfigError as error:
        assert words in str(error), error
    else:
        raise AssertionError(words)
"""

GROUPS = """
import decentral.runner.resuming.resume
from decentral.transport import farewell

def resources():
    farewell.release_completed()
    probes = [MPI.COMM_SELF.Dup() for _ in range(8)]
    handles = sorted(probe.py2f() for probe in probes)
    for probe in probes:
        probe.Free()
    return handles, sum(thread.name == "decentral-watch" for thread in threading.enumerate())

users = world.Split(0 if rank else MPI.UNDEFINED)
if users:
    decentral.runner.resuming.resume.LOCK_TIMEOUT = 60
    group = users.Split(rank % 2, -rank)
    own_message = group.irecv()
    folders = users.allgather(solve(rank % 2, group).folder)
    assert len(set(folders)) == 2
    assert sum(users.allgather(solve(2, group).again)) == 2  # One group gets the result of the other.
    solve(10 + rank, MPI.COMM_SELF)
    if rank % 2:
        before = resources()
        for seed in (20, 21):
            solve(seed, group)
            short_lived = group.Dup()
            decentral.setup(ridge(seed), ranks=short_lived).close()
            short_lived.Free()
        group.Barrier()  # MPI releases a freed communicator once the other rank's farewell has arrived.
        assert resources() == before
    refused("COMM_NULL", lambda: solve(0, MPI.COMM_NULL))
    group.send("own", 1 - group.rank, tag=31001)
    assert own_message.wait() == "own"
    setup = decentral.setup(ridge(0), ranks=group)
MPI.Finalize()
refused("MPI.Finalize()", lambda: decentral.run(ridge(0)))
refused("MPI.Finalize()", lambda: solve(0, world))
if rank:
    refused("MPI.Finalize()", lambda: list(decentral.rounds(setup)))
    setup.close()
print("went on")
"""

STOPPED = """
group = world.Split(min(rank, 1), -rank)
if rank:
    setup = decentral.setup(ridge(0, transport=dict(timeout=2)), ranks=group)
    group.Barrier()
    if rank == 2:
        os.kill(os.getpid(), signal.SIGSTOP)
    list(decentral.rounds(setup))
"""

FAILING = """
if rank:
    open("file", "w").close()
    decentral.run(dict(graph="ring:4", algorithm="nids", problem="least-squares", data=data(0), out="file/runs"), ranks=MPI.COMM_SELF)
world.Barrier()
"""

JOINED = """
import torch
import decentral.torch

solve(0, world)
decentral.run(ridge(1))
model = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
peers = decentral.torch.join(model, optimizer)

def step():
    optimizer.zero_grad()
    model(torch.ones(3) + rank).sum().backward()
    optimizer.step()

for _ in range(3 + 2 * rank):
    step()
MPI.Finalize()
step()
peers.close()
refused("MPI.Finalize()", lambda: decentral.torch.join(model, optimizer))
print("went on")
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_groups_run_side_by_side_while_a_rank_stays_out():
    status, out, err = mpirun(5, "-c", START + GROUPS)
    assert (status, out.count("went on")) == (0, 5), err


def test_a_group_names_its_stopped_rank_as_the_launcher_does():
    status, _, err = mpirun(3, "-c", START + STOPPED)
    assert status != 0
    assert "rank 1 has waited" in err and "for rank 2" in err and "No heartbeat" in err, err


def test_an_uncaught_error_of_one_group_ends_the_job():
    status, _, err = mpirun(2, "-c", START + FAILING)
    assert status == 2 and "file/runs" in ours(err)[0], err


def test_a_script_goes_on_after_finalizing_with_an_open_training():
    pytest.importorskip("torch")
    status, out, err = mpirun(2, "-c", START + JOINED)
    assert (status, out.count("went on")) == (0, 2), err


@pytest.mark.parametrize("ranks", [0, 4, "world", [0, 1]])
@pytest.mark.parametrize("function", [decentral.run, decentral.setup])
def test_other_values_of_ranks_are_refused(function, ranks):
    with pytest.raises(ConfigError, match="give an mpi4py communicator"):
        function(decentral.configure(graph="ring:4", algorithm="nids", problem="quadratic"), ranks=ranks)


def test_a_result_that_appears_during_the_wait_for_the_lock_is_checked(monkeypatch):
    from decentral.runner.resuming import resume

    experiment = decentral.configure(graph="ring:4", algorithm="nids", problem="quadratic", rounds=5)
    take = resume.take

    def take_after_another_group(lock):
        monkeypatch.setattr(resume, "take", take)
        decentral.run(experiment)
        monkeypatch.setattr(resume, "changed_since", lambda *_: "the data")
        take(lock)

    monkeypatch.setattr(resume, "take", take_after_another_group)
    assert not decentral.run(experiment).again
