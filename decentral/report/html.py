"""One self-contained page about some runs: table, figures, parameters, references, commands."""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.experiment import marks, shell
from decentral.report import compare, notes, page_data
from decentral.report.extras import need
from decentral.report.figures import COLORS, MARK, looks_of
from decentral.report.groups import Group, groups, listed, method_titles, problem_text, value_in_words
from decentral.report.rows import marked_best
from decentral.report.runs import COSTS, Run, find_runs, flat, maximized
from decentral.report.targets import common_target, looser, shared_target, target_text
from decentral.report.uneven import uneven
from decentral.storage.records import without_old_advice

TITLE = 60  # characters that fit one line
SHOWN = 40  # most entries in the lists of parameters, remarks and commands to resume


def page(runs: Sequence[Run], images: Sequence[tuple[str, str, bytes]], to: Mapping[str, float]) -> str:
    """The page as text; `images` are (name, caption, PNG), inlined."""
    jinja2 = need("jinja2", "the report page")
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    levels = to or shared_target(runs)
    to = levels or common_target(runs)
    rows = compare.table(runs, to, sort="study")
    together = groups(runs)
    names = list(dict.fromkeys(group.label for group in together))
    if len(names) > len(COLORS):
        names = list(method_titles(together).values())
    several = len({group.where for group in together}) > 1
    figures = [
        {"name": name, "caption": caption, "data": base64.b64encode(png).decode(), "wide": _pixels(png) > 1000}
        for name, caption, png in images
        if not (several and name in (*COSTS, "consensus"))  # large, and the interactive plot replaces them
    ]
    here = Path(__file__).parent
    page: str = environment.get_template(
        "report.html"
    ).render(
        mark=MARK,
        title=_title(runs),
        said=_verdicts(rows, to),
        uneven=uneven(together, to),
        summary=_summary(runs, names),
        facts=_facts(runs),
        target=target_text(to, maximized(runs)),
        best_is_largest=rows[0].best_is_largest,
        several=several,
        repeated=len(together) < len(runs),
        rows=_table(rows),
        tuned=notes.tuned_values(rows),
        footnotes=notes.footnotes(together),
        cautions=notes.cautions(rows),
        missed=[*notes.untold(rows), *(note.parts for note in notes.sentences(rows, to))],
        times=_times(runs),
        leading=[figure for figure in figures if figure["name"] == "heatmap"],
        figures=[figure for figure in figures if figure["name"] not in (*COSTS, "heatmap")],
        folded=[figure for figure in figures if figure["name"] in COSTS],  # the overview shows most of them
        methods=[_method(group) for group in together[:SHOWN]],
        more=len(together[SHOWN:]),
        remarks=_remarks(together),
        cite=_distinct(entry.strip() for run in runs for entry in run.fact("cite", default=[])),
        made=_distinct(run.fact("command", default="") for run in runs),
        next=_next_commands(runs, to),
        data=page_data.data(rows, looks_of(together), levels or dict.fromkeys(to)),
        style=(here / "uplot" / "uPlot.min.css").read_text(encoding="utf-8"),
        scripts=[(here / name).read_text(encoding="utf-8") for name in ("uplot/uPlot.iife.min.js", "report.js")],
    )
    return page


def _verdicts(rows: Sequence[compare.Row], to: Mapping[str, float]) -> list[str]:
    """The summary. If a method ran both as published and as a variant, one of the published methods comes first."""
    published = []
    varied_methods = set()
    for row in rows:
        if marks.details(row.group.mark).keys() & {marks.VARIANT, marks.UNPUBLISHED}:
            varied_methods.add(row.group.middle.fact("algorithm"))
        elif row.group.middle.origin:
            published.append(row)
    of_all = compare.summary(rows, to)
    of_published = compare.summary(published, to)
    if of_published not in ("", of_all) and any(
        row.group.middle.fact("algorithm") in varied_methods for row in published
    ):
        return [f"Published methods: {of_published}", f"With variants: {of_all}"]
    return [of_all] if of_all else []


def _pixels(png: bytes) -> int:
    """The width of a PNG."""
    return int.from_bytes(png[16:20])


def _title(runs: Sequence[Run]) -> str:
    """The most detailed title that fits one line."""
    methods = _distinct(run.label for run in runs)
    graphs = _distinct(run.graph_name for run in runs)
    data = _data(runs) or _values(runs, "problem", "name")
    on = f" on {data}" if data else ""
    over = f" over {' and '.join(graphs) if len(graphs) <= 2 else f'{len(graphs)} graphs'}" if graphs else ""
    counted = _count(len(methods), "method")
    named = listed(methods) if len(methods) <= 4 else counted
    titles = (named + on + over, counted + on + over, named + on, counted + on, named, counted)
    return next(title for title in titles if len(title) <= TITLE)


