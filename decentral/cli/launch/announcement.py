"""Let the runs of a script save before its ranks get SIGTERM.

A rank outside a run dies of SIGTERM at once, and mpirun then kills the others. So the launcher first sends SIGURG, which
a process ignores by default. A run catches it until it has written its checkpoint, and Linux shows who catches a signal.
"""

import os
import shlex
import subprocess
import sys

from decentral.cli.launch import slurm
from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.hosts import ask_each
from decentral.cli.launch.mpirun import Mpirun
from decentral.cli.launch.request import Request
from decentral.launcher import JOB

SAVING = "decentral-host;;;;;"
SCRIPT = """
for attempt in 1 2 3 4 5 6 7 8 9 10; do
  saving=
  for file in $(grep -lsa {mark} /proc/[0-9]*/environ); do
    process=${{file%/environ}}
    [ $process/exe -ef {python} ] && grep -qs '^SigCgt:.*[4567cdef].....$' $process/status || continue
    kill -URG ${{process#/proc/}} && saving=yes
  done
  [ -n "$saving" ] || break
  sleep 0.2
done
[ -z "$saving" ] || echo '{saving}'"""
"""It signals the job's runs on a host, and answers if some still save after two seconds. SIGURG is bit 0x400000."""


class Announcement:
    """Marks the ranks of a job, and signals those that are in a run. Each method returns whether some still save."""

    def __init__(self) -> None:
        self._token = os.urandom(8).hex()
        self.mark = f"{JOB}={self._token}"
        self._script = SCRIPT.format(mark=self.mark, python=shlex.quote(sys.executable), saving=SAVING)

    def marking(self, mpirun: Mpirun) -> Mpirun:
        return mpirun._replace(variables=mpirun.variables | {JOB: self._token})

    def on_this_host(self) -> bool:
        done = subprocess.run(["/bin/sh", "-c", self._script], stdin=subprocess.DEVNULL, capture_output=True, text=True)
        return SAVING in done.stdout

    def on_hosts(self, mpirun: Mpirun, request: Request) -> bool:
        """Signal the runs on this host, and on those that the request lists."""
        is_saving_here = self.on_this_host()
        answers, _ = ask_each(mpirun, request, HostList.of(request).names, script=f"{self._script}\nsleep 1")
        return is_saving_here or bool(answers)

    def in_slurm(self) -> bool:
        return SAVING in slurm.on_each_node("/bin/sh", "-c", self._script)
