"""Metrics for which higher is better, with levels of any sign and empty cells."""

import io
import json

import numpy as np
import pytest
from rich.console import Console

from decentral import report
from decentral.errors import ConfigError
from decentral.report.drawing.cost_plots import aim
from decentral.report.drawing.plots import convergence
from decentral.report.reading.targets import stays, why_not
from decentral.report.tables.compare import show
from decentral.report.tables.comparison import compared, of_rows
from decentral.report.tables.latex import latex_table
from decentral.report.tables.tidy import by_run
from decentral.study.trials import DIVERGED, judged
from tests.support.cautions import cautions

MAXIMIZE = {"maximize": ["test_f1"]}
SCORES = {
    "LEAD": [-0.5, np.nan, 0.25, 0.75, 0.912],
    "NIDS": [-0.5, 0.75, 0.875, 0.8, np.nan],
    "COLD": [-0.5, -0.25, np.nan, -0.25, -0.125],
    "DPDC": [-0.5, 0.0, 0.5, 0.25, 0.125],
}


@pytest.fixture
def scored(write_run, tmp_path):
    def write(label, edit=MAXIMIZE):
        folder = write_run(tmp_path / label, label, rounds=4, edit={"target": None} | edit)
        cells = ["test_f1,test_loss"]
        for score, loss in zip(SCORES[label], ["2", "1.5", "", "1", "0.5"], strict=True):
            cells.append(f"{score},{loss}".replace("nan", ""))
        lines = (folder / "trace.csv").read_text().splitlines()
        (folder / "trace.csv").write_text("".join(f"{a},{b}\n" for a, b in zip(lines, cells, strict=True)))
        return report.Run.read(folder)

    return write


def test_a_target_is_a_lower_limit_and_the_highest_ranks_first(scored):
    runs = [scored("LEAD", {}), scored("COLD"), scored("DPDC"), scored("NIDS")]  # The first is older than `maximize`.
    to = {"test_f1": 0.75}
    rows = report.table(runs, to)
    found = [(row.group.method, row.median("rounds"), row.best) for row in rows]
    assert found == [("NIDS", 1, 0.875), ("LEAD", 3, 0.912), ("DPDC", None, 0.5), ("COLD", None, -0.125)]
    assert [row.group.method for row in report.table(runs, to, sort="best")] == ["LEAD", "NIDS", "DPDC", "COLD"]
    assert by_run(compared(runs[1:], to))["best"] == [-0.125, 0.5, 0.875]
    out = io.StringIO()
    show(rows, to, Console(file=out, width=120))
    for text in ("to reach test_f1 ≥ 0.75", "0.912", "not reached in 4 rounds: best -0.125"):
        assert text in out.getvalue()
    assert "maximize" not in out.getvalue()
    assert "Best: the largest" in latex_table(of_rows(rows, to))


def test_levels_may_be_zero_or_negative(scored):
    assert report.parse_target("test_f1=-0.25") == {"test_f1": -0.25}
    with pytest.raises(ConfigError, match="above 0"):
        report.parse_target("gap=0")
    runs = [scored("COLD", MAXIMIZE | {"target": {"test_f1": 0}}), scored("DPDC", {"target": {"test_f1": 0.5}})]
    to = report.common_target(runs)
    assert to == {"test_f1": 0}
    rows = report.table(runs, to)
    assert [row.median("rounds") for row in rows] == [1, None]
    assert "≥ $0$" in aim(rows, to)
    panel = convergence(report.groups(runs), metric="test_f1", to=to).axes[0]
    assert panel.get_yscale() == "linear" and panel.lines[-1].get_label() == "target 0"


def test_the_page_follows_the_direction(scored):
    text = report.html.page_of(compared([scored("LEAD"), scored("NIDS")], {"test_f1": 0.8}), [])
    for part in ("Cost to reach test f1 ≥ 0.8", "The best value is the largest", "test_f1=0.72"):
        assert part in text


@pytest.mark.core
def test_a_rising_metric_that_is_minimized_gets_one_note(scored):
    runs = [scored("LEAD", {}), scored("NIDS", {})]
    notes = [note for note in cautions(report.table(runs, {"test_f1": 0.8})) if "maximize" in note]
    assert len(notes) == 1 and 'Task(maximize=["f1"])' in notes[0]
    assert not any("maximize" in note for note in cautions(report.table(runs, {"test_loss": 1})))


@pytest.mark.core
def test_trials_are_judged_in_the_direction_of_the_metric(scored):
    runs = {label: scored(label) for label in SCORES}
    assert [judged(run, "test_f1", {})["cost"] for run in runs.values()] == [-0.912, DIVERGED, 0.125, -0.125]
    trials = [judged(run, "rounds", {"test_f1": 1.0}) for run in runs.values()]
    np.testing.assert_allclose([trial["cost"] for trial in trials], 4 * 1.5 / np.array([1.412, 1.3, 0.375, 0.625]))
    assert json.loads(json.dumps(trials))[0]["maximize"] == ["test_f1"]
    assert stays(runs["NIDS"], {"test_f1": 0.875}) and stays(runs["DPDC"], {"test_f1": 0.5})
    runs["DPDC"].trace["test_f1"][-1] = -0.125
    assert not stays(runs["DPDC"], {"test_f1": 0.5})


def test_early_stopping_is_named(scored):
    best = {"metric": "test_f1", "round": 2, "value": 0.5}
    run = scored("DPDC", MAXIMIZE | {"rounds": 50, "rounds_run": 4, "best": best})
    assert why_not(run, {"test_f1": 0.9}) == "not reached: stopped early after 4 rounds: best 0.5"
