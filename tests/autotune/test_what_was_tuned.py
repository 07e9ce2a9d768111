"""A run records which step sizes its trials varied, and the rounds that they expect for its own target."""

import pytest

import decentral
from decentral.report.reading.groups import groups
from decentral.report.reading.runs import Run
from decentral.report.tables.compare import print_differences, standard_console
from decentral.report.tables.comparison import compared
from decentral.report.tables.differences import automatic_step_sizes
from decentral.storage.record_migration import upgrade

pytestmark = pytest.mark.usefixtures("short_search")
JOB = {"graph": "ring:6", "problem": {"name": "quadratic", "d": 6, "mu": 0.1}, "algorithm": "lead", "every": 1}
LOOSE = {"target": {"grad_norm_sq_worst": 1e-3}}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("level", [1e-3, 1e-16])
def test_the_expected_rounds_are_those_to_the_target(level):
    outcome = decentral.run(JOB | {"target": {"grad_norm_sq_worst": level}})
    assert outcome.record["expected_rounds"] == pytest.approx(outcome.rounds, rel=0.15)
    assert groups([Run.read(outcome.folder)])[0].expected == outcome.expected


def test_no_rounds_are_expected_for_a_target_that_trials_do_not_measure():
    assert decentral.run(JOB | {"target": {"loss": 1e-9}, "rounds": 3}).record["expected_rounds"] is None


def test_a_resumed_run_keeps_both():
    short = decentral.run(JOB | LOOSE | {"rounds": 2}, try_remedies=False).record
    resumed = decentral.run(JOB | LOOSE, resume=True).record
    assert resumed["sources"]["step_size"][0] == "checkpoint"
    assert resumed["varied"] == short["varied"] == {"step_size": True, "mixing_step": True}
    assert resumed["expected_rounds"] == short["expected_rounds"] > 2


@pytest.mark.core
@pytest.mark.parametrize(("target", "expected"), [(None, 80), ({"gap": 1e-3}, None)])
def test_older_releases_stored_the_rounds_for_ten_digits(target, expected):
    record = upgrade({"expected_rounds": 80, "target": target})
    assert (record.expected_rounds, record.ten_digit_rounds) == (expected, 80)


def test_a_comparison_says_which_step_sizes_were_varied(capsys):
    """With `sgd`, trials vary only the step size, and with a schedule nothing."""
    keys = {"graph": "ring:4", "data": {"name": "synthetic", "features": 3}, "rounds": 40, "algorithm": "lead"}
    cases = {"exact": {}, "noisy": {"estimator": "sgd"}, "scheduled": {"schedule": {"warm_up": 3}}}
    runs = [Run.read(decentral.run(keys | case, try_remedies=False).folder) for case in cases.values()]
    table = automatic_step_sizes(groups(runs))
    assert table.headings == ("step sizes varied by trials", "not varied")
    assert set(table.lines.values()) == {
        ("step_size, mixing_step", "-"),
        ("step_size", "mixing_step"),
        ("-", "step_size, mixing_step"),
    }
    print_differences(compared(runs, at="rounds=40"), standard_console())
    assert "not varied" in capsys.readouterr().out
