"""From a study or from outcomes to tables and figures that a paper can use unchanged."""

import itertools
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError
from decentral.report import Run, common_target, draw, groups, html, read_runs, table
from decentral.report.drawing import figures, plots
from decentral.report.reading.targets import why_not
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.differences import uneven
from decentral.report.tables.latex import latex_table
from tests.support.cautions import cautions

TO = {"grad_norm_sq": 1e-10}
GRAPHS = ("ring", "torus", "barabasi-albert", "star")
METHODS = ("NIDS", "LEAD", "DPDC", "CEDAS", "COLD", "LT-ADMM")


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def made(write_run, tmp_path):
    numbers = itertools.count()

    def run(label, text="", seed=7, **record):
        read = Run.read(write_run(tmp_path / str(next(numbers)), label, rounds=800, edit=record))
        return replace(read, config=read.config.replace("seed = 7", f"seed = {seed}\n{text}"))

    return run


def on(topology, agents=8):
    return f'graph = {{ topology = "{topology}", agents = {agents} }}'


def ran(name, **keys):
    algorithm = {"name": name, "step_size": 0.05}
    return decentral.run(
        decentral.configure(algorithm=algorithm, problem="quadratic", graph="ring:4", rounds=8, **keys)
    )


def test_a_study_keeps_its_order_and_tells_a_refusal_from_a_crash(command):
    Path("s.toml").write_text(
        'rounds = 3\ngraph.agents = 4\nproblem = { name = "quadratic", l1 = 0.1 }\n[study.vary]\n'
        'graph.topology = ["star", "complete", "ring"]\nalgorithm.name = ["nids", "diging", "extra"]\n'
        "algorithm.step_size = [0.05]"
    )
    study = command("study", "s.toml", "--workers", 2)
    assert study.status == 1 and "3 refused" in study.out
    text = command("compare", "results", "--latex", "--columns", "rounds", "--to", "gap=1e-10").out
    assert re.search(r"NIDS.* & DIGing.* & .*EXTRA", text)
    assert re.findall(r"^(\w+) & [^&]*3 & n/a & [^&]*3", text, re.MULTILINE) == ["star", "complete", "ring"]
    assert "DIGing: did not run" in text and "crashed" not in text and "not recorded" not in text
    refused = read_runs("results/s")[1]
    for why, expected in (("l1 needs a prox", "did not run"), ("KeyError: 'x'", "crashed")):
        older = replace(refused, record={"status": "failed", "why": why})
        assert expected in cautions(table([older]))[0]


@pytest.mark.parametrize("count", [4, 6])
def test_methods_on_several_graphs_make_one_table(made, count):
    text = latex_table(
        of_rows(table([made(label, on(graph)) for graph in GRAPHS for label in METHODS[:count]], sort="study"), TO)
    )
    _, body = text.split(r"\toprule")
    assert sorted(METHODS[:count], key=body.index) == list(METHODS[:count])


@pytest.mark.parametrize("axis", ["modelled", "gradients"])
def test_labels_of_small_panels_do_not_overlap_and_no_curve_is_cut(made, axis):
    runs = [made("LEAD", on(f"random-{graph}-graph", n)) for graph in GRAPHS for n in (16, 36)]
    runs += [replace(run, record=run.record | {"label": "Other"}) for run in runs]
    runs[0].trace["grad_norm_sq"][0] = 1e3
    figure = plots.convergence(groups(runs), axis, to=TO)
    with figures.styled():
        figure.draw_without_rendering()
    texts = [text for panel in figure.axes for text in (panel.title, panel.xaxis.label) if text.get_text()]
    texts += [*figure.legends, *(text for frame in figure.subfigs for text in frame.texts)]
    for one, other in itertools.combinations(texts, 2):
        assert not one.get_window_extent().overlaps(other.get_window_extent())
    assert figure.axes[0].get_ylim()[1] > 1e3


def test_each_graph_is_drawn_once_and_each_family_first(made):
    runs = []
    for graph, size, seed in itertools.product(GRAPHS, (3, 4), (0, 1)):
        facts = {"name": f"{graph}:{size}", "agents": size, "arcs": [[seed, 2]]}
        runs.append(made("LT-ADMM", on(graph, size), seed, graph=facts, data={}))
    titles = [picture.figure.axes[0].get_title() for picture in plots.setting_pictures(runs)]
    assert titles == [f"{graph}:{size}" for size in (3, 4) for graph in GRAPHS]


def test_forecasts_and_titles_can_be_left_out(made, command, monkeypatch):
    def texts(figure, format="png"):
        found = figure.findobj(lambda artist: hasattr(artist, "get_text"))
        return " ".join(artist.get_text() for artist in found).encode()

    monkeypatch.setattr(figures, "render", texts)
    monkeypatch.setattr(figures, "fix_layout", lambda figure: None)
    run = made("COLD", expected_rounds=500)
    for out, flags in (("all", []), ("bare", ["--no-forecasts", "--no-titles"])):
        assert command("report", run.folder, "--out", out, *flags).status == 0
        drawn = Path(out, "rounds.png").read_text() + Path(out, "graph.png").read_text()
        assert [words in drawn for words in ("expected rate", "ring:8")] == [not flags] * 2
        assert "Reconstructed" not in drawn and "Reconstructed" in Path(out, "report.html").read_text()


