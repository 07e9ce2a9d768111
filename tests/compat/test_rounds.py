"""A run of 0.20.0 keeps its graph, although tables of contacts and lists of rounds are read differently now."""

import shutil

import numpy as np
import pytest

import decentral
from decentral.report import read_runs
from tests.compat.archives import unpacked
from tests.compat.released_rounds import NAMES
from tests.support.watching import Watch


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(unpacked("rounds"), tmp_path / "work"))


def assert_ends_as_it_did(name):
    outcome = decentral.run(f"{name}.toml", resume=True, watch=Watch(), try_remedies=False)
    with np.load(decentral.load(f"{name}.toml", ["out=straight"]).folder / "final.npz") as final:
        np.testing.assert_allclose(outcome.x, final["x"], rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("name", [name for name in NAMES if name != "pauses"])
def test_a_run_resumes_on_its_graph(name):
    assert_ends_as_it_did(name)


def test_a_table_stays_static_without_the_record_and_changes_in_a_new_run():
    (decentral.load("contacts.toml").folder / "run.json").unlink()
    assert_ends_as_it_did("contacts")
    assert decentral.run("contacts.toml", force=True, watch=Watch()).record["graph"]["period"] == 4


def test_pairs_continues_with_the_schedule_of_the_list():
    trace = decentral.run("pauses.toml", resume=True, watch=Watch(), try_remedies=False).trace
    assert np.flatnonzero(np.diff(trace["wire_bytes"]) == 0).tolist() == [4, 7, 10]


def test_a_report_shows_no_outdated_gap():
    gaps = {run.folder.name.partition("-")[0]: run.run_record.graph.gap for run in read_runs("straight")}
    assert gaps["weights"] is None and gaps["delays"] == pytest.approx(1 / 3)
