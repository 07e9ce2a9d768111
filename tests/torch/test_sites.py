"""Sites with private disks that leave and return."""

import os
import re
import signal
import sys
import threading
from pathlib import Path

import pytest

from tests.support.hosts import NAME, lab, start
from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

pytest.importorskip("torch", reason="PyTorch is not installed")

TRAIN = """
import os, sys, time, torch, decentral
model = torch.nn.Linear(32, 32)
optimizer = torch.optim.AdamW(model.parameters())
peers = decentral.torch.join(model, optimizer, parts=2, exchange="mean")
step = peers.resume("state", optimizer)
assert os.uname().nodename.endswith(str(peers.site + 1))
say = lambda what: peers.rank or print(what, step, "on", peers.ranks, file=sys.stderr, flush=True)
say("resumed")
while not peers.mean(os.path.exists("enough")):
    for step in range(step + 1, step + 4):
        time.sleep(0.1)
        model(torch.randn(8, 32)).square().mean().backward()
        optimizer.step()
    say("saving")
    peers.save("state", optimizer, done=step)
    say("saved")
peers.close()
"""


@pytest.mark.warm
def test_histories(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    status, _, err = mpirun(4, "-m", "mpi4py", "-m", "tests.torch.site_histories", seconds=600)
    assert status == 0, err[-3000:]
    said = re.sub(r" \(\S+\)", "", err)
    assert "continuing after step 3: site 0 is absent" in said
    assert "site 0 missed steps 4 to 6, and did not return" in said
    assert "site 0 missed steps 4 to 7; site 2 missed steps 7 to 7. The state of step 3" in said


def test_the_launcher_goes_on_without_a_host_and_takes_it_back(three_hosts, tmp_path, monkeypatch):
    """The second host is off at the start, and boots. Then the third falls silent."""
    script = tmp_path / "train.py"
    script.write_text(TRAIN)
    assert lab("up", "3", "--disks", "sites")[0] == 0
    monkeypatch.chdir("sites")
    lab("off", f"{NAME}2")
    job = start("run", "--restarts", "1", "--min-hosts", "2", "-n", "3", sys.executable, str(script))
    timer = threading.Timer(900, job.kill)
    timer.start()
    said = []

    def wait_for(pattern):
        for line in job.stderr:
            said.append(line)
            if found := re.search(pattern, line):
                return int(found[1])
        pytest.fail("".join(said))

    def last(what):
        return int(re.findall(rf"{what} (\d+)", "".join(said))[-1])

    try:
        wait_for(r"saved (\d+) on 2")
        lab("boot", f"{NAME}2")
        back = wait_for(r"resumed (\d+) on 3")
        assert back == last("saving")
        wait_for(r"saved (\d+) on 3")
        with start("cut", f"{NAME}3", "1000", new_session=True) as cut:
            try:
                left = wait_for(r"resumed (\d+) on 2")
                assert left >= last("saved")
                wait_for(r"saved (\d+) on 2")
                Path(f"{NAME}1/enough").touch()
                missed = (
                    rf"site 1 \S+ missed steps 1 to {back}; site 2 \S+ missed steps {left + 1} to (\d+), and did not"
                )
                assert wait_for(missed) == last("saved")
                assert job.wait(120) == 0
            finally:
                os.killpg(cut.pid, signal.SIGTERM)
    finally:
        timer.cancel()
        job.kill()
        lab("down")
        job.communicate()
