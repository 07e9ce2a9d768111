"""What Open MPI needs for a job on several hosts: a placement, the ranks' environment, and settings for its connections."""

import math
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress

from decentral.cli.launch.host_list import HostList
from decentral.cli.launch.hosts import Answer
from decentral.cli.launch.mpirun import ONE_THREAD, RESTARTS, Mpirun
from decentral.cli.launch.request import Request

CORE_OPTIONS = {"cpus-per-rank", "cpus-per-proc", "cpu-list", "cpu-set", "rankfile", "rf", "npersocket", "bycore"}
"""The options of mpirun that give the ranks certain cores."""
PLACING_OPTIONS = {"map-by", "rank-by", "N", "npernode", "pernode", "ppr", "bynode", "byslot", *CORE_OPTIONS}
PLACING_PARAMETER = re.compile(r"(rmaps_\w+_(mapping|ranking)_policy|mapby|rankby)")
BINDING_PARAMETER = re.compile(
    r"hwloc_\w+_(binding_policy|cpu_list|cpu_set)|bindto|\w+_cpus_per_(proc|rank)|\w*rankfile\w*"
)
CORE_POLICY = re.compile(r"(?i)pe=|pe-list=|rankfile|core|hwthread|cache|numa|socket|package")
"""What a mapping policy says if it gives the ranks certain cores."""
KEEPALIVE = ("oob_tcp_keepalive", "prte_keepalive")
"""The start of the parameters' names in PRRTE 3 and in PRRTE 4."""
FORWARDED = (*ONE_THREAD, "PATH", "PYTHONPATH")
BRIDGE = re.compile(r"(docker|podman|cni-podman|virbr|lxcbr|lxdbr)\d+|docker_gwbridge|br-[0-9a-f]{12}")
"""The interfaces that lead only to a host's own containers or virtual machines."""
ALWAYS_EXCLUDED = ("127.0.0.1/8", "sppp")
"""Open MPI's own default."""
MOST_PROBES = 120
LONGEST_CUT_SECONDS = 30 * 24 * 3600
"""These two stay below the limits of Linux: 127 probes, 32,767 seconds apart."""


def keepalive(timeout: float, parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the variables with which mpirun gives up a silent host soon after `timeout` seconds. 0 means no limit.

    Those that the user's `parameters` set under either name are left out.
    """
    if not 0 < timeout < LONGEST_CUT_SECONDS:
        timeout = LONGEST_CUT_SECONDS
    interval = max(5, math.ceil(timeout / MOST_PROBES))
    probes = math.ceil(timeout / interval) + 2  # The last one leaves after the cut, even if the first falls into it.
    values = {"time": 10, "intvl": interval, "probes": probes}
    variables: dict[str, str] = {}
    for name, value in values.items():
        names = [f"{start}_{name}" for start in KEEPALIVE]
        if parameters.keys().isdisjoint(names):
            variables |= {f"PRTE_MCA_{one}": str(value) for one in names}
    return variables


def spreading_flags(request: Request, options: set[str], parameters: Mapping[str, str]) -> list[str]:
    """Return the flags that spread the ranks evenly over a plain list of hosts. Open MPI would fill the first host.

    `options` are the names of the user's options.
    """
    listed = HostList.of(request)
    policies = [value for name, value in parameters.items() if PLACING_PARAMETER.fullmatch(name)]
    has_policy = any(policy.partition(":")[0] for policy in policies)  # ":oversubscribe" places nothing
    if not listed.is_plain or options & PLACING_OPTIONS or has_policy:
        return []
    qualifiers = "".join(policies[:1])
    if not listed.is_file and not qualifiers and options.isdisjoint(("oversubscribe", "nooversubscribe")):
        qualifiers = ":oversubscribe"  # --host gives each name one slot
    return ["--map-by", f"node{qualifiers}", "--rank-by", "slot"]


def binding_flags(request: Request, options: set[str], parameters: Mapping[str, str]) -> list[str]:
    """Return the flags that leave a rank all cores of its host, unless the user or the site has chosen its cores.

    Open MPI would bind it, with its threads and data loaders, to one core.
    """
    if "bind-to" in options or options & CORE_OPTIONS:
        return []
    if any(value for name, value in parameters.items() if BINDING_PARAMETER.fullmatch(name)):
        return []
    policies = [value for name, value in parameters.items() if PLACING_PARAMETER.fullmatch(name)]
    policies += re.findall(r"-(?:map-by|ppr)[ =](\S+)", " ".join(request.options))
    if any(map(CORE_POLICY.search, policies)):
        return []
    return ["--bind-to", "none"]


def forwarding_flags(request: Request, variables: Mapping[str, str], parameters: Mapping[str, str]) -> list[str]:
    """Return the flags that give our variables to ranks on other hosts, which inherit none through ssh."""
    if "mca_base_env_list" in parameters:  # Open MPI refuses it together with -x.
        return []
    given = {word.partition("=")[0] for word in request.options}
    flags = []
    if request.restarts:
        flags += ["-x", f"{RESTARTS}={request.restarts}"]
    for name in sorted(variables.keys() - given):
        if name in FORWARDED or name.startswith("DECENTRAL_"):
            flags += ["-x", name]
    return flags


def without_bridges(mpirun: Mpirun, answers: Sequence[Answer]) -> Mpirun:
    """Keep Open MPI from sending to another host through a `BRIDGE`, unless the user has chosen the interfaces."""
    if not mpirun.tries_all_interfaces or any(answer.chooses_interfaces for answer in answers):
        return mpirun
    interfaces = {name for answer in answers for name in answer.interfaces}
    with suppress(OSError):  # The hosts of a scheduler were not asked, but resemble this one.
        interfaces |= {name for _, name in socket.if_nameindex()}
    bridges = sorted(filter(BRIDGE.fullmatch, interfaces))
    if not bridges:
        return mpirun
    excluded = ",".join([*ALWAYS_EXCLUDED, *bridges])
    return mpirun._replace(variables=mpirun.variables | {"OMPI_MCA_btl_tcp_if_exclude": excluded})
