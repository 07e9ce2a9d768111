"""Match the values of a column to the nodes of the graph, by name."""

import re
import unicodedata
from collections.abc import Sequence
from typing import Any

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from decentral.data.dataset import Raw
from decentral.errors import DataError, listed, nearest
from decentral.state import Array

BY_NAME = "by node name"
"""The split that run.json records for rows that were matched to nodes."""


class Nodes(Struct, frozen=True):
    """The nodes of a graph, to which the rows of a file can be assigned.

    Attributes:
        names: The name of each agent, or its number if the graph has no names.
        left_out: The nodes of the graph file that are not agents.
        generated: Whether the graph comes from a family, so that the user did not choose its node numbers.
        split: The value of data.split, or None.
    """

    names: tuple[str, ...]
    left_out: tuple[str, ...] = ()
    generated: bool = False
    split: str | None = None

    @property
    def numbered(self) -> bool:
        return all(name == str(i) for i, name in enumerate(self.names))

    def find(self, values: Sequence[Any]) -> Array:
        """Return each value's index in `names` followed by `left_out`, or −1 if it names no node.

        Case, spacing and the format of an integer are ignored, unless two nodes differ only in them.
        """
        exact = {name: i for i, name in enumerate((*self.names, *self.left_out))}
        loose: dict[str, int] = {}
        for name, i in exact.items():
            loose[plain(name)] = -1 if plain(name) in loose else i
        return np.array([exact.get(str(value), loose.get(plain(value), -1)) for value in values], np.int64)

    def are_meant(self, values: Sequence[Any]) -> bool:
        """Whether at least half of these different values name nodes."""
        return 2 * int((self.find(values) >= 0).sum()) >= len(values)


def plain(value: Any) -> str:
    """Normalize the case, spacing and Unicode form of a name. 07 and 7.0 become 7."""
    text = " ".join(unicodedata.normalize("NFKC", str(value)).casefold().split())
    return str(int(whole[1])) if (whole := re.fullmatch(r"([-+]?\d{1,30})([.,]0*)?", text)) else text


class Match:
    """The result of matching a column to the nodes.

    Attributes:
        values: The distinct values of the column.
        agents: The result of `Nodes.find` for each of them.
        strange: The values that name no node.
        empty: The agents that have no rows.
    """

    def __init__(self, column: Array, nodes: Nodes):
        values, inverse = np.unique(column, return_inverse=True)
        self.values, self.inverse, self.nodes = values.tolist(), inverse.ravel(), nodes
        self.agents = nodes.find(self.values)
        self.strange = [str(value) for value, agent in zip(self.values, self.agents, strict=True) if agent < 0]
        found = set(self.agents.tolist())
        self.empty = [name for i, name in enumerate(nodes.names) if i not in found]
        self.complete = not self.strange and not self.empty

    def from_one(self, what: str, notes: list[str]) -> Array | None:
        """Return the agent of each row if the values are 1 to N and the graph is generated, and otherwise None."""
        numbers, count = [*map(plain, self.values)], len(self.nodes.names)
        if not self.nodes.generated or sorted(numbers) != sorted(str(i + 1) for i in range(count)):
            return None
        notes.append(f"{what} counts from 1 and the nodes from 0, so 1 is node 0, and {count} is node {count - 1}")
        return np.array([*map(int, numbers)], np.int64)[self.inverse] - 1

    def mismatch(self) -> str:
        """Describe the values that name no node, with suggestions, and the nodes that have no rows."""
        near = self.empty or self.nodes.names
        guessed = [f'"{v}"' + ("" if v.isdecimal() else nearest(v, near)) for v in self.strange[:5]]
        parts = []
        if self.strange:
            parts.append(f"no node is called {listed([*guessed, *self.strange[5:]], 5)}")
        if self.empty:
            parts.append(f"these nodes have no rows: {listed(self.empty)}")
        return "; ".join(parts)

    def owner(self, what: str, notes: list[str]) -> Array:
        """Return the agent of each row of a complete match, or −1 for the rows of nodes that are not agents."""
        names = (*self.nodes.names, *self.nodes.left_out)
        pairs = [(str(value), names[agent]) for value, agent in zip(self.values, self.agents, strict=True)]
        if loose := [f'"{value}" as "{name}"' for value, name in pairs if value != name and value != f"{name}.0"]:
            notes.append(f"{what} spells nodes differently from the graph, and is read with {listed(loose, 5)}")
        outside = self.agents >= len(self.nodes.names)
        if outside.any():
            who = listed([names[agent] for agent in self.agents[outside]])
            notes.append(
                f"{outside[self.inverse].sum()} rows are left out because their nodes are outside the largest component: {who}"
            )
        return np.where(outside, -1, self.agents)[self.inverse]


