"""The table and the figure of README.md, from the runs of launch/demo.sh."""

from __future__ import annotations

from decentral.errors import ConfigError
from decentral.logs import byte_text
from decentral.report import Run, groups, read_runs, table
from decentral.report.drawing.figures import AXES, METRICS, PAGE, add_footnotes, blank, legend, looks_of, styled
from decentral.report.reading.runs import progress_of
from decentral.report.tables.compare import number
from decentral.report.tables.notes import footnotes
from results.build import RESULTS, markdown, save

METRIC = "grad_norm_sq"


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
