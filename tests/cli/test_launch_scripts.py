"""Signals to `decentral launch`, and restarts of a user's script."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from decentral.cli import main
from decentral.cli.launch.stopping import TERMINATE
from decentral.launcher import JOB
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


REPORT = "from decentral.transport.status import *; report_of_script(Status({})); 1 / 0"


@pytest.mark.parametrize(
    ("failure", "starts", "status", "said"),
    [
        ("os.kill(os.getpid(), 9)", 3, 137, "no restarts left"),
        ("resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); os.abort()", 2, 134, "without a new peers.save"),
        (REPORT.format("Event.SAVED, summary='the same step'"), 2, 1, "without a new peers.save"),
        (REPORT.format("Event.SILENT"), 3, 1, "has lost a host or a rank"),
        ("sys.exit(2)", 1, 2, "configuration error"),
        ("", 1, 0, ""),
    ],
)
def test_a_script_restarts_unless_its_failure_would_repeat(failure, starts, status, said):
    program = f"import os, resource, sys; print('start', sys.argv[1:], flush=True); {failure}"
    done = subprocess.run(
        [*LAUNCH, "--restarts", "2", "-n", "1", "python", "-c", program], capture_output=True, text=True
    )
    assert (done.stdout, done.returncode) == ("start []\n" * starts, status)
    assert said in done.stderr


FAILS_AFTER_EACH_SAVE = """
import io, sys, torch, decentral
sys.stdout = io.StringIO()
model = torch.nn.Linear(1, 1)
peers = decentral.torch.join(model, torch.optim.SGD(model.parameters()))
done = peers.resume("state") + 1
peers.save("state", done=done)
assert done == 3, "CUDA error"
"""


@pytest.mark.warm
def test_a_script_restarts_for_as_long_as_it_saves_between_its_failures(tmp_path):
    pytest.importorskip("torch", reason="PyTorch is not installed")
    command = [*LAUNCH, "--restarts", "2", "-n", "1", "python", "-c", FAILS_AFTER_EACH_SAVE]
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, timeout=120)
    assert (done.returncode, done.stderr.count("restarts from its last save")) == (0, 2), done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
def test_the_script_that_signals_the_ranks_spares_itself():
    """Open MPI puts its text into its environment."""
    token = os.urandom(8).hex()
    script = TERMINATE.format(mark=f"{JOB}={token}")
    variables = os.environ | {"OMPI_COMM_WORLD_RANK": "0"}
    with subprocess.Popen(["sleep", "20"], env=variables | {JOB: token}) as rank:
        status = subprocess.call(["sh", "-c", script, "another-host"], env=variables | {"OMPI_ARGV": script})
    assert (status, rank.returncode) == (0, -signal.SIGTERM)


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
    Path("hosts").write_text("a\nb slots=3\n")
    assert main(["launch", "--dry-run", "--restarts=1", "--min-hosts=1", "--hostfile=hosts", "train.py"]) == 2
    assert 'write "a slots=1"' in capsys.readouterr().err


@pytest.mark.parametrize(
    ("chosen", "excluded"), [({}, "127.0.0.1/8,sppp,docker0"), ({"OMPI_MCA_btl_tcp_if_include": "eth0"}, "")]
)
def test_the_ranks_of_srun_avoid_the_bridge_of_docker(machine, monkeypatch, chosen, excluded):
    for name, text in {"srun": 'echo "$OMPI_MCA_btl_tcp_if_exclude" > excluded', "scontrol": "", "squeue": ""}.items():
        Path(name).write_text(f"#!/bin/sh\n{text}\n")
        Path(name).chmod(0o755)
    os.environ.update(chosen, SLURM_JOB_ID="7", SLURM_JOB_NUM_NODES="2", SLURM_NTASKS="8", SLURM_MPI_TYPE="pmix")
    monkeypatch.setattr("socket.if_nameindex", lambda: [(1, "eth0"), (2, "docker0")])
    assert main(["launch", "true"]) == 0
    assert Path("excluded").read_text().strip() == excluded
