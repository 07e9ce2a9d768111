"""Signals to `decentral launch`, and restarts of a user's script."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from decentral.cli import main
from tests.support.hosts import NAME, SCRIPT, lab, start
from tests.support.mpirun import pytestmark  # noqa: F401

LAUNCH = [sys.executable, "-m", "decentral", "launch"]
SAVES_SLOWLY = """
import os, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.write(1, b"ready\\n")
signal.sigwait([signal.SIGTERM])
os.write(1, b"saving\\n")
time.sleep(float(sys.argv[1]))
os.write(1, b"saved\\n")
"""


def launched(seconds):
    command = [*LAUNCH, "-n", "2", "python", "-c", SAVES_SLOWLY, str(seconds)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)


def wait_for(job, line, ranks=2):
    for _ in range(ranks):
        assert f"{line}\n" in job.stdout


@pytest.mark.parametrize(("send", "number"), [(os.kill, signal.SIGTERM), (os.killpg, signal.SIGINT)])
def test_the_ranks_have_time_to_save(send, number):
    with launched(3) as job:
        wait_for(job, "ready")
        send(job.pid, number)
        assert job.stdout.read().count("saved") == 2
    assert job.returncode == 128 + number


def test_a_second_ctrl_c_ends_the_ranks():
    with launched(100) as job:
        wait_for(job, "ready")
        os.killpg(job.pid, signal.SIGINT)
        wait_for(job, "saving")
        time.sleep(0.5)
        os.killpg(job.pid, signal.SIGINT)
        assert "saved" not in job.stdout.read()
    assert job.returncode == 130


def test_the_ranks_of_other_hosts_get_the_signal_too(three_hosts):
    """On the emulated hosts, all processes would otherwise descend from the launcher."""
    blind = "import sys; from decentral.cli import launch; launch.stopping.descendants = lambda pid: [pid]"
    hosts = ["-n", "2", "--host", f"{NAME}2,{NAME}3", sys.executable, "-c", SAVES_SLOWLY, "3"]
    agent = {"PRTE_MCA_plm": "ssh", "PRTE_MCA_plm_ssh_agent": str(SCRIPT)}
    with start(
        "on", f"{NAME}1", sys.executable, "-c", f"{blind}; sys.exit(launch.launch(sys.argv[1:]))", *hosts, **agent
    ) as job:
        wait_for(job, "ready")
        job.terminate()
        assert job.stdout.read().count("saved") == 2


@pytest.mark.parametrize(
    ("failure", "starts", "status"), [("os.kill(os.getpid(), 9)", 3, 137), ("1 / 0", 1, 1), ("", 1, 0)]
)
def test_a_killed_script_restarts_and_one_with_an_error_does_not(failure, starts, status):
    program = f"import os, sys; print('start', sys.argv[1:], flush=True); {failure}"
    done = subprocess.run(
        [*LAUNCH, "--restarts", "2", "-n", "1", "python", "-c", program], capture_output=True, text=True
    )
    assert (done.stdout.count("start []"), done.returncode) == (starts, status)


def test_restarts_alone_wait_for_a_host_that_is_off(three_hosts):
    program = "import os, time; os.write(1, b'ready\\n'); time.sleep(2 if os.path.exists('again') else 200)"
    with start("run", "--restarts", "1", "-n", "3", sys.executable, "-c", program) as job:
        wait_for(job, "ready", 3)
        lab("off", f"{NAME}2")
        assert any("waiting until 3 hosts answer" in line for line in job.stderr)
        Path("again").touch()
        lab("boot", f"{NAME}2")
        wait_for(job, "ready", 3)
        assert job.wait(120) == 0


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("--min-hosts 2 --host a,b train.py", "needs --restarts"),
        ("--restarts 1 --min-hosts 3 --host a,b train.py", "at most the 2 hosts"),
        ("--restarts 1 --min-hosts 1 -n 2 echo", "needs a list of hosts"),
        ("--restarts 1 --min-hosts 1 -n 3 --host a,b train.py", "give -n 2"),
        ("--restarts 1 --min-hosts 1 --host a,b job.toml", "not for decentral run"),
        ("--restarts 1 --min-host 1 --host a,b train.py", 'did you mean "--min-hosts"'),
    ],
)
@pytest.mark.usefixtures("machine")
def test_refusals(typed, said, capsys):
    assert main(["launch", *typed.split()]) == 2
    assert said in capsys.readouterr().err


@pytest.mark.usefixtures("machine")
def test_min_hosts_fills_the_slots(capsys):
    Path("hosts").write_text("a slots=2\nb slots=3 # fast\n")
    assert main(["launch", "--dry-run", "--restarts=1", "--min-hosts=1", "--hostfile=hosts", "train.py"]) == 0
    assert " -n 5 " in capsys.readouterr().out
