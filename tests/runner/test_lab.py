"""Several machines, as launch/lab.sh makes them: the same bits as in one process, and what happens when one of them dies."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from decentral import experiment, runner
from tests.support.hosts import NAME, SCRIPT, lab, namespaces, start
from tests.support.site_files import write_sites

Lab = Callable[..., "subprocess.Popen[str]"]


RUN = ("run", "-n", "6", sys.executable, "-m", "decentral", "run", "small.toml")


@pytest.mark.usefixtures("three_hosts")
def test_a_run_goes_on_after_a_host_has_died() -> None:
    """By itself, where the host comes back; to the bits of an undisturbed run."""
    sets = ["rounds=2000", "record.checkpoint=200", "record.every=200"]
    process = start("run", "--restarts", "2", *RUN[1:], *(part for s in sets for part in ("--set", s)))
    while process.poll() is None and not list(Path("results").glob("*/checkpoint/*")):
        time.sleep(0.05)
    assert lab("kill", f"{NAME}2")[0] == 0
    out, err = process.communicate(timeout=300)
    assert (
        process.returncode == 0
        and "the run was lost, and goes on from its last checkpoint" in err
        and "resumed   at round" in out
    ), err
    chosen = experiment.load("small.toml", sets)
    record = json.loads((chosen.folder / "run.json").read_text())
    assert record["hosts"] == [f"{NAME}{i}" for i in (1, 1, 2, 2, 3, 3)]
    with np.load(chosen.folder / "final.npz") as file:
        np.testing.assert_array_equal(file["x"], runner.run(experiment.load("small.toml", [*sets, "out=alone"])).x)


SITES = """
rounds = 250
graph = "ring:3"
algorithm = { name = "lead", estimator = "saga", step_size = 0.001 }
problem = { precondition = false }
data = { path = "site{agent}.csv", scale = "standard", test = 0.2 }
record = { every = 50, checkpoint = 50 }
"""
FIRST_DISK = Path(f"{NAME}1")


@pytest.fixture
def sites(three_hosts: None, monkeypatch: pytest.MonkeyPatch) -> runner.Outcome:
    """Hosts with a private disk, one site's file and Docker's bridge each. Returns their run in one process."""
    write_sites()
    Path("sites.toml").write_text(SITES)
    together = runner.run("sites.toml")
    assert lab("up", "3", "--disks", "disks")[0] == 0
    for agent in range(3):
        host = f"{NAME}{agent + 1}"
        for file in ("sites.toml", f"site{agent}.csv"):
            shutil.copy(file, Path("disks", host))
        bridge = "link add docker0 up type bridge\naddr add 172.17.0.1/16 dev docker0\n"
        subprocess.run(["ip", "-n", host, "-batch", "-"], input=bridge, text=True, check=True)
    Path("reach").write_text(f'#!/bin/sh\nexec env -i LAB={NAME} HOME="$HOME" PATH=/usr/sbin:/usr/bin {SCRIPT} "$@"\n')
    Path("reach").chmod(0o755)
    monkeypatch.chdir("disks")
    (FIRST_DISK / "hosts").write_text(f"{NAME}1\n{NAME}2\n{NAME}3\n")
    return together


def launch_at_sites(*arguments: str) -> subprocess.Popen[str]:
    """With a plain hostfile. As through ssh, the other hosts inherit no variables."""
    command = (sys.executable, "-m", "decentral", "launch", "-n", "3", "--hostfile", "hosts", *arguments)
    reach = os.path.abspath("../reach")
    return start("on", f"{NAME}1", *command, PRTE_MCA_plm_ssh_agent=reach, OMPI_MCA_mpi_yield_when_idle="1")


def await_checkpoint(process: subprocess.Popen[str]) -> None:
    while not list(FIRST_DISK.glob("results/*/checkpoint/*.npz")):
        assert process.poll() is None, process.communicate()
        time.sleep(0.01)


def assert_ends_like(process: subprocess.Popen[str], together: runner.Outcome) -> None:
    _, err = process.communicate(timeout=300)
    assert process.returncode == 0, err
    with np.load(FIRST_DISK / together.folder / "final.npz") as file:
        np.testing.assert_array_equal(file["x"], together.x)


def slow_down() -> None:
    """Make a run last some seconds on any machine, so that a fault falls into it."""
    subprocess.run(f"tc -n {NAME}2 qdisc add dev eth0 root tbf rate 400kbit burst 16000 latency 1s".split(), check=True)


def test_a_cut_only_delays_a_run(sites) -> None:
    slow_down()
    process = launch_at_sites("sites.toml")
    await_checkpoint(process)
    assert lab("cut", f"{NAME}2", "28")[0] == 0
    assert process.poll() is None
    assert_ends_like(process, sites)


def test_a_restart_waits_for_a_site(sites) -> None:
    slow_down()
    process = launch_at_sites("--restarts", "1", "sites.toml")
    await_checkpoint(process)
    assert lab("off", f"{NAME}2")[0] == 0
    assert any(f"waiting up to 600 s (--wait) for {NAME}2," in line for line in process.stderr)
    assert lab("boot", f"{NAME}2")[0] == 0
    assert_ends_like(process, sites)


@pytest.mark.usefixtures("sites")
def test_each_site_has_its_disk_and_our_variables() -> None:
    out, err = launch_at_sites("sh", "-c", "echo $RANK *.csv $OMP_NUM_THREADS; sleep 1").communicate(timeout=120)
    assert sorted(out.splitlines()) == [f"{rank} site{rank}.csv 1" for rank in range(3)], err


@pytest.mark.usefixtures("sites")
def test_a_host_that_cannot_call_back_is_named() -> None:
    subprocess.run(["ip", "-n", f"{NAME}3", "route", "add", "unreachable", "10.77.0.1"], check=True)
    process = launch_at_sites("sites.toml")
    _, err = process.communicate(timeout=120)
    assert process.returncode == 2 and f"MPI started no process on {NAME}3 within" in err, err


@pytest.mark.usefixtures("three_hosts")
def test_nothing_stays_when_it_is_stopped() -> None:
    """By SIGTERM: a run, and a lab that is being made."""
    process = start("run", "-n", "3", "bash", "-c", "echo ready; sleep 100")
    assert process.stdout is not None
    assert [process.stdout.readline() for _ in range(3)] == ["ready\n"] * 3
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=30)
    for i in (1, 2, 3):
        assert not subprocess.check_output(["ip", "netns", "pids", f"{NAME}{i}"])
    process = start("up", "200")
    time.sleep(0.5)
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=60)
    assert process.returncode and not namespaces()


@pytest.mark.usefixtures("three_hosts")
def test_exported_variables_do_not_move_ranks() -> None:
    Path("first").write_text(f"{NAME}1 slots=9\n")
    Path("by-node.conf").write_text("rmaps_default_ranking_policy = node\n")
    Path(".prte").mkdir()
    Path(".prte", "mca-params.conf").write_text("rmaps_default_mapping_policy = :oversubscribe\n")
    first = os.path.abspath("first")
    expected = [f"{rank} {NAME}{rank // 3 + 1} 2" for rank in range(9)]
    for exported in (
        {},
        {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe"},
        {"PRTE_MCA_mapby": "node"},
        {"PRTE_MCA_rmaps_default_ranking_policy": "node"},
        {"PRTE_MCA_prte_max_vm_size": "1", "PRTE_MCA_prte_default_hostfile": first},
        {"OMPI_MCA_rmaps_base_mapping_policy": "node", "OMPI_MCA_orte_default_hostfile": first},
        {"PMIX_MCA_mca_base_param_files": os.path.abspath("by-node.conf")},
        {"HOME": os.getcwd()},
        {"SLURM_JOBID": "1", "SLURM_NODELIST": f"{NAME}1", "SLURM_TASKS_PER_NODE": "9"},
    ):
        # A variable that moves no rank still arrives. Sometimes mpirun hangs after ranks that end at once.
        report = "echo $OMPI_COMM_WORLD_RANK $(hostname) $OMPI_MCA_btl_tcp_links; sleep 0.5"
        status, out, err = lab("run", "-n", "9", "bash", "-c", report, OMPI_MCA_btl_tcp_links="2", **exported)
        assert (status, sorted(out.splitlines())) == (0, expected), (exported, err)


ROUND_TRIP = """
import socket, sys, time
for address in sys.argv[1:]:
    seconds = []
    for _ in range(3):  # the first also asks for the host's hardware address
        began = time.monotonic()
        try:
            socket.create_connection((address, 9), timeout=30)
        except ConnectionRefusedError:
            seconds.append(time.monotonic() - began)
    print(min(seconds))
