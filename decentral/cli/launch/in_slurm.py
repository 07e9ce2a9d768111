"""`decentral launch` in a job of Slurm: the command of this job, and the choice between srun and mpirun."""

import re
import shutil
import signal

from decentral.cli.launch import families, slurm
from decentral.cli.launch.announcement import Announcement
from decentral.cli.launch.mpirun import ONE_THREAD, Mpirun, say
from decentral.cli.launch.program import subcommand
from decentral.cli.launch.request import Request
from decentral.cli.launch.supervisor import exit_status, needs_supervision, supervise
from decentral.cli.launch.time_limit import JobSignals, wait_for_preemption
from decentral.errors import counted

WITHOUT_MPI = ("study", "tune")
"""Commands whose ranks share only files."""


def with_array_index(request: Request) -> Request:
    """Replace %a by the index of this job in its array, unless a letter follows."""
    index = slurm.array_index() or "%a"
    return request._replace(command=tuple(re.sub(r"%a(?![A-Za-z])", index, word) for word in request.command))


def after_requeue(request: Request) -> Request:
    """A run, a study or a tuning continues when Slurm starts its job again. Scripts do that by themselves."""
    if not (slurm.was_requeued() and subcommand(request.command) in ("run", "study", "tune")):
        return request
    return request.resumed()


def launcher(request: Request, path: str) -> Mpirun:
    """Return the program, flags and environment that start the ranks in a Slurm job. `path` is searched like PATH.

    It is srun with the `--mpi` value that the MPI library needs, or mpirun if srun cannot serve the request.
    """
    command, srun, found = subcommand(request.command), shutil.which("srun", path=path), families.identify(path)
    fits = request.ranks <= slurm.tasks() or not slurm.in_job()
    survives = found is not None and command not in WITHOUT_MPI and found.survives(request)
    protocol = None
    if srun and fits and not (survives or request.hosts or request.options):
        protocol = "none" if command in WITHOUT_MPI else families.srun_protocol(found)
    if srun and protocol is not None:
        chosen = families.srun(srun, protocol, path)
        if found is not None and protocol != "none" and (slurm.nodes() > 1 or not slurm.in_job()):
            chosen = chosen._replace(tries_all_interfaces=found.tries_all_interfaces())
    elif slurm.in_job():
        chosen = families.mpirun_in_slurm(found, request, path)
    else:
        chosen = families.mpirun(found, request, path)
    # mpirun starts one task per node, and Open MPI leaves out its own node.
    if slurm.in_job() and (protocol is None or request.ranks < slurm.nodes()):
        chosen = chosen._replace(variables=slurm.with_gpus_per_node(chosen.variables))
    if not command and fits:  # a training loop. PyTorch prefers MKL's variable to that of OpenMP
        variables = {name: value for name, value in chosen.variables.items() if name not in ONE_THREAD}
        chosen = chosen._replace(variables=variables | {"OMP_NUM_THREADS": str(slurm.cpus_per_task() or 1)})
    return chosen._replace(variables=chosen.variables | slurm.EXPORT_ALL)


def run(chosen: Mpirun, request: Request, shares_folder: bool) -> int:
    """Run the ranks until they end or the time limit is near. Returns the exit status."""
    announcement = None
    if not subcommand(request.command):
        announcement = Announcement()
        chosen = announcement.marking(chosen)
    stop = JobSignals(chosen.stop, announcement)
    say(f"job {slurm.job_id()} starts {counted(request.ranks, 'rank')} with {' '.join([chosen.name, *chosen.flags])}")
    # mpirun with ULFM reports 0 for stopped ranks, and a script may catch SIGTERM and exit with 0.
    hides_stop = chosen.survives or "--with-ft" in request.options or not subcommand(request.command)
    if needs_supervision(chosen, request):
        status = supervise(chosen, request, stop, shares_folder)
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
