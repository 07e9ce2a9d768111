"""The user chooses metrics, costs and scales, and several reports fit into one paper."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure

import decentral
from decentral import algorithms
from decentral.errors import ConfigError
from decentral.report import Group, Run, draw, folder, groups, heat_map, read_runs, report
from decentral.report.drawing import figures, plots
from decentral.report.drawing.setting_plots import graph, graph_facts
from decentral.report.escaping import for_latex, for_matplotlib, wrapped

FORMULA = r"rand\(_{1\%}, \tau = 5\) at $5"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """Two methods on two graphs, with four seeds, two epochs and no target."""
    config = {
        "epochs": 2,
        "out": str(tmp_path_factory.mktemp("study")),
        "data": {"name": "breast-cancer", "test": 0.2},
        "record": {"every": 1, "metrics": ["gap", "loss", "test_error"]},
        "algorithm": {"name": "nids", "estimator": {"name": "sgd", "batch": 20}},
        "study": {
            "seeds": 4,
            "vary": {"algorithm.name": ["nids", "d-psgd"], "algorithm.step_size": [0.1], "graph": ["ring:4", "star:4"]},
        },
    }
    return read_runs(decentral.run_study(config, workers=1, quiet=True).attrs["folder"])


@pytest.fixture
def seeds(study):
    return list(groups(study)[0].runs)


def panel_of(cost, runs, **options):
    panel = Figure().add_subplot()
    draw(cost, runs, panel, **options)
    return panel


def medians(runs, column):
    return pd.DataFrame([run.trace[column] for run in runs]).median().to_numpy()


def labelled(run, label):
    return replace(run, config=run.config.replace("[algorithm]\n", f"[algorithm]\nlabel = '{label}'\n"))


def test_a_curve_has_the_medians_of_the_whole_run(seeds):
    x, y = panel_of("bits", seeds, metric="test_accuracy").lines[0].get_data()
    np.testing.assert_allclose(x, 8 * medians(seeds, "wire_bytes") / 4)
    np.testing.assert_allclose(y, 1 - medians(seeds, "test_error"))
    panel = panel_of("epochs", seeds, metric="gap")
    x, y = panel.lines[0].get_data()
    np.testing.assert_allclose(y, medians(seeds, "gap"))
    assert 2 <= x[-1] < 2.2 and panel.get_xlim()[1] == x[-1] and not panel.texts


def test_a_negative_loss_keeps_its_sign_and_has_no_logarithm(seeds):
    run = replace(seeds[0], trace=seeds[0].trace | {"loss": seeds[0].trace["loss"] - 5})
    assert np.array_equal(panel_of("rounds", run, metric="loss").lines[0].get_ydata(), run.trace["loss"])
    with pytest.raises(ConfigError, match="is not positive"):
        panel_of("rounds", run, metric="loss", yscale="log")


@pytest.mark.parametrize("metric", ["gap", "test_error"])
@pytest.mark.parametrize("scale", ["linear", "log"])
def test_the_scales_are_those_given(seeds, metric, scale):
    panel = panel_of("bits", seeds, metric=metric, xscale=scale, yscale=scale)
    y = panel.lines[0].get_ydata()
    assert (panel.get_xscale(), panel.get_yscale()) == (scale, scale)
    assert panel.get_ylim()[0] < y.min() and y.max() < panel.get_ylim()[1]


def test_curves_and_heat_map_end_at_the_budget(study, seeds):
    short = replace(seeds[0], trace={name: values[:3] for name, values in seeds[0].trace.items()})
    x, y = panel_of("rounds", [short, *seeds[1:]], metric="loss", at="rounds=5").lines[0].get_data()
    assert x[-1] == 5 and y[-1] == pytest.approx(medians(seeds[1:], "loss")[5])
    cell = heat_map(study, metric="loss", at="rounds=5").axes[0].texts[0]
    assert cell.get_text() == f"{medians(seeds, 'loss')[5]:.4g}"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--figure loss", "is not METRIC:COST"),
        ("--figure loss:bit", 'did you mean "bits"'),
        ("--figure los:bits", 'did you mean "loss"'),
        ("--figure test_loss_worst:bits", "was not recorded"),
        ("--name a", "requires --width"),
        ("--name a}b --width page", "only letters"),
    ],
)
def test_a_wrong_choice_is_refused(command, seeds, options, message):
    result = command("report", seeds[0].folder, "--out", "out", *options.split())
    assert result.status == 2 and message in result.err and not Path("out").exists()


def test_two_reports_fit_into_a_paper_and_have_its_words(command, study):
    names = []
    for out in ("one/paper", "two/paper"):
        options = ["--figure", "gap:bits", "--width", "column", "--out", out]
        assert command("report", study[0].folder.parent, *options).status == 0
        figure, table = Path(out, "gap-bits.tex").read_text(), Path(out, "table.tex").read_text()
        names += re.findall(r"\\label\{(.*?)\}", figure + table)
        assert r"\CurrentFilePath/" in figure and r"\includegraphics{\folder gap-bits}" in figure
        assert [path.name for path in Path(out).glob("*.pdf")] == ["gap-bits.pdf"]
    assert len(set(names)) == 4
    assert r"\caption{Optimality gap against bits sent per agent with headers. Lines are medians of 4 seeds" in figure
    assert r"\caption{Optimality gap after 2 epochs.}" in table and "quartiles in parentheses" in table


def test_a_report_removes_only_the_files_of_the_earlier_one(seeds):
    out = report(seeds, "out", figure=["gap:bits", "loss:bits"], width="column").parent
    (out / "rounds.pdf").write_bytes((out / "gap-bits.pdf").read_bytes())
    (out / "loss-bits.tex").write_text((out / "loss-bits.tex").read_text() + "% edited")
    report(seeds, out, figure="gap:epochs")
    assert {path.name for path in out.iterdir()} == {"report.html", "gap-epochs.png", "rounds.pdf", "loss-bits.tex"}


def test_the_report_of_an_earlier_release_is_removed_too(tmp_path):
    for name in ("report.html", "heatmap.png", "graph-2.pdf", "heatmap-copy.png"):
        Path(name).write_text(figures.MARK)
    Path("table.tex").write_text("mine")
    folder.write_report(tmp_path, figures.MARK, {})
    assert {path.name for path in tmp_path.iterdir()} == {"report.html", "heatmap-copy.png", "table.tex"}


@pytest.mark.core
def test_a_report_that_cannot_be_written_leaves_the_earlier_one(tmp_path):
    mark = figures.MARK.encode()
    folder.write_report(tmp_path, figures.MARK, {"a.png": mark, "b.png": mark})
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    with pytest.raises(ConfigError, match="cannot be written"):
        folder.write_report(tmp_path, figures.MARK, {"a.png": b"new", "missing/c.png": b"new"})
    assert {path: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_each_built_in_method_has_its_own_color_in_any_company(seeds):
    def colors(*methods):
        runs = [replace(seeds[0], config=f'algorithm.name = "{name}"') for name, _ in methods]
        together = [Group(name, label, {}, {}, (run,), ()) for (name, label), run in zip(methods, runs, strict=True)]
        return [look["color"] for look in figures.looks_of(together).values()]

    alone = [colors((name, name))[0] for name in algorithms.NAMES]
    assert len(set(alone)) == len(alone) and colors(*((name, name) for name in algorithms.NAMES)) == alone
    for name, color in zip(algorithms.NAMES, alone, strict=True):
        mine, first, second = colors(("mine.py:Mine", "Mine"), (name, "4 bits"), (name, "8 bits"))
        assert first == second == color != mine
    assert panel_of("rounds", labelled(seeds[0], "Ours")).lines[0].get_color() == colors(("nids", "NIDS"))[0]


def test_a_few_methods_differ_in_their_markers_and_dashes():
    for start in range(len(algorithms.NAMES)):
        few = algorithms.NAMES[start::7]
        looks = figures.looks_of([Group(name, name, {}, {}, (), ()) for name in few]).values()
        assert len({look["marker"] for look in looks}) == len({look["dashes"] for look in looks}) == len(few)


def test_a_formula_in_a_label_is_typeset_and_never_broken(seeds):
    assert for_latex(FORMULA) == for_matplotlib(FORMULA) == r"rand$_{1\%}, \tau = 5$ at \$5"
    assert wrapped(FORMULA, 3).splitlines() == [r"rand\(_{1\%}, \tau = 5\)", "at", "$5"]
    figure = plots.convergence(groups(labelled(seeds[0], FORMULA)), metric="gap", width=1.0)
    assert figure.legends[0].get_texts()[0].get_text() == "rand$_{1\\%}, \\tau = 5$\nat \\$5"


@pytest.mark.parametrize(
    ("label", "message"),
    [
        (r"\(\alhpa\)", r"does not know \\alhpa"),
        (r"\(1%\)", "needs a backslash"),
        (r"\(x", "pairs"),
        (r"\({\)", "brace"),
    ],
)
def test_bad_mathematics_is_refused(seeds, label, message):
    with pytest.raises(ConfigError, match=f"algorithm.label = .*{message}"):
        panel_of("rounds", labelled(seeds[0], label))


@pytest.mark.parametrize(
    ("metric", "level", "name"),
    [("gap", 1e-6, "$10^{-6}$"), ("gap", 2.5e7, r"$2.5\times10^{7}$"), ("test_error", 0.001, "0.001")],
)
def test_the_target_is_named_below_the_panels_where_no_line_crosses_it(study, metric, level, name):
    figure = plots.convergence(groups(study), "ideal_bits", metric, to={metric: level}, width=3.17)
    figure.draw_without_rendering()
    words = figure.legends[0].get_texts()[-1]
    assert words.get_text() == f"target {name}"
    for panel in figure.axes:
        assert not panel.texts and not words.get_window_extent().overlaps(panel.get_tightbbox())
        assert panel.get_ylim()[0] <= level <= panel.get_ylim()[1] and panel.lines[-1].get_ydata()[0] == level


def test_a_graph_that_lost_its_first_agent_shows_the_others(write_run, tmp_path):
    edit = {
        "graph": {"agents": 2, "arcs": [[0, 1]]},
        "lost": [{"round": 3, "agents": [0], "edges": 3}],
        "placement": [[1], [2]],
        "data": {"name": "a9a", "agents": [{"agent": agent, "samples": 10 + agent} for agent in range(3)]},
    }
    run = Run.read(write_run(tmp_path / "run", edit=edit))
    assert graph_facts(run)[2] == [11, 12] and [text.get_text() for text in graph(run).axes[0].texts] == ["1", "2"]
