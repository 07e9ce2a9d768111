"""One table of many runs, a row per run: what varied, what it cost to reach a target, and facts of the graph."""

import csv
import io
import os
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from decentral.algorithms.choice import Source
from decentral.errors import RunWarning, need
from decentral.experiment.auto_rounds import ESTIMATOR_KEYS
from decentral.registry.objects import shown
from decentral.report.escaping import for_spreadsheet
from decentral.report.reading.keys import varying
from decentral.report.reading.own_names import with_plain_names
from decentral.report.reading.runs import Run, flat, networks_of, other_versions, read_runs
from decentral.report.reading.targets import finite, unknown_cost_notes
from decentral.report.tables.at_budget import what_is_unrecorded
from decentral.report.tables.comparison import Comparison, Kind, compared, priced
from decentral.report.tables.differences import uneven, unused_keys
from decentral.report.tables.recorded import recorded_cause

__all__ = ["by_run", "frame_of", "results", "to_csv", "to_json"]

if TYPE_CHECKING:
    import pandas

type DataFrame = pandas.DataFrame

GRAPH = ("agents", "edges", "degree_min", "degree_max", "diameter", "gap", "effective_neighbors")


def by_run(comparison: Comparison) -> dict[str, list[Any]]:
    """Return a table with one row per run, as columns by name. Unknown values and costs of missed targets are None.

    The columns are:

    - method: `Run.label`.
    - One for each configuration key that varies, such as graph.agents.
    - status, why, reached: how the run ended, why it missed the target or the budget, and whether it got there.
    - The columns of the comparison: the costs, the best value of the main metric, and at a budget the metrics. On a network, its name.
    - expected_rounds: the predicted rounds to the run's target, or without one for the error to fall by a factor of 1e10.
    - restarts: how often the run began again with other values.
    - chosen.FIELD: the value that the run used for a field that "auto", `published` or a restart has set, such as
      chosen.step_size, chosen.edge_update or chosen.estimator.batch. It includes any factor. A method that has a
      default for that field shows it.
    - Those of `GRAPH`: properties of the graph. Its "gap" is named spectral_gap.
    - folder, origin, variant, title: these attributes of `Run`.
    """
    runs = comparison.runs
    arrived = {
        run: bool(costs) for row in comparison.rows for run, costs in zip(row.group.runs, row.costs, strict=True)
    }
    outcomes: dict[str, list[Any]] = {
        "status": [run.status for run in runs],
        "why": [_why(comparison, run, arrived[run]) for run in runs],
        "reached": [arrived[run] for run in runs],
    }
    graphs = [graph_facts(run) for run in runs]
    facts: dict[str, list[Any]] = {
        **_auto_columns(runs),
        **{"spectral_gap" if fact == "gap" else fact: [graph[fact] for graph in graphs] for fact in GRAPH},
        "folder": [str(run.folder) for run in runs],
        "origin": [run.origin or None for run in runs],
        "variant": [run.variant or None for run in runs],
        "title": [run.title for run in runs],
    }
    for column in comparison.columns:
        name = column.key
        if name in (*outcomes, *facts, "method", "seed"):  # a user's metric
            name = f"metric.{name}"
        if column.of_run:
            outcomes[name] = [column.of_run(run) for run in runs]
    if any(networks_of(runs)):
        outcomes["network"] = [run.run_record.cost.network or None for run in runs]
    columns = outcomes | facts
    varied = {
        f"config.{key}" if key in columns else key: with_plain_names(values, shown)
        for key, values in varying(runs).items()
    }
    if "graph.label" in varied:
        varied["graph.label"] = [run.graph_name for run in runs]
    return {"method": [run.label for run in runs], **varied, **columns}


def graph_facts(run: Run) -> dict[str, float | None]:
    """Return the properties of a run's graph that `GRAPH` names."""
    graph = run.run_record.graph
    degrees = (graph.degree_min, graph.degree_max)
    values = (graph.agents or None, graph.edges, *degrees, graph.diameter, graph.gap, graph.effective_neighbors)
    return dict(zip(GRAPH, values, strict=True))


def _auto_columns(runs: Sequence[Run]) -> dict[str, list[Any]]:
    """Return the columns with the predicted rounds, the restarts, and the values that "auto" chose."""
    auto = [_on_auto(run) for run in runs]
    names = dict.fromkeys(name for values in auto for name in values)
    return {
        "expected_rounds": [run.run_record.expected_rounds for run in runs],
        "restarts": [_restarts(run) for run in runs],
        **{
            f"chosen.{name}": [own.get(name, _default(run, name)) for run, own in zip(runs, auto, strict=True)]
            for name in names
        },
    }


def _default(run: Run, name: str) -> Any:
    """Return the value of a key of the method if the run has used its default, and otherwise None."""
    if Source.DEFAULT in run.run_record.sources.get(name, ())[:1]:
        return run.run_record.parameters.get(name)
    return None


def _restarts(run: Run) -> int:
    return max([int(run.began_again), *(attempt.restart for attempt in run.run_record.attempts)])