def test_outcomes_are_drawn_with_a_target_only_if_there_is_one():
    first, second = ran("nids"), ran("extra")
    for runs, to, lines in ((first, None, 1), ([first, second], None, 2), ((first, str(second.folder)), TO, 3)):
        panel = Figure().add_subplot()
        draw("rounds", runs, panel, to=to)
        assert len(panel.lines) == lines and panel.lines[-1].get_label().startswith("target") == bool(to)
        assert np.array_equal(panel.lines[0].get_ydata(), first.trace["grad_norm_sq"])
    assert len(table([first, second])) == 2
    with pytest.raises(ConfigError, match="got dict as a run"):
        draw("rounds", [first.trace], panel)


@pytest.mark.core
def test_a_metric_of_the_user_keeps_its_sign():
    Path("m.py").write_text("def negative(x): return -abs(x).sum()\ndef size(x): return 1 + abs(x).sum()")
    record = {"metrics": ["distance_sq", "m.py:negative", "m.py:size"]}
    outcomes = [ran("nids", seed=seed, record=record) for seed in range(3)]
    panel = Figure().add_subplot()
    draw("rounds", outcomes, panel, metric="negative")
    median = np.median([outcome.trace["negative"] for outcome in outcomes], axis=0)
    assert np.array_equal(panel.lines[0].get_ydata(), median) and panel.get_ylim()[0] < median.min()
    page = html.page_of(compared(read_runs(*outcomes)), [])
    assert '"size":"size"' in page and '"target":{"negative":null' in page


@pytest.mark.parametrize(
    "one, other, expected",
    [
        ("problem.params.hidden = [32]", "problem.params.hidden = [8, 4]", ["hidden=32", "hidden=8/4"]),
        ("", "schedule = { a = 5.0, b = 100.0 }", ["constant step", "a=5, b=100"]),
        ("", "problem.l1 = 2.0", ["l1=0", "l1=2"]),
        ("faults = [{ round = 5 }]", "faults = []", ["faults=round=5", "faults=none"]),
    ],
)
def test_labels_show_no_code(made, one, other, expected):
    labels = [group.label for group in groups([made("LEAD", one), made("LEAD", other)])]
    assert labels == [f"LEAD ({words})" for words in expected]


def test_the_problem_is_described_without_code(made):
    run = made("LEAD", 'problem = { name = "torch", params.hidden = [32] }')
    run.record["problem"]["description"] = "torch module, params = {'hidden': [32]}"
    assert "is torch module (hidden=32, 123 parameters)" in html.page_of(compared([run], TO), [])


def test_a_schedule_for_one_method_is_shown(made):
    runs = [made("LEAD", "schedule.b = 9.0"), made("DPDC")]
    assert uneven(groups(runs)) == ["schedule.b: 9 for LEAD; - for DPDC"]


@pytest.mark.parametrize("key", ["decay", "warm_up", "cosine", "estimator.warm_up", "estimator.cosine"])
def test_a_schedule_of_the_method_or_its_estimator_is_shown(made, key):
    def with_own(value):
        run = made("DPDC")
        return replace(run, config=run.config.replace("[algorithm]\n", f"[algorithm]\n{key} = {value}\n"))

    assert uneven(groups([made("LEAD"), with_own(9)])) == [f"algorithm.{key}: 0 for LEAD; 9 for DPDC"]
    assert uneven(groups([made("LEAD"), with_own(0)])) == []


def test_the_page_ranks_the_published_methods_apart(made):
    variant = made("LT-ADMM-CC", algorithm="lead", origin="paper", variant="5 local steps")
    page = html.page_of(compared([made("LEAD"), made("DPDC"), variant], TO), [])
    assert ">Published methods: LEAD needs" in page and "With variants: LT-ADMM-CC*" in page
    assert page.index("<th>DPDC") > page.index("<th>LT-ADMM-CC*")


def test_the_page_joins_the_rows_that_have_the_metric(made):
    run = made("LEAD")
    run.trace["grad_norm_sq"][run.trace["round"] % 100 > 0] = np.nan
    assert '"rounds":[0,100,200,300,400]' in html.page_of(compared([run], TO), [])


def test_the_default_target_is_not_met_at_the_start(made):
    run = replace(made("LEAD", target=None), trace={"round": np.arange(2.0), "loss": np.array([2.3, 2.1004])})
    assert common_target([run]) == {"loss": 2.101}


def test_a_divergence_is_stated_once(made):
    run = made("D-PSGD", status="diverged", why="round 800: agent 1 has entries beyond 1e+10: the method diverged")
    assert why_not(run, TO) == "diverged after 800 rounds: " + run.run_record.why
