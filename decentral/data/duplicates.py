"""Name the agents that should have their own training data, and have the same."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from decentral.errors import listed

MOST_GROUPS = 5
SAME_DATA = "have the same data"


class Site(NamedTuple):
    """An agent, its host, and the digest of its training data, which is "" if they cannot be compared."""

    agent: str
    host: str
    digest: str


def warnings(sites: Iterable[Site], evidence: str) -> list[str]:
    """Return a warning for each group of agents with one digest. `evidence` says what was compared."""
    groups: dict[str, list[str]] = {}
    for site in sites:
        if site.digest:
            groups.setdefault(site.digest, []).append(f"{site.agent} on {site.host}")
    found = [
        f"agents {listed(group)} {SAME_DATA}, judging by {evidence}. "
        "If each should have its own, check their files and the hosts on which they run"
        for group in groups.values()
        if len(group) > 1
    ]
    if len(found) > MOST_GROUPS:
        found[MOST_GROUPS - 1] += f". There are {len(found):,} such groups in all"
    return found[:MOST_GROUPS]
