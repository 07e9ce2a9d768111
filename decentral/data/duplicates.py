"""Name the agents that should have their own training data, and have the same."""

from collections.abc import Iterable
from typing import NamedTuple

from decentral.errors import Notice, Topic, listed

MOST_GROUPS = 5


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
        f"agents {listed(group)} have the same data, judging by {evidence}"
        for group in groups.values()
        if len(group) > 1
    ]
    advice = [". If each should have its own, check their files and the hosts on which they run"] * MOST_GROUPS
    if len(found) > MOST_GROUPS:
        advice[-1] += f". There are {len(found):,} such groups in all"
    return [Notice.of(Topic.SAME_DATA, *texts) for texts in zip(found, advice, strict=False)]
