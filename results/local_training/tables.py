"""The tables of README.md, from the files that measure.py and latency.py write."""

from __future__ import annotations

import csv
from collections.abc import Sequence

from results.build import band, markdown
from results.local_training.measure import BASELINES, FACTORS, HERE, METHODS, VARIANTS

Rows = list[dict[str, str]]


def _read(name: str) -> Rows:
    with (HERE / name).open() as file:
        return list(csv.DictReader(file))


def _title(method: str) -> str:
    if method in VARIANTS:
        return f"{method} (variant)"
    return method


def _cell(rows: Rows, cost: str, spec: str = ",.0f") -> str:
    text = band([float(row[cost]) for row in rows], spec)
    statuses = {row["status"] for row in rows} - {"target"}
    if statuses == {"cut off"}:
        return f"> {text}, cut off"
    if statuses:
        return "fails"
    return text


def _by_case(cost: str, methods: Sequence[str], spec: str = ",.0f") -> str:
    cases: dict[str, Rows] = {}
    for row in _read("runs.csv"):
        name = f"{row['data'].removesuffix('.binary')}, l2 = {float(row['l2']):g}, {row['graph']}"
        cases.setdefault(name.removesuffix(", ring:8"), []).append(row)
    lines = []
    for name, rows in cases.items():
        cells = [_cell([row for row in rows if row["method"] == method], cost, spec) for method in methods]
        lines.append([name, *cells])
    return markdown(["", *map(_title, methods)], lines)


def rounds() -> str:
    return _by_case("rounds", list(METHODS))


def kilobytes() -> str:
    return _by_case("kB", list(METHODS))


def passes() -> str:
    return _by_case("passes", [*METHODS, "scikit-learn"])


def seconds() -> str:
    return _by_case("seconds", [*METHODS, "scikit-learn"], ".1f")


def grid() -> str:
    rows = _read("grid.csv")
    lines = [[method, *(_cell([row], "rounds") for row in rows if row["method"] == method)] for method in BASELINES]
    return markdown(["step size", *(f"× {factor:g}" for factor in FACTORS)], lines)


def latency() -> str:
    lines = [
        [_title(row["method"]), _cell([row], "rounds"), row["in_rounds"], row["seconds"]]
        for row in _read("latency.csv")
    ]
    return markdown(["", "rounds", "seconds in the rounds", "seconds in all"], lines)
