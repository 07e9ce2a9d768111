"""The table and the figure of README.md: python results/build.py losses"""

from functools import cache

import numpy as np

from decentral.report import Run
from decentral.report.drawing.figures import COLORS, METRICS, blank, styled
from results.build import band, by, markdown, runs, save

METRIC, LEVEL = "grad_norm_sq_worst", 1e-10


@cache
def cases() -> dict[str, list[Run]]:
    found = sorted(
        runs("losses/faults.toml"), key=lambda run: (bool(run.settings.get("data.adopt")), run.settings["seed"])
    )
    return by(found, lambda run: "adopted by the survivors" if run.settings.get("data.adopt") else "dropped")


def needed(run: Run) -> list[float]:
    """The rounds to LEVEL from the start and from each loss; infinite if the next loss came first."""
    starts = [0, *(loss["round"] for loss in run.fact("lost"))]
    below = run.column("round")[run.column(METRIC) <= LEVEL]
    return [
        min(below[(start < below) & (below <= end)] - start, default=np.inf)
        for start, end in zip(starts, [*starts[1:], np.inf], strict=True)
    ]


def recovery() -> str:
    rows = [
        [name, *(band(stage, ".0f") for stage in zip(*map(needed, same), strict=True))]
        for name, same in cases().items()
    ]
    return markdown(["data of lost agents", "from the start", "after the first loss", "after the second"], rows)


def figures() -> None:
    with styled():
        figure = blank(5, 2.6)
        panel = figure.add_subplot(xlabel="rounds", ylabel=METRICS[METRIC])
        for (name, same), color, dashes in zip(cases().items(), COLORS, ("-", "--"), strict=False):
            panel.semilogy(same[0].column("round"), same[0].column(METRIC), dashes, color=color, label=f"data {name}")
        figure.legend(loc="outside lower center", ncols=2)
    save(figure, "losses/error.png")
