"""`decentral launch`: mpirun with the flags that this machine needs, srun in a job of Slurm, and restarts of a run that is lost.

Only the standard library is imported here: a launch should cost little, and launch/setup.sh uses it before anything is installed.
"""

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from decentral.cli.launch import families, in_slurm, outer_step, slurm
from decentral.cli.launch.mpirun import Mpirun, Stop, search_path
from decentral.cli.launch.placement import check_hosts
from decentral.cli.launch.program import complete, may_read_input, subcommand
from decentral.cli.launch.python_command import wrapped
from decentral.cli.launch.request import Request, parse
from decentral.cli.launch.script_restarts import ScriptRestarts, with_all_sites
from decentral.cli.launch.stopping import RankSignals
from decentral.cli.launch.supervisor import exit_status, needs_supervision, supervise
from decentral.cli.launch.torch_variables import with_torch_variables
from decentral.errors import ConfigError
from decentral.launcher import launched


def launch(arguments: Sequence[str], venv: Path | None = None, use_slurm: bool = False) -> int:
    """Start the ranks. This process is replaced by mpirun, unless it must supervise the job or pass signals on.

    Args:
        arguments: The arguments of `decentral launch`.
        venv: The environment of launch/mpirun.sh, whose command is passed on unchanged. By default it is that of this Python.
        use_slurm: Whether to use srun even outside a job, where it requests an allocation.

    Returns:
        The exit status.
    """
    outer_step.forget_bindings()
    use_slurm |= venv is None and slurm.in_job()
    request = parse(arguments, slurm.tasks() if use_slurm else None)
    path = search_path(venv)
    if use_slurm:
        request = in_slurm.with_array_index(request)
    if venv is None:
        if launched() > 1:
            raise ConfigError("decentral launch starts the ranks itself: call it without mpirun or srun")
        command = complete(request, path)
        request = request._replace(command=wrapped(command, path))
    request = _checked_restarts(request, use_slurm)
    if use_slurm:
        request = in_slurm.after_requeue(request)
        mpirun = in_slurm.launcher(request, path)
    else:
        mpirun = families.mpirun(families.identify(path), request, path)
    if request.dry_run or os.environ.get("DRY_RUN"):
        name = mpirun.name if venv or shutil.which(mpirun.name) == mpirun.file else mpirun.file
        print(shlex.join([name, *mpirun.flags, *request.words()]))
        return 0
    mpirun = mpirun._replace(gets_input=may_read_input(request.command))
    shares_folder = False
    if not request.min_hosts:
        mpirun, shares_folder = check_hosts(mpirun, request)

    def prepare(mpirun: Mpirun, request: Request) -> Request:
        if venv is None:
            return with_torch_variables(mpirun, request)
        return request

    stop = RankSignals(mpirun, request)
    if request.restarts and not subcommand(request.command):
        return ScriptRestarts(mpirun, request, stop, prepare).run()
    request = prepare(mpirun, request)
    if use_slurm and slurm.in_job():
        return in_slurm.run(mpirun, request, shares_folder)
    if needs_supervision(mpirun, request):
        return supervise(mpirun, request, stop, shares_folder)
    announces_sigterm = mpirun.stop is Stop.LAUNCHER and not subcommand(request.command)
    if venv is not None or not (mpirun.kills_at_signals or announces_sigterm):
        mpirun.replace_process(request.words())
    with stop, stop.start(mpirun, request.words()) as child:
        status = exit_status(child)
    if stop.received:
        return 128 + stop.received
    return status


def _checked_restarts(request: Request, use_slurm: bool) -> Request:
    command = subcommand(request.command)
    if request.restarts and command not in ("", "run", "study"):
        raise ConfigError("--restarts is for scripts, decentral run and decentral study")
    if request.restarts and use_slurm and not command:
        raise ConfigError(
            "in Slurm, --restarts is for decentral run and decentral study: for a script, use sbatch --requeue"
        )
    if request.min_hosts:
        return with_all_sites(request)
    return request


def script(venv: str, *arguments: str) -> int:
    """The entry point of launch/mpirun.sh. Returns the exit status."""
    return _status(lambda: launch(arguments, Path(venv)))


def slurm_script(*arguments: str) -> int:
    """The entry point of launch/slurm.sh. Returns the exit status."""
    return _status(lambda: launch(arguments, use_slurm=True))


def _status(work: Callable[[], int]) -> int:
    try:
        return work()
    except ConfigError as error:
        print(f"decentral: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130
