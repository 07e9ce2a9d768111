"""What `decentral launch` decides in a job, with answers of Slurm versions and sites that the test cluster cannot give."""

import os
import shlex
import signal
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral.cli import main
from decentral.cli.launch import families, slurm, time_limit
from decentral.cli.launch.mpirun import Stop
from decentral.cli.launch.python_command import WRAPPER
from decentral.cli.launch.request import parse
from decentral.errors import ConfigError

SCRIPT = Path(__file__).parents[2] / "launch" / "slurm.sh"
OLD = "srun: MPI types are...\nsrun: none\nsrun: pmix_v3\nsrun: pmi2\nsrun: pmix"
NEW = "MPI plugin types are...\n\tnone\n\tcray_shasta\n\tpmi2\n\tpmix\nspecific pmix plugin versions available: pmix_v4,pmix_v5"
NO_PMIX = "MPI plugin types are...\n\tnone\n\tcray_shasta\n\tpmi2"
OPEN_MPI, MPICH, INTEL = "mpirun (Open MPI) 5.0.11", "HYDRA build details", "Intel(R) MPI Library for Linux"


@pytest.fixture
def chosen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]):
    """(arguments, what the site answers, variables) -> the command."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("decentral.cli.launch.search_path", lambda _: str(tmp_path))

    def choose(typed: str, listed: str = NEW, default: str = "(null)", mpi: str = OPEN_MPI, **variables: str) -> str:
        answers = {"srun": listed, "scontrol": f"MpiDefault              = {default}", "mpirun": mpi}
        for name, text in answers.items():
            Path(name).write_text(f"#!/bin/sh\necho '{text}' >&{2 if text == OLD else 1}\n")
            Path(name).chmod(0o755)
        job = {"PATH": str(tmp_path), "SLURM_JOB_ID": "7", "SLURM_NTASKS": "4"}
        monkeypatch.setattr(os, "environ", job | variables)
        assert main(["launch", "--dry-run", *typed.split()]) == 0
        return capsys.readouterr().out.strip()

    return choose


@pytest.mark.parametrize(
    ("listed", "default", "mpi", "expected"),
    [
        (NEW, "(null)", OPEN_MPI, "--mpi=pmix "),
        (OLD, "none", OPEN_MPI, "--mpi=pmix "),
        (NEW, "pmi2", OPEN_MPI, "--mpi=pmix "),
        (NEW, "pmix_v4", OPEN_MPI, "--mpi=pmix_v4 "),
        (NO_PMIX, "(null)", OPEN_MPI, "mpirun "),
        (NO_PMIX, "(null)", MPICH, "--mpi=pmi2 "),
        (NO_PMIX, "cray_shasta", MPICH, "--mpi=cray_shasta "),
        (NEW, "pmix", MPICH, "--mpi=pmi2 "),
        (NEW, "pmix_v4", INTEL, "--mpi=pmi2 "),
        ("MPI plugin types are...\n\tnone\n\tpmix", "pmix", MPICH, "mpirun "),
    ],
)
def test_protocol(chosen, listed: str, default: str, mpi: str, expected: str) -> None:
    assert expected in chosen("run a.toml", listed, default, mpi)


@pytest.mark.parametrize(
    ("version", "device", "variables", "expected"),
    [
        ("5.0.2", "ch4:ucx,ofi", {}, "mpirun "),
        ("5.0.2", "ch4:ucx", {"SLURM_JOB_NUM_NODES": "1"}, "srun "),
        ("5.0.2", "ch4:ucx", {"DECENTRAL_SRUN_MPI": "pmi2"}, "srun "),
        ("5.0.2", "ch4:ofi", {}, "srun "),
        ("4.3.2", "ch4:ucx", {}, "srun "),
    ],
)
def test_mpich_5_with_ucx_starts_its_own_ranks_on_several_nodes(chosen, version, device, variables, expected) -> None:
    details = f"{MPICH}:\n  Version:  {version}\n  Configure options:  --with-device={device} --with-ucx=/usr"
    assert chosen("run a.toml", mpi=details, **{"SLURM_JOB_NUM_NODES": "2"} | variables).startswith(expected)


@pytest.mark.parametrize(
    ("mpi", "library", "expected"),
    [(INTEL, "/lib/libpmix.so", "pmix"), (INTEL, "/opt/pmix/libpmi2.so", "pmi2"), (MPICH, "/lib/libpmix.so", "pmi2")],
)
def test_intel_speaks_the_protocol_of_its_library(chosen, mpi: str, library: str, expected: str) -> None:
    assert f"--mpi={expected} " in chosen("run a.toml", mpi=mpi, I_MPI_PMI_LIBRARY=library)


@pytest.mark.parametrize(
    "name",
    ["GPUS", "GPUS_PER_NODE", "GPUS_PER_TASK", "GPUS_PER_SOCKET", "NTASKS_PER_GPU", "GRES", "STEP_GRES", "TRES_PER_TASK"],
)  # fmt: skip
def test_the_probe_asks_for_no_gpu(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Slurm refuses --gres=none beside another request."""
    (tmp_path / "srun").write_text(f"#!/bin/bash\n[[ $* == *--gres=none* && -z $SLURM_{name} ]]\n")
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv(f"SLURM_{name}", "4")
    assert slurm.can_start("pmix")