def _on_auto(run: Run) -> dict[str, Any]:
    """Return the values that the run used and that its configuration does not state, except for the compressor."""
    taken = flat(run.run_record.parameters)
    open_keys = []  # With rounds = "auto", these are chosen unless the configuration has them.
    if run.settings.get("rounds") == "auto":
        open_keys = [
            "local_steps",
            *(f"estimator.{key}" for key in ESTIMATOR_KEYS.get(taken.get("estimator.name", ""), ())),
        ]
    chosen = {}
    sources, unused = run.run_record.sources, unused_keys(run)
    for name, value in taken.items():
        given = run.settings.get(f"algorithm.{name}")
        source = sources.get(name, [Source.DEFAULT])[0]
        is_chosen = (
            given == "auto" or (given is None and name in open_keys) or source not in (Source.GIVEN, Source.DEFAULT)
        )
        if is_chosen and not name.startswith("compressor.") and f"algorithm.{name}" not in unused:
            chosen[name] = value
    return chosen


def to_csv(table: Mapping[str, Sequence[Any]]) -> str:
    """Columns as CSV text with exact numbers; a cell is empty for None, and no text is a formula (`for_spreadsheet`)."""
    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    writer.writerows(map(for_spreadsheet, row) for row in (table, *zip(*table.values(), strict=True)))
    return out.getvalue()


def to_json(comparison: Comparison) -> dict[str, Any]:
    """Return the comparison with an entry for each run.

    "remarks" has all notes as data. "uneven" has the settings in which the methods differ, and "notes" what could mislead.
    """
    table = by_run(comparison)
    content: dict[str, Any] = {"target": dict(comparison.to)}
    if comparison.budget:
        content["at"] = str(comparison.budget)
    content["rows"] = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
    content["uneven"] = uneven([row.group for row in comparison.rows])
    content["uneven"] += [note.text for note in comparison.notes_of(Kind.UNEVEN)]
    content["notes"] = [f"{note.text}." for note in comparison.notes if note.kind.is_caution]
    content["remarks"] = [
        {
            "kind": note.kind.value,
            "who": note.who,
            "finding": note.finding,
            "remedy": [{"method": one.method, "key": one.path, "value": one.value} for one in note.remedy],
            "text": note.line,
        }
        for note in comparison.notes
    ]
    return content


def _why(comparison: Comparison, run: Run, has_arrived: bool) -> str | None:
    """Why a run fell short, the recorded cause of a failure, and what else befell it. None if there is nothing to say."""
    cause = run.spoiled
    if recorded_cause(run) and not cause:
        cause = f"the run {recorded_cause(run)}"
    shortfall = comparison.shortfall(run, has_arrived)
    events = [shortfall, *(note.finding for note in unknown_cost_notes([run], comparison.to))]
    if comparison.budget:  # `shortfall` covers only the main metrics.
        recorded = [metric for metric in comparison.metrics if finite(run, metric).size]
        findings = [what_is_unrecorded(run, comparison.budget, metric) for metric in recorded]
        events += [finding for finding in findings if finding not in shortfall]
    events += [cause, run.changed, run.restart]
    if lost := run.run_record.lost_agents:
        events.append(f"lost {len(lost)} of its agents")
    return "; ".join(filter(None, events)) or None


def results(
    *places: str | os.PathLike[str],
    to: Mapping[str, float] | None = None,
    at: str | None = None,
    metrics: Sequence[str] = (),
    network: str | None = None,
    t_g: float | None = None,
) -> DataFrame:
    """Return a pandas.DataFrame with one row per run: the varied keys, the status, and its costs or metrics.

    Args:
        *places: Run folders, folders that contain runs, or glob patterns.
        to: The target, such as `{"grad_norm_sq": 1e-8}`. By default it is that of the runs.
        at: A budget in place of a target: "end", or a text such as "rounds=500". It is "end" if the runs have no target.
        metrics: The metrics to read at the budget. By default they are all that were recorded.
        network: A network such as "1gbit,0.1ms". The column "modelled" then has its seconds, and "seconds" is named "measured".
        t_g: The time of one sample gradient. On a network it is in seconds, and by default the measured time.

    Returns:
        A table with the columns of `decentral compare --csv`. Its `attrs["notes"]` lists the notes of the comparison.

    Raises:
        ConfigError: If a place contains no run, an argument is not valid, or pandas is not installed.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> frame = decentral.results(decentral.run(experiment).folder)
        >>> frame[["method", "reached"]].values.tolist()
        [['NIDS', True]]
    """
    return frame_of(compared(priced(read_runs(*places), network, t_g), to, at, metrics), network)


def frame_of(comparison: Comparison, network: str | None, columns: dict[str, list[Any]] | None = None) -> DataFrame:
    """Return the frame of `results` for a comparison, and warn of the numbers that may not be what they seem.

    `columns` is the result of `by_run`, if the caller has it.
    """
    pandas = need("pandas", "decentral.results", instead="read study.csv")
    for doubt in [*other_versions(comparison.runs), *(note.text for note in comparison.notes_of(Kind.DOUBT))]:
        warnings.warn(doubt, RunWarning, stacklevel=3)
    frame = pandas.DataFrame(columns or by_run(comparison))
    frame.attrs["notes"] = [note.line for note in comparison.notes]
    return frame.rename(columns={"seconds": "measured"}) if network else frame
