"""One self-contained page about some runs: table, figures, parameters, references, commands."""

import base64
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral import errors
from decentral.errors import need
from decentral.experiment import marks, shell
from decentral.logs import number
from decentral.report import page_data
from decentral.report.drawing import grid_maps
from decentral.report.drawing.figures import COLORS, MARK, Slopes, looks_of
from decentral.report.drawing.plots import left_out
from decentral.report.note import Kind
from decentral.report.paragraph import paragraph
from decentral.report.reading.groups import Group, listed, method_titles, quoted, range_in_words, value_in_words
from decentral.report.reading.own_names import plain_name
from decentral.report.reading.runs import COSTS, Run, find_runs, flat, maximized
from decentral.report.reading.targets import looser
from decentral.report.reading.unrecorded import lacks_curve
from decentral.report.tables import notes
from decentral.report.tables.columns import Priority
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.differences import tuned_values
from decentral.report.tables.graph_verdict import graph_verdict
from decentral.report.tables.rows import without_costs
from decentral.report.tables.verdict import opening, scope, summary
from decentral.report.wording import aim_in_words, how_counted, how_timed

TITLE = 60  # characters that fit one line
SHOWN = 40  # most entries in the lists of parameters, remarks and commands to resume
LEADING = {"by-graph": "Which graph", "heatmap": "Which method on which graph", grid_maps.NAME: "Which values"}
"""The figures that precede the table, with their headings."""


def page_of(comparison: Comparison, images: Sequence[tuple[str, str, bytes]], slopes: Sequence[Slopes] = ()) -> str:
    """The page as text; `images` are (name, caption, PNG), inlined."""
    jinja2 = need("jinja2", "the report page")
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    runs, rows = comparison.runs, comparison.rows
    together = [row.group for row in rows]
    heading, plotted = f"Cost {aim_in_words(comparison)}", rows
    levels: Mapping[str, float | None] = comparison.to
    if comparison.budget:
        heading, plotted = f"Results {comparison.aim}", without_costs(rows)
        levels = dict.fromkeys(comparison.metrics[:1])
    said = [text for text in (opening(rows, comparison.to), *_verdicts(comparison)) if text]
    footnotes = notes.footnotes(together)
    below_table = [note for note in comparison.notes if note.kind is not Kind.SETTING and note.line not in footnotes]
    names = list(dict.fromkeys(group.label for group in together))
    if len(names) > len(COLORS):
        names = list(method_titles(together).values())
    several = len({group.where for group in together}) > 1
    figures = [
        {"name": name, "caption": caption, "data": base64.b64encode(png).decode(), "wide": _pixels(png) > 1000}
        for name, caption, png in images
        if not (several and name in (*COSTS, "consensus"))  # large, and the interactive plot replaces them
    ]
    columns = [column for column in comparison.columns if column.priority < Priority.IF_NAMED]
    here = Path(__file__).parent
    page: str = environment.get_template(
        "report.html"
    ).render(
        mark=MARK,
        title=_title(runs),
        said=said,
        of_graphs=graph_verdict(comparison),
        setup=paragraph(comparison),
        scope=scope(runs),
        notes=below_table,
        settings_tables=comparison.settings,
        summary=_summary(runs, names),
        facts=_facts(runs),
        heading=heading,
        budget=comparison.budget,
        metric=comparison.metrics[0],
        best_is_largest=rows[0].best_is_largest,
        several=several,
        repeated=len(together) < len(runs),
        rows=rows,
        order=comparison.best_first(),
        footnotes=footnotes,
        left_out=left_out(comparison),
        columns=columns,
        counting=[*how_counted(column.key for column in columns), *how_timed(runs)],
        phone=Priority.PHONE,
        tuned=tuned_values(rows),
        slopes=slopes,
        leading=[
            (heading, figure) for name, heading in LEADING.items() for figure in figures if figure["name"] == name
        ],
        figures=[figure for figure in figures if figure["name"] not in (*COSTS, *LEADING)],
        folded=[figure for figure in figures if figure["name"] in COSTS],  # the overview shows most of them
        methods=[_method(group) for group in together[:SHOWN]],
        more=len(together[SHOWN:]),
        remarks=_distinct(str(text) for run in runs for text in run.run_record.notes)[:SHOWN],
        cite=_distinct(entry.strip() for run in runs for entry in run.run_record.cite),
        made=_distinct(run.run_record.command for run in runs),
        next=_next_commands(comparison),
        data=page_data.data(plotted, looks_of(together), levels),
        style=(here / "uplot" / "uPlot.min.css").read_text(encoding="utf-8"),
        scripts=[(here / name).read_text(encoding="utf-8") for name in ("uplot/uPlot.iife.min.js", "report.js")],
    )
    return page


