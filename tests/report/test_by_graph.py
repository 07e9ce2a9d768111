"""A study that varies the graph is reported by graph."""

import numpy as np
import pytest

import decentral
from decentral.report import paper
from decentral.report.drawing import plots
from decentral.report.drawing.choice import AUTOMATIC
from decentral.report.tables.comparison import compared
from decentral.report.tables.graph_verdict import graph_verdict

GRAPHS = ("path", "ring", "complete")
METHODS = {"nids": "NIDS", "extra": "EXTRA", "no-communication": "No communication"}


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    keys = {"rounds": 600, "target": {"grad_norm_sq_worst": 1e-9}, "out": str(tmp_path_factory.mktemp("graphs"))}
    keys["problem"] = {"name": "logistic", "l2": 0.5}
    return {
        (name, graph): decentral.run(keys | {"graph": f"{graph}:12", "algorithm": name})
        for name in METHODS
        for graph in GRAPHS
    }


def test_the_verdict_ranks_the_graphs(outcomes):
    (ranking,) = graph_verdict(compared(list(outcomes.values())))
    assert "By rounds, the best graph is complete for all methods." in ranking


def test_the_verdict_at_a_budget_and_for_one_graph(outcomes):
    (ranking,) = graph_verdict(compared(list(outcomes.values()), at="rounds=10", metrics=["consensus"]))
    assert ranking.startswith("By consensus after 10 rounds, the best graph is complete for all methods, and the worst")
    assert graph_verdict(compared([outcomes[name, "ring"] for name in METHODS])) == []


@pytest.mark.parametrize(
    "draw", [plots.pictures, lambda comparison: paper.pictures(comparison, "column", (), AUTOMATIC)]
)
def test_each_method_has_a_panel_with_a_curve_for_each_graph(outcomes, draw):
    (figure,) = [picture.figure for picture in draw(compared(list(outcomes.values()))) if picture.name == "by-graph"]
    assert [panel.get_title() for panel in figure.axes] == list(METHODS.values())
    assert len({(panel.get_xlim(), panel.get_ylim()) for panel in figure.axes}) == 1
    for name, panel in zip(METHODS, figure.axes, strict=True):
        lines = {line.get_label(): line for line in panel.lines}
        assert len({lines[graph].get_color() for graph in GRAPHS}) == len(GRAPHS)
        for graph in GRAPHS:
            expected = outcomes[name, graph].trace["grad_norm_sq_worst"]
            np.testing.assert_allclose(lines[graph].get_ydata()[-5:], expected[-5:])


def test_the_figure_has_the_error_of_the_agents_on_a_logarithmic_axis(tmp_path):
    keys = {"rounds": 5, "data": {"name": "breast-cancer", "split": "sorted", "test": 0.3}, "out": str(tmp_path)}
    keys |= {"algorithm": "nids", "step_size": 0.1, "record": {"metrics": ["test_error", "test_error_agents"]}}
    runs = [decentral.run(keys | {"graph": f"{graph}:6"}) for graph in GRAPHS]
    (picture,) = plots._by_graph(compared(runs), AUTOMATIC, None)
    assert picture.caption.startswith("Mean test error of the agents")
    assert picture.figure.axes[0].get_yscale() == "log"
