"""Users name their graphs, and a method has one label in all settings."""

import re
from pathlib import Path

import matplotlib.pyplot as plt
import networkx as nx
import pytest
from matplotlib.text import Text

import decentral
from decentral.errors import ConfigError
from decentral.report import draw, groups, heat_map, html, paper, read_runs, report, table
from decentral.report.drawing.choice import at_their_best
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.differences import tuned_values
from decentral.report.tables.latex import latex_table

TO = {"grad_norm_sq_worst": 1e-6}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(graph, method="nids", step=0.7, **keys):
    algorithm = {"name": method, "step_size": step} | keys.pop("algorithm", {})
    experiment = decentral.configure(graph=graph, problem="quadratic", algorithm=algorithm, target=TO, **keys)
    return decentral.run(experiment, try_remedies=False)


def places(*graphs, **keys):
    runs = [run(graph, method, **keys) for graph in graphs for method in ("nids", "extra")]
    return list(dict.fromkeys(group.where for group in groups(runs)))


def test_a_graph_is_named_by_its_label_its_name_or_its_file():
    wheel = nx.wheel_graph(6)
    wheel.name = "Wheel $1"
    Path("Campus2024.txt").write_text("a b\nb c\nc d\nd a\na c\nd e\ne f\n")
    given = [{"topology": "ring:8", "label": "Ring"}, wheel, "Campus2024.txt", "star:6"]
    assert places(*given) == ["Ring", "Wheel $1", "Campus2024, agents=6", "star, agents=6"]
    text = latex_table(of_rows(table("results"), TO), width=150)
    assert "Campus2024" in text and r"Wheel \$1" in text


def test_graphs_that_share_a_label_stay_apart():
    sizes = [{"topology": "ring", "agents": agents, "label": "Ring"} for agents in (4, 6)]
    assert places(*sizes) == ["agents=4", "agents=6"]
    families = [{"topology": name, "agents": 5, "label": "G"} for name in ("ring", "star")]
    assert places(*families) == ["G (ring)", "G (star)"]


def test_a_new_label_does_not_repeat_the_run():
    first, second = run("ring:4"), run({"topology": "ring:4", "label": "Square"})
    assert second.again and second.folder == first.folder and read_runs(first.folder)[0].graph_name == "Square"
    with pytest.raises(ConfigError, match="graph.label = 3"):
        run({"topology": "ring:4", "label": 3})


def test_the_title_does_not_count_seeds_as_graphs():
    runs = [run(graph, seed=seed) for graph in ("ring:6", "erdos-renyi:6", "star:6") for seed in range(2)]
    assert "over 3 graphs" in re.search("<h1>(.*)</h1>", html.page_of(compared(read_runs(*runs), TO), []))[1]


def test_step_sizes_by_graph_leave_the_label_but_a_grid_of_them_does_not():
    runs = [
        run(graph, method, step) for graph, step in (("ring:4", 0.5), ("star:4", 0.6)) for method in ("nids", "extra")
    ]
    assert {group.label for group in groups(runs)} == {"NIDS", "EXTRA"}
    assert tuned_values(table(runs))[2:] == [("NIDS", "ring", "step_size=0.5"), ("NIDS", "star", "step_size=0.6")]
    labels = {group.label for group in groups([*runs, run("ring:4", "nids", 0.6)])}
    assert labels == {"EXTRA", "NIDS (step_size=0.5)", "NIDS (step_size=0.6)"}


def test_an_untuned_run_is_drawn_only_where_it_costs_less():
    tuned_steps = {"ring:4": 0.1, "star:4": 0.4}
    runs = [
        run(graph, method, step, name="a-tuned") for graph, step in tuned_steps.items() for method in ("nids", "extra")
    ]
    runs += [run(graph, "nids", 0.2) for graph in tuned_steps]
    drawn = [(row.group.where, row.label) for row in at_their_best(table(runs)) if row.group.method == "NIDS"]
    assert drawn == [("ring", "NIDS"), ("star", "NIDS (tuned)")]


def test_runs_that_stopped_at_their_own_target_are_not_ranked():
    runs = [run(graph, method) for graph in ("ring:4", "star:4") for method in ("nids", "extra")]
    cells = heat_map(runs, to={"grad_norm_sq_worst": 1e-12}).axes[0].texts
    assert all(0 < float(cell.get_text()) <= 1e-6 and cell.get_fontweight() == "normal" for cell in cells)
    assert len({patch.get_facecolor() for patch in cells[0].axes.patches}) == 1


def test_the_notes_of_draw_have_the_settings_that_differ():
    runs = [run("ring:4", "lead", 0.3, algorithm={"momentum": 0.3, "mixing_step": 1}), run("ring:4")]
    figure, axes = plt.subplots()
    assert any(note.startswith("Momentum: ") and "0.3 for LEAD" in note for note in draw("rounds", runs, axes))
    plt.close(figure)


@pytest.mark.parametrize(("width", "points", "star"), [("column", 229, ""), ("page", 465, "*")])
def test_figures_for_a_paper_fit_and_are_legible(width, points, star, monkeypatch):
    steps = {"ring:6": 0.5, "star:6": 0.6, "complete:6": 0.7}
    runs = [run(graph, method, step) for graph, step in steps.items() for method in ("nids", "extra", "atc-tracking")]
    drawn, pictures = [], paper.pictures
    main_figures = {"heatmap", "bytes_per_agent", "gap"}

    def noted(*given):
        """What fits into a column also fits onto a page, so that takes only the main figures."""
        drawn.extend(one for one in pictures(*given) if width == "column" or one.name in main_figures)
        return drawn

    monkeypatch.setattr(paper, "pictures", noted)
    report(runs, "paper", formats=[], width=width)
    assert main_figures <= {picture.name for picture in drawn}
    for picture in drawn:
        box = re.search(rb"/MediaBox \[ 0 0 ([\d.]+)", Path(f"paper/{picture.name}.pdf").read_bytes())
        assert float(box[1]) == pytest.approx(points * 72 / 72.27)
        assert min(text.get_fontsize() for text in picture.figure.findobj(Text) if text.get_text()) >= 7
        extent = picture.figure.get_tightbbox()
        assert extent.x0 > -0.01 and extent.x1 < picture.figure.get_figwidth() + 0.01, picture.name
        assert rf"\begin{{figure{star}}}" in Path(f"paper/{picture.name}.tex").read_text()
    assert r"\textbf" in Path("paper/table.tex").read_text() and "size=0.6" in Path("paper/tuned.tex").read_text()
