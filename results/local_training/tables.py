"""The tables of README.md, from the files that measure.py, tuned.py and latency.py write."""

from __future__ import annotations

import csv
from collections.abc import Sequence

from results.build import band, markdown
from results.local_training.measure import COMPRESSORS, HERE, METHODS, VARIANTS
from results.local_training.tuned import GOALS, L2, UNTUNED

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
    if any(int(row.get("restarts") or 0) for row in rows):
        return f"{text}, restarted"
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


def _tuned(goal: str, cost: str, spec: str) -> str:
    rows = _read("tuned.csv")
    lines = []
    for l2 in L2:
        for state, name in ((UNTUNED, "automatic"), (goal, "tuned")):
            own = [row for row in rows if float(row["l2"]) == l2 and row["goal"] == state]
            cells = [_cell([row for row in own if row["method"] == method], cost, spec) for method in METHODS]
            lines.append([f"l2 = {l2:g}, {name}", *cells])
    return markdown(["", *map(_title, METHODS)], lines)


def tuned_rounds() -> str:
    return _tuned("rounds", "rounds", ",.0f")


def tuned_passes() -> str:
    return _tuned("gradients", "passes", ".1f")


def winners() -> str:
    first_seed = {}
    for row in reversed(_read("tuned.csv")):
        first_seed[float(row["l2"]), row["goal"], row["method"]] = row
    lines = []
    for l2 in L2:
        for goal in GOALS:
            rows = [first_seed[l2, goal, method] for method in METHODS]
            cells = [f"{row['local_steps']} × {row['batch']} ({row['cut_off']})" for row in rows]
            lines.append([f"l2 = {l2:g}, for {goal}", *cells])
    return markdown(["", *map(_title, METHODS)], lines)


def compressors() -> str:
    methods = [method for method in METHODS if method not in VARIANTS]
    lines = []
    for compressor in COMPRESSORS:
        rows = [row for row in _read("compressors.csv") if row["compressor"] == compressor]
        for cost in ("rounds", "kB"):
            cells = [_cell([row for row in rows if row["method"] == method], cost) for method in methods]
            lines.append([f"{compressor}, {cost}", *cells])
    return markdown(["", *methods], lines)


def latency() -> str:
    lines = [
        [_title(row["method"]), _cell([row], "rounds"), row["in_rounds"], row["seconds"]]
        for row in _read("latency.csv")
    ]
    return markdown(["", "rounds", "seconds in the rounds", "seconds in all"], lines)
