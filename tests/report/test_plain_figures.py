"""A figure can go into a paper as it is: it has no notes, the target of its own metric, and no cost for a miss."""

import json
import re
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure
from matplotlib.text import Text

from decentral.cli import reporting
from decentral.report import Run, draw, groups, paper, report, table
from decentral.report.drawing import cost_plots, figures, panel_grid, plots, size_plots
from decentral.report.drawing.choice import AUTOMATIC
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared

MEAN, WORST = "gap", "gap_worst"
TO = {WORST: 1e-3}
STATUSES = {"A": "target", "B": "finished", "C": "diverged"}


def made(method, graph="ring", rounds=40, agents=8, has_worst=True):
    """A run of a variant that sends 100 bytes per agent and round. Only A reaches the target."""
    config = f'seed = 0\n[algorithm]\nname = "{method}"\n[graph]\ntopology = "{graph}"\nagents = {agents}\n'
    steps = np.arange(rounds + 1.0)
    worst = np.geomspace(1, {"A": 0.999e-3, "B": 0.1, "C": 1e3}[method], rounds + 1)
    trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds"), steps)
    trace |= {"wire_bytes": 100 * agents * steps, MEAN: worst**2, WORST: worst}
    if not has_worst:
        trace[WORST][1:-1] = np.nan
    facts = {"agents": agents, "edges": agents, "gap": 1 / (agents + sum(graph.encode()))}
    record = {"label": method, "status": STATUSES[method], "graph": facts, "target": TO}
    record |= {"origin": "paper", "variant": "5 local steps"}
    return Run(Path(f"{method}-{graph}-{agents}"), config, record, trace)


def texts_of(figure):
    return [text.get_text() for text in figure.findobj(Text) if text.get_text()]


@pytest.mark.parametrize("width", [None, "column"])
def test_the_notes_are_in_the_caption_and_not_in_the_figure(width, monkeypatch):
    monkeypatch.setattr(plots, "usual_costs", lambda traffic: ["rounds"])
    monkeypatch.setattr(panel_grid, "PANELS", 2)
    comparison = compared([made(method, graph) for method in "AB" for graph in ("ring", "star", "path")])
    if width:
        pictures = paper.pictures(comparison, width, (), AUTOMATIC)
        assert all("Variant of the published method" in picture.caption for picture in pictures)
    else:
        pictures = plots.pictures(comparison)
    captions = {picture.name: picture.caption for picture in pictures}
    assert {"heatmap", "by-graph", "gap"} < captions.keys() and "Not shown: path." in captions["rounds"]
    for picture in pictures:
        texts = texts_of(picture.figure)
        assert "A*" in [text.partition(":")[0] for text in texts] and "\n" not in picture.figure.get_suptitle()
        assert not [text for text in texts if "Variant" in text or "shown" in text or text.endswith(".")]


@pytest.mark.core
@pytest.mark.parametrize("has_worst", [True, False])
def test_only_the_metric_of_the_target_has_its_line(has_worst):
    runs = [made("A", graph, rounds, has_worst=has_worst) for graph, rounds in (("ring", 40), ("star", 60))]
    (picture,) = plots._by_graph(compared(runs), AUTOMATIC, None)
    (panel,) = picture.figure.axes
    assert ([1e-3, 1e-3] in [list(line.get_ydata()) for line in panel.lines]) == has_worst
    assert ("target 0.001" in texts_of(picture.figure)) == has_worst
    stars = [tuple(point) for one in panel.collections for point in one.get_offsets()]
    ends = [tuple(line.get_xydata()[-1]) for line in panel.lines if line.get_label() in ("ring", "star")]
    assert stars == ends and len(stars) == 2
    data = json.loads(re.search(r'id="data"[^>]*>(.*?)</script>', page_of(compared(runs), []), re.S)[1])
    assert data["target"] == {MEAN: None, WORST: 1e-3}


@pytest.mark.parametrize("kind, count", [("figure", 2), ("along_gap", 3), ("over_gap", 25), ("agents", 2)])
def test_a_miss_is_a_lower_bound_and_a_divergence_is_not_drawn(kind, count):
    lengths = {"A": 40, "B": 10, "C": 5}
    runs = [made(method, "ring", lengths[method], agents=4 + k) for method in lengths for k in range(count)]
    if kind != "agents":
        runs = [replace(run, config=run.config.replace("ring", f"g{run.record['graph']['agents']}")) for run in runs]
    rows = table(runs)
    if kind == "agents":
        figure = size_plots.figure(rows, TO)
    else:
        figure = getattr(cost_plots, kind)(rows, figures.looks_of(groups(runs)), TO)
    for panel, per_round in zip(figure.axes, (100, 1), strict=True):
        markers = [line for line in panel.lines if line.get_marker() != "None" and len(line.get_ydata()) == 1]
        arrows = [line.get_ydata()[0] for line in markers if line.get_marker() == cost_plots.ARROW]
        points = {(line.get_ydata()[0], line.get_markerfacecolor() == "white") for line in markers if line.zorder == 3}
        assert arrows == [10 * per_round] * count and panel.get_ylim()[0] < 10 * per_round
        assert points == {(10 * per_round, True), (40 * per_round, False)}
    assert "lower bound" in texts_of(figure.legends[0])
    assert re.search(r"lower bound.* Not shown: C\* on .*\(diverged\)", cost_plots.caption(rows))


@pytest.mark.core
def test_own_axes_get_the_caption_of_a_lower_bound():
    runs = [made(method, graph) for method in "AB" for graph in ("ring", "star")]
    for some, has_bound in ((runs, True), (runs[:2], False)):
        panel = Figure().subplots()
        assert ("lower bound" in " ".join(draw("properties", some, panel))) == has_bound
        assert ("lower bound" in texts_of(panel)) == has_bound


def test_a_fixed_layout_gives_the_same_picture():
    first, second = (plots.convergence(groups([made("A"), made("B")]), metric=WORST, to=TO) for _ in range(2))
    figures.fix_layout(second)
    assert second.get_layout_engine() is None and figures.render(first) == figures.render(second)


@pytest.mark.parametrize("is_terminal, interval, lines", [(True, 1e9, 0), (False, 0, 2), (False, 1e9, 0)])
def test_the_command_shows_its_progress(
    write_run, tmp_path, command, blank_figures, monkeypatch, capfd, is_terminal, interval, lines
):
    folder = write_run(tmp_path / "run")
    monkeypatch.setattr(reporting, "LOG_INTERVAL", interval)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    result = command("report", folder, "--figure", "gap:rounds")
    steps = ["drawing the figures of 1 run", "figure 1 of 1: gap-rounds"]
    assert [line for line in result.err.split("\n") if line in steps] == steps[:lines]
    assert (f"\r{steps[1]}" in result.err) == is_terminal and result.out == f"{folder / 'report.html'}\n"
    report(folder, figure="gap:rounds")
    assert capfd.readouterr() == ("", "")
