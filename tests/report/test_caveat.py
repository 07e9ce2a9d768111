"""A verdict between runs with automatic values says that a small factor may come from them, and how to tune them."""

import html
import shlex
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.report import Run, heat_map, read_runs
from decentral.report.compare import print_comparison
from decentral.report.comparison import compared
from decentral.report.graph_verdict import graph_verdict
from decentral.report.html import page_of
from decentral.report.retuning import study_of
from decentral.study import grid

SMALL_FACTOR = "a factor below two"


def made(method, rounds, source="search", graph="ring", every=1, name="", limit=1000):
    """A run whose gap falls geometrically, to 1e-8 after so many rounds. The source None stands for an old release."""
    step = "0.1" if source == "given" else '"auto"'
    config = f'seed = 0\nrounds = {limit}\n[algorithm]\nname = "{method}"\nstep_size = {step}\n'
    config += f'[graph]\ntopology = "{graph}"\n'
    k = np.arange(0.0, min(rounds, limit) + every, every)
    trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds"), k)
    trace |= {"wire_bytes": 800 * k, "gap": 0.999 * 1e-8 ** (k / rounds)}
    record = {"label": method, "name": name or method, "graph": {"agents": 8, "edges": 8}}
    record["status"] = "target" if rounds <= limit else "finished"
    if every == 1:
        record["target"] = {"gap": 1e-8}
    if source:
        record["sources"] = {"step_size": [source, ""]}
    return Run(Path(f"my runs/{method}-{graph}"), config, record, trace)


def caveat(runs, **how):
    notes = [note for note in compared(runs, **how).notes if note.command]
    assert len(notes) <= 1
    return "".join(note.line for note in notes)


@pytest.mark.parametrize(
    ("runs", "is_open"),
    [
        ([made("A", 100), made("B", 190)], True),
        ([made("A", 100), made("B", 100)], True),
        ([made("A", 100), made("B", 200)], False),
        ([made("A", 100), made("B", 300), made("C", 310)], False),
        ([made("A", 100, None), made("B", 150, None)], True),
        ([made("A", 100, "checkpoint"), made("B", 150, "restart")], True),
        ([made("A", 100, "given"), made("B", 150, "given")], False),
        ([made("A", 100, "default"), made("B", 150, "default")], False),
        ([made("A", 100, "given"), made("B", 150)], True),
        ([made("A", 100), made("B", 150, "given")], False),
        ([made("A", 100, name="a-tuned"), made("B", 150, name="b-tuned")], False),
        ([made("A", 900), made("B", 1100)], True),
        ([made("A", 100), made("B", 1100)], False),
        ([made("A", 100), made("A", 119, graph="star")], True),
        ([made("A", 100), made("A", 300, graph="star")], False),
        ([made("A", 100), made("A", 300, graph="star"), made("A", 330, graph="path")], True),
    ],
)
def test_only_a_small_factor_against_automatic_values_gets_the_caveat(runs, is_open):
    assert (SMALL_FACTOR in caveat(runs)) == is_open


def test_the_order_stands_and_every_view_has_one_command(capsys):
    comparison = compared([made("A", 100), made("B", 150, "formula"), made("C", 160, "formula")])
    command = "decentral tune 'my runs/A-ring' 'my runs/B-ring' 'my runs/C-ring' --for bytes"
    print_comparison(comparison)
    out = capsys.readouterr().out
    assert "A needs 1.5 times fewer bytes than B" in out and out.endswith(f"run:\n  {command}\n")
    assert "(by a search for A; by a formula for B and C)" in " ".join(out.split())
    assert html.unescape(page_of(comparison, [])).count(command) == 1


def test_a_search_against_a_formula_is_named_at_any_factor():
    line = caveat([made("A", 100), made("B", 500, "formula")])
    assert "by a formula for B), which may favor A" in line and SMALL_FACTOR not in line
    assert not caveat([made("A", 100, "formula"), made("B", 500)])


def test_the_factor_at_a_budget_is_not_that_of_the_errors_alone():
    line = caveat([made("A", 100), made("B", 150)], at="rounds=90")  # The gaps differ 250-fold.
    assert SMALL_FACTOR in line and line.endswith("--for gap --set rounds=90")
    assert not caveat([made("A", 100), made("B", 300)], at="rounds=90")


def test_the_command_has_the_target_of_the_table():
    line = caveat([made("A", 100), made("B", 150)], to={"gap": 1e-4})
    assert shlex.split(line)[-2:] == ["--set", "target={gap = 0.0001}"]


def test_a_heat_map_frames_what_the_verdict_ranks():
    runs = [made("A", 100), made("B", 300), made("A", 100, graph="star"), made("B", 150, graph="star")]
    runs += [made("A", 110, graph="path", every=50), made("B", 160, graph="path", every=50)]
    frames = [patch for patch in heat_map(runs).axes[0].patches if not patch.get_fill()]
    assert [(round(frame.get_y() + 0.44), frame.get_linestyle()) for frame in frames] == [(0, "solid"), (1, "dashed")]
    (column,) = compared(runs).columns_named(["rounds"])
    assert [cell.is_best for cell in column.cells] == [True, False, True, False, False, False]


def test_nothing_is_ranked_with_values_that_were_tuned_for_another_target():
    runs = [made(*one, graph=graph, name="x-tuned") for one in (("A", 100), ("B", 300)) for graph in ("ring", "star")]
    runs[1] = replace(runs[1], trace=made("A", 900).trace)
    assert graph_verdict(compared(runs)) and not graph_verdict(compared(runs, {"gap": 1e-4}))
    assert all(patch.get_fill() for patch in heat_map(runs, to={"gap": 1e-4}).axes[0].patches)


def test_the_study_to_tune_has_the_stored_runs(tmp_path):
    study = {"vary": {"algorithm": ["nids", "lead"], "graph": ["ring:4", "star:5"]}, "seeds": 2, "name": "s"}
    keys = {"problem": "quadratic", "target": {"gap": 1e-6}, "rounds": 200, "out": str(tmp_path), "study": study}
    decentral.run_study(keys, workers=1, quiet=True)
    runs = read_runs(tmp_path / "s")
    assert shlex.split(caveat(runs))[-4:-2] == ["tune", str(tmp_path / "s")]
    assert set(grid.from_tables(study_of(runs), (), Path("x")).folders) == {run.folder for run in runs}
