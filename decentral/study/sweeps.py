"""Studies that vary a step size or a factor. Their runs get the key `sweep`, so that nothing else varies with it."""

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from decentral.experiment import Experiment
from decentral.experiment.factors import is_sweepable
from decentral.roles import flat

NAMING = ("name", "algorithm.label", "graph.label", "tuned")
"""The keys of a case that describe its run, and do not change it."""


def swept_keys(combinations: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the step sizes and factors in which runs differ that are otherwise alike, as keys of [algorithm].

    A study that gives each method or graph its own step size, as `tune` does, has none.
    """
    alike: dict[str, list[dict[str, Any]]] = {}
    for combination in combinations:
        settings = flat(combination)
        steps = {key: value for key, value in settings.items() if _is_step_size(key)}
        others = {key: value for key, value in settings.items() if key not in steps and key not in NAMING}
        alike.setdefault(json.dumps(others, sort_keys=True), []).append(steps)
    swept = set()
    for first, *rest in alike.values():
        for steps in rest:
            swept |= {key for key in {*first, *steps} if first.get(key) != steps.get(key)}
    return sorted(key.removeprefix("algorithm.") for key in swept)


def override(swept: list[str], shared: Mapping[str, Any], combination: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the key `sweep` for a run that sets one of the swept keys. Another, such as a baseline, is an ordinary run."""
    given = flat(shared).keys() | flat(combination).keys()
    if "sweep" in given or not any(f"algorithm.{key}" in given for key in swept):
        return []
    return [("sweep", swept)]


def _is_step_size(key: str) -> bool:
    return key.startswith("algorithm.") and is_sweepable(key.removeprefix("algorithm."))


def as_stored(runs: Sequence[Experiment]) -> list[Experiment]:
    """Return the runs without `sweep` if the study began without it, as those of earlier releases did."""
    swept = [e for e in runs if e.sweep]
    if any(e.folder.exists() for e in swept):
        return list(runs)
    if any(replace(e, sweep=[]).folder.exists() for e in swept):
        return [replace(e, sweep=[]) for e in runs]
    return list(runs)
