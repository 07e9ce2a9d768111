"""The workers of a `DataLoader` outlast a SIGTERM until their rank has saved, and need the guard of `__main__`."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.mpirun import MPIRUN, environment, mpirun

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
WORKER = """
import multiprocessing, sys, time
from decentral.launcher import protect_workers

def echo(pipe):
    try:
        while True:
            pipe.send(pipe.recv())
    except EOFError:
        time.sleep(100)

if __name__ == "__main__":
    protect_workers()
    near, far = multiprocessing.Pipe()
    worker = multiprocessing.Process(target=echo, args=[far])
    worker.start()
    far.close()
    near.send("ready")
    print(near.recv(), flush=True)
    {}
"""
TIME_LIMIT = """
import signal, sys, time, torch, decentral

def main():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    peers = decentral.torch.join(model, optimizer)
    stop = []
    signal.signal(signal.SIGTERM, lambda *_: stop.append(time.monotonic()))
    loader = torch.utils.data.DataLoader(torch.ones(10_000, 4), num_workers=int(peers.rank == 0), persistent_workers=peers.rank == 0)
    for step, x in enumerate(loader):
        model(x).sum().backward()
        optimizer.step()
        if step == 1 and peers.rank == 0:
            print("ready", flush=True)
        time.sleep(0.02)
        if peers.mean(bool(stop) and time.monotonic() > stop[0] + 0.5):
            peers.save("state", optimizer, done=step + 1)
            peers.close(average=False)
            sys.exit(143)

if __name__ == "__main__":
    main()
"""
UNGUARDED = """
import multiprocessing, decentral
from decentral.neighborhood.ranks import Ranks

Ranks.start()
worker = multiprocessing.Process(target=print)
worker.start()
worker.join()
"""


def started(script, *launcher):
    Path("train.py").write_text(script)
    command = [sys.executable, *launcher, "train.py"]
    return subprocess.Popen(command, env=environment(), stdout=subprocess.PIPE, text=True, start_new_session=True)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_worker_outlasts_the_signal_of_its_job_but_not_that_of_its_parent():
    ending = """import os, signal
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.system("kill -TERM 0")
    worker.join(0.3)
    near.send("alive")
    print(near.recv())
    worker.terminate()
    worker.join(30)
    print(worker.exitcode)"""
    with started(WORKER.format(ending)) as job:
        assert job.communicate(timeout=60)[0].split() == ["ready", "alive", "-15"]


def test_a_worker_ends_with_a_parent_that_does_not_catch_the_signal():
    with started(WORKER.format("time.sleep(100)")) as job:
        assert job.stdout.readline() == "ready\n"
        os.killpg(job.pid, signal.SIGTERM)
        job.communicate(timeout=60)  # The output stays open as long as the worker or the server lives.
    assert job.returncode == -signal.SIGTERM


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_the_ranks_save_after_sigterm_with_and_without_a_worker():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    with started(TIME_LIMIT, "-m", "decentral", "launch", "-n", "2") as job:
        assert "ready\n" in job.stdout
        job.terminate()
        job.communicate(timeout=120)
    assert job.returncode == 143
    assert len(list(Path("state").glob("*of2.pt"))) == 2


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_the_error_of_a_script_without_the_guard_names_it():
    Path("train.py").write_text(UNGUARDED)
    status, _, err = mpirun(2, "train.py")
    assert status != 0
    assert 'under `if __name__ == "__main__":`' in err and "subprocess.run" not in err
