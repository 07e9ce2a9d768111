"""The heat map of methods against graphs, and what the other figures of a study of graphs show and leave out."""

from dataclasses import replace
from itertools import combinations
from pathlib import Path

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.report import Run, groups, heat_map, table
from decentral.report.drawing import cost_plots, plots, size_plots
from decentral.report.drawing.figures import looks_of, render
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared

TO = {"gap": 1e-3}


def made(method, graph, rounds, status="target", agents=8, metric="gap", last=1e-4, **record):
    """A run that ends with the value `last` after so many rounds of 100 bytes per agent."""
    config = f'seed = 0\n[algorithm]\nname = "{method}"\n[graph]\ntopology = "{graph}"\nagents = {agents}\n'
    facts = {"agents": agents, "edges": agents, "gap": 1 / (agents + sum(graph.encode()))}
    ends = np.array([0.0, rounds - 1, rounds])
    trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds"), ends) | {"test_loss": np.ones(3)}
    trace |= {"wire_bytes": 100 * agents * ends, metric: np.array([0.5, 0.5, last])}
    record |= {"label": method, "status": status, "graph": facts}
    return Run(Path(f"{method}-{graph}-{agents}"), config, record, trace)


def cells(figure):
    """The texts row by row, the best in brackets."""
    rows = {}
    for text in figure.axes[0].texts:
        words = text.get_text()
        rows.setdefault(text.get_position()[1], []).append(f"[{words}]" if text.get_fontweight() == "bold" else words)
    return list(rows.values())


@pytest.fixture
def mixed():
    return [
        made("A", "ring", 40), made("B", "ring", 20), made("C", "ring", 9, "diverged", last=1e9),
        made("A", "star", 400), made("B", "star", 500, "finished", last=0.1),
        made("A", "path", 400), made("B", "path", 200), made("C", "path", 200),
    ]  # fmt: skip


def test_cells_have_costs_and_tell_the_misses_apart(mixed):
    figure = heat_map(mixed, "rounds", to=TO)
    assert cells(figure) == [["40", "[20]", "diverged"], ["[400]", "> 500", "not run"], ["400", "[200]", "[200]"]]
    colors = [patch.get_facecolor() for patch in figure.axes[0].patches if patch.get_fill()]
    assert colors[0] == colors[6] and colors[1] == colors[3]  # the same ratio to the best of the row
    assert len({colors[k] for k in (0, 1, 2, 4, 5)}) == 5
    assert cells(heat_map(mixed, to=TO))[0][:2] == ["4 kB", "[2 kB]"]


@pytest.mark.core
@pytest.mark.parametrize(
    ("metric", "maximize", "first"),
    [("test_error", [], ["[0.1]", "0.2"]), ("test_score", ["test_score"], ["0.1", "[0.2]"])],
)
def test_without_a_target_cells_have_the_final_value(metric, maximize, first):
    outcomes = [("A", "ring", "finished", 0.1), ("B", "ring", "finished", 0.2)]
    outcomes += [("A", "star", "diverged", 0.3), ("B", "star", "finished", 0.9)]
    runs = [
        made(method, graph, 9, status, metric=metric, last=last, maximize=maximize)
        for method, graph, status, last in outcomes
    ]
    assert cells(heat_map(runs)) == [first, ["diverged", "[0.9]"]]


@pytest.mark.core
def test_a_variant_on_some_graphs_is_marked_in_its_cells():
    runs = [made(method, "ring", 10, origin="paper") for method in "AB"]
    runs += [made("A", "star", 10, origin="paper", variant="uniform weights"), made("B", "star", 20, origin="paper")]
    assert cells(heat_map(runs, "rounds", to=TO)) == [["[10]", "[10]"], ["[10*]", "20"]]


def test_no_texts_overlap_with_eight_methods_and_twenty_graphs():
    methods = [f"LT-ADMM-CC number {k}" for k in range(8)]
    runs = [made(name, f"erdos-renyi-{k}", 1234 + k, agents=100 + k) for k in range(20) for name in methods]
    figure = heat_map(runs, to=TO)
    figure.draw_without_rendering()
    panel = figure.axes[0]
    boxes = [text.get_window_extent() for text in (*panel.texts, *panel.get_xticklabels(), *panel.get_yticklabels())]
    assert len(boxes) == 188 and not any(one.overlaps(other) for one, other in combinations(boxes, 2))


def test_it_comes_first_and_needs_methods_and_graphs(mixed):
    pictures = plots.pictures(mixed, TO)
    assert pictures[0].name == "heatmap"
    text = page_of(compared(mixed, TO), [("heatmap", "the map", render(pictures[0].figure))])
    assert text.count('alt="the map"') == 1 and text.index('alt="the map"') < text.index("<h2>Progress")
    for runs in (mixed[:3], [run for run in mixed if run.label == "A"]):
        with pytest.raises(ConfigError, match="several methods on the same graphs"):
            heat_map(runs, to=TO)


def test_many_methods_stand_side_by_side_and_sizes_stay_with_their_graphs():
    runs = [made(method, f"g{k}", 10, agents=4 + k) for method in "ABCDE" for k in range(3)]
    _, panel = cost_plots.along_gap(table(runs, TO), looks_of(groups(runs)), TO).axes
    points = [line.get_xdata()[0] for line in panel.lines if line.get_marker() != "None"]
    assert len(set(points)) == 15
    assert panel.get_xticklabels()[0].get_text().startswith("g2, agents=6")


def test_many_lines_over_the_agents_are_split_by_family_or_left_to_the_heat_map():
    def drawn(families):
        runs = [made(method, graph, n, agents=n) for method in "ABCDE" for graph in families for n in (4, 8)]
        return size_plots.figure(table(runs, TO), TO)

    assert [panel.get_title() for panel in drawn("xyz").axes] == ["x", "y", "z", "", "", ""]
    assert drawn("vwxyz") is None


def test_a_method_has_the_same_name_over_the_agents_as_in_the_table():
    runs = [made("A", "ring", n, agents=n, origin="paper") for n in (4, 8)]
    for run in runs[:2]:
        config = run.config.replace("[graph]", "local_steps = 5\n[graph]")
        runs.append(replace(run, config=config, record=run.record | {"variant": "5 local steps"}))
    rows = table(runs, TO)
    assert {line.method for line in size_plots.lines_of(rows)} == {row.group.label for row in rows} == {"A", "A*"}
