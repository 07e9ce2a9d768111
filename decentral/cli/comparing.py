"""The command `compare`, and the options that `report` shares with it. It imports late, like `commands`."""

import json
import sys
from argparse import Action, ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from decentral import logs
from decentral.cli.arguments import split_list
from decentral.errors import ConfigError, counted
from decentral.launcher import launched_rank

if TYPE_CHECKING:
    from decentral.report import Run
    from decentral.report.tables.comparison import Comparison

log = logs.Logger(__name__)


def add_arguments(parser: ArgumentParser) -> None:
    add = parser.add_argument
    text = "target, e.g. grad_norm_sq_worst=1e-10 or gap=1e-6,consensus=1e-8; repeat for several tables (default: that of the runs)"
    add("--to", action="append", metavar="METRIC=LEVEL", help=text)
    text = "rounds (default), seconds (default on a network), measured, modelled, gradients, bytes, ideal_bits, best, "
    add("--sort", help=text + "study (default of --latex), or a metric with --at")
    add_format = parser.add_mutually_exclusive_group().add_argument
    add_format("--csv", action="store_true", help="print CSV, one row per run")
    add_format("--json", action="store_true", help="print JSON, one entry per run")
    add_format("--latex", action="store_true", help="print the table as LaTeX")
    text = "columns of the table, e.g. rounds,bytes,ideal_bits,best, or recorded metrics with --at"
    add("--columns", metavar="A,B,...", help=text + "; with --latex also quartiles")
    text = "with --latex: layout of the methods (default: columns if the graph, problem, data or network varies)"
    add("--methods-as", choices=["rows", "columns"], help=text)
    add("--width", help="with --latex: the width to fit, as column (default), page, or a number of points")
    add_shared_arguments(parser)


class _Once(Action):
    """Stores the value of an option, and refuses a second one."""

    def __call__(self, parser: ArgumentParser, options: Namespace, value: object, flag: str | None = None) -> None:
        if getattr(options, self.dest) is not None:
            parser.error(f"give {flag} only once")
        setattr(options, self.dest, value)


def add_shared_arguments(parser: ArgumentParser) -> None:
    """Add the arguments that select runs and a budget, and price their exchanges in arbitrary units."""
    add = parser.add_argument
    add("folders", nargs="+", help="run folders, folders that contain runs, or glob patterns")
    text = "compare at a budget: end, or rounds, epochs, seconds, or gradients, bytes, ideal_bits or bits per agent, e.g. rounds=500"
    add("--at", action=_Once, metavar="BUDGET", help=text + " (default without a target: end)")
    text = "recorded metrics to compare at the budget, e.g. test_error,loss (default: those that fit)"
    add("--metrics", action=_Once, metavar="A,B,...", help=text)
    text = "count traffic in bytes, ideal_bits (as papers do) or bits (with headers); default: the bits that another option "
    add("--traffic", choices=["bytes", "ideal_bits", "bits"], metavar="UNIT", help=text + "names, or bytes")
    add("--t-c", type=float, help="time of exchanging one vector, in arbitrary units")
    add("--t-server", type=float, help="time of the hub-server exchange of a federated cohort, in arbitrary units")


def timed_runs(options: Namespace) -> list[Run]:
    """Read the runs with the requested modelled time, and report incomplete studies and other versions."""
    from decentral.report.reading.runs import other_versions, progress_of, read_runs, unlisted_runs
    from decentral.report.tables.comparison import priced

    with logs.listening(logs.to_stderr, mute=launched_rank() > 0):
        for folder in options.folders:
            started, planned = progress_of(Path(folder))
            if started < planned:
                log.info(f"{folder} has {started} of the {planned} runs of its study; the others have not started")
            if others := unlisted_runs(Path(folder)):
                log.info(
                    f"{folder} leaves out {counted(len(others), 'run')} that its study had with other settings; "
                    f"to include all runs, give {Path(folder) / '*'}"
                )
        runs = read_runs(*options.folders)
        for note in other_versions(runs):
            log.info(note)
    return priced(runs, options.network, options.t_g, t_c=options.t_c, t_server=options.t_server)


def _print_json(comparisons: list[Comparison]) -> None:
    """Print one JSON object, or a list of them if there are several targets."""
    from decentral.report.tables.tidy import to_json

    entries = [to_json(comparison) for comparison in comparisons]
    print(json.dumps(entries if len(entries) > 1 else entries[0], indent=2, ensure_ascii=False, allow_nan=False))


def _print_csv(comparisons: list[Comparison]) -> None:
    """Print CSV with a row per run and target. The notes go to the standard error."""
    from decentral.report.reading.runs import maximized
    from decentral.report.reading.targets import target_text
    from decentral.report.tables.tidy import by_run, to_csv

    parts = [
        {"target": [target_text(one.to, maximized(one.runs))] * len(one.runs)} | by_run(one) for one in comparisons
    ]
    names = [name for name in parts[0] if name != "target" or len(parts) > 1]
    print(to_csv({name: [cell for part in parts for cell in part[name]] for name in names}), end="")
    for line in dict.fromkeys(note.line for comparison in comparisons for note in comparison.notes):
        print(line, file=sys.stderr)


def compare(options: Namespace) -> None:
    from decentral.report.reading.runs import BITS
    from decentral.report.reading.targets import parse_target
    from decentral.report.tables.compare import print_comparison
    from decentral.report.tables.comparison import compared
    from decentral.report.tables.latex import latex_table

    if not options.latex and (options.methods_as or options.width):
        raise ConfigError("--methods-as and --width require --latex")
    if options.columns and (options.csv or options.json):
        raise ConfigError("--columns applies to tables: --csv and --json always have all columns")
    columns = split_list(options.columns) if options.columns else []
    metrics = split_list(options.metrics) if options.metrics else []
    sort = options.sort
    if options.csv or options.json or (options.latex and not sort):
        sort = "study"
    runs = timed_runs(options)
    targets = [parse_target(text) for text in options.to or []] or [{}]
    traffic = options.traffic or next((name for name in columns if name in BITS), None)
    comparisons = [compared(runs, to, options.at, metrics, sort, traffic) for to in targets]
    if (options.csv or options.json) and any(run.run_record.cost.network for run in runs):
        print('The seconds on the network are under "modelled". Those under "seconds" are measured.', file=sys.stderr)
    if options.json:
        _print_json(comparisons)
    elif options.csv:
        _print_csv(comparisons)
    elif options.latex:
        for comparison in comparisons:
            print(latex_table(comparison, columns, options.methods_as, options.width or "column"))
    else:
        first = {None: "", "rounds": "", "study": "", "measured": "seconds"}.get(sort, sort)
        for comparison in comparisons:
            print_comparison(comparison, first=first, columns=columns)
