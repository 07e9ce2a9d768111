"""The command `report`. It imports late, like `commands`."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.cli.arguments import split_list
from decentral.cli.comparing import add_shared_arguments, timed_runs

if TYPE_CHECKING:
    pass


def add_arguments(parser: ArgumentParser) -> None:
    add = parser.add_argument
    add("--out", type=Path, help="output folder (default: the run's folder, or a new one next to the runs)")
    add("--to", metavar="METRIC=LEVEL", help="target, e.g. grad_norm_sq_worst=1e-10 (default: that of the runs)")
    add("--format", action="append", help="figure format: png (default), pdf or svg; repeat it, or give a,b,c")
    text = "for a paper: figures and tables that fit column, page, or a number of points, with LaTeX captions"
    add("--width", help=text)
    add("--no-titles", action="store_true", help="omit the titles in the figure files")
    add("--no-footnotes", action="store_true", help="omit the notes below the figures; the page has them")
    add("--no-forecasts", action="store_true", help="omit the dashed lines of the expected rates")
    add_shared_arguments(parser)


def report(options: Namespace) -> None:
    from decentral.report import CONTENTS, parse_target, report

    to = parse_target(options.to) if options.to else None
    formats = split_list(",".join(options.format or ["png"]))
    page = report(
        timed_runs(options),
        options.out,
        to,
        formats,
        titles=not options.no_titles,
        footnotes=not options.no_footnotes,
        forecasts=not options.no_forecasts,
        width=options.width,
    )
    if options.width:
        print("LaTeX in the same folder as the page: table.tex, and NAME.tex for each NAME.pdf", file=sys.stderr)
    print(f"figures in the same folder as the page ({', '.join(formats)}):", file=sys.stderr)
    for names, what in CONTENTS.items():
        if written := [name for name in names if (page.parent / f"{name}.{formats[0]}").exists()]:
            print(f"  {what}: {', '.join(written)}", file=sys.stderr)
    print(page)
