"""A comparison shows the settings in which its rows differ, with the values that the runs were given."""

import json
import re
from dataclasses import replace

import pytest

import decentral
from decentral.report import Run, groups
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared
from decentral.report.tables.differences import differences, tuned_values, uneven
from decentral.report.tables.graph_verdict import graph_verdict
from decentral.report.tables.notes import UNTUNED

TO = {"grad_norm_sq_worst": 1e3}  # reached from the start
GIVEN = {"step sizes": "given"}


@pytest.fixture
def ran(tmp_path):
    def run(name, batch=10, config=None, **keys):
        estimator = keys.pop("estimator", {"name": "saga", "batch": batch})
        algorithm = {"name": name, "step_size": 0.1, "mixing_step": 0.5, "estimator": estimator}
        if name not in ("nids", "cold"):
            algorithm["reference_step"] = 1.0
        base = {"graph": "ring:4", "rounds": 1, "out": str(tmp_path), "record": {"metrics": list(TO)}}
        return Run.read(decentral.run(decentral.configure(algorithm=algorithm | keys, **base | (config or {}))).folder)

    return run


def shown(*runs):
    """The table, by name without marks and by heading."""
    table = differences(groups(runs))
    return {
        re.sub("[*†]", "", name): dict(zip(table.headings, line, strict=True)) for name, line in table.lines.items()
    }


@pytest.mark.core
def test_there_is_no_table_if_the_names_show_all_that_differs(ran):
    assert not shown(ran("lead"), ran("cedas"))
    grid = [ran(name, local_steps=steps) for name in ("lead", "cedas") for steps in (1, 5)]
    assert not shown(*grid) and not uneven(groups(grid))
    assert not shown(ran("lead", compressor="quantize:4"), ran("lead", compressor="quantize:8"))
    assert not shown(
        *(ran(name, config={"graph": graph}) for name in ("lead", "cedas") for graph in ("ring:4", "star:5"))
    )
    assert not shown(*(ran(name, config={"seed": seed}) for name in ("lead", "cedas") for seed in (1, 2)))


@pytest.mark.parametrize(
    ("keys", "heading", "of_lead", "of_cedas"),
    [
        ({"local_steps": 5}, "local steps", "5", "1"),
        ({"batch": 40}, "batch", "40", "10"),
        ({"momentum": 0.5}, "momentum", "0.5", "0"),
        ({"compressor": "quantize:4"}, "compressor", "quantize bits=4", "none"),
        ({"estimator": {"name": "sgd", "batch": 10}}, "estimator", "sgd", "saga"),
        ({"mixing_step": 1.2}, "other", "mixing_step=1.2, over-relaxation=yes", "mixing_step=0.5"),
        ({"dual_step": 2.0}, "other", "dual_step=2, long dual step=yes", "-"),
        ({"config": {"problem": {"l2": 0.5}}}, "other", "problem.l2=0.5", "problem.l2=0.1"),
        ({"config": {"dtype": "float32"}}, "other", "dtype=float32", "dtype=float64"),
        ({"config": {"seed": 3}}, "other", "seed=3", "seed=0"),
        ({"config": {"time": {"t_c": 7}}}, "other", "time.t_c=7", "time.t_c=1"),
    ],
)
def test_a_setting_that_differs_is_shown_with_its_values(ran, keys, heading, of_lead, of_cedas):
    runs = ran("lead", **keys), ran("cedas")
    assert list(shown(*runs).values()) == [GIVEN | {heading: of_lead}, GIVEN | {heading: of_cedas}]
    assert len(uneven(groups(runs))) == of_lead.count(",") + 1


def test_rows_of_one_label_get_their_own_lines_if_auto_chose_other_values(ran):
    ring, star = (ran("lead", config={"graph": graph}) for graph in ("ring:4", "star:4"))
    star = replace(star, record=star.record | {"parameters": star.record["parameters"] | {"local_steps": 7}})
    others = [ran("nids", config={"graph": graph}) for graph in ("ring:4", "star:4")]
    steps = {name: line["local steps"] for name, line in shown(ring, star, *others).items()}
    assert steps == {"LEAD on ring": "1", "LEAD on star": "7", "NIDS": "1"}


