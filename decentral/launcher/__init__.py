"""Read the environment variables that a launcher, such as mpirun or srun, sets. This imports neither MPI nor NumPy."""

import json
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import NamedTuple, NoReturn

from decentral.launcher.exits import exit_status as exit_status
from decentral.launcher.exits import install_hook
from decentral.launcher.exits import note_exit as note_exit

MPICH_LIBRARIES = ("MPICH", "Intel", "MVAPICH")
"""The names of MPICH and its derivatives begin with one of these."""
LOOPBACK = "127.0.0.1"
OWN_WORLD_SIZE = "DECENTRAL_WORLD_SIZE"
"""`decentral launch` repeats WORLD_SIZE in this variable, so that its processes are not taken for those of torchrun."""
JOB = "OMPI_DECENTRAL_JOB"
"""With this variable, `decentral launch` marks the ranks of a job. Open MPI passes names with that prefix on to all hosts."""
SAVE_SECONDS = 300.0
"""How long `decentral launch` lets the runs of a script save before it sends SIGTERM."""


class Launcher(NamedTuple):
    """The names of the environment variables of a launcher. If a field lists several, the first that is set counts.

    Attributes:
        marker: A variable that is set if this launcher started the process.
    """

    name: str
    marker: str
    rank: str
    size: str = ""
    local_rank: str = ""
    local_size: str = ""


def _prefixed(name: str, prefix: str) -> Launcher:
    return Launcher(name, *(f"{prefix}_{end}" for end in ("SIZE", "RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")))


OPEN_MPI = _prefixed("Open MPI's mpirun", "OMPI_COMM_WORLD")
HYDRA = Launcher(
    "Hydra", "MPI_LOCALNRANKS", "PMI_RANK PMI_ID PMIX_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS"
)
SRUN = Launcher("srun", "SLURM_STEP_NUM_TASKS", "SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_LOCALID")
PMI = Launcher("a PMI launcher", "PMI_SIZE PMI_RANK", "PMI_RANK", "PMI_SIZE", "PMI_LOCAL_RANK SLURM_LOCALID")
PMIX = Launcher("a PMIx launcher", "PMIX_RANK", "PMIX_RANK")
LAUNCHERS = (
    OPEN_MPI,
    HYDRA,
    _prefixed("MVAPICH's mpirun", "MV2_COMM_WORLD"),
    _prefixed("jsrun", "JSM_NAMESPACE"),
    Launcher("PALS", "PALS_RANKID", "PALS_RANKID", "PMI_SIZE", "PALS_LOCAL_RANKID", "PALS_LOCAL_SIZE"),
    Launcher("Flux", "FLUX_TASK_RANK", "FLUX_TASK_RANK", "FLUX_JOB_SIZE", "FLUX_TASK_LOCAL_ID"),
    PMI,
    SRUN,
    PMIX,
)
"""Launchers that can run inside a Slurm step come before srun, because their ranks inherit its variables."""
SIZE = tuple(dict.fromkeys(name for one in LAUNCHERS for name in f"{one.marker} {one.size}".split()))
RANK = tuple(dict.fromkeys(name for one in LAUNCHERS for name in one.rank.split()))
"""A child process without these variables and those of `SIZE` sees no launcher."""


def find(variables: Mapping[str, str] = os.environ) -> Launcher | None:
    """Return the launcher that started the process with these environment variables as one of its ranks, or None."""
    for launcher in LAUNCHERS:
        if _number(launcher.marker, variables) is None:
            continue
        if launcher is SRUN and not variables.get("PMIX_NAMESPACE", "slurm").startswith("slurm"):
            continue
        of_slurm = launcher is SRUN or (
            launcher is PMI and _number(PMI.size, variables) == _number(SRUN.size, variables)
        )
        if of_slurm and variables is os.environ and _in_shell_of_slurm():
            return None
        return launcher
    return None


