"""If two keys vary, each row of panels has one value of one key, and each column one value of the other."""

import itertools
from pathlib import Path

import numpy as np
import pytest

from decentral.report import Run
from decentral.report.drawing import panel_grid, plots
from decentral.report.drawing.choice import AUTOMATIC
from decentral.report.tables.comparison import compared

pytestmark = pytest.mark.core


@pytest.mark.parametrize("width", [3.2, 7.16])
@pytest.mark.parametrize(("graphs", "tables"), [(2, 2), (4, 2), (2, 4), (3, 3), (6, 2), (5, 3), (5, 5)])
def test_two_keys_form_rows_and_columns(graphs, tables, width):
    pairs = list(itertools.product(range(graphs), range(tables)))
    settings = [{"graph.topology": graph, "graph.agents": 4 + graph, "data.name": table} for graph, table in pairs]
    grid = panel_grid.arranged(settings, width)
    shown = np.array(pairs)[np.array(grid)]
    changes = [[np.ptp(shown[..., key], axis=axis).any() for key in (0, 1)] for axis in (0, 1)]
    assert sorted(changes) == [[False, True], [True, False]] and len(grid[0]) <= 4
    assert len(set(panel_grid.indices(grid))) == min(len(pairs), 12)
    assert set(panel_grid.indices(grid)) == set(panel_grid.indices(panel_grid.arranged(settings)))


def test_a_missing_pair_leaves_its_panel_empty_and_one_key_wraps():
    settings = [{"graph.topology": graph, "data.name": table} for graph in "abc" for table in "xy"]
    assert panel_grid.arranged(settings[:3] + settings[4:]) == [[0, 2, 3], [1, None, 4]]
    assert panel_grid.arranged([{"graph.topology": k, "graph.agents": k} for k in range(5)]) == [
        [0, 1, 2],
        [3, 4, None],
    ]


@pytest.mark.slow
def test_the_curves_and_those_by_graph_have_a_row_for_each_data_set():
    runs = []
    for method, graph, table in itertools.product("ABCD", ("ring", "star", "path", "torus"), "xy"):
        trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds", "wire_bytes"), np.arange(3.0))
        config = f'algorithm.name = "{method}"\ndata.name = "{table}"\ngraph = {{topology = "{graph}", agents = {len(graph)}}}'
        record = {"status": "finished", "label": method, "graph": {"agents": 4, "edges": 4}}
        runs.append(Run(Path(method + graph + table), config, record, trace | {"gap": np.array([1, 0.1, 0.01])}))
    comparison = compared(runs)
    (by_graph,) = plots._by_graph(comparison, AUTOMATIC, None)
    for figure in (plots.convergence([row.group for row in comparison.rows], metric="gap"), by_graph.figure):
        cells = {(panel.get_subplotspec().rowspan[0], "x" in panel.get_title().split(", ")) for panel in figure.axes}
        assert len(figure.axes) == 8 and cells == {(0, True), (1, False)}
