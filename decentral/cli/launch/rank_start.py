"""`python rank_start.py HOSTS ADDRESS PORT COMMAND...` sets the variables of torchrun, and becomes the command.

HOSTS is the host of each rank, joined by commas, or `FROM_SLURM`. Without arguments, it prints its rank and its host.
It does not start MPI, because a process can do that only once, and the command must remain free to choose how.
"""

import os
import re
import signal
import sys
import time

if __name__ == "__main__":  # Other hosts may not have the launcher's PYTHONPATH.
    sys.path.append(os.path.abspath(os.path.join(__file__, "../../../..")))

from decentral import launcher

FROM_SLURM = "@slurm"
FIRST_HOST = "@first"
"""This ADDRESS stands for the host of rank 0."""


def _variables_of_step() -> dict[str, str]:
    """Translate the variables of srun."""
    tasks = []
    for count, repeats in re.findall(r"(\d+)(?:\(x(\d+)\))?", os.environ["SLURM_STEP_TASKS_PER_NODE"]):  # 4(x2),3
        tasks += [count] * int(repeats or 1)
    nodes = re.sub(r"\[(\d+)[^]]*\]", r"\1", os.environ["SLURM_STEP_NODELIST"])  # a[03-05,09],b becomes a03,b
    return {
        "RANK": os.environ["SLURM_PROCID"],
        "WORLD_SIZE": os.environ["SLURM_STEP_NUM_TASKS"],
        "LOCAL_RANK": os.environ["SLURM_LOCALID"],
        "LOCAL_WORLD_SIZE": tasks[int(os.environ["SLURM_NODEID"])],
        "GROUP_RANK": os.environ["SLURM_NODEID"],
        "GROUP_WORLD_SIZE": str(len(tasks)),
        "MASTER_ADDR": launcher.LOOPBACK if len(tasks) == 1 else nodes.partition(",")[0],
    }


def _variables(hosts: str, address: str, port: str) -> dict[str, str]:
    if hosts == FROM_SLURM:
        variables = _variables_of_step()
    elif set(hosts.split(",")) == {"localhost"} and launcher.launched_here() not in (0, launcher.launched()):
        if launcher.launched_rank() == 0:  # The configuration files of MPI have named further hosts.
            print("decentral: warning: RANK is not set: name the hosts with --hostfile", file=sys.stderr, flush=True)
        return {}
    else:
        variables = launcher.torch_variables(hosts.split(","), launcher.launched_rank())
    if address != FIRST_HOST:
        variables["MASTER_ADDR"] = address
    variables["MASTER_PORT"] = port
    variables["ROLE_RANK"] = variables["RANK"]
    variables["ROLE_WORLD_SIZE"] = variables["WORLD_SIZE"]
    variables[launcher.OWN_WORLD_SIZE] = variables["WORLD_SIZE"]
    return variables


def _become(command: list[str], variables: dict[str, str]) -> None:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and exec would pass that on.
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, os.environ | variables)
    except OSError as error:
        print(f"decentral: {command[0]} cannot be started: {error.strerror}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    if sys.argv[1:]:
        _become(sys.argv[4:], _variables(*sys.argv[1:4]))
    else:
        os.write(1, f"rank {launcher.launched_rank()} is on {os.uname().nodename};\n".encode())
        time.sleep(1)  # Like the probes of hosts.py, it outlasts the start of the other ranks.