@pytest.mark.core
def test_a_smaller_step_asks_for_the_gpus_that_each_node_has(monkeypatch: pytest.MonkeyPatch) -> None:
    job = (
        "JOB_GRES=gpu:5\n Nodes=a Mem=0 GRES=gpu:a100:2(IDX:0-1),gpu:v100:1(IDX:2)\n Nodes=b Mem=0 GRES=gpu:2(IDX:0-1)"
    )
    monkeypatch.setattr(slurm, "_output", lambda *_: job)
    variables = {"SLURM_GPUS": "5", "SLURM_NTASKS_PER_GPU": "2", "SLURM_JOB_GPUS": "0,1,2"}
    assert slurm.with_gpus_per_node(variables) == {"SLURM_JOB_GPUS": "0,1,2", "SLURM_GPUS_PER_NODE": "2"}
    assert slurm.with_gpus_per_node({"SLURM_GPUS_PER_NODE": "1"}) == {"SLURM_GPUS_PER_NODE": "1"}


def test_the_user_chooses(chosen) -> None:
    assert "--mpi=pmi2 " in chosen("run a.toml", SLURM_MPI_TYPE="pmi2")
    assert " -n 2 " in chosen("-n 2 run a.toml")
    assert "--oversubscribe" in chosen("-n 8 run a.toml")


@pytest.mark.parametrize(
    ("default", "variables", "expected"),
    [
        ("pmi2", {}, "pmix"),
        ("none", {"PMI_JOBID": "7.0"}, "pmix"),
        ("pmix", {"SLURM_MPI_TYPE": "none"}, "pmix"),
        ("pmix", {"SLURM_PMIX_MAPPING_SERV": "(vector,(0,1,1))"}, "pmi2"),
        ("pmi2", {"DECENTRAL_SRUN_MPI": "pmi2"}, "pmi2"),
    ],
    ids=["site's default", "srun --mpi=pmi2", "srun --mpi=none", "exported in the shell", "own variable"],
)
def test_the_protocol_of_a_shell_is_not_a_choice(chosen, default, variables, expected) -> None:
    shell = {"SLURM_STEP_ID": "0", "SLURM_MPI_TYPE": "pmi2"}
    assert f"--mpi={expected} " in chosen("run a.toml", default=default, **shell | variables)


@pytest.mark.parametrize("typed", ["run a.toml", "--map-by node run a.toml"], ids=["srun", "mpirun"])
@pytest.mark.parametrize(("kind", "mask"), [("CPU", "mask_cpu:"), ("MEM", "mask_mem:")])
def test_only_the_users_binding_is_passed_on(chosen, typed, kind, mask) -> None:
    name = f"SLURM_{kind}_BIND"
    step = {name: f"quiet,{mask}0x1", f"{name}_VERBOSE": "quiet", f"{name}_TYPE": mask, f"{name}_LIST": "0x1"}
    chosen(typed, **step)
    assert not step.keys() & os.environ.keys()
    for own in {name: step[name]}, step | {name: "none"}, step | {name: f"quiet,{mask}0x2"}:
        chosen(typed, **own)
        assert os.environ[name] == own[name]


def test_ranks_share_the_cores_of_a_shell_but_not_its_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    shell = {"SLURM_STEP_ID": "0", "PMIX_NAMESPACE": "slurm.pmix.7.0", "PMI_FD": "9", "PMIX_MCA_gds": "hash"}
    monkeypatch.setattr(os, "environ", shell)
    hydra = families.Installation("mpirun", families.Family.HYDRA)
    for launcher in families.srun("srun", "pmi2", ""), families.mpirun_in_slurm(hydra, parse(["true"], 2), ""):
        assert launcher.variables["SLURM_OVERLAP"] == "1"
        assert [name for name in launcher.variables if name.startswith("PMI")] == ["PMIX_MCA_gds"]


def test_ranks_of_a_study_do_not_end_each_other(chosen) -> None:
    assert chosen("study a.toml", NO_PMIX).startswith("srun --kill-on-bad-exit=0 --wait=0 --mpi=none -n 4 ")
    assert chosen("study a.toml", SLURM_RESTART_COUNT="1").endswith("study a.toml --resume")


def test_a_script_gets_the_wrapper_and_is_requeued_as_it_is(chosen) -> None:
    command = chosen("python train.py %a", SLURM_ARRAY_TASK_ID="3", SLURM_RESTART_COUNT="1")
    assert command.startswith("srun ") and command.endswith(f" {shlex.quote(WRAPPER)} train.py 3")


def test_array_index(chosen) -> None:
    typed = "run run-%a.toml seed=%a %a/16 %a_b 95%acc"
    assert chosen(typed, SLURM_ARRAY_TASK_ID="3").endswith(" run run-3.toml seed=3 3/16 3_b 95%acc")
    assert chosen(typed).endswith(typed)


