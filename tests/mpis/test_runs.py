"""Runs on MPICH and Intel MPI, started as a user starts them."""

import json
import os
import signal

import pytest

from tests.mpis import conda
from tests.mpis.shell import Shell, is_running
from tests.slurm.cluster import PATIENCE, wait_for

RUN = ("config.toml", "--set", "rounds=40")
LIBRARIES = {"mpich": "MPICH", "intel": "Intel"}
FAILS_IN_A_ROUND = """
import decentral
from slow import Slow

class Fails(Slow):
    def encode(self, v, key):
        if key.round == 30 and decentral.launcher.launched_rank() == 1:
            raise KeyError("only on rank 1")
        return super().encode(v, key)

if __name__ == "__main__":
    decentral.run(decentral.load("config.toml", ["algorithm.compressor=fails.py:Fails", "transport.timeout=60"]))
"""
FAILS_BETWEEN_RUNS = """
import decentral

experiment = decentral.load("config.toml", ["rounds=5", "transport.timeout=60"])
decentral.run(experiment)
if decentral.launcher.launched_rank() == 1:
    raise KeyError("only on rank 1")
decentral.run(experiment, force=True)
"""


@pytest.fixture(scope="module", params=conda.ENVIRONMENTS)
def mpi(request):
    return request.param


@pytest.fixture
def shell(mpi, tmp_path):
    return Shell(mpi, tmp_path)


@pytest.fixture(scope="module")
def one_process(mpi, tmp_path_factory):
    return Shell(mpi, tmp_path_factory.mktemp("alone")).final_model("run", *RUN)[0]


def test_three_ranks_have_the_bits_of_one_process(shell, one_process):
    model, output = shell.final_model("launch", "-n", "3", "-genv", "A=1", *RUN)
    assert model == one_process and f"3 MPI ranks, {LIBRARIES[shell.mpi]}" in output, output


@pytest.mark.parametrize(("event", "options"), [("SIGTERM", ()), ("Ctrl-C", ()), ("Ctrl-C", ("--restarts", "1"))])
def test_a_stopped_run_resumes(event, options, shell, one_process):
    with shell.held(3, *options, "-n", "3", *RUN) as (launcher, terminal):
        if event == "SIGTERM":
            launcher.terminate()
        else:
            os.write(terminal, b"\x03")
        assert launcher.wait(PATIENCE) != 0, shell.log()
        [record] = shell.folder.glob("results/*/run.json")
        assert json.loads(record.read_text())["status"] == "interrupted", shell.log()
        wait_for(lambda: not any(map(is_running, shell.ranks())), shell.log)
    command = ["run"]
    if event == "SIGTERM":  # One resume on ranks is enough, because those of these MPIs spin while they wait.
        command = ["launch", "-n", "2"]
    model, output = shell.final_model(*command, *RUN, "--resume")
    assert model == one_process and "resumed   at round" in output


def test_a_second_ctrl_c_ends_the_ranks_at_once(shell):
    with shell.held(3, "--restarts", "1", "-n", "3", *RUN) as (launcher, terminal):
        for rank in shell.ranks():
            os.kill(rank, signal.SIGSTOP)  # they cannot answer the first
        wait_for(lambda: os.write(terminal, b"\x03") and launcher.poll() is not None, shell.log, pause=0.5)
        assert launcher.returncode == 130
        wait_for(lambda: not any(map(is_running, shell.ranks())), shell.log)


@pytest.mark.parametrize("script", [FAILS_BETWEEN_RUNS, FAILS_IN_A_ROUND], ids=["between runs", "in a round"])
def test_an_exception_on_one_rank_ends_the_job(script, shell):
    (shell.folder / "fails.py").write_text(script)
    done = shell.run("decentral", "launch", "-n", "3", "fails.py")
    assert done.returncode != 0 and "only on rank 1" in done.stderr, done.stdout + done.stderr
    assert "timeout" not in done.stderr
