"""The data of the interactive plots of a report, which report.js reads."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from decentral.report.drawing import cost_plots
from decentral.report.drawing.figures import AXES, METRICS
from decentral.report.drawing.marked_points import arrival, is_scattered, recorded_points
from decentral.report.drawing.plots import EXPECTED, notes_on_curves, thin
from decentral.report.reading.groups import Group, value_in_words
from decentral.report.reading.runs import COSTS, FloatArray, cost_in_words, networks_of
from decentral.report.reading.targets import with_curve
from decentral.report.tables.rows import Row
from decentral.report.tables.verdict import main_cost

POINTS = 200  # of a curve, at most
CELLS = 250_000  # numbers of all curves together, at most: a page of 600 different runs stays small
LETTERS = METRICS | {"grad_norm_sq": "‖∇F(x̄)‖²", "gap": "F(x̄) − F*", "loss": "F(x̄)"}
LETTERS |= {"grad_norm_sq_worst": "maxᵢ ‖∇F(xᵢ)‖²", "gap_worst": "maxᵢ F(xᵢ) − F*"}
LETTERS |= {"distance_sq": "(1/N) Σᵢ ‖xᵢ − x*‖²", "total_error": "total error Σₖ ‖eₖ‖²"}


def data(rows: Sequence[Row], looks: Mapping[str, dict[str, Any]], to: Mapping[str, float | None]) -> str:
    """Return the data of the interactive plots as JSON that can be embedded in HTML.

    `looks` has the line style of each label, from `looks_of`, and `to` is the target level of each metric, if any.

    Each entry of "groups" has the quartiles of its costs, its varied settings, and its curves. "x" has, for each cost, either its
    value at each of the "rounds" or a single cost per round. "y" has, for each metric, the three quartiles or the only curve, as
    the integers nearest to 1000 log10 of the values. A metric that is too sparse for a curve is under "points" instead, and
    "arrivals" has the height of the point at which every agent met the target.
    """
    groups = [row.group for row in rows]
    metrics = [
        name
        for name in LETTERS
        if any(np.isfinite(group.middle.trace.get(name, np.empty(0))).any() for group in groups)
    ]
    for name in dict.fromkeys(name for group in groups for name in group.middle.own_metrics):
        if not any((group.quartiles(name) <= 0).any() for group in groups):  # the axis is logarithmic
            metrics.append(name)
    width = sum(2 + len(metrics) * (3 if len(group.runs) > 1 else 1) for group in groups)
    points = int(np.clip(CELLS // max(width, 1), 16, POINTS))
    metric = with_curve([group.middle for group in groups], next(iter(to)))
    target = {name: level for name, level in to.items() if level is not None}
    levels = {name: to.get(name) for name in (metric, *metrics)}  # The page begins with the first.
    varied = cost_plots.numbers(rows)
    axes = [axis for axis in COSTS if axis != "bits" or axis == rows[0].traffic]
    names = AXES | {"modelled": cost_in_words("modelled", networks_of(group.middle for group in groups))}
    content = {
        "target": {
            name: level if level and level > 0 else None for name, level in levels.items()
        },  # on a logarithmic axis
        "axes": {axis: names[axis] for axis in axes},
        "cost": main_cost(rows),
        "metrics": {name: LETTERS.get(name, name) for name in metrics},
        "expected": EXPECTED,
        "notes": {name: " ".join(note.line for note in notes_on_curves(groups, name)) for name in metrics},
        "properties": sorted(varied, key=lambda name: (-len(set(varied[name])), name != "spectral gap")),
        "looks": {
            label: {
                "order": k,
                "color": look["color"],
                "dash": [4 * part for part in look["dashes"]],
                "width": round(1.3 * look["linewidth"], 2),
                "hollow": look["markerfacecolor"] == "white",
            }
            for k, (label, look) in enumerate(looks.items())
        },
        "groups": [
            {
                "label": row.group.label,
                "method": row.group.method,
                "where": row.group.where,
                "set": [
                    f"{key} = {value_in_words(value)}"
                    for key, value in (row.group.place | row.group.own).items()
                    if value is not None
                ],
                "numbers": {name: values[k] for name, values in varied.items()},
                "cost": {axis: row.spread[axis] for axis in axes},
                "expected": row.group.expected,
                **_curves(row.group, axes, metrics, metric, points),
                "points": {
                    name: _points(row.group, axes, name, points) for name in metrics if is_scattered(row.group, name)
                },
                "arrivals": {name: at[1] for name in metrics if (at := arrival(row.group, "rounds", name, target))},
            }
            for k, row in enumerate(rows)
        ],
    }
    return json.dumps(content, ensure_ascii=False, separators=(",", ":"), allow_nan=False).replace("<", "\\u003c")


def _curves(group: Group, axes: Sequence[str], metrics: Sequence[str], metric: str, points: int) -> dict[str, Any]:
    """Rounds, x and y of a group at no more than `points` recorded rounds."""
    run = group.middle
    found = {name: np.log10(group.quartiles(name)) for name in metrics if not is_scattered(group, name)}
    leading = found.get(metric, next(iter(found.values()), np.zeros((3, run.rows))))[1]
    recorded = np.flatnonzero(np.isfinite(leading))  # a costly metric is not in every row
    if not recorded.size:
        recorded = np.arange(run.rows)
    kept = recorded[thin(leading[recorded], points)]
    for values in found.values():
        own = np.flatnonzero(np.isfinite(values[1]))
        if own.size < recorded.size:  # Thinning may have dropped most of its rows.
            kept = np.union1d(kept, own[thin(values[1, own], points)])
    rounds = run.trace["round"]
    x: dict[str, Any] = {}
    for axis in axes:
        values = group.along(axis)
        each = values[-1] / rounds[-1] if run.rows and rounds[-1] else 0.0
        x[axis] = float(f"{each:.6g}") if np.allclose(values, each * rounds, rtol=1e-6) else _short(values[kept])
    lines = slice(1, 2) if len(group.runs) == 1 else slice(None)
    return {
        "rounds": rounds[kept].astype(int).tolist(),
        "x": x,
        "y": {name: [_integers(1000 * line[kept]) for line in values[lines]] for name, values in found.items()},
    }


def _points(group: Group, axes: Sequence[str], metric: str, points: int) -> dict[str, Any]:
    """The costs "x" and the values "y" of at most about `points` of the `recorded_points`."""
    _, values = recorded_points(group, "rounds", metric)
    kept = thin(values, points)
    kept = kept[values[kept] > 0]  # The axis is logarithmic.
    costs = {axis: _short(recorded_points(group, axis, metric)[0][kept]) for axis in axes}
    return {"x": costs, "y": _short(values[kept])}


def _short(values: FloatArray) -> list[float | None]:
    """Four significant digits."""
    return [float(f"{value:.4g}") if np.isfinite(value) else None for value in values]


def _integers(values: FloatArray) -> list[int | None]:
    return [round(value) if np.isfinite(value) else None for value in values.tolist()]
