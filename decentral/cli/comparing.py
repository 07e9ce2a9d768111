"""The command `compare`, and the options that `report` shares with it. It imports late, like `commands`."""

from __future__ import annotations

import json
import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from decentral import logs
from decentral.cli.arguments import split_list
from decentral.errors import ConfigError
from decentral.launcher import launched_rank

if TYPE_CHECKING:
    from decentral.report import Run

log = logs.Logger(__name__)


def add_arguments(parser: ArgumentParser) -> None:
    add = parser.add_argument
    text = "target, e.g. grad_norm_sq_worst=1e-10 or gap=1e-6,consensus=1e-8; repeat for several tables (default: that of the runs)"
    add("--to", action="append", metavar="METRIC=LEVEL", help=text)
    add("--sort", help="rounds (default), study (default of --latex), gradients, bytes, modelled, seconds or best")
    add_format = parser.add_mutually_exclusive_group().add_argument
    add_format("--csv", action="store_true", help="print CSV, one row per run")
    add_format("--json", action="store_true", help="print JSON, one entry per run")
    add_format("--latex", action="store_true", help="print the table as LaTeX")
    text = "columns of the table: rounds, gradients, bytes, bytes_per_arc, ratio, modelled, seconds, best"
    add("--columns", metavar="A,B,...", help=text + "; with --latex also quartiles")
    text = "with --latex: layout of the methods (default: columns if the graph, problem, data or network varies)"
    add("--methods-as", choices=["rows", "columns"], help=text)
    add("--width", help="with --latex: the width to fit, as column (default), page, or a number of points")
    add_shared_arguments(parser)


def add_shared_arguments(parser: ArgumentParser) -> None:
    """Add the arguments that select runs and price their time."""
    add = parser.add_argument
    add("folders", nargs="+", help="run folders, folders that contain runs, or glob patterns")
    add("--network", metavar="RATE,LATENCY", help="model the time in seconds on a network, e.g. 200mbit,1ms")
    add("--t-g", type=float, help="modelled time of the gradient of one sample")
    add("--t-c", type=float, help="modelled time of exchanging one vector")
    add("--t-server", type=float, help="modelled time of the hub-server exchange in each cohort of a federated method")


def timed_runs(options: Namespace) -> list[Run]:
    """Read the runs with the requested modelled time, and report incomplete studies and other versions."""
    from decentral.report.modelled_time import Network, timed
    from decentral.report.runs import other_versions, progress_of, read_runs

    with logs.listening(logs.to_stderr, mute=launched_rank() > 0):
        for folder in options.folders:
            started, planned = progress_of(Path(folder))
            if started < planned:
                log.info(f"{folder} has {started} of the {planned} runs of its study; the others have not started")
        network = Network.parse(options.network) if options.network else None
        runs = read_runs(*options.folders)
        for note in other_versions(runs):
            log.info(note)
    return [timed(run, options.t_g, options.t_c, network, options.t_server) for run in runs]


def _print_json(runs: list[Run], targets: list[dict[str, float]]) -> None:
    """Print the comparison as one JSON object, or as a list of them if there are several targets."""
    from decentral.report.compare import table
    from decentral.report.groups import groups
    from decentral.report.notes import cautions
    from decentral.report.tidy import tidy, to_json
    from decentral.report.uneven import uneven

    entries = [
        to_json(tidy(runs, to), to) | {"uneven": uneven(groups(runs), to), "notes": cautions(table(runs, to))}
        for to in targets
    ]
    print(json.dumps(entries if len(entries) > 1 else entries[0], indent=2, ensure_ascii=False, allow_nan=False))


def _print_csv(runs: list[Run], targets: list[dict[str, float]]) -> None:
    """Print the comparison as CSV, with a row per run and target. Its notes go to the standard error."""
    from decentral.report.compare import table
    from decentral.report.groups import groups
    from decentral.report.notes import cautions
    from decentral.report.runs import maximized
    from decentral.report.targets import target_text
    from decentral.report.tidy import tidy, to_csv
    from decentral.report.uneven import uneven

    parts = [{"target": [target_text(to, maximized(runs))] * len(runs)} | tidy(runs, to) for to in targets]
    names = [name for name in parts[0] if name != "target" or len(parts) > 1]
    print(to_csv({name: [cell for part in parts for cell in part[name]] for name in names}), end="")
    for reason in dict.fromkeys(reason for to in targets for reason in uneven(groups(runs), to)):
        print(f"Uneven: {reason}.", file=sys.stderr)
    for note in dict.fromkeys(note for to in targets for note in cautions(table(runs, to))):
        print(f"Note: {note}", file=sys.stderr)


def compare(options: Namespace) -> None:
    from decentral.report.compare import show, table
    from decentral.report.latex import latex
    from decentral.report.targets import chosen, parse_target

    if not options.latex and (options.methods_as or options.width):
        raise ConfigError("--methods-as and --width require --latex")
    if options.columns and (options.csv or options.json):
        raise ConfigError("--columns applies to tables: --csv and --json always have all columns")
    columns = split_list(options.columns) if options.columns else []
    runs = timed_runs(options)
    targets = [chosen(runs, parse_target(text)) for text in options.to or []] or [chosen(runs, None)]
    if options.json:
        _print_json(runs, targets)
    elif options.csv:
        _print_csv(runs, targets)
    else:
        for to in targets:
            rows = table(runs, to, sort=options.sort or ("study" if options.latex else "rounds"))
            if options.latex:
                print(latex(rows, to, columns, options.methods_as, options.width or "column"))
            else:
                show(
                    rows,
                    to,
                    first="bytes" if options.sort in (None, "rounds", "study") else options.sort,
                    columns=columns,
                )