def _verdicts(comparison: Comparison) -> list[str]:
    """The summary. If a method ran both as published and as a variant, one of the published methods comes first."""
    published = []
    varied_methods = set()
    for row in comparison.rows:
        if marks.details(row.group.mark).keys() & {marks.VARIANT, marks.UNPUBLISHED}:
            varied_methods.add(row.group.middle.run_record.algorithm)
        elif row.group.middle.origin:
            published.append(row)
    of_all = comparison.verdict()
    of_published = ""
    if comparison.to:
        of_published = summary(published, comparison.to)
    if of_published not in ("", of_all) and any(
        row.group.middle.run_record.algorithm in varied_methods for row in published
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
    data = _data(runs) or _distinct_text(plain_name(run.run_record.problem.name) for run in runs)
    on = f" on {data}" if data else ""
    over = f" over {' and '.join(graphs) if len(graphs) <= 2 else f'{len(graphs)} graphs'}" if graphs else ""
    counted = errors.counted(len(methods), "method")
    named = listed(methods) if len(methods) <= 4 else counted
    titles = (named + on + over, counted + on + over, named + on, counted + on, named, counted)
    return next(title for title in titles if len(title) <= TITLE)


def _summary(runs: Sequence[Run], names: Sequence[str]) -> str:
    """What was compared, and by which machine."""
    text = f"{errors.counted(len(runs), 'run')}: {', '.join(map(quoted, names))}."
    where = _distinct_text(_executor(run) for run in runs)
    versions = _distinct_text(_versions(run) for run in runs) or "decentral"
    return text + f" The runs were executed {where} with {versions}."


def _data(runs: Sequence[Run]) -> str:
    """The names of the data sets; "" where the problem makes its data."""
    return _distinct_text(name for run in runs if (name := run.data_name) != "generated")


def _executor(run: Run) -> str:
    hosts = _distinct(run.run_record.hosts)  # one per rank
    place = f" on {errors.listed(hosts, 3)}" if hosts else ""
    if run.run_record.executor != "mpi":
        return "in one process" + place
    return f"by {errors.counted(run.run_record.ranks, 'MPI rank')}{place}"


def _facts(runs: Sequence[Run]) -> list[tuple[str, str]]:
    """Numbers behind the summary; where the runs differ, all values."""
    records = [run.run_record for run in runs]
    rows = [
        ("smoothness L", _values(record.problem.L for record in records)),
        ("strong convexity μ", _values(record.problem.mu for record in records)),
        ("optimal value", _values(record.problem.f_star for record in records)),
        ("edges", _values(record.graph.edges for record in records)),
        ("diameter", _values(record.graph.diameter for record in records)),
        ("degrees", _distinct_text(_degrees(run) for run in runs)),
        ("Laplacian extremes", _distinct_text(_pair(record.graph.l_l, record.graph.l_u) for record in records)),
        ("spectral gap", _values(record.graph.gap for record in records)),
        ("executor", _distinct_text(record.executor for record in records)),
        ("MPI library", _distinct_text(record.mpi_library for record in records)),
        ("device", _distinct_text(record.device for record in records)),
        ("git commit", _distinct_text(record.git for record in records)),
        ("started", min((record.start for record in records if record.start), default="")),
    ]
    return [(name, value) for name, value in rows if value]


def _method(group: Group) -> dict[str, Any]:
    """Return a line of the table of parameters. What differs between the seeds is given as a range."""
    keys = dict.fromkeys(key for run in group.runs for key in flat(run.run_record.parameters))
    costs = [run.run_record.cost for run in group.runs]
    per_round = {
        "gradients per agent": [cost.gradients_per_round for cost in costs],
        "exchanges": [cost.exchanges_per_round for cost in costs],
        "bytes per arc": [cost.bytes_per_arc_per_round for cost in costs],
    }
    ranges = {key: sorted(value for value in values if value is not None) for key, values in per_round.items()}
    return {
        "name": group.label,
        "where": group.where,
        "run": str(group.middle.folder),
        "status": "; ".join(dict.fromkeys("refused" if run.refused else run.status for run in group.runs)),
        "rounds": range_in_words(run.rounds for run in group.runs),
        "parameters": [(key, range_in_words(group.used(f"algorithm.{key}")) or "default") for key in keys],
        "cost": [(key, " to ".join(_distinct(map(number, (own[0], own[-1]))))) for key, own in ranges.items() if own],
    }


def _next_commands(comparison: Comparison) -> list[tuple[str, str]]:
    """What to try next, each with the reason to."""
    runs = comparison.runs
    parents = list(dict.fromkeys(run.folder.parent for run in runs))
    use_parents = (
        len(parents) < len(runs) == sum(len(find_runs(parent)) for parent in parents)
    )  # no other runs are there
    folders = parents if use_parents else [run.folder for run in runs]
    commands = [
        _other_comparison(comparison, folders),
        ("model the time on a network", shell.command("report", *folders, "--network", "200mbit,1ms")),
        ("repeat the first run on another graph", _run_command(runs[0], "--set", "graph.topology=complete")),
    ]  # fmt: skip
    stopped = [run for run in runs if run.status in ("interrupted", "running")]
    return commands + [(f"resume {run.label}", _run_command(run, "--resume")) for run in stopped[:SHOWN]]


def _other_comparison(comparison: Comparison, folders: Sequence[Path]) -> tuple[str, str]:
    has_curves = not any(lacks_curve(run, metric) for run in comparison.runs for metric in comparison.to)
    if comparison.budget or not has_curves:  # The costs of another target would be unknown.
        half = max(1, max(run.rounds for run in comparison.runs) // 2)
        return "compare after fewer rounds", shell.command("compare", *folders, "--at", f"rounds={half}")
    metric, level = next(iter(comparison.to.items()))
    is_maximized = metric in maximized(comparison.runs)
    other_level = f"{3 * level:.1g}"
    if is_maximized or level < 0:
        other_level = f"{looser(level, 0.1, is_maximized):.3g}"
    command = shell.command("compare", *folders, "--to", f"{metric}={other_level}", "--sort", "bytes")
    return "compare at another target, sorted by bytes", command


def _run_command(run: Run, *options: str) -> str:
    return shell.command("run", run.folder / "config.toml", *options)


def _values(values: Iterable[float | None]) -> str:
    return _distinct_text(_text(value) for value in values if value is not None)


def _text(value: object) -> str:
    return f"{value:,}" if isinstance(value, int) and value >= 10_000 else value_in_words(value)


def _distinct(values: Any) -> list[str]:
    return [value for value in dict.fromkeys(values) if value]


def _distinct_text(values: Any) -> str:
    return errors.listed(_distinct(values), 6, "; ")


def _degrees(run: Run) -> str:
    low, high = run.run_record.graph.degree_min, run.run_record.graph.degree_max
    return "" if low is None else str(low) if low == high else f"{low} to {high}"


def _pair(low: float | None, high: float | None) -> str:
    if low is None or high is None:
        return ""
    return f"{_text(low)}, {_text(high)}"


def _versions(run: Run) -> str:
    return ", ".join(f"{name} {version}" for name, version in run.run_record.versions.items())
