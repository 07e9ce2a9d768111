"""One table of many runs, a row per run: what varied, what it cost to reach a target, and facts of the graph."""

from __future__ import annotations

import csv
import io
import os
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ConfigError, RunWarning
from decentral.report.escaping import for_spreadsheet
from decentral.report.runs import COMPRESSOR, COSTS, SIZES, Run, other_versions, read_runs
from decentral.report.targets import best_value, chosen, direction_notes, first_row, why_not

if TYPE_CHECKING:
    from pandas import DataFrame

GRAPH = ("agents", "edges", "degree_min", "degree_max", "diameter", "gap", "effective_neighbors")
UNTOLD = ("name", "out", "record")  # keys that say nothing of what was computed
OMITTED = {
    "published": False,
    "problem.l1": 0.0,
    "network.loss": 0.0,
    "network.burst": 0.0,
    "network.sleep": 0.0,
    "network.retransmit": "auto",
}
"""The values of keys that a stored configuration may lack."""


def tidy(runs: Sequence[Run], to: Mapping[str, float] | None = None) -> dict[str, list[Any]]:
    """Return a table with one row per run, as columns by name. Unknown values and costs of missed targets are None.

    The columns are:

    - method: `Run.label`.
    - One for each configuration key that varies, such as graph.agents.
    - status, why, reached: how the run ended, why it missed the target, and whether it reached it.
    - Those of `COSTS`: the costs to reach the target, as in `Run.along`.
    - best: the smallest value of the target's first metric, or the largest if it is maximized.
    - expected_rounds: the predicted rounds for the error to fall by a factor of 1e10.
    - chosen.FIELD: the value that "auto" chose for a field of the method, such as chosen.step_size.
    - Those of `GRAPH`: properties of the graph. Its "gap" is named spectral_gap.
    - folder, origin, variant, title: these attributes of `Run`.
    """
    columns: dict[str, list[Any]] = {
        **_outcome_columns(runs, chosen(runs, to)),
        **_auto_columns(runs),
        **{"spectral_gap" if fact == "gap" else fact: [run.fact("graph", fact) for run in runs] for fact in GRAPH},
        "folder": [str(run.folder) for run in runs],
        "origin": [run.origin or None for run in runs],
        "variant": [run.variant or None for run in runs],
        "title": [run.title for run in runs],
    }
    varied = {f"config.{key}" if key in columns else key: values for key, values in varying(runs).items()}
    if "graph.label" in varied:
        varied["graph.label"] = [run.graph_name for run in runs]
    return {"method": [run.label for run in runs], **varied, **columns}


def _outcome_columns(runs: Sequence[Run], target: Mapping[str, float]) -> dict[str, list[Any]]:
    """Return the columns that say how each run ended, and what it cost to reach the target."""
    costs = [spent(run, target) for run in runs]
    return {
        "status": [run.status for run in runs],
        "why": [_why(run, target, reached=bool(cost)) for run, cost in zip(runs, costs, strict=True)],
        "reached": [bool(cost) for cost in costs],
        **{name: [cost.get(name) for cost in costs] for name in COSTS},
        "best": [best_value(run, next(iter(target))) for run in runs],
    }


