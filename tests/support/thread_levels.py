"""Start a script under mpirun with a given thread level."""

import subprocess
import sys

from tests.support.mpirun import PLAIN_MPIRUN, environment

LEVELS = ["multiple", "funneled"]


def mpirun(level, *arguments, options=()):
    command = [*PLAIN_MPIRUN, *options, "-n", "3", sys.executable, *arguments]
    variables = environment() | {"MPI4PY_RC_THREAD_LEVEL": level}
    return subprocess.run(command, env=variables, capture_output=True, text=True, timeout=200)
