"""The bits, the ranges over seeds and the paragraph on the set-up agree with the runs."""

import csv
import io
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError
from decentral.report import draw, heat_map, html, read_runs, report
from decentral.report.drawing.setting_plots import graph_caption
from decentral.report.paragraph import paragraph
from decentral.report.reading.groups import range_in_words
from decentral.report.tables.comparison import compared
from decentral.report.tables.differences import tuned_values
from decentral.report.tables.latex import latex_table

RANDOM = "erdos-renyi:8,p=0.4"
MESSAGE_BITS = 4 * 30 + 32  # 30 entries and a scale
WIRE_BITS = MESSAGE_BITS + 8 * 16


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    """LEAD, CEDAS and COLD with the same step sizes, on a complete and a random graph, with three seeds."""
    steps = {"algorithm.step_size": 0.3, "algorithm.mixing_step": 0.8}
    with_reference = steps | {"algorithm.reference_step": 0.5}
    config = {
        "published": True,
        "rounds": 500,
        "target": {"grad_norm_sq_worst": 1e-4},
        "out": str(tmp_path_factory.mktemp("study")),
        "data": {"name": "breast-cancer", "split": "sorted"},
        "algorithm": {"name": "lead", "compressor": "quantize:4"},
        "study": {
            "seeds": 3,
            "vary": {"algorithm.name": ["lead", "cedas", "cold"], "graph": ["complete:8", RANDOM]},
            "methods": {"lead": with_reference, "cedas": with_reference, "cold": steps},
        },
    }
    return read_runs(decentral.run_study(config, workers=1, quiet=True).attrs["folder"])


def runs_of(study, label="LEAD", graph=RANDOM):
    return [run for run in study if run.label == label and run.graph_name == graph]


def messages(run):
    """Return the messages that an agent has sent on average."""
    return run.rounds * 2 * run.record["graph"]["edges"] / 8


def span(values, form):
    assert min(values) < max(values)
    return f"{min(values):{form}} to {max(values):{form}}"


def with_parameters(run, **values):
    return replace(run, record=run.record | {"parameters": run.record["parameters"] | values})


@pytest.mark.parametrize(
    ("cost", "bits", "words"), [("ideal_bits", MESSAGE_BITS, "without headers"), ("bits", WIRE_BITS, "with headers")]
)
def test_each_view_has_the_bits_of_the_messages_and_says_which(command, study, cost, bits, words):
    folder, own = study[0].folder.parent, runs_of(study)
    median = np.median([bits * messages(run) for run in own])
    text = f"{median / 1000:.3g} kbit"
    latex = command("compare", folder, "--latex", "--columns", f"rounds,{cost}").out
    assert text in latex and f"Bits {words}" in latex
    terminal = command("compare", folder, "--traffic", cost).out
    assert text in terminal and "headers" in terminal and "fewest bits" in terminal and "bytes" not in terminal
    page = html.page_of(compared(study, traffic=cost), [])
    assert text in page and f"Bits {words}" in page
    cells = heat_map(study, cost)
    assert text in [" ".join(cell.get_text().split()) for cell in cells.axes[0].texts] and words in cells.get_suptitle()
    panel = Figure().add_subplot()
    draw(cost, own, panel)
    assert panel.lines[0].get_xdata()[-1] == pytest.approx(median) and words in panel.get_xlabel()
    at_budget = compared(own[0], at=f"{cost}={5.5 * bits * messages(own[0]) / own[0].rounds}")
    assert at_budget.rows[0].costs[0]["rounds"] == 5 and words in at_budget.aim


def test_csv_has_the_ideal_bits_of_each_run(command, study):
    rows = csv.DictReader(io.StringIO(command("compare", study[0].folder.parent, "--csv").out))
    assert [float(row["ideal_bits"]) for row in rows] == pytest.approx([MESSAGE_BITS * messages(run) for run in study])


def test_the_table_counts_the_bits_of_the_chosen_figure(study):
    report(study, "paper", width="column", figure="grad_norm_sq_worst:ideal_bits")
    for name in ("table", "setup", "grad_norm_sq_worst-ideal_bits"):
        text = Path("paper", f"{name}.tex").read_text()
        assert "Bits without headers" in text and "bytes" not in text.lower()


def test_an_unknown_unit_of_traffic_is_refused(study):
    with pytest.raises(ConfigError, match='unknown unit of traffic "rounds".*ideal_bits'):
        compared(study, traffic="rounds")


def test_the_spectral_gap_of_a_random_graph_is_a_range(command, study):
    own = runs_of(study)
    gaps = span([run.record["graph"]["gap"] for run in own], ".2g")
    assert f"spectral gap {gaps}" in command("compare", study[0].folder.parent).out
    assert gaps.replace(" to ", r" to\\") in latex_table(compared(study), width="page")
    by_name, by_gap = Figure().subplots(2)
    draw("properties", study, by_name)
    draw("gap", study, by_gap)
    assert gaps in by_name.get_xticklabels()[0].get_text() and by_gap.get_xlabel().startswith("median spectral gap")
    assert "as drawn with seed 1" in graph_caption(own[1])


