"""This module assigns agents to ranks."""

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.random import Key, Purpose
from decentral.state import Array

PLACEMENTS = ("block", "cyclic", "random")


def place(agents: int, ranks: int, how: str | list[int] = "block", seed: int = 0) -> Array:
    """Assign each agent to a rank.

    Args:
        agents: The number of agents.
        ranks: The number of ranks.
        how: "block" (consecutive agents share a rank), "cyclic", "random", or a list with the rank of each agent.
        seed: The seed for "random".

    Returns:
        The rank of each agent, shape (agents,).

    Raises:
        ConfigError: If there are more ranks than agents, or `how` is invalid.
    """
    if ranks > agents:
        raise ConfigError(
            f"{agents} agents on {ranks} ranks: give at most one rank per agent, or use a graph with {ranks} agents"
        )
    if isinstance(how, list):
        if len(how) != agents or set(how) != set(range(ranks)):
            raise ConfigError(
                f"transport.placement lists {len(how)} ranks {sorted(set(how))}: "
                f"give one rank for each of {agents} agents, using every rank 0 to {ranks - 1}"
            )
        return np.asarray(how, dtype=np.int64)
    blocks = np.arange(agents, dtype=np.int64) * ranks // agents
    if how == "block":
        return blocks
    if how == "cyclic":
        return np.arange(agents, dtype=np.int64) % ranks
    if how == "random":
        draw = Key(seed, Purpose.GRAPH, 0, np.array([1])).words(agents)[0]
        return blocks[np.argsort(draw, kind="stable")]
    raise ConfigError(unknown("placement", how, PLACEMENTS))
