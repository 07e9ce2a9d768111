"""A run of 0.2.0 keeps its graph although the file is read differently now."""

import json
import shutil

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.errors import ConfigError, GraphError
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import build
from tests.compat.archives import unpacked
from tests.support.mpirun import MPIRUN, mpirun
from tests.support.watching import Watch

pytestmark = pytest.mark.core

EXAMPLES = unpacked("0.2.0") / "graphs"
EXPECTED = json.loads((EXAMPLES / "expected.json").read_text())


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(EXAMPLES, tmp_path / "work"))


def assert_ends_as_expected(name):
    with np.load(decentral.load(f"{name}.toml").folder / "final.npz") as final:
        np.testing.assert_allclose(final["x"], EXPECTED[name], rtol=1e-9, atol=1e-12)


def remove_listed_edges(name):
    """Make run.json look like that of a large graph."""
    path = decentral.load(f"{name}.toml").folder / "run.json"
    record = json.loads(path.read_text())
    del record["graph"]["arcs"]
    path.write_text(json.dumps(record))


@pytest.mark.slow
@pytest.mark.parametrize("name", EXPECTED)
def test_a_run_resumes_is_returned_and_is_extended(name, capsys):
    assert main(["run", f"{name}.toml", "--resume"]) == 0
    assert "keeps the graph with which it began" in capsys.readouterr().err
    assert_ends_as_expected(name)
    finished = decentral.run(f"{name}.toml", resume=True, watch=Watch())
    assert finished.again
    extended = decentral.run(decentral.load(f"{name}.toml", ["rounds=80"]), resume=True, watch=Watch())
    assert extended.record["graph"] == finished.record["graph"]


@pytest.mark.slow
@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
def test_all_ranks_get_the_time_varying_graph():
    status, _, err = mpirun(2, "-m", "decentral", "run", "arrows-active.toml", "--resume")
    assert status == 0, err
    assert_ends_as_expected("arrows-active")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["links", "pairs"])
def test_the_recorded_columns_suffice(name):
    remove_listed_edges(name)
    assert main(["run", f"{name}.toml", "--resume"]) == 0
    assert_ends_as_expected(name)


def test_a_graph_that_cannot_be_rebuilt_is_refused():
    remove_listed_edges("arrows-active")
    with pytest.raises(ConfigError, match="does not list all edges"):
        decentral.run("arrows-active.toml", resume=True, watch=Watch())


def test_a_restart_after_a_loss_has_the_whole_graph():
    setup = build(decentral.load("links-faults.toml"), Ranks(), restart=1, keep_graph=True)
    assert setup.graph.edges.tolist() == [[0, 1], [0, 3], [1, 2], [2, 3]]


def test_a_new_run_reads_the_file_in_the_current_way():
    assert decentral.run("pairs.toml", resume=True, watch=Watch()).record["graph"]["edges"] == 5
    assert decentral.run("pairs.toml", force=True, watch=Watch()).record["graph"]["edges"] == 3
    with pytest.raises(GraphError, match='source = "x", target = "y"'):
        decentral.run("links.toml", force=True)
