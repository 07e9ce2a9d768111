"""A real Slurm with two nodes, in namespaces of its own. Its key, configuration and state are in one temporary folder."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.waiting import SLEEPING_RANKS

PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "ip", "unshare", "nsenter")
UNSHARE = ("unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
PATIENCE = 240.0
"""Seconds after which a test gives up waiting."""
ENDED = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL")
CONFIGURATION = """
ClusterName=test
SlurmctldHost=node1(10.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=15
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
TmpFS={folder}/tmp
MpiDefault={mpi_default}
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerType=sched/builtin
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
MessageTimeout=60
KillWait=60
MinJobAge=3600
ReturnToService=2
GresTypes=gpu
NodeName=node1 NodeAddr=10.0.0.1 CPUs=64 Gres=gpu:dummy:2
NodeName=node2 NodeAddr=10.0.0.2 CPUs=64 Gres=gpu:dummy:2
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


def pmix_folder() -> Path | None:
    return next((file.parent for file in Path("/usr/lib").glob("*/pmix2/lib/libpmix.so.2")), None)


def obstacle() -> str:
    """Why the cluster cannot start on this machine, or the empty string."""
    if os.geteuid() != 0:
        return "Slurm: only root can start the test cluster"
    missing = [name for name in PROGRAMS if not shutil.which(name, path=PATH)] + ["libpmix"] * (not pmix_folder())
    if missing:
        return f"Slurm: there is no {', '.join(missing)}: apt-get install slurmctld slurmd slurm-client munge libpmix2 iproute2"
    if subprocess.run([*UNSHARE, "ip", "link", "add", "type", "veth"], env={"PATH": PATH}, capture_output=True).returncode:  # fmt: skip
        return "Slurm: this machine allows no namespaces with a veth pair"
    return ""


def wait_for[T](condition: Callable[[], T], explain: Callable[[], str], pause: float = 0.2) -> T:
    """The first true value of `condition`."""
    deadline = time.monotonic() + PATIENCE
    while not (value := condition()):
        assert time.monotonic() < deadline, explain()
        time.sleep(pause)
    return value


class Cluster:
    """The daemons. They end with `stop`, or with this process."""

    def __init__(self, folder: Path, mpi_default: str = "none"):
        self.folder = folder
        for name in ("state", "tmp"):
            (folder / name).mkdir()
        self.pmix = folder / "pmix" / "libpmix.so"
        shutil.copytree(pmix_folder(), self.pmix.parent, symlinks=True, ignore=lambda *_: [self.pmix.name])
        self.pmix.symlink_to("libpmix.so.2")
        (folder / "hosts").write_text("127.0.0.1 localhost\n10.0.0.1 node1\n10.0.0.2 node2\n")
        (folder / "munge.key").touch(0o600)
        (folder / "munge.key").write_bytes(os.urandom(128))
        (folder / "gres.conf").write_text("Name=gpu Type=dummy File=/dev/null,/dev/zero\n")
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, mpi_default=mpi_default))
        self.variables = {
            "PATH": PATH,
            "HOME": str(folder),
            "TMPDIR": str(folder / "tmp"),
            "SLURM_CONF": str(folder / "slurm.conf"),
            "DECENTRAL_VENV": sys.prefix,
            **SLEEPING_RANKS,  # the nodes claim more cores than there are
        }
        with (folder / "log").open("w") as log:
            self._process = subprocess.Popen(
                [*UNSHARE, "bash", Path(__file__).with_name("boot.sh"), pmix_folder()],
                cwd=folder, env=self.variables, stdin=subprocess.PIPE, stdout=log, stderr=log,
            )  # fmt: skip

    def wait_until_ready(self) -> None:
        wait_for(lambda: (self.folder / "booted").exists() or self._process.poll() is not None, self.log)
        assert self._process.poll() is None, self.log()
        wait_for(lambda: self.run("sinfo", "-h", "-o", "%D %t").stdout == "2 idle\n", self.log)

    def stop(self) -> None:
        self._process.communicate(timeout=PATIENCE)

    def log(self) -> str:
        return (self.folder / "log").read_text()[-4000:]

    def run(self, *command: object, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
        """Run a command on the first node."""
        own = f"/proc/{self._process.pid}/ns"
        enter = [f"--{name}={own}/{name}" for name in ("net", "uts", "ipc")]
        enter += [f"--mount={own}/mnt", f"--pid={own}/pid_for_children"]
        return subprocess.run(
            ["nsenter", *enter, "env", "-C", cwd or self.folder, *map(str, command)],
            env=self.variables | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE,
        )  # fmt: skip

    def output(self, *command: object, cwd: Path | None = None, **variables: str) -> str:
        """The standard output of a command that must succeed."""
        done = self.run(*command, cwd=cwd, **variables)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def submit(self, folder: Path, *words: object, **variables: str) -> Job:
        """`sbatch` in a folder."""
        number = self.output("sbatch", "--parsable", f"--output={folder}/slurm-%A.out", *words, cwd=folder, **variables)
        return Job(self, number.strip(), folder)


@dataclass
class Job:
    """A job, or all jobs of an array."""

    cluster: Cluster
    id: str
    folder: Path

    def log(self) -> str:
        file = self.folder / f"slurm-{self.id}.out"
        return file.read_text() if file.exists() else ""

    def facts(self, name: str) -> list[str]:
        """A field of `scontrol show job`, for each job."""
        return re.findall(rf"\b{name}=(\S*)", self.cluster.output("scontrol", "show", "job", self.id))

    def ended(self) -> bool:
        return all(state in ENDED for state in self.facts("JobState"))

    def wait(self) -> str:
        """The final state, or the states of an array if they differ."""
        wait_for(self.ended, self.log, pause=1)
        return " ".join(sorted(set(self.facts("JobState"))))
