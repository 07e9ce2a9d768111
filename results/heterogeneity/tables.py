"""The table of README.md: python results/build.py heterogeneity"""

import numpy as np

from decentral.report import Run
from results.build import band, by, by_method, cost, costs, markdown, runs


def local_steps(run: Run) -> int:
    return int(run.fact("parameters", "local_steps", default=1))


def alpha(run: Run) -> float:
    """The Dirichlet parameter; 0 for data sorted by label."""
    return float(run.settings.get("data.split.alpha", 0))


def cell(same: list[Run]) -> str:
    if np.isfinite(costs(same)).any():
        return cost(same)
    return "at " + band((run.column("grad_norm_sq_worst")[-1] for run in same), ".0e", "inf").replace("e-0", "e-")


def partitions() -> str:
    found = sorted(runs("heterogeneity/labels.toml"), key=lambda run: -alpha(run))
    rows = [
        [title, local_steps(same[0]), *map(cell, by(same, alpha).values())] for title, same in by_method(found).items()
    ]
    names = [f"α = {value:g}" if value else "sorted by label" for value in by(found, alpha)]
    return markdown(["method", "local steps", *names], rows)
