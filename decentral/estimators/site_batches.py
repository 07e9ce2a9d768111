"""A batch size for each agent of a task, so that a slow site does not delay the others.

The configuration has a list by the agents' ids, or `proportional`. The set-up turns both into a tuple with an entry for
each remaining agent. Each gradient is the mean over the agent's own batch, so the optimum does not depend on the sizes.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.state import Array

Batch = int | tuple[int, ...]


def is_built_in_key(estimator: Any, key: str) -> bool:
    """Whether an estimator has this key from a built-in class. That of a user's own class means something else."""
    owners = [base for base in type(estimator).__mro__ if key in vars(base)]
    return bool(owners) and owners[0].__module__.startswith("decentral.")


def is_proportional(estimator: Any) -> bool:
    return is_built_in_key(estimator, "proportional") and bool(estimator.proportional)


def has_site_batches(estimator: Any) -> bool:
    if not is_built_in_key(estimator, "proportional"):
        return False
    return bool(estimator.proportional) or isinstance(estimator.batch, tuple | list)


def check_batch(batch: Batch) -> None:
    if isinstance(batch, tuple | list):
        if min(batch, default=0) < 1:
            raise ConfigError(f"estimator.batch = {list(batch)}: give an integer for each agent, at least 1")
    elif batch < 1:
        raise ConfigError(f"estimator.batch = {batch}: give an integer, at least 1")


def for_agents(estimator: Any, ids: Array, everybody: int, sizes: Sequence[int], least: int = 1) -> Any:
    """Return the estimator with a batch size for each of the agents `ids`, which have `sizes` samples.

    `everybody` also counts the lost agents. A proportional batch has at least `least` samples.
    """
    if not has_site_batches(estimator):
        return estimator
    batch = estimator.batch
    if isinstance(batch, int):
        shares = np.array(sizes) / np.mean(sizes)
        return replace(estimator, batch=tuple(max(round(batch * share), least) for share in shares.tolist()))
    given = f"estimator.batch = {list(batch)}"
    if estimator.proportional:
        raise ConfigError(f"{given} and estimator.proportional both set the agents' batches: leave one out")
    if len(batch) != everybody:
        raise ConfigError(
            f"{given} has {len(batch)} entries: give one for each of the {everybody} agents, or one integer"
        )
    return replace(estimator, batch=tuple(batch[agent] for agent in ids.tolist()))


def of_agents(batch: Batch, positions: Array) -> Any:
    """Return the batch sizes (n,) of the agents at these positions in the graph, or the one size of all agents."""
    if isinstance(batch, tuple):
        return np.array(batch)[positions]
    return batch


def samples_of(batch: Batch, size: float) -> float:
    """Return the samples in a step of an agent that has `size`. Of a batch for each agent, the mean counts."""
    if isinstance(batch, tuple):
        return float(np.minimum(batch, size).mean())
    return min(batch, size)


def each_agent(estimator: Any, agents: int) -> list[Any]:
    """Return the estimator of each agent, from a result of `for_agents`."""
    if not has_site_batches(estimator):
        return [estimator] * agents
    return [with_batch(estimator, batch) for batch in estimator.batch]


def with_batch(estimator: Any, batch: int) -> Any:
    return replace(estimator, batch=batch, proportional=False)


def with_largest_batch(estimator: Any) -> Any:
    """Return the estimator of the agent with the largest batch. Before `for_agents`, a proportional one is the mean."""
    if not has_site_batches(estimator):
        return estimator
    return with_batch(estimator, int(np.max(estimator.batch)))
