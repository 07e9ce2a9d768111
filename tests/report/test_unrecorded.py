"""No view gives the value of one round for another's, and each says how to record what is missing."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError, RunWarning
from decentral.report import Run, draw, table
from decentral.report.drawing import plots
from decentral.report.html import page_of
from decentral.report.tables.comparison import compared
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import by_run

WORST = "grad_norm_sq_worst"
REMEDY = f'set record.metrics = ["grad_norm_sq", "{WORST}"]'


@pytest.fixture
def made(write_run, tmp_path):
    """Make a run that stops at its target. Its worst agent is 100 times worse than the mean model."""

    def run(label="LEAD", seed=0, every=None, late=0):
        whole = Run.read(write_run(tmp_path / f"{label}-{seed}-{every}", label, edit={"target": {WORST: 1e-8}}))
        rows = np.arange(whole.rows)
        if seed:  # irregular rounds
            rows = np.unique([0, whole.rows - 1, *np.random.default_rng(seed).choice(rows, 40)])
        trace = {name: column[rows] for name, column in whole.trace.items()}
        trace["round"] = trace["round"] + np.where(rows > 0, 7 * seed, 0)
        has_worst = (rows == 0) | (np.arange(len(rows)) >= len(rows) - 1 - late)
        if every:
            has_worst |= rows % every == 0
        trace[WORST] = np.where(has_worst, 100 * trace["grad_norm_sq"], np.nan)
        config = whole.config.replace("seed = 7", f"seed = {seed}") + '[record]\nmetrics = ["grad_norm_sq"]\n'
        return replace(whole, trace=trace, config=config)

    return run


def lines_of(comparison):
    return " ".join(note.line for note in comparison.notes)


@pytest.mark.parametrize("at", ["rounds=100", "bytes=30000", "gradients=400000"])
def test_a_budget_does_not_show_the_start_value(made, at):
    comparison = compared([made(), made("CEDAS")], at=at, metrics=[WORST])
    records = by_run(comparison)
    assert records[WORST] == records["best"] == [None, None]
    assert all(f"did not record {WORST}" in why for why in records["why"])
    assert comparison.verdict() == "" and REMEDY in lines_of(comparison)


def test_an_earlier_value_is_shown_only_if_it_is_recent_and_then_with_a_note(made):
    run = made(every=50)
    exact, recent, old = (by_run(compared(run, at=f"rounds={rounds}")) for rounds in (100, 104, 140))
    assert exact[WORST] == recent[WORST] == [run.trace[WORST][100]] and old[WORST] == [None]
    assert exact["why"] == [None]
    assert "before the round shown" in recent["why"][0] and f"did not record {WORST}" in old["why"][0]


def test_a_budget_before_the_second_row_has_no_values(made):
    comparison = compared(made(seed=1), at="rounds=2", metrics=["gap"])
    assert by_run(comparison)["gap"] == [None] and "set record.every = 1" in lines_of(comparison)
    before_the_first_round = by_run(compared(made(), at="bytes=1", metrics=["gap"]))
    assert before_the_first_round["gap"][0] > 0


@pytest.mark.parametrize("late", [0, 3])
def test_a_looser_target_has_unknown_costs(made, late):
    runs = [made(label, seed, late=late) for label in ("LEAD", "CEDAS") for seed in (1, 2)]
    comparison = compared(runs, {WORST: 1e-3})
    records = by_run(comparison)
    assert set(records["rounds"]) == set(records["bytes_per_agent"]) == {None} and all(records["reached"])
    assert comparison.verdict() == "" and REMEDY in lines_of(comparison)
    assert "its cost is unknown" in latex_table(comparison)
    assert by_run(compared(runs))["rounds"] == [run.rounds for run in runs]
    with pytest.raises(ConfigError, match="unknown cost"):
        draw("properties", runs, Figure().subplots(), to={WORST: 1e-3})


def test_no_method_wins_against_one_with_unknown_costs(made):
    comparison = compared([made(every=1), made("NIDS", every=1), made("CEDAS")], {WORST: 1e-3})
    assert not any(cell.is_best for column in comparison.columns for cell in column.cells)
    assert "do not decide" in comparison.verdict() and "fewest" not in comparison.verdict()


def test_a_looser_target_keeps_the_costs_of_a_metric_that_is_recorded_regularly(made):
    run = made(every=4)
    (row,) = table(run, {WORST: 1e-3})
    assert row.median("rounds") == np.argmax(run.trace[WORST] <= 1e-3)


def test_an_interrupted_run_has_no_best_value_from_its_start(made):
    run = made()
    trace = {name: column[:50] for name, column in run.trace.items()}
    run = replace(run, trace=trace, record=run.record | {"status": "interrupted"})
    assert by_run(compared(run))["best"] == [None]


def test_sparse_values_are_drawn_as_the_points_that_the_runs_recorded(made):
    runs, axes = [made(seed=seed, late=1) for seed in (1, 2, 3)], Figure().subplots()
    notes = draw("rounds", runs, axes, metric=WORST)
    (points,) = [line for line in axes.lines if line.get_label() == "LEAD"]
    recorded = [(k, value) for run in runs for k, value in zip(run.trace["round"], run.trace[WORST], strict=True)]
    assert points.get_linestyle() == "None"
    assert sorted(map(tuple, points.get_xydata())) == sorted(pair for pair in recorded if pair[1] > 0)
    assert REMEDY in " ".join(notes)


@pytest.mark.parametrize("every", [None, 1])
def test_curves_show_the_target_and_where_every_agent_met_it(made, every):
    runs, axes = [made(seed=seed, every=every) for seed in (1, 2, 3)], Figure().subplots()
    notes = draw("rounds", runs, axes)
    (star,) = [one.get_offsets()[0] for one in axes.collections if one.get_zorder() == 3 and len(one.get_offsets())]
    assert star[0] == table(runs)[0].median("rounds") and star[1] <= 1e-8
    assert ([1e-8, 1e-8] in [list(line.get_ydata()) for line in axes.lines]) == bool(every)  # or the mean model
    assert plots.ARRIVED in [text.get_text() for text in axes.get_legend().get_texts()]
    assert "record.metrics" not in " ".join(notes)


def test_the_page_has_points_the_target_and_the_arrival(made):
    run = made()
    page = page_of(compared(run), [])
    data = json.loads(re.search(r'id="data"[^>]*>(.*?)</script>', page, re.S)[1])
    (group,) = data["groups"]
    assert next(iter(data["target"].items())) == ("grad_norm_sq", None) and data["target"][WORST] == 1e-8
    assert WORST not in group["y"] and group["points"][WORST]["x"]["rounds"] == [0, run.rounds]
    assert group["arrivals"]["grad_norm_sq"] == run.trace["grad_norm_sq"][-1]
    assert REMEDY in data["notes"][WORST] and "--to" not in page


def test_the_advice_works_and_the_table_has_the_chosen_work(tmp_path):
    def run(**more):
        keys = {"graph": "ring:4", "data": "breast-cancer", "problem": {"l2": 0.1}, "target": {WORST: 1e-8}}
        algorithm = {"name": "lt-admm-cc", "estimator": "saga"}
        return decentral.run(decentral.configure(rounds="auto", algorithm=algorithm, out=str(tmp_path), **keys, **more))

    sparse = run(record={"every": 1})
    with pytest.warns(RunWarning, match="unknown cost"):
        first = decentral.results(sparse.folder, to={WORST: 1e-3}).iloc[0]
    parameters = sparse.record["parameters"]
    assert first["chosen.local_steps"] == parameters["local_steps"]
    assert first["chosen.estimator.batch"] == parameters["estimator"]["batch"]
    with pytest.raises(ConfigError, match=r"add it to record\.metrics"):
        decentral.results(sparse.folder, to={"gap": 1e-3})

    (remedy,) = [one for note in compared(sparse.folder, {WORST: 1e-3}).notes for one in note.remedy]
    dense = run(record={"every": 1, "metrics": remedy.value})
    assert 0 < decentral.results(dense.folder, to={WORST: 1e-3})["rounds"][0] < dense.rounds