@pytest.mark.parametrize("configured", ['"auto"', "0.3"])  # A restart can change a given value.
def test_step_sizes_that_differ_between_seeds_are_a_range(study, configured):
    runs = []
    for run, step in zip(runs_of(study), (0.2, 0.1, 0.3), strict=True):
        run = with_parameters(run, step_size=step)
        config = run.config.replace("step_size = 0.3", f"step_size = {configured}")
        runs.append(replace(run, config=config, record=run.record | {"name": "lead-tuned"}))
    comparison = compared(runs)
    assert "step_size=0.1 to 0.3" in tuned_values(comparison.rows)[0][2]
    assert "<b>step_size</b> 0.1 to 0.3" in html.page_of(comparison, [])


def test_a_range_has_no_two_equal_ends():
    assert range_in_words([0.12341, 0.12342]) == "0.1234" and range_in_words([8, None, 5, 1200]) == "5 to 1,200"


def test_the_paragraph_has_the_numbers_of_the_runs(study):
    graphs = [run.record["graph"] for run in runs_of(study)]
    edges, gaps = span([graph["edges"] for graph in graphs], "d"), span([graph["gap"] for graph in graphs], ".2g")
    text = paragraph(compared(study))
    for part in (
        "logistic regression (l2 = 0.1, no intercept, agents weighted equally, 30 parameters)",
        "breast-cancer (569 training samples, 30 features, scaled to mean 0 and variance 1)",
        "in the order of their labels (71 to 72 per agent)",
        "complete:8 (8 agents, 28 edges, spectral gap 1)",
        f"{RANDOM} (a new one for each seed, 8 agents, {edges} edges, spectral gap {gaps})",
        "We compare LEAD, CEDAS and COLD (reconstructed).",
        "Messages are compressed by quantize (bits=4, ",
        "The step sizes are fixed in advance.",
        "3 seeds (0 to 2)",
        "≤ 0.0001, or else after 500 rounds",
        "CEDAS is LEAD with a rescaled dual variable",
    ):
        assert part in text


def test_the_paragraph_names_no_method_that_did_not_run(study):
    assert "CEDAS" not in paragraph(compared([run for run in study if run.label != "CEDAS"]))


def test_the_paragraph_tells_the_methods_apart(study):
    saga = {"estimator": {"name": "saga", "batch": 8}, "local_steps": 5, "compressor": {"name": "identity"}}
    text = paragraph(compared([with_parameters(run, **saga) if run.label == "COLD" else run for run in study]))
    assert ") for LEAD and CEDAS; uncompressed for COLD." in text
    assert "for LEAD and CEDAS; SAGA gradients (batch size 8) with 5 local steps per round for COLD." in text


def test_the_paragraph_names_the_file_of_the_data(study):
    run = study[0]
    config = run.config.replace("[data]\n", "[data]\npath = 'tables/wards.csv'\n")
    run = replace(run, config=config, record=run.record | {"data": run.record["data"] | {"name": "file"}})
    assert "The data set is wards.csv (569 " in paragraph(compared(run))


def test_the_text_of_users_stays_text_in_the_paragraph(study):
    run = study[0]
    run = replace(run, config=run.config.replace("[graph]\n", "[graph]\nlabel = '<b>50% & \\input{x}_$'\n"))
    page = report(run, "paper", width="column", figure="gap:rounds")
    assert r"\textless{}b\textgreater{}50\% \& \textbackslash{}input\{x\}\_\$ (" in Path("paper/setup.tex").read_text()
    assert "The graph is &lt;b&gt;50% &amp; " in page.read_text()


def test_the_paragraph_has_the_trials_of_tuning_if_they_are_recorded(command):
    pytest.importorskip("optuna")
    Path("s.toml").write_text(
        'rounds = 200\ntarget = { gap = 1e-3 }\nproblem = "quadratic"\ngraph = "ring:4"\n'
        'algorithm = { name = "nids", step_size = 0.05 }\nstudy = { seeds = 2 }\n'
    )
    assert command("tune", "s.toml", "--trials", "2", "--for", "bytes", "--workers", "1").status == 0
    folder = Path("results/s-tuned-bytes")
    text = paragraph(compared(folder))
    assert "2 trials per method to minimize the bytes" in text and "No trial used the seed of a reported run" in text
    stored = json.loads((folder / "study.json").read_text())
    del stored["tuned_trials"], stored["tuned_seeds"]  # as in version 0.16.0
    (folder / "study.json").write_text(json.dumps(stored))
    text = paragraph(compared(folder))
    assert "the same number of trials per method" in text and "No trial" not in text
