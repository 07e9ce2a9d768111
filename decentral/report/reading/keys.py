"""The configuration keys of stored runs: their roles, and which of them vary."""

from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from msgspec import to_builtins

from decentral.experiment import Experiment
from decentral.networks.task_problem import TaskKeys
from decentral.report.reading.runs import COMPRESSOR, SIZES, Run
from decentral.roles import Hashed, Role, Roles, declared, flat

ROLES = Roles({**declared(Experiment), **declared(TaskKeys, "problem.")})


@cache
def _defaults() -> dict[str, Any]:
    """Return the values of the keys that a stored configuration leaves out at their defaults.

    A run has no schedule rather than a default one, and either rounds or epochs.
    """
    values = flat(to_builtins(Experiment(name="defaults").configured())) | {
        "problem.l1": 0.0,
        "problem.precondition": False,
    }
    values["data.objective"] = values.pop("objective")
    alternatives = ("schedule.", "rounds", "epochs")
    return {key: value for key, value in values.items() if value not in ("", []) and not key.startswith(alternatives)}


def is_factor(key: str) -> bool:
    """Whether a key multiplies an automatic value, as algorithm.factors.step_size does."""
    return key.startswith("algorithm.factors.")


def key_in_words(key: str) -> str:
    """Return the name of a key on an axis or in a caption, such as "local steps" or "step size factor"."""
    table, *names = key.removesuffix(".name").replace(".params.", ".").replace("_", " ").split(".")
    if is_factor(key):
        return f"{names[-1]} factor"
    return " ".join(names or [table])


def _only_shapes_the_files(key: str) -> bool:
    """Whether a key decides what a run writes, but not what it computes. A graph's label also names its rows."""
    return key == "record.metrics" or (ROLES.of(key) is Role.OUTPUT and key != "graph.label")


def varying(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Return the seed and each configuration key that varies, with its value in each run, or None where it is missing.

    A key of the graph, the data or the network varies if any two runs differ in it. Any other key varies if it differs
    among runs that have it, or among runs with the same components. Outside [problem], these must be runs of one method:
    a step size that only one method has does not vary. The keys of `SIZES` also vary if the compressor does.
    A key that only shapes the files, such as record.every, varies if nothing else tells two runs apart.
    """
    settings = _with_sizes(runs)
    _add_files(runs, settings)
    if not all(settings):  # a configuration cannot be read
        return {"seed": [None] * len(runs)}
    found = {"seed": [setting.get("seed") for setting in settings]}
    for key in dict.fromkeys(key for setting in settings for key in setting):
        default = 1.0 if is_factor(key) else _defaults().get(key)
        values = [setting.get(key, default) for setting in settings]
        if _only_shapes_the_files(key) or all(value == values[0] for value in values):
            continue
        among: dict[Any, set[str]] = {}
        for run, setting, value in zip(runs, settings, values, strict=True):
            method, *components = _names(key, run, setting)
            among.setdefault((method, *components), set()).add(repr(value))
            if value is not None or key.startswith(("graph.", "data.", "network.")):
                among.setdefault(method, set()).add(repr(value))
        if any(len(different) > 1 for different in among.values()) or key in SIZES and COMPRESSOR in found:
            found[key] = values
    for key, declaration in ROLES.items():
        if _only_shapes_the_files(key) and declaration.hashed is not Hashed.NOWHERE:
            values = [setting.get(key) for setting in settings]
            known: list[Sequence[object]] = [[run.label for run in runs], *found.values()]
            if _count_distinct([*known, values]) > _count_distinct(known):
                found[key] = values
    return found


def left_to_the_data(runs: Sequence[Run]) -> set[str]:
    """Return the keys that all runs configure alike, and whose values the data have settled, as l2 = 1 / samples.

    They follow the data, the size or the seed, so they are no setting of their own.
    """
    settled = {key for run in runs for key in run.run_record.problem.settled}
    return {key for key in settled if len({repr(run.configured.get(key)) for run in runs}) == 1}


def _count_distinct(columns: Sequence[Sequence[object]]) -> int:
    return len({repr(row) for row in zip(*columns, strict=True)})


def _with_sizes(runs: Sequence[Run]) -> list[dict[str, Any]]:
    """Return the settings of the runs, with the number of agents also where a file or a name such as "torus:4x4" sets it."""
    sizes = {}
    for run in runs:
        if not run.settings.get("graph.agents") and not run.run_record.lost and run.run_record.graph.agents:
            sizes[run.settings.get("graph.topology")] = run.run_record.graph.agents
    settings = [dict(run.settings) for run in runs]
    for setting in settings:
        if setting.get("graph.agents") == 0:
            setting["graph.agents"] = sizes.get(setting.get("graph.topology"))
    return settings


def _add_files(runs: Sequence[Run], settings: Sequence[dict[str, Any]]) -> None:
    """A run that was refused has no digests of its files. Give it those of a run that names the same files."""

    def source(run: Run, table: str) -> str:
        return repr([table, *(run.configured.get(f"{table}.{key}") for key in ("name", "path", "topology"))])

    digests = {source(run, table): digest for run in runs for table, digest in run.run_record.files.items()}
    tables = {table for run in runs for table in run.run_record.files}
    for run, setting in zip(runs, settings, strict=True):
        for table in tables:
            if setting and not run.rows and source(run, table) in digests:
                setting.setdefault(f"{table}.file", digests[source(run, table)])


def _names(key: str, run: Run, setting: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the components that a key belongs to. They include the method, unless the key is part of the setting."""
    parts = key.split(".")
    tables = [".".join(parts[:k]) for k in range(1, len(parts))]
    names = [
        name for table in tables for name in (f"{table}.name", f"{table}.topology", f"{table}.path") if name != key
    ]
    of_setting = parts[0] in ("graph", "problem", "data", "network")
    return ("" if of_setting else run.label, *(str(setting.get(name)) for name in names))
