"""Say which keys of a study's file do not apply to some of its runs."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any

from decentral import algorithms
from decentral.experiment import Experiment
from decentral.experiment.factors import FACTORS
from decentral.experiment.parsing import override
from decentral.experiment.python_values import plain
from decentral.report.reading.runs import flat


@dataclass(frozen=True)
class Dropped:
    """A key of the study that a run does not get.

    Attributes:
        setting: The key, with its value if the run has another.
        owner: The method or other component that does not get it.
        reason: The end of the note.
    """

    setting: str
    owner: str
    reason: str


def dropped_keys(
    shared: Mapping[str, Any], given: Mapping[str, Any], taken: Mapping[str, Any], experiment: Experiment
) -> Iterator[Dropped]:
    """Yield the keys that one run does not get.

    Args:
        shared: The tables of the study's file that are meant for all runs.
        given: The keys of `vary` and `cases` for this run, with their values.
        taken: Those of them that its method and compressor have.
        experiment: The configuration of the run.
    """
    tables = plain(shared)
    list(override(tables, taken.items()))
    remaining = flat(tables)
    lost = {key: value for key, value in flat(shared).items() if not _is_set(key, remaining)}
    lost |= {key: value for key, value in given.items() if key not in taken}
    lost.pop("algorithm.label", None)
    lost.pop("graph.label", None)
    if not lost:
        return
    actual = flat(experiment.table())
    method = algorithms.load(experiment.method_keys.name)
    own_keys = {"estimator", *(field.name for field in fields(method) if field.init)}
    label = experiment.label or method.label
    for key, value in lost.items():
        parts = key.split(".")
        if key.startswith(f"algorithm.{FACTORS}."):
            yield Dropped(key, label, "there is no such key")
        elif parts[0] == "algorithm" and parts[1] not in own_keys:
            yield Dropped(f"algorithm.{parts[1]}", label, "there is no such key")
        elif key not in taken and key in given:
            yield Dropped(key, actual["algorithm.compressor.name"], "there is no such key")
        elif actual.get(key) != value:
            setting = f"{key} = {json.dumps(value, ensure_ascii=False)}"
            yield Dropped(setting, _owner(key, taken, actual, label), "another choice starts from its own defaults")


def _is_set(key: str, settings: Mapping[str, Any]) -> bool:
    """Whether the settings have a key. A name such as estimator = "saga" and the table with that name count alike."""
    return key.removesuffix(".name") in settings or any(f"{other}.".startswith(f"{key}.") for other in settings)


def _owner(key: str, taken: Mapping[str, Any], actual: Mapping[str, Any], method: str) -> str:
    """Return the name of the innermost component that a key configures and that the study chooses for the run."""
    table = key.rpartition(".")[0]
    while table not in ("", "algorithm"):
        is_chosen = any(other in taken for other in (table, f"{table}.name", f"{table}.topology"))
        name = actual.get(f"{table}.name") or actual.get(f"{table}.topology") or actual.get(table)
        if is_chosen and name:
            return str(name)
        table = table.rpartition(".")[0]
    return method


def notes_on(folders: Mapping[Dropped, list[str]]) -> dict[str, list[str]]:
    """Return one note for each dropped key, with the names of the run folders that it concerns."""
    alike: dict[tuple[str, str], list[Dropped]] = {}
    for dropped in folders:
        alike.setdefault((dropped.setting, dropped.reason), []).append(dropped)
    notes = {}
    for (setting, reason), same in alike.items():
        owners = ", ".join(dropped.owner for dropped in same)
        names = {name for dropped in same for name in folders[dropped]}
        notes[f"The study drops {setting} for {owners}: {reason}."] = sorted(names)
    return notes
