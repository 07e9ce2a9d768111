"""A verdict claims no tie and no winner that the recorded rounds cannot show."""

from dataclasses import replace

import numpy as np
import pytest

from decentral.report import Run
from decentral.report.tables.comparison import compared
from decentral.report.tables.graph_verdict import graph_verdict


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
        ((67, 50), (94, 50), "do not decide between CEDAS and LEAD"),
        ((67, 50), (80, 1), "do not decide between CEDAS and LEAD"),
        ((67, 50), (290, 50), "LEAD needs the fewest bytes, rounds and gradients. CEDAS needs at least 2.5 times"),
        ((99, 2), (100, 2), "CEDAS and LEAD tie for the fewest bytes"),
    ],
)
def test_methods(arriving, lead, cedas, said):
    assert said in compared([arriving(*lead), arriving(*cedas, "CEDAS")]).verdict()


@pytest.mark.parametrize(
    ("rounds", "ranking"),
    [
        ((94, 67, 86), "the runs do not decide between the graphs path, ring and star."),
        ((294, 67, 86), "the runs do not decide between the graphs path and star, and the worst is ring."),
        ((294, 67, 286), "the best graph is star."),
    ],
)
def test_graphs(arriving, rounds, ranking):
    runs = [arriving(needed, 50, graph=graph) for needed, graph in zip(rounds, ("ring", "star", "path"), strict=True)]
    (verdict,) = graph_verdict(compared(runs))
    assert verdict.startswith(f"By bytes, {ranking}")
