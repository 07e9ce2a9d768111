"""Latency and bandwidth between neighboring ranks."""

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np

from decentral.cli.cluster.report import Report
from decentral.errors import counted
from decentral.neighborhood.ranks import Ranks
from decentral.transport.tags import Tag
from decentral.transport.watchdog import watch

Pair = tuple[int, int]
TURNS = 12
"""The most turns of measurements within hosts, and again between hosts, so that the time does not grow with the graph."""
PINGS, PING_SECONDS = 30, 0.03
"""A latency is measured with at most PINGS round trips. After three, it stops once they total PING_SECONDS."""
SHORTEST, LONGEST, TRANSFER_SECONDS = 1 << 14, 1 << 24, 0.06
"""A test message grows from SHORTEST to at most LONGEST bytes, until it takes TRANSFER_SECONDS and ROUND_TRIPS."""
ROUND_TRIPS = 8
"""A message that takes fewer round trips measures MPI's handshake and the growth of TCP's window, and not the link."""
TRANSFERS = 5
"""Messages of that size at most."""
OUTLIER = 4.0
"""The factor by which a link's bandwidth or latency must stand out to be reported."""


class Link(NamedTuple):
    """Two ranks, the seconds of a short message, and the bytes per second of a long one in the slower direction."""

    ranks: Pair
    latency: float
    bandwidth: float


def schedule(pairs: Iterable[Pair], hosts: Sequence[str]) -> list[list[Pair]]:
    """Return the pairs of ranks to measure in each turn. A host is in at most one pair per turn, so that they do not interfere.

    Each pair of hosts is measured once before any is repeated.
    """
    seen: Counter[frozenset[str]] = Counter()
    ordered = []
    for a, b in pairs:
        ends = frozenset((hosts[a], hosts[b]))
        ordered.append((seen[ends], a, b))
        seen[ends] += 1
    turns: list[dict[str, Pair]] = [{} for _ in range(2 * TURNS)]
    for _, a, b in sorted(ordered):
        for turn in turns[:TURNS] if hosts[a] == hosts[b] else turns[TURNS:]:
            if hosts[a] not in turn and hosts[b] not in turn:
                turn[hosts[a]] = turn[hosts[b]] = a, b
                break
    return [sorted(set(turn.values())) for turn in turns if turn]


def measure(ranks: Ranks, pairs: Sequence[Pair], hosts: Sequence[str]) -> list[Link]:
    """Measure as many of rank 0's pairs as `schedule` takes. COLLECTIVE."""
    turns = ranks.share(lambda: schedule(pairs, hosts))
    own = []
    for turn in turns:
        for a, b in turn:
            if ranks.rank in (a, b):
                peer, leads = a + b - ranks.rank, ranks.rank == a
                latency = _latency(ranks.comm, peer, leads)
                bandwidth = min(_bandwidth(ranks.comm, peer, sends, latency) for sends in (leads, not leads))
                if leads:
                    own.append(Link((a, b), latency, bandwidth))
        idle_barrier(ranks)
    return [link for links in ranks.comm.allgather(own) for link in links]


def idle_barrier(ranks: Ranks) -> None:
    """Wait for all ranks, and leave the core to those that measure. COLLECTIVE."""
    request = ranks.comm.Ibarrier()
    with watch("in the network measurement"):
        while not request.Test():
            time.sleep(1e-3)


def _timed(comm: Any, peer: int, sends: bool, message: Any) -> float:
    """The seconds until a message is acknowledged, as its sender measures them. Both ranks learn them."""
    seconds, start = np.zeros(1), time.perf_counter()
    with watch(f"in the measurement of the link to rank {peer}"):
        if sends:
            comm.Send(message, peer, Tag.LINK_TEST)
            comm.Recv(seconds, peer, Tag.LINK_TEST)
            seconds[0] = time.perf_counter() - start
            comm.Send(seconds, peer, Tag.LINK_TEST)
            comm.Recv(np.zeros(1), peer, Tag.LINK_TEST)
        else:
            comm.Recv(message, peer, Tag.LINK_TEST)
            comm.Send(seconds, peer, Tag.LINK_TEST)
            comm.Recv(seconds, peer, Tag.LINK_TEST)
            comm.Send(seconds, peer, Tag.LINK_TEST)
    return float(seconds[0])