@pytest.mark.usefixtures("no_search")
def test_who_chose_the_step_sizes(ran):
    tuned = {"name": "x-tuned"}
    runs = ran("lead", config=tuned), ran("cedas", step_size="auto"), ran("nids"), ran("cold", mixing_step="auto")
    chosen = {name: line["step sizes"] for name, line in shown(*runs).items()}
    assert chosen == {"LEAD": "tuned", "CEDAS": "given, formula", "NIDS": "given", "COLD": "given, formula"}
    assert UNTUNED in compared(runs, TO).notes
    assert UNTUNED not in compared([runs[0], ran("cedas", config=tuned)], TO).notes


@pytest.mark.usefixtures("no_search")
def test_a_key_that_the_form_does_not_use_is_not_shown(tmp_path):
    def values(form):
        algorithm = {"name": "lt-admm-cc", "form": form}
        experiment = decentral.configure(
            name="x-tuned", algorithm=algorithm, graph="ring:4", rounds=1, out=str(tmp_path)
        )
        return str(tuned_values(compared(decentral.run(experiment)).rows))

    assert "relaxation" in values("E") and "relaxation" not in values("A")


@pytest.mark.parametrize("how", [("--to", "grad_norm_sq_worst=1e3"), ("--at", "rounds=1")])
def test_every_format_has_the_values(ran, command, how):
    runs = [ran("lead", momentum=0.5), ran("cedas")]
    compare = ("compare", runs[1].folder, runs[0].folder, *how)  # Within a folder, the second of their start decides.
    assert re.search(r"settings that differ.*momentum.*LEAD\* +0\.5 +given", command(*compare).out, re.S)
    assert re.search(r"LEAD\S* & 0\.5 & fixed", command(*compare, "--latex").out)
    assert "<th>LEAD*</th><td>0.5</td><td>given</td>" in page_of(compared(runs, TO), [])
    assert json.loads(command(*compare, "--json").out)["uneven"] == ["momentum: 0 for CEDAS; 0.5 for LEAD"]
    assert "LEAD* (momentum: 0.5; step sizes: given)" in command(*compare, "--csv").err


@pytest.mark.usefixtures("no_search")
def test_a_given_value_is_named_beside_automatic_ones(ran):
    auto = {"step_size": "auto", "reference_step": "auto"}
    table = shown(ran("lead", **auto, mixing_step=0.1), ran("cedas", **auto, mixing_step="auto"))
    assert table["LEAD"] == {"step sizes": "given, formula", "other": "mixing_step=0.1"}
    assert table["CEDAS"] == {"step sizes": "formula", "other": "-"}


def test_gradient_norms_in_other_coordinates_are_not_ranked(ran):
    def preconditioned(is_on):
        keys = {"data": "diabetes", "problem": {"name": "least-squares", "precondition": is_on}, "rounds": 200}
        return ran("nids", estimator="full", config=keys | {"record": {"metrics": ["grad_norm_sq", "gap"]}})

    runs = preconditioned(False), preconditioned(True)
    for comparison in (compared(runs, {"grad_norm_sq": 1.0}), compared(runs, at="end", metrics="grad_norm_sq")):
        assert [row.group.label for row in comparison.rows] == ["NIDS (precondition=no)", "NIDS (precondition=yes)"]
        assert not comparison.verdict()
        assert not any(cell.is_best for column in comparison.columns[:1] for cell in column.cells)
        assert any("different coordinates" in note.text for note in comparison.notes)
    by_gap = compared(runs, {"gap": 1.0})
    assert "the fewest" in by_gap.verdict()
    assert not any("different coordinates" in note.text for note in by_gap.notes)


def test_wins_on_different_graphs_are_no_tie(ran):
    def solved(name, graph, **keys):
        config = {"graph": graph, "problem": "quadratic", "rounds": 3000, "target": {"grad_norm_sq": 1e-8}}
        return ran(name, estimator="full", config=config | {"record": {}}, **keys)

    graphs = ("complete:16", "path:16")
    runs = [solved("lead", graph, step_size=1.5, mixing_step=1.0, reference_step=0.5) for graph in graphs]
    runs += [solved("nids", graph, step_size=0.3, mixing_step=1.0) for graph in graphs]
    assert "LEAD and NIDS each need the fewest" in compared(runs).verdict()


def test_the_best_graph_is_named_with_its_key(ran):
    config = {"problem": "quadratic", "rounds": 500, "target": {"grad_norm_sq": 1e-8}}
    graphs = [{"topology": "erdos-renyi", "agents": 12, "params": {"p": p}} for p in (0.3, 1.0)]
    runs = [ran("nids", estimator="full", step_size=1.0, config=config | {"graph": graph}) for graph in graphs]
    assert "By rounds, the best graph is p=1" in graph_verdict(compared(runs))[0]
