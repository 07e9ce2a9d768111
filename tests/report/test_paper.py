"""Tables and figures for a paper, and the notes on results that would mislead."""

from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError
from decentral.report import Run, draw, groups, read_runs, table
from decentral.report.drawing import size_plots
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import by_run
from tests.support.cautions import cautions

TO = {"grad_norm_sq": 1e-10}
STEPS = {"step_size": 0.1, "mixing_step": 1.0}
LEAD = {"name": "lead", "reference_step": 1.0, "compressor": "quantize:8", **STEPS}
COLD = {"name": "cold", "compressor": "quantize:8", **STEPS}


@pytest.fixture
def made(write_run, tmp_path):
    """`made(label, text, agents)` is a made-up run with more lines in its configuration."""

    def run(label, text="", agents=8):
        graph = {"agents": agents, "edges": agents, "gap": 1 / (agents + len(text))}
        folder = write_run(tmp_path / str(len(list(tmp_path.iterdir()))), label, edit={"graph": graph})
        config = folder / "config.toml"
        config.write_text(config.read_text().replace("[algorithm]", f"{text}\n[algorithm]"))
        return Run.read(folder)

    return run


@pytest.fixture
def sizes(made):
    return [
        made(label, f'graph = {{ topology = "{name}", agents = {n} }}', n)
        for name in ("ring", "star")
        for n in (16, 4, 8)
        for label in ("LEAD", "DPDC")
    ]


def ran(out, algorithm, graph="ring:4"):
    keys = {"problem": "quadratic", "graph": graph, "rounds": 8, "out": str(out)}
    return Run.read(decentral.run(decentral.configure(algorithm=algorithm, **keys)).folder)


def test_a_study_has_its_methods_as_columns(sizes):
    rows = table(sizes)
    rounds = {row.group.label: f"{row.median('rounds'):.0f}" for row in rows}
    text = latex_table(of_rows(rows, TO), ["rounds"])
    assert "& LEAD & DPDC \\\\" in text and "bytes" not in text
    assert text.count(f"& \\textbf{{{rounds['LEAD']}}} & {rounds['DPDC']} \\\\") == 6
    assert "method & rounds \\\\" in latex_table(of_rows(rows, TO), ["rounds"], methods="rows")


def test_columns_that_do_not_fit_continue_below(nine):
    rows, columns = table(read_runs(nine)), ["rounds", "gradients", "bytes", "bytes_per_arc", "modelled", "best"]
    narrow, wide = (latex_table(of_rows(rows, TO), columns, width=width) for width in ("column", "page"))
    assert (narrow.count("\\toprule"), wide.count("\\toprule")) == (2, 1)
    assert narrow.count("3,133,900") == 1 and narrow.count("\nLT-ADMM-CC* & ") == 2


def test_a_study_has_quartiles_on_request_and_one_cost_if_two_are_too_tall(sizes):
    rows = [
        replace(row, group=replace(row.group, runs=2 * row.group.runs, seeds=(0, 1)), costs=(*row.costs, {"rounds": 1}))
        for row in table(sizes)
    ]
    assert "quartiles" not in latex_table(of_rows(rows, TO)) and "rounds" in latex_table(of_rows(rows, TO))
    assert latex_table(of_rows(rows, TO), ["rounds", "quartiles"]).count("--") == len(rows)
    many = [replace(row, group=replace(row.group, place={"graph.agents": k})) for k in range(40) for row in rows[:2]]
    assert "rounds" not in latex_table(of_rows(many, TO)) and "taller than a page" not in latex_table(of_rows(many, TO))
    assert "taller than a page" in latex_table(of_rows(many, TO), ["rounds", "bytes"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--columns round", 'did you mean "rounds"'),
        ("--latex --width wide", '"column", "page"'),
        ("--width page", "require --latex"),
        ("--csv --columns rounds", "always have all columns"),
    ],
)
def test_wrong_options_of_a_table_are_refused(command, nine, options, message):
    result = command("compare", nine, *options.split())
    assert result.status == 2 and message in result.err