def _latency(comm: Any, peer: int, leads: bool) -> float:
    """Half of the median round trip."""
    message = np.zeros(8, np.uint8)
    _timed(comm.comm, peer, leads, message)  # connects
    trips: list[float] = []
    while len(trips) < 3 or (len(trips) < PINGS and sum(trips) < PING_SECONDS):
        trips.append(_timed(comm.comm, peer, leads, message))
    return float(np.median(trips)) / 2


def _bandwidth(comm: Any, peer: int, sends: bool, latency: float) -> float:
    """Bytes per second in one direction: the best of several messages that are long enough."""
    size = SHORTEST
    long_enough = max(TRANSFER_SECONDS, ROUND_TRIPS * 2 * latency)
    while True:
        message = np.ones(size, np.uint8)
        times = [_timed(comm.comm, peer, sends, message)]
        if times[0] > long_enough or size == LONGEST:
            while len(times) < 2 or (len(times) < TRANSFERS and sum(times) < 3 * long_enough):
                times.append(_timed(comm.comm, peer, sends, message))
        seconds = min(times)
        if seconds > long_enough or size == LONGEST:  # not if only the first was held up
            return size / max(seconds - 2 * latency, seconds / 2)
        size = min(LONGEST, int(size * np.clip(1.5 * long_enough / seconds, 1.5, 8)))


def report_links(report: Report, links: Sequence[Link], hosts: Sequence[str], graph: str, pairs: int) -> None:
    """Report the links within and between hosts, and the slowest one. `pairs` is the number of links that the graph has."""

    def named(link: Link) -> str:
        return " and ".join(f"rank {rank} on {hosts[rank]}" for rank in link.ranks)

    measured = f", {len(links):,} measured" if len(links) < pairs else ""
    lines = [f"{graph}: {counted(pairs, 'link')} between ranks{measured}"]
    for kind, apart in ("within hosts", False), ("between hosts", True):
        if not (found := [link for link in links if (hosts[link.ranks[0]] != hosts[link.ranks[1]]) == apart]):
            continue
        latency, bandwidth = np.median([link[1:] for link in found], axis=0)
        worst = min(found, key=lambda link: link.bandwidth)
        lines.append(f"{kind}: median {rate(bandwidth)}, latency {duration(latency)} ({counted(len(found), 'link')})")
        if apart and worst.bandwidth * OUTLIER < bandwidth:
            report.warnings.append(
                f"the link between {named(worst)} reaches only {rate(worst.bandwidth)}, while the median is "
                f"{rate(bandwidth)}. It slows down every round: check the load and the network interfaces of these "
                "hosts, or run without them"
            )
    worst, last = min(links, key=lambda link: link.bandwidth), max(links, key=lambda link: link.latency)
    lines.append(f"slowest: {rate(worst.bandwidth)}, latency {duration(worst.latency)}, between {named(worst)}")
    if last.latency > OUTLIER * worst.latency:
        lines.append(f"longest latency: {duration(last.latency)}, between {named(last)}")
    report.line("network", *lines)


def rate(bandwidth: float) -> str:
    """Format a bandwidth, given in bytes per second, in bits per second."""
    return _scaled(8 * bandwidth, {"Gbit/s": 1e9, "Mbit/s": 1e6, "kbit/s": 1e3})


def duration(seconds: float) -> str:
    return _scaled(seconds, {"s": 1.0, "ms": 1e-3, "us": 1e-6})


def _scaled(value: float, units: dict[str, float]) -> str:
    unit = next((unit for unit, size in units.items() if value >= 0.9995 * size), [*units][-1])
    return f"{value / units[unit]:.3g} {unit}"