def _auto_columns(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Return the columns with the predicted rounds and with the values that "auto" chose."""
    auto = [_on_auto(run) for run in runs]
    names = dict.fromkeys(name for values in auto for name in values)
    return {
        "expected_rounds": [run.fact("expected_rounds") for run in runs],
        **{f"chosen.{name}": [values.get(name) for values in auto] for name in names},
    }


def _on_auto(run: Run) -> dict[str, Any]:
    """Return the values that "auto" chose for the fields of the method, except for the compressor."""
    taken = run.fact("parameters", default={})
    return {
        name: value
        for name, value in taken.items()
        if run.settings.get(f"algorithm.{name}") == "auto" and not isinstance(value, dict)
    }


def varying(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Return the seed and each configuration key that varies, with its value in each run, or None where it is missing.

    A key of the graph, the data or the network varies if any two runs differ in it. Any other key varies if it differs
    among runs that have it, or among runs with the same components. Outside [problem], these must be runs of one method:
    a step size that only one method has does not vary. The keys of `SIZES` also vary if the compressor does.
    """
    settings = _with_sizes(runs)
    if not all(settings):  # a configuration cannot be read
        return {"seed": [None] * len(runs)}
    found = {"seed": [setting.get("seed") for setting in settings]}
    for key in dict.fromkeys(key for setting in settings for key in setting):
        values = [setting.get(key, OMITTED.get(key)) for setting in settings]
        if key.partition(".")[0] in UNTOLD or all(value == values[0] for value in values):
            continue
        among: dict[Any, set[str]] = {}
        for run, setting, value in zip(runs, settings, values, strict=True):
            method, *components = _names(key, run, setting)
            among.setdefault((method, *components), set()).add(repr(value))
            if value is not None or key.startswith(("graph.", "data.", "network.")):
                among.setdefault(method, set()).add(repr(value))
        if any(len(different) > 1 for different in among.values()) or key in SIZES and COMPRESSOR in found:
            found[key] = values
    return found


def _with_sizes(runs: Sequence[Run]) -> list[dict[str, Any]]:
    """Return the settings of the runs, with the number of agents also where a file or a name such as "torus:4x4" sets it."""
    sizes = {}
    for run in runs:
        if not run.settings.get("graph.agents") and not run.fact("lost") and run.fact("graph", "agents"):
            sizes[run.settings.get("graph.topology")] = run.fact("graph", "agents")
    settings = [dict(run.settings) for run in runs]
    for setting in settings:
        if setting.get("graph.agents") == 0:
            setting["graph.agents"] = sizes.get(setting.get("graph.topology"))
    return settings


def _names(key: str, run: Run, setting: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the components that a key belongs to. They include the method, unless the key is part of the setting."""
    parts = key.split(".")
    tables = [".".join(parts[:k]) for k in range(1, len(parts))]
    names = [
        name for table in tables for name in (f"{table}.name", f"{table}.topology", f"{table}.path") if name != key
    ]
    of_setting = parts[0] in ("graph", "problem", "data", "network")
    return ("" if of_setting else run.label, *(str(setting.get(name)) for name in names))


def spent(run: Run, target: Mapping[str, float]) -> dict[str, Any]:
    """Return the `COSTS` of a run to reach the target, with None for unknown ones, or {} if it missed the target."""
    k = first_row(run, target)
    if k is None:
        return {}
    values = {name: float(run.along(name)[k]) for name in COSTS}
    known = {name: value if np.isfinite(value) else None for name, value in values.items()}
    return known | {"rounds": int(values["rounds"])}


def to_csv(table: Mapping[str, Sequence[Any]]) -> str:
    """Columns as CSV text with exact numbers; a cell is empty for None, and no text is a formula (`for_spreadsheet`)."""
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerows(map(for_spreadsheet, row) for row in (table, *zip(*table.values(), strict=True)))
    return out.getvalue()


def to_json(table: Mapping[str, Sequence[Any]], to: Mapping[str, float]) -> dict[str, Any]:
    """Columns as {"target": {...}, "rows": [...]}, a row per run."""
    rows = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
    return {"target": dict(to), "rows": rows}


def _why(run: Run, target: Mapping[str, float], reached: bool) -> str | None:
    """Why a run missed the target, and the cause and remedy of a failure. None if there is nothing to say."""
    cause = f"the run {run.advice}" if run.advice else run.spoiled
    miss = "" if reached else why_not(run, target)
    return "; ".join(filter(None, (miss, cause, run.changed))) or None


def results(*places: str | os.PathLike[str], to: Mapping[str, float] | None = None) -> DataFrame:
    """Return a pandas.DataFrame with one row per run: the varied keys, the status, and the costs to reach the target.

    Args:
        *places: Run folders, folders that contain runs, or glob patterns.
        to: The target, such as `{"grad_norm_sq": 1e-8}`. By default it is that of the runs.

    Returns:
        A table with the columns of `decentral compare --csv`.

    Raises:
        ConfigError: If a place contains no run, or pandas is not installed.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> frame = decentral.results(decentral.run(experiment).folder)
        >>> frame[["method", "reached"]].values.tolist()
        [['NIDS', True]]
    """
    try:
        from pandas import DataFrame
    except ImportError:
        raise ConfigError("decentral.results requires pandas: pip install pandas, or read study.csv instead") from None
    runs = read_runs(*places)
    spoiled = dict.fromkeys(f"{run.label}: {run.spoiled}" for run in runs if run.spoiled)
    changed = dict.fromkeys(f"{run.label}: {run.changed}" for run in runs if run.changed)
    for note in [*other_versions(runs), *spoiled, *changed, *direction_notes(runs, chosen(runs, to))]:
        warnings.warn(note, RunWarning, stacklevel=2)
    return DataFrame(tidy(runs, to))
