"""One table of many runs, a row per run: what varied, what it cost to reach a target, and facts of the graph."""

from __future__ import annotations

import csv
import io
import os
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from decentral.errors import ConfigError, RunWarning
from decentral.report.escaping import for_spreadsheet
from decentral.report.keys import varying
from decentral.report.runs import COSTS, Run, other_versions, read_runs
from decentral.report.targets import best_value, chosen, direction_notes, spent, why_not

if TYPE_CHECKING:
    from pandas import DataFrame

GRAPH = ("agents", "edges", "degree_min", "degree_max", "diameter", "gap", "effective_neighbors")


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
    for note in [
        *other_versions(runs),
        *spoiled,
        *changed,
        *(f"{note.text}." for note in direction_notes(runs, chosen(runs, to))),
    ]:
        warnings.warn(note, RunWarning, stacklevel=2)
    return DataFrame(tidy(runs, to))
