"""The command `report`. It imports late, like `commands`."""

import sys
import time
from argparse import ArgumentParser, Namespace
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from decentral.cli.arguments import split_list
from decentral.cli.comparing import add_shared_arguments, timed_runs

LOG_INTERVAL = 3.0  # seconds between two lines of progress, unless they go to a terminal


def add_arguments(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--out", type=Path, help="output folder (default: the run's folder, or a new one next to the runs)")
    add("--to", metavar="METRIC=LEVEL", help="target, e.g. grad_norm_sq_worst=1e-10 (default: that of the runs)")
    text = (
        "draw this figure instead of the usual ones: a metric against a cost, e.g. test_error:ideal_bits, "
        "a cost against spectral_gap or agents, e.g. rounds:spectral_gap, or either against a varied key, "
        "e.g. gap:network.loss; repeat it for several"
    )
    add("--figure", action="append", metavar="Y:X", help=text)
    add("--xscale", choices=["linear", "log"], help="scale of the curves' cost or key (default: what suits the curves)")
    add("--yscale", choices=["linear", "log"], help="scale of the curves' metric (default: what suits the curves)")
    add("--format", action="append", help="figure format: png (default), pdf or svg; repeat it, or give a,b,c")
    text = "for a paper: figures and tables that fit column, page, or a number of points, with LaTeX captions and a paragraph on the set-up"
    add("--width", help=text)
    add(
        "--name",
        help="with --width: prefix of the LaTeX labels and PDF files (default: for labels, the names of the folder and the study)",
    )
    add("--no-titles", action="store_true", help="omit the titles of the figures")
    add("--no-forecasts", action="store_true", help="omit the dashed lines of the expected rates")
    add_shared_arguments(parser)


@contextmanager
def _progress() -> Iterator[Callable[[str], None]]:
    """Yield a function that shows a step on stderr. A terminal has one line for it, which is empty at the end."""
    printed_at = time.monotonic()

    def replace_line(step: str) -> None:
        print(f"\r{step:<79.79}\r", end="", file=sys.stderr, flush=True)

    def add_line(step: str) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at >= LOG_INTERVAL:
            print(step, file=sys.stderr, flush=True)
            printed_at = time.monotonic()

    if not sys.stderr.isatty():
        yield add_line
        return
    try:
        yield replace_line
    finally:
        replace_line("")


def report(options: Namespace) -> None:
    from decentral.report import parse_target, report
    from decentral.report.folder import listed_files
    from decentral.report.writing import CONTENTS

    to = parse_target(options.to) if options.to else None
    formats = split_list(",".join(options.format or ["png"]))
    runs = timed_runs(options)
    with _progress() as progress:
        page = report(
            runs,
            options.out,
            to,
            formats,
            titles=not options.no_titles,
            forecasts=not options.no_forecasts,
            width=options.width,
            at=options.at,
            metrics=split_list(options.metrics) if options.metrics else [],
            figure=split_list(",".join(options.figure)) if options.figure else [],
            xscale=options.xscale,
            yscale=options.yscale,
            name=options.name,
            traffic=options.traffic,
            progress=progress,
        )
    files = listed_files(page.parent)
    if options.width:
        names = ", ".join(name for name in files if name.endswith(".tex"))
        print(f"LaTeX in the same folder as the page: {names}", file=sys.stderr)
    print(f"figures in the same folder as the page ({', '.join(formats)}):", file=sys.stderr)
    figures = [Path(name).stem for name in files if name.endswith(f".{formats[0]}")]
    if options.name and formats[0] == "pdf":
        figures = [name.removeprefix(f"{options.name}-") for name in figures]
    if options.figure:
        print(f"  {', '.join(figures)}", file=sys.stderr)
    else:
        for usual, what in CONTENTS.items():
            if written := [name for name in usual if name in figures]:
                print(f"  {what}: {', '.join(written)}", file=sys.stderr)
    print(page)
