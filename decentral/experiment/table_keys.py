"""The keys of [problem], [data] and [algorithm] that code outside this package reads, with their types.

These tables are dictionaries, because the component that they name decides which other keys they have.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from decentral.data import sample_weights
from decentral.data.site_paths import FILE_KEYS
from decentral.data.sites import FEWEST_ROWS
from decentral.registry import named
from decentral.roles import flat


@dataclass(frozen=True)
class ProblemKeys:
    """A key that the problem lacks is empty. `l2` is "auto" until `Data.l2` has its value."""

    name: str
    l2: float | Literal["auto"]
    has_prox: bool
    task: str
    model: str
    loss: str
    params: dict[str, Any]
    workers: int

    @classmethod
    def of(cls, table: Mapping[str, Any]) -> ProblemKeys:
        return cls(
            name=table["name"],
            l2=table.get("l2", 0.0),
            has_prox="prox" in table,
            task=str(table.get("task", "")),
            model=str(table.get("model", "")),
            loss=table.get("loss", ""),
            params=table.get("params", {}),
            workers=table.get("workers", 0),
        )


@dataclass(frozen=True)
class DataKeys:
    """`name` is empty if the problem brings its own samples. `files` has the paths and patterns, by their keys."""

    name: str
    params: dict[str, Any]
    path: str
    files: dict[str, str]
    reader: str | None
    split: dict[str, Any]
    fewest_rows: int
    adopts: bool
    has_label: bool
    has_group: bool
    has_sample_weights: bool
    writes_intercept: bool

    @classmethod
    def of(cls, table: Mapping[str, Any]) -> DataKeys:
        return cls(
            name=table.get("name", ""),
            params=table.get("params", {}),
            path=str(table.get("path", "")),
            files={key: table[key] for key in FILE_KEYS if isinstance(table.get(key), str)},
            reader=table.get("reader"),
            split=named(table.get("split", {}), "data.split"),
            fewest_rows=table.get("fewest_rows", FEWEST_ROWS),
            adopts=bool(table.get("adopt")),
            has_label="label" in table,
            has_group="group" in table,
            has_sample_weights=sample_weights.KEY in table,
            writes_intercept=bool(table.get("intercept")),
        )

    @property
    def split_name(self) -> str:
        return str(self.split.get("name", "iid"))


@dataclass(frozen=True)
class MethodKeys:
    """`Experiment.method` builds the method. These say how its table is written.

    Attributes:
        label: The key as written, whether or not it is a parameter of the method.
        estimator, compressor: Their tables. A method without a compressor has an empty one.
        on_auto: The dotted keys whose value is "auto".
    """

    name: str
    label: str | None
    estimator: dict[str, Any]
    compressor: dict[str, Any]
    on_auto: frozenset[str]
    local_steps: int | str | None
    has_decay: bool
    has_delay: bool
    form: str
    parts: int
    exchanges_mean: bool

    @classmethod
    def of(cls, table: Mapping[str, Any]) -> MethodKeys:
        return cls(
            name=table["name"],
            label=table.get("label"),
            estimator=named(table.get("estimator", "full"), "algorithm.estimator"),
            compressor=named(table.get("compressor", {}), "algorithm.compressor"),
            on_auto=frozenset(key for key, value in flat(table).items() if value == "auto"),
            local_steps=table.get("local_steps"),
            has_decay=bool(table.get("decay")),
            has_delay=bool(table.get("delay")),
            form=table.get("form", ""),
            parts=table.get("parts", 1),
            exchanges_mean=table.get("exchange") == "mean",
        )
