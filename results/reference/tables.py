"""The table and the figure of README.md, from the runs of launch/demo.sh."""

from typing import Any

from decentral.errors import ConfigError
from decentral.logs import byte_text
from decentral.report import Run, groups, read_runs, table
from decentral.report.drawing.figures import AXES, METRICS, PAGE, STYLE, blank, looks_of, styled
from decentral.report.drawing.legends import legend
from decentral.report.escaping import for_matplotlib, wrapped
from decentral.report.reading.runs import progress_of
from decentral.report.tables.compare import number
from decentral.report.tables.notes import footnotes
from results.build import RESULTS, markdown, save

METRIC = "grad_norm_sq"


def add_footnotes(figure: Any, notes: list[str]) -> None:
    """Make a figure taller, and write notes below its legend."""
    width, height = figure.get_size_inches()
    lines = [line for note in notes for line in wrapped(note, round(20 * width), break_on_hyphens=False).splitlines()]
    if not lines:
        return
    added = 0.11 * len(lines) + 0.04
    share = added / (height + added)
    figure.set_size_inches(width, height + added)
    figure.set_layout_engine("constrained", rect=(0, share, 1, 1 - share))
    for below in figure.legends:  # an anchor would take the legend out of the layout
        below.borderaxespad += 72 * added / STYLE["legend.fontsize"]
    text = for_matplotlib("\n".join(lines))
    figure.text(0.06 / width, 0.04 / (height + added), text, fontsize=6.5, va="bottom", parse_math=True)


def demo() -> list[Run]:
    begun, planned = progress_of(RESULTS / "demo")
    if not 0 < begun == planned:
        raise ConfigError("results/demo lacks the runs of the demo on a9a: first run bash launch/demo.sh")
    return read_runs(RESULTS / "demo")


def costs() -> str:
    runs, lines = demo(), []
    for row in table(runs, sort="study"):
        (run,) = row.group.runs
        samples = f"{run.fact('parameters', 'local_steps', default=1)} × {run.fact('parameters', 'estimator', 'batch')}"
        spent = number(row.median("rounds")), number(row.median("gradients")), byte_text(row.median("bytes_per_agent"))
        lines.append([row.label.replace("*", r"\*"), samples, *spent, number(row.ratio and round(row.ratio, 1))])
    header = [
        "method",
        "local steps × batch",
        "rounds",
        "gradients per agent",
        "bytes per agent",
        "bytes relative to the best",
    ]
    notes = ["\n" + line.replace("*", r"\*") + "\n" for line in footnotes(groups(runs))]
    return markdown(header, lines) + "".join(notes)


def figures() -> None:
    together = groups(demo())
    looks = looks_of(together)
    with styled():
        figure = blank(PAGE, 3.1)
        panels = figure.subplots(1, 2, sharey=True)
        for panel, axis, unit in zip(panels, ("rounds", "bytes_per_agent"), (1, 1000), strict=True):
            for group in together:
                panel.semilogy(group.along(axis) / unit, group.middle.trace[METRIC], **looks[group.label])
            panel.set_xlabel(AXES[axis] + " (kB)" * (unit > 1))
        panels[0].set_ylabel(METRICS[METRIC])
        legend(figure, panels[0].lines, PAGE)
        add_footnotes(figure, footnotes(together))
    save(figure, "reference/overview.png")
