"""The arrays or the frame that a script passes on each rank with data.per_rank. They stand for the agent's file."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from decentral.data import arrays, data_frames, sample_weights
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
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
    *data_frames.KEYS,
)


@dataclass(frozen=True)
class RankSamples:
    """The user's objects. They are checked and hashed in each run, so that all ranks learn of an error or a change.

    y is None if the frame X holds the labels, and `weights` is None unless data.sample_weight was an array.
    """

    X: Any
    y: Any = None
    weights: Any = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "X", data_frames.as_pandas(self.X))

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
        raw = self.read(table, agent)
        content = arrays.by_name(raw)
        if raw.inputs:
            content["inputs"] = np.array([json.dumps([raw.inputs, raw.known])])
        return arrays.digest(content)

    def header(self) -> list[str]:
        """Return the names that the columns of a frame have in a table. Arrays have none."""
        if data_frames.is_frame(self.X):
            return data_frames.header_of(self.X)
        return []

    def _check_keys(self, table: Mapping[str, Any]) -> None:
        keys = data_frames.given_keys(table)
        if keys and not data_frames.is_frame(self.X):
            raise DataError(f"data.{keys[0]} is for a pandas frame, and X is of type {type(self.X).__name__}")
        if self.y is None and "label" not in keys:
            raise DataError("data has X but no labels: give y, or name the label column of a frame in data.label")
        if self.y is not None and "label" in keys:
            raise DataError("data has both y and label: give only one of them")

    def _read(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None) -> Raw:
        objects: dict[str, Any] | None = {"X": self.X, "y": self.y}
        column = table.get(sample_weights.KEY)
        if data_frames.is_frame(self.X):
            objects = data_frames.as_arrays(self.X, self.y, table)
        if objects is None:
            return self._read_as_table(table, agent, nodes)
        if self.weights is not None:
            objects[sample_weights.KEY] = self.weights
        raw = arrays.checked_samples(objects, on_demand=True)
        if table.get("missing") == "fill":  # Another rank may have gaps in a column of True and False.
            raw.inputs = data_frames.boolean_inputs(objects["X"])
        raw = sample_weights.attached(raw, column, name_of_share(agent))
        raw.regression = table.get("regression", False) or raw.labels.dtype.kind == "f"
        if raw.regression and not np.issubdtype(raw.labels.dtype, np.number):
            raise DataError(f"data: regression needs numbers as labels, and found {raw.labels[0]!r}")
        return raw

    def _read_as_table(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None) -> Raw:
        from decentral.data.files import read_site_table  # loads all readers

        if 0 in self.X.shape:
            raise DataError(f"data: X has shape {self.X.shape}; it must have at least one row and one column")
        drop = data_frames.names_of(table.get("drop", []))
        categorical = data_frames.names_of(table.get("categorical", []))
        frame = data_frames.decoded(self.X, drop)
        if self.y is None:
            label = data_frames.name_of(table["label"])
        else:
            frame, label = data_frames.with_column(frame, self.y, "y", "y")
            frame[label] = frame[label].mask(frame[label].isin(["nan"]))  # what NumPy makes of NaN among text
        column = table.get(sample_weights.KEY)
        if self.weights is not None:
            frame, column = data_frames.with_weights(frame, self.weights)
        header = data_frames.header_of(frame)
        categorical += data_frames.plain_categories(frame, table, others=[label, *drop, *categorical])
        if label in header:
            position = header.index(label)
            if frame.dtypes.iloc[position] == np.bool_:  # the classes 0 and 1, as of an array
                frame.isetitem(position, frame.iloc[:, position].to_numpy(int))
            elif data_frames.numerals(frame.iloc[:, position]):
                categorical.append(label)
        raw = read_site_table(
            data_frames.FrameTable(frame, name_of_share(agent)),
            label=label,
            drop=drop,
            categorical=categorical,
            missing=table.get("missing", "refuse"),
            regression=table.get("regression", False),
            nodes=nodes,
            may_name_agents=self.y is None,
        )
        return sample_weights.attached(raw, column, name_of_share(agent))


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
    """The table [data], and the samples of this rank if it has any. Only the keys are stored or sent."""

    def __init__(self, table: Mapping[str, Any], samples: RankSamples | None):
        super().__init__(table)
        self.samples = samples


def is_per_rank(table: Mapping[str, Any]) -> bool:
    return bool(table.get("per_rank"))


def samples_of(table: Mapping[str, Any]) -> RankSamples:
    """Return the samples of this rank. Raise DataError if the table has none, as when it comes from a file."""
    if isinstance(table, TableWithSamples) and table.samples is not None:
        return table.samples
    raise DataError(
        f"data.per_rank needs the arrays of each rank, which only a script can pass to run or setup: {EXAMPLE}. "
        'For files, write data.path = "clients/{agent}.csv" instead'
    )


def check(table: Mapping[str, Any]) -> None:
    """Raise DataError if a table with per_rank lacks samples, or has a key that does not apply to them."""
    samples_of(table)
    for key in table:
        if key not in KEYS:
            raise DataError(unknown_key("key of data with per_rank", key, KEYS))
    if table["name"] != "file":
        raise DataError(f'data.per_rank uses the arrays X and y: remove data.name = "{table["name"]}"')
    test = table.get("test", 0)
    if test != 0 and not (isinstance(test, float) and 0 < test < 1):
        raise DataError(f"data.test = {test!r}: with per_rank, give a fraction of each rank's rows, such as 0.1")
