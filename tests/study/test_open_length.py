"""Runs that are compared after their last round keep the same length, although some would get a target alone."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.study import grid, tuning

JOB = {"graph": "path:2", "problem": "least-squares", "data": {"path": "rows.csv"}}


@pytest.fixture(autouse=True)
def table(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savetxt("rows.csv", np.random.default_rng(0).normal(size=(20, 2)), delimiter=",", header="a,label", comments="")


@pytest.mark.parametrize(("other", "rounds"), [("extra", "auto"), ("d-psgd", 1000)])
def test_the_runs_of_a_study_end_alike(other, rounds):
    study = grid.from_tables(JOB | {"study": {"vary": {"algorithm.name": ["nids", other]}}}, [], Path("study.toml"))
    assert [run.experiment.rounds for run in study.runs] == [rounds, rounds]


def test_a_tuning_for_the_last_value_has_1000_rounds():
    pytest.importorskip("optuna")
    cases = [(decentral.configure(**JOB, algorithm="nids"), "nids")]
    (prepared,), _ = tuning.prepare(cases, tuning.Search(2, "loss"), workers=1, join=False)
    assert prepared.base.rounds == 1000
