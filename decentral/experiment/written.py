"""Who set the keys of the table [algorithm], by the names that they have in run.json. `Experiment.sources` has it."""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from decentral.algorithms.choice import Origin, Source
from decentral.experiment.schema import Experiment
from decentral.registry import named

ESTIMATOR = "estimator."
"""The prefix of the estimator's keys, as in "estimator.batch"."""
COMPUTED = (Source.FORMULA, Source.TUNED)
"""The sources of the numbers in a configuration that are neither given nor defaults."""


class AlgorithmTable(dict[str, Any]):
    """Old pickles of an `Experiment` name this class; see `pickle_migration`."""


def dotted(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of a table [algorithm] by the keys that have an origin. That of "estimator" is its name."""
    values = {key: value for key, value in table.items() if key != "name"}
    if "estimator" in table:
        estimator = named(table["estimator"], "algorithm.estimator")
        values["estimator"] = estimator.pop("name", "full")
        values |= {ESTIMATOR + key: value for key, value in estimator.items()}
    return values


def origin_of(e: Experiment, key: str) -> Origin:
    """Return who set a key of [algorithm] in a configuration. If its value is "auto", the run records who replaces that."""
    if not e.sources and key in dotted(e.algorithm):  # It was not parsed, and so has no defaults.
        return Origin(Source.GIVEN)
    return e.sources.get(_in_sources(key), Origin(Source.DEFAULT))


def _in_sources(key: str) -> str:
    return "algorithm.estimator.name" if key == "estimator" else f"algorithm.{key}"


def with_table(e: Experiment, table: Mapping[str, Any], origins: Mapping[str, Origin]) -> Experiment:
    """Return an experiment with another table [algorithm]. The keys that are not in `origins` keep theirs."""
    sources = e.sources | {_in_sources(key): origin for key, origin in origins.items()}
    return replace(e, algorithm=dict(table), sources=sources)


def as_tuned(e: Experiment, keys: Iterable[str]) -> Experiment:
    """Record that `decentral tune` chose the values of these keys of [algorithm]."""
    return with_table(e, e.algorithm, dict.fromkeys(keys, Origin(Source.TUNED)))


def derived(e: Experiment, parent: Experiment) -> Experiment:
    """Return `e`, which `tune` has parsed from the `table` of `parent`, with the origins of the values that it has kept."""
    before = dotted(parent.algorithm)
    origins = {}
    for key, value in dotted(e.algorithm).items():
        if origin_of(e, key).source is not Source.GIVEN:
            continue
        origins[key] = Origin(Source.TUNED)
        if key in before and before[key] == value:
            origins[key] = origin_of(parent, key)
    return with_table(e, e.algorithm, origins)


def without_defaults(table: Mapping[str, Any], sources: Mapping[str, str]) -> dict[str, Any]:
    """Return a whole configuration without those keys of [algorithm] that `parse` has filled in, according to `sources`."""
    filled = {key for key, source in sources.items() if source in (Source.DEFAULT, Source.PAPER)}
    algorithm = {key: value for key, value in table["algorithm"].items() if key not in filled}
    if isinstance(algorithm.get("estimator"), dict):
        estimator = algorithm["estimator"]
        algorithm["estimator"] = {key: value for key, value in estimator.items() if ESTIMATOR + key not in filled}
    return {**table, "algorithm": algorithm}