"""


def round_trips(source: int, *targets: int) -> list[float]:
    """The seconds until each target has refused a connection."""
    status, out, err = lab("on", f"{NAME}{source}", sys.executable, "-c", ROUND_TRIP, *(f"{NAME}{i}" for i in targets))
    assert status == 0, err
    return [float(line) for line in out.split()]


def is_running(process: str) -> bool:
    try:
        return Path("/proc", process, "stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


@pytest.mark.usefixtures("three_hosts")
def test_latency(tmp_path: Path) -> None:
    """It holds between all hosts, also after `kill HOST` and `down HOST`, and `down` leaves no process and no file."""
    (scratch := tmp_path / "scratch").mkdir()
    status, _, err = lab("up", "--latency", "25ms", "3", "--rate", "200mbit", TMPDIR=str(scratch))
    if err.startswith("lab.sh: there is no "):
        pytest.skip(err)
    assert status == 0, err
    assert "rate 200Mbit" in subprocess.check_output(["tc", "-n", f"{NAME}2", "qdisc"], text=True)
    assert min(round_trips(1, 2, 3) + round_trips(2, 3)) > 0.048  # wirefilter counts whole milliseconds
    assert lab("kill", f"{NAME}2")[0] == 0 and lab("down", f"{NAME}3")[0] == 0
    assert f"{NAME}3" not in namespaces() and round_trips(2, 1)[0] > 0.048
    wires = subprocess.check_output(["ip", "netns", "pids", NAME], text=True).split()
    assert wires and lab("down")[0] == 0
    assert not any(map(is_running, wires)) and not list(scratch.iterdir()) and not Path("/dev/shm/.vde2").exists()


@pytest.mark.usefixtures("three_hosts")
def test_a_wire_that_does_not_start_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "wirefilter").symlink_to(str(shutil.which("false")))
    status, _, err = lab("up", "2", "--latency", "5ms", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert (status, err.count("\n"), namespaces()) == (2, 1, []) and "did not start" in err, err


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ("3 --latency 20", "--latency must be a whole number from 0ms to 1000ms, such as 20ms, not '20'"),
        ("3 --latency 1001ms", "--latency must be"),
        ("3 --rate 1mbit --latency", "--latency must be"),
        ("3 --latency 20ms --rate 0mbit", "--rate must be"),
        ("251", "HOSTS must be"),
        ("--latency 20ms", "usage:"),
        ("3 --delay 20ms", "usage:"),
        ("3 --latency 20ms", "there is no wirefilter: apt-get install vde-wirefilter"),
    ],
)
def test_up_refuses_before_it_changes_anything(arguments: str, sentence: str, tmp_path: Path) -> None:
    for tool in ("bash", "dirname"):
        (tmp_path / tool).symlink_to(str(shutil.which(tool)))
    for tool, body in {"id": "echo 0", "ip": f": >{tmp_path}/called", "tc": ""}.items():
        (tmp_path / tool).write_text(f"#!/bin/bash\n{body}")
        (tmp_path / tool).chmod(0o755)
    status, out, err = lab("up", *arguments.split(), PATH=str(tmp_path))
    assert (status, out, err.count("\n")) == (2, "", 1) and err.startswith(f"lab.sh: {sentence}"), err
    assert not (tmp_path / "called").exists()


def test_without_root_or_iproute2(tmp_path: Path) -> None:
    for tool in ("bash", "dirname"):
        (tmp_path / tool).symlink_to(str(shutil.which(tool)))
    (tmp_path / "id").write_text("#!/bin/bash\necho ${TEST_ID}")
    (tmp_path / "id").chmod(0o755)
    for user, sentence in (
        ("1000", "only root can make hosts: sudo bash launch/lab.sh up 3"),
        ("0", "there is no ip: apt-get install iproute2"),
    ):
        assert lab("up", "3", PATH=str(tmp_path), TEST_ID=user) == (2, "", f"lab.sh: {sentence}\n")
