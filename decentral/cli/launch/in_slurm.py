"""`decentral launch` in a job of Slurm: the command of this job, and the choice between srun and mpirun."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
from pathlib import Path

from decentral.cli.launch import slurm
from decentral.cli.launch.mpirun import ONE_THREAD, Mpirun, find, open_mpi_version, rank_variables
from decentral.cli.launch.program import continues_after_loss, subcommand
from decentral.cli.launch.request import Request
from decentral.cli.launch.supervisor import exit_status, needs_supervision, say, supervise
from decentral.cli.launch.time_limit import JobSignals, wait_for_preemption

WITHOUT_MPI = ("study", "tune")
"""Commands whose ranks share only files."""
SHIELD = Path(__file__).with_name("shield.py")
AGENT = "PRTE_MCA_prte_launch_agent"


def with_array_index(request: Request) -> Request:
    """Replace %a by the index of this job in its array, unless a letter follows."""
    index = slurm.array_index() or "%a"
    return request._replace(command=tuple(re.sub(r"%a(?![A-Za-z])", index, word) for word in request.command))


def after_requeue(request: Request) -> Request:
    """A run continues when Slurm starts its job again. Studies and scripts do that by themselves."""
    if not (slurm.was_requeued() and subcommand(request.command) == "run"):
        return request
    return request.resumed()


def launcher(request: Request, path: str) -> Mpirun:
    """Return the program, flags and environment that start the ranks in a Slurm job. `path` is searched like PATH.

    It is srun with the `--mpi` value that the MPI library needs, or mpirun if srun cannot serve the request.
    """
    command, srun, mpirun = subcommand(request.command), shutil.which("srun", path=path), find(path)
    variables = rank_variables(path)
    version = open_mpi_version(mpirun, variables) if mpirun else 0
    fits = request.ranks <= slurm.tasks() or not slurm.in_job()
    survives = version >= 5 and command not in WITHOUT_MPI and continues_after_loss(request.command)
    protocol = None
    if srun and fits and not (survives or request.hosts or request.options):
        protocol = "none" if command in WITHOUT_MPI else _protocol(version)
    if srun and protocol is not None:
        # A rank of a study that has stopped must not end the others, which may still be writing checkpoints.
        flags = [f"--kill-on-bad-exit={int(command not in WITHOUT_MPI)}", "--wait=0"]
        flags += [f"--mpi={protocol}"] if protocol else []
        flags += [f"--cpus-per-task={slurm.cpus_per_task()}"] if slurm.cpus_per_task() else []  # not inherited
        if "SLURM_STEP_ID" in os.environ:  # the shell of `srun --pty` holds the cores
            variables["SLURM_OVERLAP"] = "1"
        chosen = Mpirun(srun, flags, variables, survives=False)
    else:
        chosen = _mpirun(request, path, version, fits)
    if not command and fits:  # a training loop. PyTorch prefers MKL's variable to that of OpenMP
        variables = {name: value for name, value in chosen.variables.items() if name not in ONE_THREAD}
        chosen = chosen._replace(variables=variables | {"OMP_NUM_THREADS": str(slurm.cpus_per_task() or 1)})
    return chosen._replace(variables=chosen.variables | slurm.EXPORT_ALL)


def _protocol(open_mpi: int) -> str | None:
    """Return the value for `srun --mpi`, "" to use srun's default, or None if srun cannot start this MPI.

    `open_mpi` is the major version of Open MPI, or 0 for another MPI.
    """
    if given := os.environ.get("SLURM_MPI_TYPE"):
        return given
    listed, default = slurm.protocols(), slurm.default_protocol()
    if default in listed and (open_mpi < 5 or default.startswith("pmix")):
        return default
    if not open_mpi:
        return "pmi2" if "pmi2" in listed else ""
    pmix = min((name for name in listed if name.startswith("pmix")), default=None)
    return pmix if pmix and (not slurm.in_job() or slurm.can_start(pmix)) else None


def _mpirun(request: Request, path: str, version: int, fits: bool) -> Mpirun:
    mpirun = Mpirun.for_request(request, path)
    if not version:
        return mpirun
    flags, variables = list(mpirun.flags), dict(mpirun.variables)
    given = {word.lstrip("-").partition("=")[0] for word in (*flags, *request.options)}
    if not fits and "oversubscribe" not in given:
        flags += ["--oversubscribe"]
    if given.isdisjoint(("bind-to", "map-by")):  # it would bind a rank to one of the cores of its task
        flags += ["--bind-to", "none"]
    agent = (sys.executable, "-I", str(SHIELD), "prted")
    if version >= 5 and " " not in "".join(agent):
        variables.setdefault(AGENT, " ".join(agent))
    return mpirun._replace(flags=flags, variables=variables, blocks_sigterm=slurm.in_job())


def run(chosen: Mpirun, request: Request) -> int:
    """Run the ranks until they end or the time limit is near. Returns the exit status."""
    stop = JobSignals(signal_steps=chosen.name == "srun" or str(SHIELD) in chosen.variables.get(AGENT, ""))
    ranks = "1 rank" if request.ranks == 1 else f"{request.ranks} ranks"
    say(f"job {slurm.job_id()} starts {ranks} with {' '.join([chosen.name, *chosen.flags])}")
    # mpirun with ULFM reports 0 for stopped ranks, and a script may catch SIGTERM and exit with 0.
    hides_stop = chosen.survives or "--with-ft" in request.options or not subcommand(request.command)
    if needs_supervision(chosen, request):
        status = supervise(chosen, request, stop)
    else:
        with stop, chosen.start(request.words()) as child:
            stop.watch(child)
            status = exit_status(child)
        if stop.received and (chosen.survives or not status):
            status = 128 + stop.received
        if stop.received == signal.SIGINT and status:  # the ranks got SIGTERM
            status = 128 + signal.SIGINT
    # At the start of a grace time the ranks get SIGTERM, and this process does not.
    if (status or hides_stop) and (grace := slurm.grace_seconds_left()) is not None:
        wait_for_preemption(grace)
        status = status or 128 + signal.SIGTERM
    if status:
        stop.wait_for_timeout()
    return status
