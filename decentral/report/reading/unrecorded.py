"""Metrics that only some rows of a trace have, and the notes that say how to record them.

With rounds = "auto", the metrics of the worst agent are in the first and the last row, and in few others.
"""

from collections.abc import Collection, Sequence

import numpy as np
from numpy.typing import NDArray

from decentral.experiment.remedy import Remedy
from decentral.metrics.names import METRICS, WORST
from decentral.report.note import Kind, Note
from decentral.report.reading.runs import Run


def recorded_rows(run: Run, metric: str) -> NDArray[np.intp]:
    """Return the indices of the rows that have a value of the metric."""
    return np.flatnonzero(~np.isnan(run.trace.get(metric, np.empty(0))))


def lacks_curve(run: Run, metric: str) -> bool:
    """Whether the values of a metric are too far apart for a line: it skips rows that span over half of the run."""
    rows = recorded_rows(run, metric)
    if not rows.size:
        return False
    rows = np.append(rows, run.rows - 1)
    skips_rows = np.diff(rows) > 1
    is_long = np.diff(run.trace["round"][rows]) > run.rounds / 2
    return bool((skips_rows & is_long).any())


def has_only_start(run: Run, metric: str) -> bool:
    """Whether the run went on, but only its first row has the metric."""
    return recorded_rows(run, metric).tolist() == [0] and lacks_curve(run, metric)


def is_left_out(run: Run, metric: str) -> bool:
    """Whether this is a built-in metric that the configuration does not ask for in every row."""
    if metric not in METRICS or metric in run.settings.get("record.metrics", [metric]):
        return False
    return metric in WORST.values() or metric not in (run.run_record.target or {})


def how_to_record(runs: Sequence[Run], metrics: Collection[str]) -> tuple[Remedy, ...]:
    """Return the setting that adds these metrics to every row, or () if the runs have asked for them already."""
    added = [metric for metric in metrics if any(is_left_out(run, metric) for run in runs)]
    if not added:
        return ()
    present = [metric for run in runs for metric in run.settings.get("record.metrics", ())]
    return (Remedy("", "record.metrics", list(dict.fromkeys([*present, *added]))),)


def curve_notes(runs: Sequence[Run], metric: str) -> list[Note]:
    """Explain why a figure of this metric has points in place of some curves."""
    sparse = [run for run in runs if lacks_curve(run, metric)]
    if not sparse:
        return []
    finding = "is drawn as unconnected points, because most rounds did not record it"
    return [Note(f"The metric {metric}", finding, how_to_record(sparse, [metric]), Kind.CAUTION)]
