"""What a page and the demo show first, and what they fold away."""

import re
from dataclasses import replace

import pytest

import decentral
from decentral.report import Run
from decentral.report.escaping import for_latex
from decentral.report.html import page_of
from decentral.report.reading.groups import listed
from decentral.report.tables.comparison import compared, priced
from decentral.report.tables.tidy import to_json
from decentral.report.tables.verdict import opening, scope

TASK = "4 agents on the graph ring:4 worked on "


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """A fast run, a slow one, and a slow one with small messages."""
    out = str(tmp_path_factory.mktemp("opening"))
    fast = {"name": "lead", "step_size": 0.1, "mixing_step": 1.0, "reference_step": 1.0}
    slow = fast | {"step_size": 0.05}
    methods = {"Fast": fast, "Slow": slow, "Small": slow | {"compressor": "quantize:8"}}
    keys = {"problem": "quadratic", "graph": "ring:4", "rounds": 3000, "target": {"gap": 1e-6}, "out": out}
    experiments = [
        decentral.configure(algorithm=method | {"label": label}, **keys) for label, method in methods.items()
    ]
    return [Run.read(decentral.run(experiment).folder) for experiment in experiments]


def said(runs, to=None, at=None):
    comparison = compared(runs, to, at)
    return opening(comparison.rows, comparison.to)


def test_the_opening_says_what_was_run_and_the_verdict_who_wins(runs):
    fast, slow, small = runs
    assert said([slow, fast]) == f"{TASK}random quadratics."
    assert said(runs, at="rounds=5") == ""
    assert (
        compared([slow, fast]).verdict().startswith("Fast needs the fewest bytes, rounds and gradients. Slow needs 2")
    )
    assert compared([small, slow]).verdict().endswith("Slow and Small tie for the fewest rounds and gradients.")


def test_a_page_has_the_sentence_the_plot_the_table_and_then_the_notes(runs):
    page = page_of(compared(runs), [])
    parts = [
        f'class="said">{TASK}',
        'id="curves"',
        '<table class="cost',
        'id="differences"',
        "<details",
        "on a convex problem",
    ]
    places = [page.index(part) for part in parts]
    assert places == sorted(places)
    assert scope(priced(runs, "1gbit,1ms", 1e-6)) == ""


def test_names_with_commas_stay_apart():
    assert listed(["A", "B, form E", "C"]) == "A, “B, form E” and C"
    assert listed(["A on “ring, agents=9”", "B; new"]) == "A on “ring, agents=9” and “B; new”"
    assert for_latex(listed(["B, form E"])) == "``B, form E''"
    assert listed(["A", "B (k=1, bits=2)", "C"]) == "A, B (k=1, bits=2) and C"


def ranked_on_page(comparison):
    return re.findall(r"<th>(\w+)</th><td data-value", page_of(comparison, []))


def test_the_table_of_a_page_begins_with_the_best(runs):
    fast, slow, small = runs
    assert ranked_on_page(compared([slow, fast, small])) == ["Small", "Fast", "Slow"]
    assert ranked_on_page(compared(priced([slow, small, fast], "1gbit,1ms", 1e-6)))[0] == "Fast"
    assert ranked_on_page(compared([slow, fast], at="rounds=20")) == ["Fast", "Slow"]
    assert ranked_on_page(compared([cut_short(fast), slow])) == ["Slow", "Fast"]


def cut_short(run, status="finished"):
    trace = {name: values[:5] for name, values in run.trace.items()}
    return replace(run, record=run.record | {"status": status}, trace=trace)


def test_a_page_shows_what_the_runs_recorded(runs):
    fast, slow, small = runs
    restarted = replace(slow, record=slow.record | {"attempts": [{"restart": 0}, {"restart": 1}], "warnings": ["a <b"]})
    comparison = compared([cut_short(fast), restarted, cut_short(small, "failed")])
    shown, _ = page_of(comparison, []).split('<details id="notes">')
    for words in ("restarted with", "Small: crashed", "not reached", "Slow: a &lt;b"):
        assert words in shown
    assert {note["kind"] for note in to_json(comparison)["remarks"]} == {note.kind.value for note in comparison.notes}
