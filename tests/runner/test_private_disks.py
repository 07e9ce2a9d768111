"""Hosts that share no folder: checkpoints in parts, and the model at every site."""

import random
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import experiment
from decentral.errors import ConfigError
from decentral.storage.checkpoint import checkpoints, round_of
from decentral.storage.records import read_final, read_rows, read_run_record
from tests.support.hosts import NAME, lab, start
from tests.support.mpirun import PLAIN_MPIRUN, environment, mpirun, pytestmark  # noqa: F401

COMMAND = (sys.executable, "-m", "decentral", "run", "job.toml", "--resume")
CONVEX = """
rounds = 400
graph = "ring:6"
problem = "quadratic"
algorithm = { name = "choco-sgd", step_size = 0.001, mixing_step = 0.2, compressor = "quantize:4" }
record = { every = 1, checkpoint = 1 }
"""
TASK = """
rounds = 6
graph = "ring:3"
problem = { task = "job.py:task" }
algorithm = { name = "d-psgd", step_size = 0.1 }
record = { every = 1, checkpoint = 2, best = "test_loss" }
"""
FIRST_DIES = """
import os, sys
from decentral import cli, launcher
from decentral.runner.run_folder import RunFolder

if launcher.launched_rank() == 0:
    RunFolder._prune = lambda *arguments: os.kill(os.getpid(), 9)
sys.exit(cli.main(sys.argv[1:]))
"""
JOB = """
import torch, decentral

def data(agent):
    x = agent + torch.randn(64, 3, generator=torch.Generator().manual_seed(agent))
    return torch.utils.data.TensorDataset(x, x.argmax(1))

def loss(model, batch):
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])

def task():
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3))
    return decentral.torch.Task(model, data, test=data, loss=loss)
"""


@pytest.mark.parametrize(
    "name",
    [
        "other_layouts",
        "missing_parts",
        "replacement",
        "full_disk",
        "other_endings",
        "best_attempt",
        "kill_points",
        "histories",
    ],
)
def test_scenario(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    ranks = 2 if name == "kill_points" else 4
    status, _, err = mpirun(ranks, "-m", "mpi4py", "-m", "tests.runner.private_disks", name, seconds=300)
    assert status == 0, err


@pytest.fixture
def disks(three_hosts, tmp_path, monkeypatch):
    assert lab("up", "3", "--disks", "sites")[0] == 0
    monkeypatch.chdir("sites")
    return [tmp_path / "sites" / f"{NAME}{number}" for number in (1, 2, 3)]


def test_twenty_kills_end_with_the_bits_of_an_undisturbed_run(disks):
    """Every round has a checkpoint, so most kills interrupt one."""
    for disk in disks:
        (disk / "job.toml").write_text(CONVEX)
    alone = decentral.run(experiment.load(disks[0] / "job.toml", ["record.checkpoint=0"]))
    folders = [disk / alone.folder for disk in disks]

    def newest():
        return max(map(round_of, checkpoints(folders[0])), default=0)

    draw = random.Random(0)
    for _ in range(20):
        before = newest()
        process = start("run", "-n", "3", *COMMAND)
        while process.poll() is None and newest() <= before:
            time.sleep(0.005)
        time.sleep(draw.uniform(0, 0.02))
        for disk in draw.sample(disks, 3):
            lab("kill", disk.name)
        _, err = process.communicate(timeout=120)
        assert newest() > before or before == alone.rounds, err

    if read_run_record(folders[0]).status != "finished":
        folders[2].rename("away")
        status, _, err = lab("run", "-n", "3", *COMMAND)
        assert status == 2 and f"of host {NAME}3 (missing" in err, err
        Path("away").rename(folders[2])
    status, _, err = lab("run", "-n", "5", *COMMAND, "--set=record.checkpoint=0")
    assert status == 0, err
    np.testing.assert_array_equal(read_final(folders[0] / "final.npz"), alone.x)
    for folder in folders[1:]:
        np.testing.assert_array_equal(read_final(folder / "final.npz"), [sum(alone.x) / 6])


def test_the_survivors_of_rank_0_keep_the_trace_and_get_the_model(disks):
    for disk in disks:
        (disk / "job.toml").write_text(CONVEX)
    sets = ["--set=rounds=4", "--set=record.checkpoint=2", "--set=transport.on_loss=continue"]
    _, _, err = lab("run", "-n", "3", "--with-ft", "ulfm", sys.executable, "-c", FIRST_DIES, *COMMAND[3:], *sets)
    second, third = (next(disk.glob("results/job-*")) for disk in disks[1:])
    record = read_run_record(third)
    assert record.status == "finished" and record.lost_agents == [0, 1], err
    assert [row["round"] for row in read_rows(third / "trace.csv", 2)] == [0, 1, 2]
    models = read_final(second / "final.npz")
    np.testing.assert_array_equal(read_final(third / "final.npz"), [sum(models) / 4])

    status, _, err = lab("run", "-n", "3", *COMMAND, *sets)  # The first host returns with its older folder.
    assert status == 0, err
    np.testing.assert_array_equal(read_final(next(disks[0].glob("results/job-*")) / "final.npz"), models)


def test_every_site_exports_the_same_weights_and_buffers(disks):
    pytest.importorskip("torch")
    from safetensors.numpy import load_file

    for disk in disks:
        (disk / "job.toml").write_text(TASK)
        (disk / "job.py").write_text(JOB)
    status, _, err = lab("run", "-n", "3", *COMMAND)
    assert status == 0, err
    folders = [next(disk.glob("results/job-*")) for disk in disks]
    for best in (False, True):
        first, *others = (load_file(decentral.export(folder, best=best)) for folder in folders)
        assert first["0.running_mean"].all()
        np.testing.assert_equal(others, [first, first])
    with pytest.raises(ConfigError, match=f"export on {NAME}1"):
        decentral.export(folders[1], agent=1)
    decentral.export(folders[0], agent=1)


OWN_DATA = JOB.replace(
    "x = agent +", 'assert agent // 2 == int(open("site").read())\n    x = agent + float(open("shift").read()) +'
)
LOADS = "import decentral, job; decentral.run('job.toml', resume=True).load_into(job.task().model)"


def site_folders(names, job=OWN_DATA, config=TASK):
    for number, name in enumerate(names):
        Path(name).mkdir()
        for file, text in {"job.py": job, "job.toml": config, "site": str(number), "shift": "0"}.items():
            Path(name, file).write_text(text)


def on_sites(names, *arguments):
    """Run Python in each of these folders, as one job."""
    programs = [[":", "-n", "1", "--wdir", str(Path(name).absolute()), sys.executable, *arguments] for name in names]
    command = [*PLAIN_MPIRUN, *sum(programs, [])[1:]]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=200)


