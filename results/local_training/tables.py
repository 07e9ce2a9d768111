"""The tables and the figure of README.md, from the files that measure.py, graphs.py, tuned.py and latency.py write."""

import csv
from collections.abc import Sequence
from typing import Any

from decentral.report.drawing.figures import COLORS, MARKERS, PAGE, blank, styled
from results.build import band, markdown, save
from results.local_training import graphs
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


def figures() -> None:
    rows = _read("graphs.csv")
    assert all(row["status"] == "target" for row in rows), "the figure cannot show a missed target"
    with styled():
        figure = blank(PAGE, 3.8)
        panels = figure.subplots(1, 2)
        for panel, cost, label in zip(panels, ("rounds", "kB"), ("rounds", "kB sent per agent"), strict=True):
            for method, color, marker in zip(graphs.METHODS, COLORS, MARKERS, strict=False):
                own = [row for row in rows if row["method"] == method]
                gaps = [float(row["gap"]) for row in own]
                costs = [float(row[cost]) for row in own]
                panel.loglog(gaps, costs, color=color, marker=marker, markersize=4, label=_title(method))
            panel.set(xlabel="spectral gap", ylabel=f"{label} to the target")
            _name_graphs(panel, rows)
        figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
        save(figure, "local_training/gap.png")


def _name_graphs(panel: Any, rows: Rows) -> None:
    names: dict[float, list[str]] = {}
    for row in rows:
        if row["method"] == graphs.METHODS[0]:
            names.setdefault(float(row["gap"]), []).append(row["graph"])
    top = panel.secondary_xaxis("top")
    top.set_xticks(list(names), [", ".join(same) for same in names.values()], rotation=90, fontsize=6)
    top.minorticks_off()