def launched() -> int:
    """How many processes a launcher started; 0 where no launcher is seen.

    If the launcher does not say, only MPI knows. Then this is an estimate of at least 2, so that MPI is asked.
    """
    if (launcher := find()) is None:
        return 0
    return _number(launcher.size) or max(2, launched_at_least())


def launched_at_least() -> int:
    """How many processes a launcher has started for certain; 0 where no launcher is seen."""
    if (launcher := find()) is None:
        return 0
    return _number(launcher.size) or max(launched_rank() + 1, launched_here())


def launched_rank(variables: Mapping[str, str] = os.environ) -> int:
    """Return the rank of the process with these environment variables, or 0 without a launcher."""
    launcher = find(variables)
    return (launcher and _number(launcher.rank, variables)) or 0


def local_rank() -> int:
    """Return the index of this process among the ranks on its machine. Use it to choose a GPU.

    Returns:
        The local rank that the launcher has put into the environment, or 0 if there is none.
    """
    launcher = find()
    names = launcher.local_rank if launcher else " ".join(one.local_rank for one in LAUNCHERS)
    return _number(names) or 0


def launched_here() -> int:
    """Return how many processes the launcher started on this machine, or 0 if that is unknown."""
    launcher = find()
    return (launcher and _number(launcher.local_size)) or 0


def is_on_one_host() -> bool:
    """Whether the launcher says that this machine has all ranks. All ranks get the same answer."""
    launcher = find()
    return launcher is not None and launched_here() == _number(launcher.size)


def torch_variables(hosts: list[str], rank: int) -> dict[str, str]:
    """Return the variables of torchrun that follow from `hosts`, the host name of each rank."""
    distinct_hosts = list(dict.fromkeys(hosts))
    own_host = hosts[rank]
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(len(hosts)),
        "LOCAL_RANK": str(hosts[:rank].count(own_host)),
        "LOCAL_WORLD_SIZE": str(hosts.count(own_host)),
        "GROUP_RANK": str(distinct_hosts.index(own_host)),
        "GROUP_WORLD_SIZE": str(len(distinct_hosts)),
        "MASTER_ADDR": LOOPBACK if len(distinct_hosts) == 1 else hosts[0],
    }


def survivable(variables: Mapping[str, str] = os.environ) -> bool:
    """Whether MPI goes on without ranks that die: under `mpirun --with-ft ulfm` of Open MPI 5."""
    return variables.get("OMPI_MCA_mpi_ft_enable", "0") not in ("0", "false", "no")


def _number(names: str, variables: Mapping[str, str] = os.environ) -> int | None:
    return next((int(variables[name]) for name in names.split() if variables.get(name, "").isdecimal()), None)


def _parent(pid: int) -> int:
    with open(f"/proc/{pid}/stat", "rb") as stat:
        return int(stat.read().rpartition(b")")[2].split()[1])


def _in_shell_of_slurm() -> bool:
    """Return whether this process only inherited the variables of a Slurm step, and is not one of its ranks.

    That applies to a command typed in `srun --pty bash`, and to a batch job submitted from such a shell.
    """
    task = _number("SLURM_TASK_PID")
    if not task or _number("SLURM_PROCID"):
        return False
    try:
        # With --pty the first task leads a session, and an interactive shell gives each command a process group.
        if "SLURM_PTY_PORT" in os.environ and os.getsid(task) == task != os.getpgrp():
            return True
        with open(f"/proc/{_parent(task)}/cmdline", "rb") as title:
            return b".batch]" in title.read()  # slurmstepd: [7.batch]
    except OSError:
        return False


# --- Processes that cannot work together ------------------------------------------------------------------------------


