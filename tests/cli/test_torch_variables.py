"""`decentral launch` gives a program the environment variables of torchrun."""

import os
import shutil
import socket
import subprocess
import sys

import pytest

from decentral import launcher
from decentral.cli.launch import rank_start, torch_variables
from decentral.cli.launch.mpirun import search_path
from decentral.errors import ConfigError, LaunchError

SHOW = ("sh", "-c", "echo $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK $MASTER_ADDR:$MASTER_PORT")
DDP = """\
import os
rank = int(os.environ["RANK"])
import sys, torch, decentral
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(512, 512, bias=False))
decentral.torch.compress(model)
model(torch.full((1, 512), 1.0 + 2 * rank)).sum().backward()
assert model.compression_state.bytes_sent < model.compression_state.bytes_uncompressed / 4
assert "mpi4py.MPI" not in sys.modules
sys.stdout.write(f"{rank} {model.module.weight.grad.mean():.1f}\\n")
torch.distributed.destroy_process_group()
"""


def lines(*command, **variables):
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=180)
    assert done.returncode == 0, done.stderr
    return sorted(done.stdout.splitlines())


def launch(*words, **variables):
    if not shutil.which("mpirun", path=search_path()):
        pytest.skip("no mpirun")
    return lines(sys.executable, "-m", "decentral", "launch", *words, **variables)


@pytest.mark.warm
def test_a_script_for_torchrun_runs_unchanged():
    pytest.importorskip("torch", reason="PyTorch is not installed")
    assert launch("-n", "2", "python", "-c", DDP) == ["0 2.0", "1 2.0"]


def test_any_program_gets_them_and_the_user_may_choose_the_address():
    assert launch("-n", "1", *SHOW, RANK="5", MASTER_ADDR="a", MASTER_PORT="7") == ["0/1 0/1 0 a:7"]
    found = launch("-n", "2", "--host", "localhost:2", *SHOW, MASTER_PORT="7")
    assert found == ["0/2 0/2 0 127.0.0.1:7", "1/2 1/2 0 127.0.0.1:7"]


@pytest.mark.parametrize(
    ("hosts", "variables", "expected"),
    [
        ("b,a,b,a,b", "OMPI_COMM_WORLD_SIZE=5 OMPI_COMM_WORLD_RANK=3", "3/5 1/2 1 b:7"),
        ("localhost,localhost", "OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_LOCAL_SIZE=1", "/ / :"),
        (
            rank_start.FROM_SLURM,
            "SLURM_PROCID=9 SLURM_STEP_NUM_TASKS=12 SLURM_LOCALID=1 SLURM_NODEID=2 "
            "SLURM_STEP_TASKS_PER_NODE=4(x2),3,1 SLURM_STEP_NODELIST=r1-n[03,08-09],x",
            "9/12 1/3 2 r1-n03:7",
        ),
    ],
    ids=["mpirun", "unexpected hosts", "srun"],
)
def test_several_hosts(hosts, variables, expected):
    given = dict(pair.split("=") for pair in variables.split())
    assert lines(*torch_variables.START, hosts, rank_start.FIRST_HOST, "7", *SHOW, **given) == [expected]


@pytest.mark.core
def test_jobs_on_one_host_get_different_ports(monkeypatch):
    assert len({torch_variables._free_port() for _ in range(4)}) > 1
    with socket.create_server(("127.0.0.1", 0)) as other_job:
        monkeypatch.setattr(torch_variables, "PORTS", [other_job.getsockname()[1]])
        with pytest.raises(ConfigError, match="set MASTER_PORT"):
            torch_variables._free_port()


def test_a_worker_of_a_rank_is_not_taken_for_torchrun(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    for name in "RANK", "WORLD_SIZE", launcher.OWN_WORLD_SIZE:
        monkeypatch.setenv(name, "1" if name == "RANK" else "2")
    launcher.refuse_torchrun()
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "a")
    with pytest.raises(LaunchError, match=r"decentral\.torch\.compress"):
        launcher.refuse_torchrun()
