"""The arrays that a script passes on each rank with data.per_rank. They stay in memory, and stand for the agent's file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import arrays
from decentral.data.dataset import Raw
from decentral.errors import DataError, unknown_key

EXAMPLE = 'data={"X": X, "y": y, "per_rank": True}'
KEYS = ("per_rank", "name", "regression", "classes", "scale", "intercept", "sparse", "test", "weighting")


@dataclass(frozen=True)
class RankSamples:
    """The user's objects. They are checked and hashed in each run, so that all ranks learn of an error or a change."""

    X: Any
    y: Any

    def read(self, regression: bool = False) -> Raw:
        raw = arrays.checked_samples({"X": self.X, "y": self.y}, on_demand=True)
        raw.regression = regression or raw.labels.dtype.kind == "f"
        if raw.regression and not np.issubdtype(raw.labels.dtype, np.number):
            raise DataError(f"data: regression needs numbers as labels, and found {raw.labels[0]!r}")
        return raw

    def digest(self) -> str:
        return arrays.digest(arrays.by_name(self.read()))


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
