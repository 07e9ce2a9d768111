"""Find and start the program that starts the ranks. `families` chooses its flags and variables."""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from decentral.cli.launch import outer_step
from decentral.errors import ConfigError

ONE_THREAD = dict.fromkeys(
    ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"), "1"
)
"""The last is for Apple's Accelerate, whose threads also crash a forked worker."""
PR_SET_PDEATHSIG = 1
RESTARTS = "DECENTRAL_RESTARTS"
HOSTFILES = ("PRTE_MCA_prte_default_hostfile", "OMPI_MCA_orte_default_hostfile")
SCHEDULERS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "PE_HOSTFILE", "OAR_JOB_ID", "COBALT_JOBID")
"""Set in a job of Slurm, PBS, LSF, SGE, OAR and Cobalt."""


class Stop(Enum):
    """Where SIGTERM must go, so that the ranks get it and have time for a checkpoint."""

    LAUNCHER = auto()
    """To the launcher, which passes it on to all ranks."""
    STEPS = auto()
    """To the job steps of Slurm, and to the ranks on this host."""
    LOCAL_RANKS = auto()
    """Only to the ranks on this host, because the daemons on other hosts would kill theirs."""


class Mpirun(NamedTuple):
    """An mpirun that is ready to start, or an srun in its place."""

    file: str
    flags: list[str]
    variables: dict[str, str]
    survives: bool = False
    """Whether the job continues without ranks that die."""
    stop: Stop = Stop.LOCAL_RANKS
    blocked: tuple[int, ...] = ()
    """The signals that `start` keeps from it."""
    hides_losses: bool = False
    """Whether it may exit with status 0 after it has lost a host, or hang."""
    tries_all_interfaces: bool = False
    """Whether it is Open MPI on several hosts, and the user has not chosen its network interfaces."""
    kills_at_signals: bool = False
    """Whether it answers SIGTERM and SIGINT by killing the ranks, and lets them inherit no blocked signal."""
    ends_with_launcher: bool = False
    """Whether Linux kills it when this process is killed."""
    gets_input: bool = True
    """Whether it inherits the standard input, which it consumes even if no rank reads it."""

    @property
    def name(self) -> str:
        """The name under which it is started. Open MPI takes a full path for --prefix."""
        return os.path.basename(self.file)

    def replace_process(self, words: Sequence[str]) -> NoReturn:
        """Become mpirun."""
        _remove_stale_session()
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and exec would pass that on
            signal.signal(number, signal.SIG_DFL)
        if not self.gets_input:
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            os.set_inheritable(0, True)  # dup2 does nothing if the input was closed
        try:
            os.execve(self.file, [self.name, *self.flags, *words], self.variables)
        except OSError as error:
            raise cannot_start(self.file, error) from None

    def start(self, words: Sequence[str], **streams: Any) -> subprocess.Popen[bytes]:
        """Start mpirun as a child process."""
        command = [self.name, *self.flags, *words]
        if not self.gets_input:
            streams.setdefault("stdin", subprocess.DEVNULL)
        try:
            return subprocess.Popen(
                command, executable=self.file, env=self.variables, preexec_fn=self._prepare_child, **streams
            )
        except OSError as error:
            raise cannot_start(self.file, error) from None

    def _prepare_child(self) -> None:
        _remove_stale_session()
        signal.pthread_sigmask(signal.SIG_BLOCK, self.blocked)
        if self.ends_with_launcher and sys.platform == "linux":
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def rank_variables(path: str) -> dict[str, str]:
    """The environment of ranks with this PATH."""
    variables = {**os.environ, **ONE_THREAD, "PATH": path}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)  # set by container images; each rank would compile each module
    return outer_step.for_new_step(variables)


def search_path(venv: Path | None = None) -> str:
    """PATH, preceded by the programs of an environment: by default that of this Python, which need not be activated."""
    path = os.environ.get("PATH", os.defpath).split(os.pathsep)
    if venv is not None or sys.prefix != sys.base_prefix:
        own = [os.path.abspath(Path(venv or sys.prefix, "bin"))]
    else:  # conda, or pip install --user. A folder such as /usr/bin keeps its place behind an MPI module.
        folders = sysconfig.get_path("scripts", f"{os.name}_user"), sysconfig.get_path("scripts")
        own = [folder for folder in folders if folder not in path and find(folder)]
    return os.pathsep.join([*filter(os.path.isdir, own), *path])


def find(path: str) -> str | None:
    """The file of mpirun, if `path` has one."""
    return shutil.which("mpirun", path=path) or shutil.which("mpiexec", path=path)


def say(message: str) -> None:
    print(f"decentral: {message}", file=sys.stderr, flush=True)


def cannot_start(file: str, error: OSError) -> ConfigError:
    return ConfigError(f"{file} cannot be started: {error.strerror}")


def _remove_stale_session() -> None:
    """Remove what a killed mpirun with this process ID has left. With it, "The PMIx server's listener thread failed to start"."""
    folder = Path(os.environ.get("TMPDIR") or "/tmp", f"ompi.{os.getpid()}")
    with suppress(OSError):
        if folder.stat().st_uid == os.geteuid():
            shutil.rmtree(folder)
