"""The arrays or the frame that a script passes on each rank with data.per_rank. They stand for the agent's file."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decentral.data import arrays, frame_samples, sample_weights, typed_columns
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
from decentral.data.table_migration import LENIENT_READER, rules_of
from decentral.errors import DataError, unknown_key
from decentral.state import Array

EXAMPLE = 'data={"X": X, "y": y, "per_rank": True}'
KEYS = (
    "per_rank",
    "name",
    "regression",
    "classes",
    "scale",
    "intercept",
    "sparse",
    "test",
    "weighting",
    "fewest_rows",
    sample_weights.KEY,
    "reader",
    *frame_samples.KEYS,
)


@dataclass(frozen=True)
class RankSamples:
    """The user's objects. They are checked and hashed in each run, so that all ranks learn of an error or a change.

    y is None if the frame X holds the labels, and `weights` is None unless data.sample_weight was an array.
    """

    X: Any
    y: Any = None
    weights: Any = None

    def read(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None = None) -> Raw:
        """Read the samples of the agent with this name, by the keys of the table [data]. Raises DataError."""
        self._check_keys(table)
        try:
            return self._read(table, agent, nodes)
        except DataError:
            raise
        except (TypeError, ValueError) as error:  # The other ranks learn only of a DataError.
            raise DataError(
                f"data: X or y cannot be read ({error}): give X of shape (rows, features), and y of shape (rows,)"
            ) from error

    def digest(self, table: Mapping[str, Any], agent: str) -> str:
        raw = self.read({**table, "reader": LENIENT_READER}, agent)  # A stored run is found by this digest.
        content = arrays.by_name(raw)
        if raw.inputs:
            content["inputs"] = np.array([json.dumps([raw.inputs, raw.known])])
        return arrays.digest(content)

    def header(self) -> list[str]:
        """Return the names that the columns of a frame have in a table. Arrays have none."""
        if typed_columns.is_frame(self.X):
            return typed_columns.source_of(self.X, "X").first
        return []

    def _check_keys(self, table: Mapping[str, Any]) -> None:
        keys = frame_samples.given_keys(table)
        if keys and not typed_columns.is_frame(self.X):
            raise DataError(f"data.{keys[0]} is for a pandas frame, and X is of type {type(self.X).__name__}")
        if self.y is None and "label" not in keys:
            raise DataError("data has X but no labels: give y, or name the label column of a frame in data.label")
        if self.y is not None and "label" in keys:
            raise DataError("data has both y and label: give only one of them")

    def _read(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None) -> Raw:
        objects = {"X": self.X, "y": self.y}
        column = table.get(sample_weights.KEY)
        if typed_columns.is_frame(self.X):
            plain = frame_samples.plain(self.X, self.y, table, name_of_share(agent))
            if plain is None or not (
                plain.is_matrix or rules_of(table.get("reader")).reads_as_arrays(plain.objects["columns"])
            ):
                return self._read_as_table(table, agent, nodes)
            objects = plain.objects
        if self.weights is not None:
            objects[sample_weights.KEY] = self.weights
        raw = arrays.checked_samples(objects, on_demand=True)
        raw = sample_weights.attached(raw, column, name_of_share(agent))
        raw.regression = table.get("regression", False) or raw.labels.dtype.kind == "f"
        if raw.regression and not np.issubdtype(raw.labels.dtype, np.number):
            raise DataError(f"data: regression needs numbers as labels, and found {raw.labels[0]!r}")
        return raw

    def _read_as_table(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None) -> Raw:
        from decentral.data.files import read_site_table  # loads all readers

        given = {
            key: values for key, values in (("y", self.y), (sample_weights.KEY, self.weights)) if values is not None
        }
        source, keys = frame_samples.with_arrays(self.X, {**table, **given}, name_of_share(agent))
        rules = rules_of(table.get("reader"))
        raw = read_site_table(source, keys, nodes, may_name_agents=self.y is None or rules.finds_agents_beside_y)
        return sample_weights.attached(raw, keys.get(sample_weights.KEY), name_of_share(agent))


@dataclass(frozen=True)
class DividedSamples(RankSamples):
    """Arrays that a single process divides among several agents. `rows` has the rows of each, by its name."""

    rows: Mapping[str, Array] = field(default_factory=dict)

    def read(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None = None) -> Raw:
        own = self.rows[agent]
        weights = self.weights
        if weights is not None:
            weights = weights[own]
        return RankSamples(self.X[own], self.y[own], weights).read(table, agent, nodes)


def name_of_share(agent: str) -> str:
    """How messages refer to the samples of an agent."""
    return f"the data of agent {agent}"


class TableWithSamples(dict[str, Any]):
    """Old pickles of an `Experiment` name this class."""


def is_per_rank(table: Mapping[str, Any]) -> bool:
    return bool(table.get("per_rank"))


def check(table: Mapping[str, Any], samples: RankSamples | None) -> None:
    """Raise DataError if a table with per_rank has no samples, as when it comes from a file, or a key that does not apply."""
    if samples is None:
        raise DataError(
            f"data.per_rank needs the arrays of each rank, which only a script can pass to run or setup: {EXAMPLE}. "
            'For files, write data.path = "clients/{agent}.csv" instead'
        )
    for key in table:
        if key not in KEYS:
            raise DataError(unknown_key("key of data with per_rank", key, KEYS))
    if table["name"] != "file":
        raise DataError(f'data.per_rank uses the arrays X and y: remove data.name = "{table["name"]}"')
    test = table.get("test", 0)
    if test != 0 and not (isinstance(test, float) and 0 < test < 1):
        raise DataError(f"data.test = {test!r}: with per_rank, give a fraction of each rank's rows, such as 0.1")
