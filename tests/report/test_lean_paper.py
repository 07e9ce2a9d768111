"""A report for a paper has each figure once, states its model of time, and repeats no name in a legend."""

from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.figure import Figure

import decentral
from decentral.report import draw, paper, read_runs, report
from decentral.report.drawing import figures
from decentral.report.drawing.choice import AUTOMATIC, Plot, caption_notes
from decentral.report.drawing.legends import Legend
from decentral.report.tables.comparison import compared
from decentral.report.tables.latex import latex_table

PRICES = "1 for each sample gradient and 37 for each vector"


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    config = {
        "published": True,
        "rounds": 2000,
        "graph": "ring:4",
        "problem": "quadratic",
        "target": {"grad_norm_sq_worst": 1e-4},
        "time": {"t_g": 1, "t_c": 37},
        "out": str(tmp_path_factory.mktemp("steps")),
        "algorithm": {"name": "lt-admm-cc", "step_size": 0.05, "dual_step": 0.02, "reference_step": 1.0},
        "study": {"vary": {"algorithm.local_steps": [1, 2, 3, 5, 8, 10]}},
    }
    return read_runs(decentral.run_study(config, workers=1, quiet=True).attrs["folder"])


@pytest.mark.usefixtures("blank_figures")
@pytest.mark.parametrize(("name", "prefix"), [(None, ""), ("tau", "tau-")])
def test_each_figure_has_one_pdf_and_the_texts_have_the_prices(runs, tmp_path, name, prefix):
    folder = report(runs, tmp_path, width="column", name=name).parent
    drawn = ("rounds", "gradients", "bytes_per_agent", "modelled", "consensus", "properties")
    assert {path.stem for path in folder.glob("*.pdf")} == {prefix + figure for figure in drawn}
    assert rf"\folder {prefix}rounds}}" in Path(folder, "rounds.tex").read_text()
    stating = {path.stem for path in folder.glob("*.tex") if PRICES in path.read_text()}
    assert stating == {"table", "setup", "modelled", "properties"}


def test_the_cost_against_a_setting_is_the_described_time(runs):
    panel = Figure().add_subplot()
    draw("properties", runs, panel)
    heights = {line.get_ydata()[0] for line in panel.lines if len(line.get_ydata()) == 1}
    assert heights == {run.trace["gradients"][-1] + 37 * run.trace["vectors"][-1] for run in runs}
    assert panel.get_xlabel() == "local steps" and "$t_c$ = 37" in panel.get_ylabel()


def test_the_legend_of_a_column_is_small_and_names_the_method_once(runs):
    (picture,) = paper.pictures(compared(runs), "column", [Plot("grad_norm_sq_worst", "rounds")], AUTOMATIC)
    figures.fix_layout(picture.figure)
    (legend,) = picture.figure.legends
    assert legend.get_title().get_text() == "LT-ADMM-CC†: local steps"
    assert [text.get_text() for text in legend.get_texts()][:6] == ["1", "2", "3", "5", "8", "10"]
    box, whole = legend.get_window_extent(), picture.figure.bbox
    assert box.height < 0.2 * whole.height and box.width <= whole.width


@pytest.mark.core
@pytest.mark.parametrize(
    ("labels", "title", "texts"),
    [
        (["A (bits=4)", "B (bits=8)"], "", ["A (bits=4)", "B (bits=8)"]),
        (["A (bits=4) (2/3)", "A (bits=8)", "mine"], "bits", ["A", "4 (2/3)", "8", "mine"]),
        (["A (x×2)", "B (x×2)", "A (x×4)", "B (x×4)"], "x", ["A", "×2", "×4", "B", "×2", "×4"]),
        (["A (bits=4)", "A (k=3)", "target 0.1"], "A", ["bits=4", "k=3", "target 0.1"]),
    ],
)
def test_a_legend_leaves_out_only_what_its_headings_say(labels, title, texts):
    legend = Legend.of(labels)
    assert (legend.title, [entry.text for entry in legend.columns(None)[0]]) == (title, texts)
    assert sorted(entry.label for column in legend.columns(3.2) for entry in column if entry.label) == sorted(labels)


def test_a_paper_has_one_word_for_all_automatic_step_sizes(runs):
    def chosen_by(run, source):
        return replace(run, record=run.record | {"sources": run.record["sources"] | {"step_size": [source, ""]}})

    comparison = compared([chosen_by(runs[0], "derived"), chosen_by(runs[1], "search"), runs[2]])
    assert "derived" in str(comparison.differences.lines)
    text = latex_table(comparison) + " ".join(caption_notes(comparison))
    assert "partly automatic" in text and "derived" not in text and "search" not in text
