"""What Slurm knows of the job that this process is in: from its variables, and from its commands."""

import os
import re
import subprocess
import time

ANSWER_SECONDS = 60
EXPORT_ALL = {"SLURM_EXPORT_ENV": "ALL"}
"""srun inherits `sbatch --export=NONE`, and would keep the job script's modules and variables from the ranks."""
GPU_REQUEST = re.compile(r"SLURM_(GPUS|GPUS_PER_.*|GPU_.*|.*_PER_GPU|.*_PER_TRES|TRES_.*|GRES.*|STEP_GRES)")
"""The variables from which srun takes a request for GPUs."""


def in_job() -> bool:
    return bool(os.environ.get("SLURM_JOB_ID"))


def job_id() -> str:
    """The ID of this job alone.

    The plain ID of one job of an array names the whole array. The variables of an array count only for that job, because a job
    that was submitted from an array inherits them.
    """
    own, index = os.environ.get("SLURM_JOB_ID", ""), array_index()
    return f"{own}_{index}" if index and own == os.environ.get("SLURM_ARRAY_JOB_ID") else own


def array_index() -> str:
    return os.environ.get("SLURM_ARRAY_TASK_ID", "")


def tasks() -> int:
    """How many tasks the job has asked for."""
    return _number("SLURM_NTASKS") or nodes() * (_number("SLURM_NTASKS_PER_NODE") or 1)


def nodes() -> int:
    return _number("SLURM_JOB_NUM_NODES") or 1


def cpus_per_task() -> int:
    """The value of --cpus-per-task, or 0."""
    return _number("SLURM_CPUS_PER_TASK")


def was_requeued() -> bool:
    return _number("SLURM_RESTART_COUNT") > 0


def is_batch_script() -> bool:
    """Whether the job ends when this process exits."""
    return _number("SLURM_TASK_PID") == os.getpid() and "SLURM_STEP_ID" not in os.environ


def is_ending() -> bool:
    """Whether Slurm is ending the job, in which case it has sent SIGTERM to all of its processes."""
    return _squeue("%T") not in ("RUNNING", "")


def seconds_left() -> int | None:
    """The time until the limit. None if there is no limit, or no answer."""
    found = re.fullmatch(r"(?:(\d+)-)?(?:(\d+):)?(\d+):(\d+)", _squeue("%L"))
    if found is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in found.groups())
    return ((days * 24 + hours) * 60 + minutes) * 60 + seconds


def grace_seconds_left() -> float | None:
    """The rest of the grace time of a job that is preempted and still runs. None for any other job, or without an answer."""
    done = _call("scontrol", "--oneliner", "show", "job", job_id(), SLURM_TIME_FORMAT="%s")
    if done is None or " JobState=RUNNING " not in done.stdout:
        return None
    times = {name: int(value) for name, value in re.findall(r" (Start|Preempt|End)Time=(\d+)(?!\S)", done.stdout)}
    if len(times) < 3 or times["Preempt"] < times["Start"]:  # an earlier start was preempted
        return None
    return max(times["End"] - time.time(), 0)


def steps() -> dict[int, str]:
    """The IDs of the running steps of the job, by the process ID of their srun."""
    text = _output("scontrol", "--oneliner", "show", "step", job_id())
    return {int(pid): step for step, pid in re.findall(r"StepId=(\S+) .*?SrunHost:Pid=\S*:(\d+)", text)}


def terminate(step: str) -> None:
    """Send SIGTERM to the processes of a step, and no SIGKILL after it."""
    # scancel signals a step twice if a later job is pending, so only its first attempt is confirmed.
    # Its exit status is ignored: Slurm 22.05 may report an error for a signal that it has delivered.
    _call("scancel", "--interactive", "--signal=TERM", step, answers="y\nn\n")


def on_each_node(*command: str) -> str:
    """Run a short command beside the ranks on every node of the job, and return its output."""
    options = ("--mpi=none", f"--nodes={nodes()}", f"--ntasks={nodes()}", "--ntasks-per-node=1", "--gres=none")
    done = _call("srun", *options, "--cpu-bind=none", *command, SLURM_OVERLAP="1", **EXPORT_ALL)
    if done is None:
        return ""
    return done.stdout


def protocols() -> set[str]:
    """The values that `srun --mpi` lists. Versions differ in the stream, the separators and the prefixes of that list."""
    done = _call("srun", "--mpi=list")
    return set(re.findall(r"\b(?:pmi2|pmix(?:_v\d+)?|cray_shasta)\b", done.stdout + done.stderr)) if done else set()


def default_protocol() -> str:
    """The site's MpiDefault. It means something only if it is one of `protocols`."""
    found = re.search(r"(?m)^MpiDefault\s*=\s*(\S+)", _output("scontrol", "show", "config"))
    return found[1] if found else ""


def can_start(protocol: str) -> bool:
    """Try a protocol. Slurm lists pmix even where the library that it needs is missing."""
    options = (f"--mpi={protocol}", "--nodes=1", "--ntasks=1", "--gres=none")  # One node may lack the job's GPUs.
    done = _call("srun", *options, "true", SLURM_OVERLAP="1", **EXPORT_ALL)
    return done is None or done.returncode == 0


def with_gpus_per_node(variables: dict[str, str]) -> dict[str, str]:
    """Replace a request for GPUs per job or per task by one for as many as each node has.

    A step inherits the job's request. It fails if its nodes have fewer than --gpus, and gets too few with fewer tasks.
    """
    if not any(map(variables.get, ("SLURM_GPUS", "SLURM_GPUS_PER_TASK", "SLURM_NTASKS_PER_GPU"))):
        return variables
    lines = re.findall(r" Nodes=.* GRES=(\S*)", _output("scontrol", "--details", "show", "job", job_id()))
    counts = []
    for resources in lines:  # such as gpu:a100:2(IDX:0-1)
        counts.append(sum(map(int, re.findall(r"\bgpu:(?:[^:(,]+:)?(\d+)\(", resources))))
    if not counts or 0 in counts:
        return variables
    return _without_gpu_request(variables) | {"SLURM_GPUS_PER_NODE": str(min(counts))}


def _without_gpu_request(variables: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in variables.items() if not GPU_REQUEST.fullmatch(name)}


def _number(variable: str) -> int:
    value = os.environ.get(variable, "")
    return int(value) if value.isdecimal() else 0


def _squeue(field: str) -> str:
    return _output("squeue", "--noheader", "--states=all", f"--jobs={job_id()}", f"--format={field}").strip()


def _output(*command: str) -> str:
    done = _call(*command)
    return done.stdout if done else ""


def _call(*command: str, answers: str = "", **more: str) -> subprocess.CompletedProcess[str] | None:
    """Run a command of Slurm, without the user's filters, formats and GPU request. None if it is missing or does not answer."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("SQUEUE_", "SCANCEL_"))}
    try:
        return subprocess.run(
            command, env=_without_gpu_request(variables) | more, input=answers, capture_output=True,
            text=True, errors="replace", timeout=ANSWER_SECONDS,
        )  # fmt: skip
    except OSError, subprocess.TimeoutExpired:
        return None
