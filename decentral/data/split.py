"""Partition the rows of a data set among agents. Each split is a deterministic function of the seed."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.data import lazy, scratch, sparse
from decentral.data.nodes import Nodes, by_agent
from decentral.errors import DataError, unknown
from decentral.random import long_words, permutation
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.data.dataset import Dataset

DRAWS, AT_ONCE = 100_000, 100
"""How many partitions `balanced_dirichlet` tries for a pool, and how many of them in one array."""


def _blocks(rows: int, agents: int) -> Array:
    """Return the owners of consecutive blocks of rows. Sizes differ by at most one, and the larger blocks come first."""
    return np.repeat(np.arange(agents), [len(part) for part in np.array_split(np.arange(rows), agents)])


def iid(dataset: Dataset, agents: int, seed: int) -> Array:
    """Assign the rows at random. The agents' sizes differ by at most one."""
    return _assigned(permutation(seed, len(dataset.y)), _blocks(len(dataset.y), agents))


def by_label(dataset: Dataset, agents: int, seed: int) -> Array:
    """Sort the rows by label, or text by role, and cut them into nearly equal blocks. The seed is not used."""
    key = dataset.group if dataset.text and dataset.group is not None else dataset.y
    return _assigned(np.argsort(key, kind="stable"), _blocks(len(dataset.y), agents))


def dirichlet(dataset: Dataset, agents: int, seed: int, alpha: float = 0.3, min_samples: int = 1) -> Array:
    """Divide each class in proportions drawn from Dirichlet(alpha, ..., alpha). A small alpha gives heterogeneous data.

    An agent with fewer than `min_samples` rows then takes rows from the agent that has the most. See Hsu, Qi, Brown,
    Measuring the effects of non-identical data distribution, 2019, arXiv 1909.06335 (proportions by class as in FedML).
    """
    _check_alpha(alpha)
    most = len(dataset.y) // agents
    if isinstance(min_samples, bool) or not isinstance(min_samples, int) or not 1 <= min_samples <= most:
        raise DataError(f"split.min_samples = {min_samples!r}: give an integer from 1 to {most}")
    _check_classes(dataset, "dirichlet")
    owner = np.empty(len(dataset.y), np.int64)
    order = permutation(seed, len(owner))
    draw = np.random.Generator(np.random.Philox(key=long_words(seed, 2, stream=2)))
    for value in np.unique(dataset.y):
        rows = order[dataset.y[order] == value]
        ends = np.rint(np.cumsum(draw.dirichlet(np.full(agents, float(alpha)))) * len(rows)).astype(np.int64)
        ends[-1] = len(rows)
        owner[rows] = np.repeat(np.arange(agents), np.diff(ends, prepend=0))
    sizes = np.bincount(owner, minlength=agents)
    while sizes.min() < min_samples:
        poor, rich = int(sizes.argmin()), int(sizes.argmax())
        moved = order[owner[order] == rich][: min(min_samples - sizes[poor], sizes[rich] - min_samples)]
        owner[moved] = poor
        sizes = np.bincount(owner, minlength=agents)
    return owner