def _summary(runs: Sequence[Run], names: Sequence[str]) -> str:
    """What was compared, on what, by which machine, in one paragraph."""
    text = f"{_count(len(runs), 'run')}: {', '.join(names)}."
    problems = _distinct(_problem(run) for run in runs)
    if problems:
        text += f" The problem{'s are' if problems[1:] else ' is'} {_distinct_text(problems)}."
    if sizes := sorted({size for run in runs if (size := run.fact("graph", "agents"))}):
        graphs = _distinct(run.graph_name for run in runs)
        agents = f"{sizes[0]} to {sizes[-1]}" if len(sizes) > 1 else sizes[0]
        text += f" {'They are' if problems[1:] else 'It is'} shared by {agents} agents"
        if graphs:
            text += f" on the graph {graphs[0]}" if len(graphs) == 1 else f" on {len(graphs)} graphs"
        text += f" (split: {how})" if (how := _values(runs, "data", "split")) else ""
        text += "."
    where = _distinct_text(_executor(run) for run in runs)
    versions = _distinct_text(_versions(run) for run in runs) or "decentral"
    return text + f" The runs were executed {where} with {versions}."


def _problem(run: Run) -> str:
    """The loss, its size and its data; "" where they are not known."""
    if text := problem_text(run) or _values([run], "problem", "name"):
        text += f" with {unknowns} unknowns" if (unknowns := _values([run], "problem", "d")) else ""
        text += f" on {data}" if (data := _data([run])) else ""
        text += f" ({rows} samples)" if data and (rows := _values([run], "data", "rows")) else ""
    return text


def _data(runs: Sequence[Run]) -> str:
    """The names of the data sets; "" where the problem makes its data."""
    return _distinct_text(name for run in runs if (name := run.fact("data", "name")) != "generated")


def _executor(run: Run) -> str:
    hosts = _distinct(run.fact("hosts", default=[]))  # one per rank
    more = f" and {len(hosts) - 3} more" if len(hosts) > 3 else ""
    place = f" on {', '.join(hosts[:3])}{more}" if hosts else ""
    if run.fact("executor") != "mpi":
        return "in one process" + place
    return f"by {_count(run.fact('ranks', default='several'), 'MPI rank')}{place}"


def _facts(runs: Sequence[Run]) -> list[tuple[str, str]]:
    """Numbers behind the summary; where the runs differ, all values."""
    rows = [
        ("smoothness L", _values(runs, "problem", "L")),
        ("strong convexity μ", _values(runs, "problem", "mu")),
        ("optimal value", _values(runs, "problem", "f_star")),
        ("edges", _values(runs, "graph", "edges")),
        ("diameter", _values(runs, "graph", "diameter")),
        ("degrees", _distinct_text(_degrees(run) for run in runs)),
        ("Laplacian extremes", _distinct_text(_pair(run, "graph", "l_l", "l_u") for run in runs)),
        ("spectral gap", _values(runs, "graph", "gap")),
        ("executor", _values(runs, "executor")),
        ("MPI library", _values(runs, "mpi_library")),
        ("device", _values(runs, "device")),
        ("git commit", _values(runs, "git")),
        ("started", min((str(run.fact("start")) for run in runs if run.fact("start")), default="")),
    ]
    return [(name, value) for name, value in rows if value]


def _table(rows: Sequence[compare.Row]) -> list[dict[str, Any]]:
    """Return the lines of the table of costs. A cell is (lines of text, value to sort by, whether it is bold as the best)."""
    lines = []
    for row in rows:
        texts = [text.split("\n") for text in compare.row_cells(row)]
        values = [compare.cell_value(row, cost) for cost in compare.HEADINGS]
        bold = [marked_best(rows, row, cost) for cost in compare.HEADINGS]
        cells = [*zip(texts, values, bold, strict=True), ([compare.best_text(row)], row.best, False)]
        lines.append({"label": row.label, "where": row.group.where, "cells": cells})
    return lines


def _method(group: Group) -> dict[str, Any]:
    run = group.middle
    parameters = flat(run.fact("parameters", default={}))
    cost = {
        "gradients per agent": run.fact("cost", "gradients_per_round"),
        "exchanges": run.fact("cost", "exchanges_per_round"),
        "bytes per arc": run.fact("cost", "bytes_per_arc_per_round"),
    }
    return {
        "name": group.label,
        "where": group.where,
        "run": str(run.folder),
        "status": "; ".join(dict.fromkeys("refused" if run.refused else run.status for run in group.runs)),
        "rounds": f"{run.rounds:,}",
        "parameters": [(key, _text(value)) for key, value in parameters.items()],
        "cost": [(key, compare.number(float(value))) for key, value in cost.items() if value is not None],
    }


