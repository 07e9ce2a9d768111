"""A cost against the spectral gap or the number of agents, with each method's slope. The costs follow known power laws."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.text import Text
from scipy.stats import linregress

from decentral.errors import ConfigError
from decentral.report import Run, report
from decentral.report.drawing import slope_plots
from decentral.report.drawing.choice import parse_figure
from decentral.report.tables.comparison import compared

GAPS = {"ring": lambda agents: 16 / agents**2, "torus": lambda agents: 2 / agents}
POWERS = {"A": -1.0, "B$ & <i>": -0.5}


def made(method, graph, agents, data="x", seed=0, has_missed=False):
    """A run of 100 gap^power rounds, at 8 bytes per agent. On the data "y", the power is twice as large."""
    gap = GAPS[graph](agents)
    needed = 7 if has_missed else round(100 * gap ** (POWERS[method] * (1 + (data == "y"))))
    rounds = np.array([0.0, needed - 1, needed])
    trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds"), rounds)
    trace |= {"wire_bytes": 8 * agents * rounds, "gap": np.array([1, 1, 1 if has_missed else 1e-9])}
    config = f'seed = {seed}\nalgorithm.name = "{method}"\ndata.name = "{data}"\n'
    config += f'graph = {{ topology = "{graph}", agents = {agents} }}\n'
    record = {"status": "finished" if has_missed else "target", "label": method, "target": {"gap": 1e-6}}
    record["graph"] = {"agents": agents, "edges": agents, "gap": gap}
    return Run(Path(f"{method}-{graph}-{agents}-{data}-{seed}"), config, record, trace)


def study(sizes=(8, 16, 32), graphs=GAPS, tables="x"):
    return [made(m, graph, agents, data) for m in POWERS for graph in graphs for agents in sizes for data in tables]


def drawn(runs, *figures):
    (picture,) = slope_plots.pictures(compared(runs), [parse_figure(text) for text in figures], None)
    return picture


def texts_of(picture):
    return [text.get_text() for text in picture.figure.findobj(Text)]


def test_a_study_of_graphs_gets_the_slopes_of_its_rounds_for_each_data_set():
    picture = drawn(study(tables="xy"))
    table = picture.slopes.columns
    assert picture.name == "rounds-spectral_gap" and set(table["points"]) == {"6"}
    assert table["setting"] == ["x", "y", "x", "y"] and table["slope"] == ["-1.00", "-2.00", "-0.50", "-1.00"]
    assert {r"A: slope $-2.00 \pm 0.00$", r"B\$ & <i>: slope $-0.50 \pm 0.00$", "ring", "torus"} <= set(
        texts_of(picture)
    )
    for panel, power in zip(picture.figure.axes, (-1, -2), strict=True):
        assert panel.get_xscale() == panel.get_yscale() == "log"
        x, y = next(line for line in panel.lines if len(set(line.get_xdata())) == 2).get_data()
        assert y == pytest.approx(100 * x**power, rel=0.01)


def changing(agents):
    """A run on a time-varying graph that takes 100 / gap² rounds."""
    run = made("A", "torus", agents, data="y")
    graph = run.record["graph"] | {"messages": agents, "period": 3}
    config = run.config.replace("torus", "one-peer").replace('"y"', '"x"')
    return replace(run, config=config, record=run.record | {"graph": graph})


@pytest.mark.parametrize(("sizes", "slope"), [((8,), "no fit"), ((8, 16, 32), "-2.00")])
def test_time_varying_graphs_join_a_fit_only_on_request(sizes, slope):
    runs = [made("A", "ring", agents) for agents in (8, 16, 32)] + [changing(agents) for agents in sizes]
    picture = drawn(runs)
    assert picture.slopes.columns["method"] == ["A", "A, time-varying graphs"]
    assert picture.slopes.columns["slope"] == ["-1.00", slope]
    assert "fitted separately" in picture.caption and "mean of its rounds' mixing matrices" in picture.caption
    assert any("time-varying" in text for text in texts_of(picture)) == (slope != "no fit")

    pooled = drawn(runs, "rounds:spectral_gap,pooled")
    fit = linregress(*np.log([(run.record["graph"]["gap"], run.rounds) for run in runs]).T)
    assert rf"A: slope ${fit.slope:.2f} \pm {fit.stderr:.2f}$" in texts_of(pooled)
    assert pooled.name == "rounds-spectral_gap-pooled" and "separately" not in pooled.caption


@pytest.mark.parametrize("tables", ["x", "xyz"])
@pytest.mark.parametrize("against", ["spectral_gap", "agents"])
@pytest.mark.parametrize("sizes", [(5, 6, 7), range(9, 39, 3), (8, 70, 900)], ids=str)
def test_the_ticks_enclose_the_points(sizes, against, tables):
    runs = [made("A", "ring", agents, data) for agents in sizes for data in tables]
    for panel in drawn(runs, f"rounds:{against}").figure.axes:
        points = np.concatenate([line.get_xydata() for line in panel.lines if line.get_marker() not in ("", "None")])
        for values, axis in zip(points.T, (panel.xaxis, panel.yaxis), strict=True):
            ticks, (low, high) = axis.get_ticklocs(), axis.get_view_interval()
            assert low < ticks[0] <= values.min() and values.max() <= ticks[-1] < high


@pytest.mark.core
@pytest.mark.parametrize(
    ("name", "weights", "gap"),
    [
        ("one-peer-exponential:16", "its own", 0.25),
        ("matchings:10,seed=0", "its own", 5 / 9),
        ("complete:4,active=0.5", "lazy", 0.25),
        ("file:rounds.json", "its own", None),
        ("mine.py:rounds", "its own", None),
    ],
)
def test_an_old_record_of_a_time_varying_graph_has_the_current_gap_or_none(name, weights, gap):
    graph = {"name": name, "weights": weights, "gap": 1.0, "messages": 16.0}
    assert Run(Path("old"), "", {"graph": graph}, {}).run_record.graph.gap == pytest.approx(gap)
    assert Run(Path("new"), "", {"graph": graph | {"period": 0}}, {}).run_record.graph.gap == 1


def test_each_family_has_its_own_slope_in_the_number_of_agents():
    table = drawn(study(), "bytes:agents").slopes.columns
    assert table["setting"] == ["ring", "torus"] * 2 and table["slope"] == ["2.00", "1.00", "1.00", "0.50"]


@pytest.mark.parametrize(("sizes", "slope"), [((8, 16), "no fit"), ((8, 16, 32), "-1.00")])
def test_a_fit_needs_three_values_and_leaves_out_the_misses(sizes, slope):
    runs = [made("A", "ring", agents, seed=seed) for agents in sizes for seed in (0, 1)]
    runs += [made("A", "ring", 8, seed=2, has_missed=True), made("A", "ring", 64, has_missed=True)]
    runs.append(made("A", "torus", 8))  # It has the gap of the smallest ring.
    picture = drawn(runs)
    assert (picture.slopes.columns["slope"], picture.slopes.columns["runs left out"]) == ([slope], ["2"])
    assert "leave out 2 runs that missed the target" in picture.caption
    assert ("A fit needs 3 different values" in picture.caption) == (slope == "no fit")
    assert any(text.endswith(", 2 runs left out") for text in texts_of(picture))


@pytest.mark.core
def test_the_default_needs_a_target_and_a_property_that_varies():
    same_gap = [replace(run, record=run.record | {"graph": run.record["graph"] | {"gap": 1.0}}) for run in study()]
    assert drawn(same_gap).name == "rounds-agents"
    for comparison in (compared(study([8], ["ring"], "xy")), compared(study(), at="end")):
        assert slope_plots.pictures(comparison, (), None) == []


@pytest.mark.usefixtures("blank_figures")
def test_the_page_and_the_paper_have_the_table(tmp_path):
    page = report(study(), tmp_path, figure="rounds:spectral_gap", width="column").read_text()
    assert re.search(r"<td>B\$ &amp; &lt;i&gt;</td><td>-0.50</td>", page)
    assert r"B\$ \& \textless{}i\textgreater{} & -0.50" in (tmp_path / "rounds-spectral_gap-slopes.tex").read_text()


@pytest.mark.core
@pytest.mark.parametrize(
    ("sizes", "options", "message"),
    [
        ((8, 16), {"figure": "rounds:gap"}, "spectral_gap"),
        ((8, 16), {"figure": "rounds:spectral_gap,pool"}, 'did you mean "pooled"'),
        ((8, 16), {"figure": "round:agents"}, 'did you mean "rounds"'),
        ((8, 16), {"figure": "rounds:agents", "at": "end"}, "give one with --to"),
        ((8, 16), {"figure": "rounds:agents", "to": {"gap": 1e-20}}, "give a looser target"),
        ((8,), {"figure": "rounds:spectral_gap"}, "that differ in the spectral gap"),
        ((8,), {"figure": "rounds:agents"}, "that differ in the number of agents"),
    ],
)
def test_a_figure_that_the_runs_cannot_have_is_refused(tmp_path, sizes, options, message):
    with pytest.raises(ConfigError, match=message):
        report(study(sizes, ["ring"]), tmp_path, **options)