@pytest.mark.core
@pytest.mark.parametrize(
    ("text", "seconds"), [("0:59", 59), ("1:02:03", 3723), ("2-00:00:01", 172801), ("UNLIMITED", None), ("", None)]
)
def test_time_left(text: str, seconds: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slurm, "_squeue", lambda _: text)
    assert slurm.seconds_left() == seconds


def test_margin(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [time_limit.margin(60 * minutes) for minutes in (2, 30, 24 * 60)] == [15, 90, 300]
    monkeypatch.setenv(time_limit.MARGIN, "600")
    assert time_limit.margin(3600) == 600
    with pytest.raises(ConfigError, match="fewer seconds than the 120"):
        time_limit.margin(120)
    monkeypatch.setenv(time_limit.MARGIN, "5min")
    with pytest.raises(ConfigError, match="integer number of seconds"):
        time_limit.margin(3600)


def test_a_job_that_an_array_has_submitted_has_its_own_id(monkeypatch: pytest.MonkeyPatch) -> None:
    for own, expected in ("7", "7_3"), ("12", "12"):
        monkeypatch.setattr(os, "environ", {"SLURM_JOB_ID": own, "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "3"})
        assert slurm.job_id() == expected


@pytest.mark.core
def test_the_limit_is_watched_if_slurm_does_not_answer_at_first(monkeypatch: pytest.MonkeyPatch) -> None:
    answers, alarms = iter([None, None, 3600, 180]), []
    monkeypatch.delenv(time_limit.MARGIN, raising=False)
    monkeypatch.setattr(slurm, "seconds_left", lambda: next(answers))
    monkeypatch.setattr(slurm, "is_ending", lambda: True)
    monkeypatch.setattr(signal, "alarm", alarms.append)
    with time_limit.JobSignals(Stop.STEPS) as stop:
        for _ in range(3):
            assert alarms.pop() and not stop.received
            signal.raise_signal(signal.SIGALRM)
        assert stop.received == signal.SIGTERM


@pytest.mark.parametrize(
    ("status", "state", "preempted", "is_script", "waits"),
    [
        (143, "RUNNING", "990", True, True),
        (0, "RUNNING", "990", True, False),
        (143, "RUNNING", "None", True, False),
        (143, "RUNNING", "400", True, False),
        (143, "COMPLETING", "990", True, False),
        (143, "RUNNING", "990", False, False),
    ],
    ids=["grace time", "finished", "not preempted", "earlier start", "requeued already", "without exec"],
)
def test_a_preempted_job_waits_for_slurm(status, state, preempted, is_script, waits, tmp_path, monkeypatch) -> None:
    job = f"JobId=7 JobState={state} StartTime=500 EndTime=1110 PreemptEligibleTime=500 PreemptTime={preempted} Nice=0"
    programs = {
        "scontrol": f'[ "$SLURM_TIME_FORMAT" = %s ] && echo {job}',
        "srun": f'[ "$1" = --mpi=list ] || exit {status}',
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setattr("decentral.cli.launch.search_path", lambda _: str(tmp_path))
    for name, value in {"PATH": tmp_path, "SLURM_JOB_ID": 7, "SLURM_TASK_PID": os.getpid() if is_script else 0}.items():
        monkeypatch.setenv(name, str(value))
    slept: list[float] = []
    monkeypatch.setattr(slurm, "time", SimpleNamespace(time=lambda: 1000))
    monkeypatch.setattr(time_limit, "time", SimpleNamespace(sleep=slept.append, monotonic=time.monotonic))
    assert main(["launch", "study", "a.toml"]) == status
    assert slept == ([110 + time_limit.OVERTIME] if waits else [])


@pytest.mark.parametrize(("event", "status"), [("time limit", 143), ("grace time", 143), ("none", 0)])
def test_a_stopped_script_that_exits_with_0_is_no_success(event, status, tmp_path, monkeypatch) -> None:
    srun = tmp_path / "srun"
    waits = f"until [ -e {tmp_path}/signalled ]; do sleep 0.1; done" if event == "time limit" else "true"
    srun.write_text(f'#!/bin/sh\nPATH={os.defpath}\n[ "$1" = --mpi=list ] || {waits}\n')
    srun.chmod(0o755)
    monkeypatch.setattr("decentral.cli.launch.search_path", lambda _: str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm, "seconds_left", lambda: 10 if event == "time limit" else 3600)
    monkeypatch.setattr(slurm, "grace_seconds_left", lambda: 60 if event == "grace time" else None)
    monkeypatch.setattr(time_limit.JobSignals, "_terminate_ranks", lambda _: (tmp_path / "signalled").touch())
    assert main(["launch", "python", "train.py"]) == status


def test_the_script_says_what_is_missing(tmp_path: Path) -> None:
    (tmp_path / "a.toml").touch()
    variables = {"PATH": os.environ["PATH"], "DECENTRAL_VENV": "other"}
    for words, message in {
        (): "usage: sbatch",
        ("b.py",): f"there is no file {tmp_path}/b.py",
        ("a.toml",): f"there is no {tmp_path}/other: bash launch/setup.sh makes it",
    }.items():
        done = subprocess.run(["bash", SCRIPT, *words], cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 2 and message in done.stderr
