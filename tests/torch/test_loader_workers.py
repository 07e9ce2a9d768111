"""The workers of a `DataLoader` outlast a SIGTERM until their rank has saved, and need the guard of `__main__`."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.mpirun import MPIRUN, environment, mpirun

pytest.importorskip("torch", reason="PyTorch is not installed")
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
WORKERS = """
import multiprocessing, os, signal, subprocess, sys, time, torch

class Clips(torch.utils.data.Dataset):
    def __getitem__(self, index):
        if index == "hang":
            time.sleep(100)
        decoder = subprocess.Popen(["sleep", "100"])
        if not (child := os.fork()):
            time.sleep(100)
        time.sleep(0.1)
        decoder.terminate()
        os.kill(child, signal.SIGTERM)
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
        return os.getpid(), decoder.wait(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), len(blocked)

def sleep(pipe, has_handler):
    if has_handler:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    pipe.send("ready")
    time.sleep(100)

def status_after_terminate(has_handler):
    near, far = multiprocessing.Pipe()
    worker = multiprocessing.Process(target=sleep, args=[far, has_handler])
    worker.start()
    near.recv()
    worker.terminate()
    worker.join()
    return worker.exitcode

def batches(*indices, **keys):
    return iter(torch.utils.data.DataLoader(Clips(), batch_size=None, sampler=indices, num_workers=1, **keys))

def ends(pid):
    deadline = time.monotonic() + 20
    while os.path.exists(f"/proc/{{pid}}") and time.monotonic() < deadline:
        time.sleep(0.02)
    return not os.path.exists(f"/proc/{{pid}}")

if __name__ == "__main__":
    from decentral.launcher.workers import protect_loaders
    protect_loaders()
    {}
"""
TIME_LIMIT = """
import signal, sys, time, torch, decentral

def main():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    peers = decentral.torch.join(model, optimizer, compressor="mine.py:Mine")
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


def output_of(script):
    with started(WORKERS.format(script.replace("\n", "\n    "))) as job:
        try:
            return job.communicate(timeout=90)[0].splitlines()  # It stays open as long as a worker or the server lives.
        finally:
            with suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)


def test_terminate_works_in_workers_and_in_what_they_start():
    script = """
loader = batches(0, "hang")
worker, *found = next(loader)
print(*found)
os.kill(worker, signal.SIGTERM)  # The script does not catch the signal, and so has nothing to save.
print(ends(worker))
signal.signal(signal.SIGTERM, print)
print(status_after_terminate(False), status_after_terminate(True))
"""
    assert output_of(script) == ["-15 -15 0", "True", "-15 7"]


def test_a_loader_outlasts_the_signal_of_its_job_until_the_script_exits():
    """The handler removes itself, so that a second signal would end the script."""
    script = """
signal.signal(signal.SIGTERM, lambda *_: signal.signal(signal.SIGTERM, signal.SIG_DFL))
loader = batches(0, persistent_workers=True)
list(loader)
os.killpg(0, signal.SIGTERM)
time.sleep(0.5)
print(len(multiprocessing.active_children()), len(list(batches(0))))
"""
    assert output_of(script) == ["1 1"]


def test_a_loader_ends_with_a_script_that_dies_after_the_signal():
    script = """
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
loader = batches(0, persistent_workers=True)
print(len(list(loader)), flush=True)
os.killpg(0, signal.SIGTERM)
time.sleep(100)
"""
    assert output_of(script) == ["1"]


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_the_ranks_save_after_sigterm_with_and_without_a_worker():
    Path("mine.py").write_text("from decentral.compressors import Quantize\n\nclass Mine(Quantize):\n    pass\n")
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
