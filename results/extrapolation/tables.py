"""The tables of README.md: python results/build.py extrapolation"""

from decentral.report import Run
from results.build import by, cost, markdown, runs

GRAPHS = {8: "`ring:8`", 16: "`torus:4x4`", 32: "`ring:32`"}
METHODS = {"A": "form A (reconstructed)", "E": "form E (variant)", None: "LEAD with local steps (variant)"}
"""By the form, which LEAD lacks."""
HEADER = ["batch", "rounds", "kB sent per agent", "thousand gradients per agent"]


def extrapolates(run: Run) -> str:
    return "yes (variant)" if run.settings.get("extrapolate") else "no"


def cells(same: list[Run]) -> list[str]:
    batch = same[0].fact("parameters", "estimator", "batch")
    return [str(batch), cost(same), cost(same, "bytes_per_agent", unit=1000), cost(same, "gradients", unit=1000)]


def graphs() -> str:
    found = by(
        runs("extrapolation/extrapolated-graphs.toml"),
        lambda run: (run.fact("graph", "agents"), run.settings.get("algorithm.form"), extrapolates(run)),
    )
    rows = [
        [graph, method, answer, *cells(found[agents, form, answer])]
        for agents, graph in GRAPHS.items()
        for form, method in METHODS.items()
        for answer in ("no", "yes (variant)")
    ]
    return markdown(["graph", "method", "extrapolates", *HEADER], rows, 3)


def same_batch() -> str:
    found = by(runs("extrapolation/extrapolated-batch.toml"), extrapolates)
    return markdown(["extrapolates", *HEADER], [[answer, *cells(found[answer])] for answer in sorted(found)])