def refuse_torchrun() -> None:
    """Raise LaunchError in one of several processes of torchrun or a launcher like it, which gives them no MPI world."""
    size, rank = _number("WORLD_SIZE") or 0, _number("RANK LOCAL_RANK")
    is_foreign = launched() <= 1 and size != _number(OWN_WORLD_SIZE)  # A worker of a study sees no launcher either.
    if size > 1 and rank is not None and (is_foreign or "TORCHELASTIC_RUN_ID" in os.environ):
        refuse(
            f"this is one of {size} processes of torchrun or a similar launcher (WORLD_SIZE = {size}), and each would train "
            f"alone: start the script with mpirun -n {size} python SCRIPT, with decentral launch -n {size} SCRIPT, or with srun. "
            "To keep torchrun, use DistributedDataParallel with decentral.torch.compress(model), which needs no MPI. "
            "If this process is meant to run alone, unset WORLD_SIZE",
            reports=not _number("LOCAL_RANK"),  # once per host, since each may have a log of its own
        )


def refuse_worker() -> None:
    """Raise ConfigError in a worker or subprocess of a rank. It inherits the launcher's variables, and would start MPI as that rank."""
    from decentral.errors import ConfigError

    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        raise ConfigError(
            f"this is a worker process of rank {launched_rank()}, and only the ranks themselves can train together: "
            "leave n_jobs unset in the function that started it, or make the call outside the pool of processes"
        )
    if getattr(sys.modules.get("__mp_main__"), "__name__", "") == "__mp_main__":
        refuse(
            f"Python has imported the script again to start the workers of rank {launched_rank()}, as for a DataLoader "
            'with num_workers: move its code into a function, and call that under `if __name__ == "__main__":`',
            reports=True,
        )
    if _descends_from_rank(os.getpid()):
        raise ConfigError(
            f"this is a subprocess of rank {launched_rank()}, and decentral would start MPI as that rank a second time: "
            "make the call in the rank itself. To run a program alone, start it without the launcher's variables, as in "
            'subprocess.run(command, env={"PATH": os.environ["PATH"]})'
        )


@cache
def _descends_from_rank(pid: int) -> bool:
    """Whether an ancestor has this process's place in the job, and has loaded MPI. A mere wrapper has not. This needs Linux."""
    place = {name: os.environ[name] for name in (*SIZE, *RANK, "PMIX_NAMESPACE") if name in os.environ}
    entries = {os.fsencode(f"{name}={value}") for name, value in place.items()}
    with suppress(OSError):
        while entries:
            pid = _parent(pid)
            with open(f"/proc/{pid}/environ", "rb") as variables, open(f"/proc/{pid}/maps", "rb") as libraries:
                if not entries <= set(variables.read().split(b"\0")):
                    break
                if b"/mpi4py/MPI." in libraries.read():
                    return True
    return False


def warn_of_foreign_library(library: str) -> None:
    """Before MPI starts: explain the abort of MPICH under Open MPI's mpirun. Only a build with PMIx works there."""
    if find() is not OPEN_MPI or not library.startswith(MPICH_LIBRARIES):
        return
    if launched_rank() == 0:
        print(
            f"decentral: warning: the launcher is Open MPI's, but mpi4py uses {library}. If MPI fails to start, use that "
            "library's mpiexec",
            file=sys.stderr,
            flush=True,
        )
    else:
        time.sleep(1)


def refuse(message: str, reports: bool) -> NoReturn:
    """Raise LaunchError. If a script does not catch it, it exits with status 2 and no traceback.

    `reports` tells whether this process prints the message.
    """
    from decentral.errors import LaunchError

    install_hook()
    raise LaunchError(message, reports)


SITES = "DECENTRAL_SITES"


class ListedSites(NamedTuple):
    """What `decentral launch --min-hosts` tells the ranks, in the variable `SITES`.

    Attributes:
        hosts: The entry in the list of hosts for each site, which is a rank of the job with all hosts.
        first: The first site of each host of this start, by the host's own name.
        pause: A file on the launcher's host, which asks the job to end after its next save. The job then removes it.
    """

    hosts: list[str]
    first: dict[str, int]
    pause: str

    @classmethod
    def read(cls) -> ListedSites | None:
        if SITES not in os.environ:
            return None
        return cls(*json.loads(os.environ[SITES]))

    def assignment(self) -> str:
        return f"{SITES}={json.dumps(self)}"

    def own_site(self) -> int:
        return self.first[os.uname().nodename] + local_rank()
