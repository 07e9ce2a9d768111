"""The variables that srun has set for an earlier step, such as the shell of `srun --pty bash`.

A launcher inherits them in that step, and also in a job that was submitted from it. The next srun would read them as options.
"""

import os
import re

from decentral.cli.launch import slurm

BINDINGS = ("SLURM_CPU_BIND", "SLURM_MEM_BIND")
PLUGIN_VARIABLES = {"pmi2": "PMI_JOBID", "pmix": "SLURM_PMIX_MAPPING_SERV"}
"""A variable that each MPI plugin of Slurm sets in its steps."""
CONNECTION = re.compile(r"PMI_(FD|JOBID|RANK|SIZE)|PMIX_(NAMESPACE|RANK|SERVER_URI\w*)")
"""The variables with which a task of a step reaches that plugin."""


def forget_bindings() -> None:
    """Remove the step's CPU and memory binding from this process's environment, so that no srun inherits it.

    That includes the srun with which mpirun starts its daemons. A binding that the user has exported stays.
    """
    for binding in BINDINGS:
        if _is_report(binding):
            for name in [name for name in os.environ if name.startswith(binding)]:
                del os.environ[name]


def _is_report(binding: str) -> bool:
    """Whether Slurm has written this variable. It then also sets each part of the value in a variable of its own."""
    if f"{binding}_TYPE" not in os.environ:
        return False
    value = os.environ.get(binding, "")
    verbosity = os.environ.get(f"{binding}_VERBOSE", "")
    placement = os.environ[f"{binding}_TYPE"] + os.environ.get(f"{binding}_LIST", "")
    return value.startswith(f"{verbosity},") and value.endswith(placement)


def has_protocol(protocol: str) -> bool:
    """Whether there is such a step, and srun may have set SLURM_MPI_TYPE to this value for it."""
    if "SLURM_STEP_ID" not in os.environ:
        return False
    plugin = protocol.partition("_v")[0]  # as in pmix_v4
    if plugin in PLUGIN_VARIABLES and PLUGIN_VARIABLES[plugin] in os.environ:
        return True
    return protocol in ("none", slurm.default_protocol())


def for_new_step(variables: dict[str, str]) -> dict[str, str]:
    """Return the environment in which srun or mpirun can start ranks beside the earlier step."""
    if "SLURM_STEP_ID" not in variables:
        return variables
    # MPICH aborts if it finds the connections of two protocols.
    kept = {name: value for name, value in variables.items() if not CONNECTION.fullmatch(name)}
    # Otherwise srun would wait for the cores that the shell holds.
    return kept | {"SLURM_OVERLAP": "1"}