@pytest.mark.warm
def test_the_survivors_follow_the_commands_of_the_refusal(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    from safetensors.numpy import load_file

    monkeypatch.chdir(tmp_path)
    site_folders("abc", config=TASK.replace("ring:3", "ring:6"))
    on_sites("abc", "-c", FIRST_DIES, *COMMAND[3:])
    refused = on_sites("cb", *COMMAND[1:])
    assert refused.returncode == 2 and "--accept-changes" not in refused.stderr
    export, launch = map(shlex.split, re.findall(r"(?m)^  decentral (.*)", refused.stderr))

    assert "from the agents [4, 5] of 6" in on_sites("c", "-m", "decentral", *export).stderr
    (part,) = Path("c").glob("results/*/checkpoint/round-2.????????")
    with np.load(part) as saved:
        np.testing.assert_allclose(load_file(Path("c", export[-1]))["1.bias"], saved["state.x"].mean(0)[-3:], 1e-6)
    assert launch[:4] == ["launch", "-n", "2", "--host"]
    continued = on_sites("cb", "-m", "decentral", "run", *launch[5:])
    assert continued.returncode == 0, continued.stderr
    (final,) = Path("b").glob("results/*/final.npz")
    record = read_run_record(final.parent)
    assert (record.remaining_agents, record.rounds_run) == ([2, 3, 4, 5], 4)


@pytest.mark.warm
def test_a_result_from_other_data_on_another_host_is_neither_loaded_nor_continued(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    site_folders("ab", OWN_DATA.replace("assert agent", "agent"))
    Path("b/shift").write_text("5")
    on_sites("b", *COMMAND[1:])
    Path("b/shift").write_text("0")
    shutil.copytree("b", "stale")
    on_sites("a", "-c", FIRST_DIES, *COMMAND[3:])
    (folder,) = Path("a/results").glob("job-*")
    before = [row["test_loss"] for row in read_rows(folder / "trace.csv", 2)]

    resumed = on_sites("ab", *COMMAND[1:])
    assert resumed.returncode == 0, resumed.stderr
    assert [row["test_loss"] for row in read_rows(folder / "trace.csv", 2)] == before
    assert list(Path("b").glob("results/*/unused/*/final.npz"))
    assert "holds another run" in on_sites(["a", "stale"], "-c", LOADS).stderr
