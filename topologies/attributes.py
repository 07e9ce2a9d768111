"""The attributes that a graph file gives to its edges and nodes, such as bandwidth and speed."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from decentral.graph import Graph

from .cells import MISSING, numeric


class FileGraph(Graph):
    """A graph with the attributes of its file: by name, one value for each of `edges` or for each agent.

    A missing value is None. Where merged links disagree, the value is the tuple of theirs.
    """

    edge_attributes: Mapping[str, list[Any]] = {}
    node_attributes: Mapping[str, list[Any]] = {}

    def to_networkx(self) -> Any:
        graph = super().to_networkx()
        edges = [graph.edges[edge] for edge in self.edges.tolist()]
        for records, attributes in ((edges, self.edge_attributes), (graph.nodes.values(), self.node_attributes)):
            for name, values in attributes.items():
                for record, value in zip(records, values, strict=True):
                    if value is not None:
                        record.setdefault(name, value)
        return graph


def columns_of(records: Sequence[Mapping[str, Any]]) -> dict[str, list[Any]]:
    """Return the values of each key, with None where a record lacks it."""
    names = dict.fromkeys(name for record in records for name in record)
    return {name: [record.get(name) for record in records] for name in names}


def merged_values(column: list[Any], edge_of_link: list[int], n_edges: int) -> list[Any]:
    """Return the value of each edge from those of the links. The edge of a dropped link is −1."""
    found: list[list[Any]] = [[] for _ in range(n_edges)]
    for edge, value in zip(edge_of_link, map(_value, column), strict=True):
        if edge >= 0 and value is not None:
            found[edge].append(value)
    return [_common(values) for values in found]


def _common(values: list[Any]) -> Any:
    if not values:
        return None
    return values[0] if values.count(values[0]) == len(values) else tuple(values)


def _value(cell: Any) -> Any:
    if not isinstance(cell, str):
        return cell
    if numeric([cell]) and not re.fullmatch(r"[1-9]\d{0,2},\d{3}", cell):  # "1,000" may be one or a thousand
        return float(cell.replace(",", "."))
    return None if cell.lower() in MISSING else cell