def balanced_dirichlet(dataset: Dataset, agents: int, seed: int, alpha: float = 0.3, pool: int = 10) -> Array:
    """Shares of each class as in `dirichlet`, but the agents get similar numbers of rows.

    The agents form pools of `pool`; the last may be smaller. Each pool gets a random part of the rows, in proportion to its size, and
    divides it class by class among those of its agents that are still below the mean size. That is repeated until each agent has at
    least half the mean size. Raises DataError if no draw achieves this.

    It is the partition in the code of Vogels et al., RelaySum, 2021, with other draws. They took it from Lin et al., Quasi-global
    momentum, 2021, whose code then joins the parts and cuts them into equal sizes.
    """
    _check_alpha(alpha)
    if isinstance(pool, bool) or not isinstance(pool, int) or pool < 2:
        raise DataError(f"split.pool = {pool!r}: give the number of agents in a pool, an integer of at least 2")
    _check_classes(dataset, "balanced-dirichlet")
    owner = np.empty(len(dataset.y), np.int64)
    order = permutation(seed, len(owner))
    draw = np.random.Generator(np.random.Philox(key=long_words(seed, 2, stream=2)))
    for first in range(0, agents, pool):
        members = np.arange(first, min(first + pool, agents))
        rows = order[first * len(owner) // agents : (first + len(members)) * len(owner) // agents]
        rows = rows[np.argsort(dataset.y[rows], kind="stable")]
        classes = np.unique(dataset.y[rows], return_counts=True)[1]
        counts = _balanced_counts(draw, classes, len(members), alpha)
        owner[rows] = np.repeat(np.tile(members, len(classes)), counts.ravel())
    return owner


def _balanced_counts(draw: np.random.Generator, classes: Array, agents: int, alpha: float) -> Array:
    """(classes, agents): how many rows of each class each agent of a pool gets. `classes` holds their sizes."""
    mean = classes.sum() / agents
    for _ in range(DRAWS // AT_ONCE):
        counts, sizes = [], np.zeros((AT_ONCE, agents), np.int64)
        for rows in classes:
            # Logarithms of Gamma(alpha) variates: for a small alpha the variates of all eligible agents can underflow.
            logs = np.log(draw.gamma(alpha + 1, size=sizes.shape)) - draw.exponential(size=sizes.shape) / alpha
            logs[sizes >= mean] = -np.inf
            shares = np.cumsum(np.exp(logs - logs.max(axis=1, keepdims=True)), axis=1)
            counts.append(np.diff(np.rint(shares / shares[:, -1:] * rows).astype(np.int64), prepend=0))
            sizes += counts[-1]
        if len(balanced := np.flatnonzero(sizes.min(axis=1) >= max(1, mean // 2))):
            return np.array([of_class[balanced[0]] for of_class in counts])
    raise DataError(
        f'split "balanced-dirichlet" with alpha = {alpha}: none of {DRAWS} draws divided {len(classes)} classes so that each of '
        f'{agents} agents has half the mean size: give a larger split.alpha or a smaller split.pool, or use "dirichlet"'
    )


def by_classes(dataset: Dataset, agents: int, seed: int, k: int = 2) -> Array:
    """Give each agent exactly k classes, and divide the rows of each class equally among the agents that have it.

    Each agent draws from the classes that the fewest have so far. McMahan et al., arXiv 1602.05629, deal out shards of
    the sorted rows instead, which leaves some agents with fewer or more classes.
    """
    _check_classes(dataset, "classes")
    labels, sizes = np.unique(dataset.y, return_counts=True)
    least = -(-len(labels) // agents)
    if isinstance(k, bool) or not isinstance(k, int) or not least <= k <= len(labels):
        raise DataError(
            f"split.k = {k!r}: give an integer from {least} to {len(labels)}, "
            f"so that the {agents} agents cover the {len(labels)} classes"
        )
    draw = np.random.Generator(np.random.Philox(key=long_words(seed, 2, stream=2)))
    holds = np.zeros((agents, len(labels)), bool)
    for agent in draw.permutation(agents):
        least_held = np.argsort(holds.sum(axis=0) + draw.random(len(labels)))
        holds[agent, least_held[:k]] = True
    owner = np.empty(len(dataset.y), np.int64)
    order = permutation(seed, len(owner))
    for label, size, is_holder in zip(labels, sizes, holds.T, strict=True):
        holders = np.flatnonzero(is_holder)
        if size < len(holders):
            raise DataError(
                f'split "classes" with k = {k}: {len(holders)} agents would share a class with only {size} of the rows: '
                'give fewer agents or a smaller split.k, or use "dirichlet"'
            )
        owner[order[dataset.y[order] == label]] = holders[_blocks(int(size), len(holders))]
    return owner


def _check_alpha(alpha: Any) -> None:
    if isinstance(alpha, bool) or not isinstance(alpha, (int, float)) or not 1e-3 <= alpha <= 1e6:
        raise DataError(f"split.alpha = {alpha!r}: give a number from 0.001 to 1000000")


def _check_classes(dataset: Dataset, name: str) -> None:
    if dataset.text or not dataset.classes:
        has, instead = ("no classes", "group") if dataset.text else ("regression targets", "iid")
        raise DataError(f'split "{name}" partitions by class, and this data has {has}: use "{instead}" or "sorted"')


def by_group(dataset: Dataset, agents: int, seed: int) -> Array:
    """Shuffle the groups and assign them round-robin. Raises DataError if there are fewer groups than agents."""
    if dataset.group is None:
        raise DataError(
            f'split "group" needs a group for each row, and data "{dataset.name}" has none: set data.group to the column of groups'
        )
    found, inverse = np.unique(dataset.group, return_inverse=True)
    if len(found) < agents:
        raise DataError(f"{len(found)} groups for {agents} agents: give at most {len(found)} agents")
    return _assigned(permutation(seed, len(found)), np.arange(len(found)) % agents)[inverse.ravel()]


def _assigned(order: Array, owners: Array) -> Array:
    owner = np.empty(len(order), np.int64)
    owner[order] = owners
    return owner


SPLITS: dict[str, Callable[..., Array]] = {
    "iid": iid,
    "sorted": by_label,
    "dirichlet": dirichlet,
    "balanced-dirichlet": balanced_dirichlet,
    "classes": by_classes,
    "group": by_group,
}
PARAMETERS = {"dirichlet": ("alpha", "min_samples"), "balanced-dirichlet": ("alpha", "pool"), "classes": ("k",)}


def split(dataset: Dataset, agents: int, seed: int, name: str = "iid", **parameters: Any) -> Array:
    """Return the int64 agent of each row. Every agent gets at least one row.

    If `dataset.owner` is set, it is used instead of the split.

    Args:
        name: A key of `SPLITS`.
        **parameters: The parameters of that split, as listed in `PARAMETERS`.

    Raises:
        DataError: If the name or a parameter is invalid, or an agent would have no rows.
    """
    if name not in SPLITS:
        raise DataError(unknown("split", name, SPLITS))
    for parameter in parameters:
        if parameter not in PARAMETERS.get(name, ()):
            raise DataError(unknown(f'parameter of split "{name}"', parameter, PARAMETERS.get(name, ())))
    if agents < 1:
        raise DataError(f"{agents} agents: give at least one")
    if dataset.owner is not None and dataset.owner.dtype.kind == "U":
        return by_agent(dataset.owner, Nodes(tuple(map(str, range(agents)))), [])[0]
    if dataset.owner is not None:
        found = sorted({*dataset.owner.tolist()})
        if found != [*range(agents)]:
            raise DataError(
                f"the data assigns its rows to {len(found)} agents, numbered from {found[0]} to {found[-1]}, "
                f"but the graph has {agents}: give each of 0 to {agents - 1} at least one row"
            )
        return dataset.owner
    if agents > len(dataset.y):
        raise DataError(f"{len(dataset.y)} rows for {agents} agents: give at most one agent per row")
    if dataset.y.ndim > 1 and not dataset.text and name == "sorted":
        raise DataError('split "sorted" needs one target per sample, and the data have several: use "iid"')
    return SPLITS[name](dataset, agents, seed, **parameters)


def summary(dataset: Dataset, owner: Array) -> list[dict[str, Any]]:
    """Return a record for each agent with its "agent" number, its number of "samples", and their counts by "classes"."""
    agents = int(owner.max()) + 1
    names = [] if dataset.text else [str(label) for label in dataset.classes]
    if not names:
        return [{"agent": i, "samples": int(n), "classes": {}} for i, n in enumerate(np.bincount(owner))]
    table = np.bincount(owner * len(names) + dataset.indices(), minlength=agents * len(names)).reshape(agents, -1)
    return [
        {"agent": i, "samples": int(row.sum()), "classes": dict(zip(names, row.tolist(), strict=True))}
        for i, row in enumerate(table)
    ]


def partition(
    dataset: Dataset,
    owner: Array,
    own_agents: Sequence[int] | Array,
    every: int = 1,
    dtype: str = "float64",
    in_file: bool = False,
) -> tuple[Array, Array, Array]:
    """Copy the rows of `own_agents`, grouped by agent in the given order. Each agent's rows keep their order.

    Args:
        every: The stride with which each agent's rows are taken.
        in_file: Whether a large copy goes into a temporary file.

    Returns:
        X, y and the offsets `ptr`. The i-th of `own_agents` has the rows ``ptr[i]:ptr[i + 1]``.
    """
    rows, ptr = rows_of_agents(owner, own_agents, every)
    X = lazy.in_blocks(dataset.X)  # Converting in blocks saves a copy of the share.
    X = sparse.taken(X, rows) if in_file else lazy.taken(X, rows)
    X = lazy.applied(X, lambda block: numbers(block, dataset.unit, dtype))
    X = scratch.loaded(X) if in_file else lazy.loaded(X)
    return X, dataset.y[rows], ptr


def rows_of_agents(owner: Array, own_agents: Sequence[int] | Array, every: int = 1) -> tuple[Array, Array]:
    """Return the numbers of the rows that `partition` copies, and its offsets."""
    own = np.asarray(own_agents, dtype=np.int64)
    place = np.full(max(owner.max(initial=0), own.max(initial=0)) + 1, -1)  # each agent's index in `own`
    place[own] = np.arange(len(own))
    local_rows = np.flatnonzero(place[owner] >= 0)
    at = place[owner[local_rows]]
    order, sizes = local_rows[np.argsort(at, kind="stable")], np.bincount(at, minlength=len(own))
    parts = [order[end - size : end : every] for end, size in zip(np.cumsum(sizes), sizes, strict=True)]
    return np.concatenate([*parts, np.empty(0, np.int64)]), np.cumsum([0, *map(len, parts)])


def numbers(X: Array, unit: float, dtype: str) -> Array:
    """Convert rows to `dtype` and divide them by `unit`. Text, whose `unit` is 0, becomes int64."""
    if isinstance(X, lazy.Rows):
        return np.asarray(lazy.applied(X, lambda block: numbers(block, unit, dtype)))
    if not unit:
        return X.astype(np.int64)
    return X.astype(dtype, copy=False) if unit == 1 else np.divide(X, unit, dtype=dtype)
