"""Exchange the summaries of the sites, so that no rank holds an entry for each feature of each site."""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

from decentral.data import lazy
from decentral.data.agreement import Summary

Summarize = Callable[[], dict[int, Summary]]
Gather = Callable[[Summarize], list[Summary]]
"""Calls a function that summarizes the local agents, and returns the summaries of all agents; see `Ranks.gather`."""


def without_repeats(gather: Gather, summarize: Summarize, key: str) -> list[Summary]:
    """Return `gather(summarize)`. Equal values of `key` are sent once, and become one object. COLLECTIVE."""
    values = {}

    def with_digests() -> dict[int, Summary]:
        own = summarize()
        for agent, summary in own.items():
            values[agent] = {"value": summary[key]}
            summary |= {"agent": agent, key: sha256(json.dumps(summary[key]).encode()).hexdigest()}
        return own

    summaries = gather(with_digests)
    senders: dict[str, int] = {}
    for summary in summaries:
        senders.setdefault(summary[key], summary["agent"])
    received = gather(partial(_of_agents, values, list(senders.values())))
    by_digest = dict(zip(senders, received, strict=True))
    return [summary | {key: by_digest[summary[key]]["value"]} for summary in summaries]


@dataclass(frozen=True)
class InBatches:
    """The summaries of all `agents`, with arrays of `width` entries. Iterating gathers a few at a time. COLLECTIVE."""

    gather: Gather
    own: dict[int, Summary]
    agents: Sequence[int]
    width: int

    def __iter__(self) -> Iterator[Summary]:
        batch = max(1, lazy.BLOCK // self.width)
        for first in range(0, len(self.agents), batch):
            yield from self.gather(partial(_of_agents, self.own, self.agents[first : first + batch]))


def _of_agents(own: dict[int, Summary], agents: Sequence[int]) -> dict[int, Summary]:
    return {agent: own[agent] for agent in agents if agent in own}
