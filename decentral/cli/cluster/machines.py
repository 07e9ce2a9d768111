"""Where the ranks run, and with which software."""

import os
import platform
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral import host, kernels
from decentral._version import __version__
from decentral.cli.cluster.report import Report, some, span
from decentral.errors import counted

MUST_AGREE = {
    "decentral": "install the same version on all hosts, or use a shared environment",
    "kernels": "reinstall decentral with a C compiler on all hosts, or set DECENTRAL_KERNELS=numpy on all hosts",
}
"""The software that must be the same on all ranks for a run to start, with the remedy for a mismatch."""


class Process(NamedTuple):
    """What a rank reports about itself.

    Attributes:
        seat: Its host, cores and CPU quota.
        online: The number of cores of its machine.
        threads: The number of threads of its compiled kernels.
        software: Versions by name.
    """

    seat: host.Seat
    online: int
    threads: int
    software: dict[str, Any]


def this_process(threads: int, library: str, thread_level: str) -> Process:
    software = {
        "decentral": __version__, "Python": platform.python_version(), "NumPy": np.__version__,
        "kernels": kernels.in_words(), "MPI": library, "thread level": thread_level.upper(),
    }  # fmt: skip
    return Process(host.seat(), os.cpu_count() or 1, threads, software)


def report_hosts(report: Report, processes: Sequence[Process], launcher: str) -> None:
    """Hosts, binding and threads."""
    seats = [process.seat for process in processes]
    hosts = host.ranks_by(seat.host for seat in seats)
    report.line("ranks", f"{len(seats):,}, started by {launcher}")
    report.line("hosts", f"{len(hosts):,} with {span([*map(len, hosts.values())], 'rank')} each: {some(hosts)}")
    bound = [len(process.seat.cores) for process in processes if len(process.seat.cores) < process.online]
    parts = [f"{counted(len(bound), 'rank')} bound to {span(bound, 'core')} each"] if bound else []
    if free := [process.online for process in processes if len(process.seat.cores) >= process.online]:
        parts.append(f"{counted(len(free), 'rank')} not bound, on hosts with {span(free, 'core')}")
    if quotas := [seat.quota for seat in seats if seat.quota < len(seat.cores)]:
        parts.append(f"a cgroup quota limits the CPU time to {some(f'{quota:g}' for quota in quotas)} cores")
    report.line("binding", "; ".join(parts))
    report.line("threads", f"{span([process.threads for process in processes], 'kernel thread')} per rank")
    crowding = {name: host.crowding([seats[rank] for rank in ranks]) for name, ranks in hosts.items()}
    if crowded := [name for name, (ranks, _) in crowding.items() if ranks]:
        ranks, cores = crowding[crowded[0]]
        also = ""
        if len(crowded) > 1:
            also = f", and cores are also oversubscribed on {counted(len(crowded) - 1, 'other host')}"
        report.warnings.append(
            f"{ranks} ranks compete for {counted(cores, 'core')} on {crowded[0]}{also}. Start fewer ranks, with more agents "
            "each, or give them more cores (srun --cpus-per-task, mpirun --bind-to)"
        )


def report_software(report: Report, processes: Sequence[Process]) -> None:
    """The software of rank 0, and the hosts that have another."""
    first = processes[0].software
    variants = {name: host.ranks_by(process.software.get(name) for process in processes) for name in first}
    differing = [name for name in first if len(variants[name]) > 1]
    report.line("MPI", f"{first['MPI']}, thread level {first['thread level']}")
    versions = ", ".join(f"{name} {first[name]}" for name in ("decentral", "Python", "NumPy", "kernels"))
    report.line("software", f"{versions}: {'NOT ' if differing else ''}the same on all ranks")
    for name in differing:
        where = [
            f"{value} on {some(processes[rank].seat.host for rank in ranks)} ({counted(len(ranks), 'rank')})"
            for value, ranks in variants[name].items()
        ]
        found = f"the ranks report different values for {name}: {some(where, '; ')}"
        if name in MUST_AGREE:
            report.errors.append(f"{found}. A run cannot start with this mismatch: {MUST_AGREE[name]}")
        else:
            report.warnings.append(f"{found}. Load the same modules and environment on all hosts")
    if kernels.c is None and "kernels" not in differing:
        report.warnings.append(
            "the compiled kernels are not in use, so rounds are slower. Reinstall decentral with a C compiler and the "
            "Python headers available, and unset DECENTRAL_KERNELS"
        )