def test_a_table_in_a_pipe_has_80_columns_and_whole_numbers(command, write_run, tmp_path):
    write_run(tmp_path / "runs" / "a", "LT-ADMM-CC", edit={"label": "A method with a long name of its own"})
    out = command("compare", tmp_path / "runs").out
    assert max(map(len, out.splitlines())) <= 80 and "3,133,900" in out and "88.1 kB" in out


@pytest.mark.core
def test_each_method_and_family_has_a_line_over_the_agents(sizes):
    panel = Figure().add_subplot()
    assert draw("agents", sizes, panel) == []
    labels = [text.get_text() for text in panel.get_legend().get_texts()]
    assert labels == ["LEAD, ring", "DPDC, ring", "LEAD, star", "DPDC, star"]
    lines = [line for line in panel.lines if line.get_label() in labels]
    assert len({line.get_linewidth() for line in lines}) == 1
    spent = {row.group.runs[0].settings["graph.agents"]: row for row in table(sizes) if row.group.label == "LEAD"}
    assert lines[0].get_xydata().tolist() == [[n, spent[n].median("bytes_per_agent")] for n in (4, 8, 16)]


def test_parameters_make_a_family_unless_they_follow_the_size(made):
    def labels(pairs):
        runs = [made("LEAD", f'graph = {{ topology = "g", agents = {n}, params.p = {p} }}', n) for n, p in pairs]
        return [line.label for line in size_plots.lines_of(table(runs))]

    assert labels([(4, 2), (9, 3)]) == ["LEAD"]
    assert labels([(4, 2), (9, 2), (4, 3), (9, 3)]) == ["LEAD, p=2", "LEAD, p=3"]
    assert labels([(4, 2), (4, 3)]) == []


@pytest.mark.parametrize(
    ("name", "panels"), [("overview", 6), ("rounds", 6), ("consensus", 6), ("gap", 3), ("properties", 3), ("split", 1)]
)
def test_figures_are_drawn_onto_given_axes(sizes, name, panels):
    figure = Figure()
    draw(name, sizes, figure.subplots(1, panels))
    assert all(panel.has_data() for panel in figure.axes) and figure.axes[-1].get_legend() and not figure.legends


def test_drawing_refuses_what_the_runs_do_not_have(sizes, nine):
    panel = Figure().add_subplot()
    with pytest.raises(ConfigError, match=r"needs 6 axes \(ring, agents=4; .*but got 1"):
        draw("rounds", sizes, panel)
    with pytest.raises(ConfigError, match="the number of agents varies"):
        draw("agents", nine, panel)
    with pytest.raises(ConfigError, match='did you mean "agents"'):
        draw("agent", nine, panel)
    assert not panel.has_data()


def test_the_network_is_a_setting_and_omitted_keys_have_their_defaults(made):
    runs = [made(label, text) for text in ("", "network.loss = 0.2") for label in ("LEAD", "DPDC")]
    assert [group.where for group in groups(runs)] == ["loss=0", "loss=0", "loss=0.2", "loss=0.2"]
    assert by_run(compared([runs[0], made("LEAD", "published = true")]))["published"] == [False, True]


def test_a_run_without_bytes_and_a_crash_get_notes_everywhere(made):
    silent, crashed = made("LEAD"), made("D-PSGD")
    silent.trace["wire_bytes"] = np.zeros(silent.rows)
    runs = [silent, replace(crashed, record=crashed.record | {"status": "failed", "why": "KeyError"})]
    assert cautions(table(runs)) == [
        "D-PSGD: crashed (KeyError).",
        "D-PSGD: the step is larger than 1/(2L).",
        "LEAD sent no bytes: no agent communicated with another.",
    ]
    caption = " ".join(draw("rounds", runs, Figure().add_subplot(), to=TO))
    for text in (latex_table(of_rows(table(runs), TO)), page_of(compared(runs, TO), []), caption):
        assert "LEAD sent no bytes" in text and "D-PSGD: crashed" in text
