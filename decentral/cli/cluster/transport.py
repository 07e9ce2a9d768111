"""How MPI moves bytes between hosts, and the setting of TCP that slows distant ones."""

import re
from collections.abc import Sequence
from pathlib import Path

from decentral.cli.cluster.links import Link, duration
from decentral.cli.cluster.report import Report, some

COMPONENTS = {"pml_ucx": "UCX", "mtl_ofi": "libfabric", "mtl_psm2": "PSM2"}
"""Open MPI's components that carry all messages if they are loaded."""
OB1_COMPONENTS = {"btl_openib": "InfiniBand verbs", "btl_usnic": "usNIC", "btl_ofi": "libfabric", "btl_tcp": "TCP"}
"""Those among which Open MPI's ob1 chooses for each pair of hosts."""
RESTART_SETTING = Path("/proc/sys/net/ipv4/tcp_slow_start_after_idle")
DISTANT = 0.005
"""From this latency in seconds, a few more round trips are noticeable beside a pause, which lasts at least 0.2 s."""
FIRST_WINDOW = 14_600
"""The bytes that TCP sends in the first round trip after a restart."""


def name() -> str:
    """Return the transport that MPI has loaded for other hosts, or "" if the library does not tell."""
    from decentral.transport import mpi

    if device := re.search(r"MPICH Device:\s*(\S+)", mpi.MPI.Get_library_version()):
        return device[1]
    components = COMPONENTS
    if mpi.has_parameter("pml_ob1_priority"):
        components = OB1_COMPONENTS
    loaded = [label for component, label in components.items() if mpi.has_parameter(f"{component}_major_version")]
    return " or ".join(loaded)


def restarts_after_pauses() -> bool:
    """Return whether this host lets TCP shrink the window of an idle connection."""
    try:
        return RESTART_SETTING.read_text().strip() == "1"
    except OSError:
        return False


def report_restarts(report: Report, links: Sequence[Link], hosts: Sequence[str], restarts: Sequence[bool]) -> None:
    """Warn of hosts that need several long round trips to fill a link again. `restarts` has each rank's setting."""
    affected = []
    longest = 0.0
    for link in links:
        first, second = link.ranks
        in_flight = 2 * link.latency * link.bandwidth
        if hosts[first] == hosts[second] or link.latency < DISTANT or in_flight < 4 * FIRST_WINDOW:
            continue
        for rank in link.ranks:
            if restarts[rank]:
                affected.append(hosts[rank])
                longest = max(longest, link.latency)
    if affected:
        report.warnings.append(
            f"TCP may restart slowly after each pause on {some(affected)}. An exchange that follows local steps then "
            f"takes several more round trips of {duration(2 * longest)}. As root on these hosts, run "
            "`sysctl -w net.ipv4.tcp_slow_start_after_idle=0`"
        )