def assigned(raw: Raw, nodes: Nodes, key: Any) -> tuple[Raw, bool]:
    """Assign the rows to agents if their owners or groups name nodes. Raises DataError.

    Args:
        key: The value of data.group, or None.

    Returns:
        The updated samples, and the value of `Dataset.by_name`.
    """
    count, notes = len(raw.labels) - raw.held, [*raw.notes]
    owner: Array | None = None
    if raw.owner is not None:
        owner, by_name = by_agent(raw.owner[:count], nodes, notes)
    elif raw.group is not None:
        owner, by_name = by_group(raw.group[:count], nodes, key, notes), True
    if owner is None:
        return replace(raw, notes=tuple(notes)), False
    group = raw.group if raw.owner is not None else None  # it has become the owner
    return replace(raw, owner=np.append(owner, np.zeros(raw.held, np.int64)), group=group, notes=tuple(notes)), by_name


def by_agent(column: Array, nodes: Nodes, notes: list[str]) -> tuple[Array, bool]:
    """Return the agent of each row from the column "agent", and whether it differs from the column. Raises DataError."""
    match, count = Match(column, nodes), len(nodes.names)
    if match.complete:
        owner = match.owner('"agent"', notes)
        return owner, column.dtype.kind == "U" or not np.array_equal(owner, column)
    if (shifted := match.from_one('"agent"', notes)) is not None:
        return shifted, True
    if column.dtype.kind != "U" and match.values == [*range(count)]:
        order = listed([f"{i} is {name}" for i, name in enumerate(nodes.names)])
        notes.append(f'"agent" holds the numbers 0 to {count - 1} and not the names of the nodes, so {order}')
        return column.astype(np.int64), False
    allowed = f"each of 0 to {count - 1}" if nodes.numbered else f"each of {listed(nodes.names)}"
    raise DataError(
        f'"agent" says which node has each row, but {match.mismatch()}. The graph has {count} nodes: give {allowed} at '
        'least one row. If the column is a feature, rename it; to assign its groups at random, set data.group = "agent" '
        'and data.split = "group"'
    )


def by_group(column: Array, nodes: Nodes, key: Any, notes: list[str]) -> Array | None:
    """Return the agent of each row if the groups name nodes, or None if data.split is to assign the rows.

    Args:
        key: The value of data.group, or None for the array "group" of an .npz file.

    Raises:
        DataError: If the groups seem to name nodes but do not match them completely.
    """
    if nodes.split not in (None, "group") or (key is None and nodes.split is None and nodes.numbered):
        return None
    match, what = Match(column, nodes), '"group"' if key is None else f"data.group = {key!r}"
    at_random = f"the {len(match.values)} groups are assigned to the {len(nodes.names)} agents at random"
    if nodes.generated and nodes.split == "group":  # generated node numbers do not count as names
        if match.complete:
            notes.append(f"{what}: {at_random}; without data.split, group i goes to agent i")
        return None
    if match.complete:
        return match.owner(what, notes)
    if (shifted := match.from_one(what, notes)) is not None:
        return shifted
    numbers = all(plain(value).lstrip("-").isdecimal() for value in match.values)
    if nodes.are_meant(match.values) and not (numbers and (nodes.split == "group" or key is None)):
        raise DataError(
            f"{what} names nodes of the graph, but {match.mismatch()}. Correct the names, or, to ignore the groups, set "
            'data.split = "iid"'
        )
    if not nodes.generated:
        how = at_random if nodes.split == "group" else "the rows are split at random"
        notes.append(f"{what} does not name the nodes of the graph, so {how}: {match.mismatch()}")
    return None