def _remarks(together: Sequence[Group]) -> list[tuple[str, str, str]]:
    """Return (label, kind, text) for each distinct warning or note. The text counts the runs if there are several."""
    found: Counter[tuple[str, str, str]] = Counter()
    for group in together:
        for run in group.runs:
            remarks = [("warning", without_old_advice(str(text))) for text in run.fact("warnings", default=[])]
            if run.status in ("failed", "diverged", "interrupted"):
                why = str(run.fact("why", default="no reason was recorded"))
                remarks.insert(0, ("refused" if run.refused else run.status, without_old_advice(why)))
            if run.fact("exact") is False and run.fact("floor_reason"):
                remarks.append(("floor", str(run.fact("floor_reason"))))
            remarks += [("note", str(text)) for text in run.fact("notes", default=[])]
            found.update((group.label, *remark) for remark in dict.fromkeys(remarks))
    shown = [
        (label, kind, text + (f" ({count} runs)" if count > 1 else "")) for (label, kind, text), count in found.items()
    ]
    return shown[:SHOWN]


def _next_commands(runs: Sequence[Run], to: Mapping[str, float]) -> list[tuple[str, str]]:
    """What to try next, each with the reason to."""
    parents = list(dict.fromkeys(run.folder.parent for run in runs))
    use_parents = (
        len(parents) < len(runs) == sum(len(find_runs(parent)) for parent in parents)
    )  # no other runs are there
    folders = parents if use_parents else [run.folder for run in runs]
    metric, level = next(iter(to.items()))
    other_level = f"{3 * level:.1g}"
    if metric in maximized(runs) or level < 0:
        other_level = f"{looser(level, 0.1, metric in maximized(runs)):.3g}"
    commands = [
        ("compare at another target, sorted by bytes",
         shell.command("compare", *folders, "--to", f"{metric}={other_level}", "--sort", "bytes")),
        ("model the time on a network", shell.command("report", *folders, "--network", "200mbit,1ms")),
        ("repeat the first run on another graph", _run_command(runs[0], "--set", "graph.topology=complete")),
    ]  # fmt: skip
    stopped = [run for run in runs if run.status in ("interrupted", "running")]
    return commands + [(f"resume {run.label}", _run_command(run, "--resume")) for run in stopped[:SHOWN]]


def _run_command(run: Run, *options: str) -> str:
    return shell.command("run", run.folder / "config.toml", *options)


def _times(runs: Sequence[Run]) -> str:
    """Describe how the modelled time was computed."""
    cost = runs[0].fact("cost", default={})
    if "network" in cost:
        return f"in seconds, on a network of {cost['network']}"
    text = "gradients per agent · t_g + exchanges · t_c"
    if any(run.fact("retransmits") for run in runs):
        text += " + waits for retransmissions"
    if cost.get("per_agent"):
        text += ", for each agent at its own speed,"
    if None in (cost.get("t_g"), cost.get("t_c")):
        return f"{text}, as the runs recorded it"
    if cost.get("t_server"):
        prices = f"t_g = {cost['t_g']:g}, t_c = {cost['t_c']:g} and t_server = {cost['t_server']:g}"
        return f"{text} + cohorts · t_server with {prices}"
    return f"{text} with t_g = {cost['t_g']:g} and t_c = {cost['t_c']:g}"


def _values(runs: Sequence[Run], *keys: str) -> str:
    return _distinct_text(_text(value) for run in runs if (value := run.fact(*keys)) is not None)


def _text(value: object) -> str:
    return f"{value:,}" if isinstance(value, int) and value >= 10_000 else value_in_words(value)


def _distinct(values: Any) -> list[str]:
    return [value for value in dict.fromkeys(values) if value]


def _distinct_text(values: Any) -> str:
    different = _distinct(values)
    more = len(different) - 6
    return "; ".join(different[:6]) + (f" and {more} more" if more > 0 else "")


def _count(count: int | str, noun: str) -> str:
    return f"{count} {noun}" + ("" if str(count) == "1" else "s")


def _degrees(run: Run) -> str:
    low, high = run.fact("graph", "degree_min"), run.fact("graph", "degree_max")
    return "" if low is None else str(low) if low == high else f"{low} to {high}"


def _pair(run: Run, table: str, low: str, high: str) -> str:
    values = run.fact(table, low), run.fact(table, high)
    return "" if None in values else f"{_text(values[0])}, {_text(values[1])}"


def _versions(run: Run) -> str:
    return ", ".join(f"{name} {version}" for name, version in run.fact("versions", default={}).items())
