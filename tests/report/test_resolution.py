"""A verdict claims no tie and no winner that the recorded rounds cannot show."""

from dataclasses import replace

import numpy as np
import pytest

from decentral.report import Run
from decentral.report.comparison import compared
from decentral.report.graph_verdict import graph_verdict
from decentral.report.verdict import opening


@pytest.fixture
def arriving(write_run, tmp_path):
    def run(needed, every, label="LEAD", graph="ring"):
        whole = Run.read(write_run(tmp_path / f"{label}-{graph}-{every}", label))
        trace = {name: column[::every] for name, column in whole.trace.items()}
        trace["grad_norm_sq"] = np.where(trace["round"] < needed, 1.0, 1e-11)
        return replace(whole, trace=trace, config=f'{whole.config}[graph]\ntopology = "{graph}"\n')

    return run


@pytest.mark.parametrize(
    ("lead", "cedas", "said"),
    [
        ((67, 50), (94, 50), "CEDAS and LEAD cannot be ranked by bytes"),
        ((67, 50), (80, 1), "CEDAS and LEAD cannot be ranked by bytes"),
        ((100, 50), (101, 50), "LEAD and CEDAS cannot be ranked by bytes"),
        ((67, 50), (290, 50), "LEAD needs 3 times fewer bytes"),
        ((99, 2), (100, 2), "CEDAS and LEAD need about as many bytes"),
    ],
)
def test_methods(arriving, lead, cedas, said):
    comparison = compared([arriving(*lead), arriving(*cedas, "CEDAS")])
    assert comparison.verdict().startswith(said)
    assert ("fewest" in opening(comparison.rows, comparison.to)) == ("cannot" not in said)


@pytest.mark.parametrize(
    ("rounds", "ranking", "dependence"),
    [
        ((94, 67, 86), "the graphs cannot be ranked", "LEAD has 51 to 100, with no known order of the graphs."),
        ((294, 67, 86), "the best graph is one of path and star, and the worst ring.", "251 to 300 on ring"),
        ((294, 67, 286), "the best graph is star, and the worst one of path and ring.", "a factor of at least 2.51"),
    ],
)
def test_graphs(arriving, rounds, ranking, dependence):
    runs = [arriving(needed, 50, graph=graph) for needed, graph in zip(rounds, ("ring", "star", "path"), strict=True)]
    first, second = graph_verdict(compared(runs))
    assert first.startswith(f"By rounds, {ranking}")
    assert dependence in second
