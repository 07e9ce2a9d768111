"""Scripts that pass Python objects: the arrays of each rank, and graphs."""

import warnings
from pathlib import Path

import networkx
import numpy as np
import pytest

import decentral
from decentral.errors import DecentralError
from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

LOADER = (
    "import numpy as np\nfrom mpi4py import MPI  # for logging\ndef load():\n    return np.eye(6), np.linspace(0, 1, 6)"
)
OWN = {"X": np.eye(2), "y": [0, 1], "per_rank": True}


def test_every_rank_brings_its_samples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("common.py").write_text(LOADER)
    status, _, err = mpirun(3, str(Path(__file__).with_name("own_samples.py")), seconds=240)
    assert status == 0, err


def test_every_rank_brings_a_frame(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    status, _, err = mpirun(3, str(Path(__file__).with_name("own_frames.py")), seconds=240)
    assert status == 0, err


@pytest.mark.parametrize(
    "keys, message",
    [
        ({"data": {"per_rank": True, "path": "a.csv"}}, "only a script"),
        ({"data": OWN | {"per_rank": "yes"}}, "true or false"),
        ({"data": OWN | {"split": "sorted"}}, "split"),
        ({"data": OWN | {"agent": np.arange(2)}}, "agent"),
        ({"data": OWN | {"test": 3}}, "a fraction of each rank"),
        ({"data": OWN, "faults": [{"round": 1, "agents": [0]}]}, "remove faults"),
        ({"data": (OWN["X"], OWN["y"]), "data.per_rank": True}, "start 3 ranks"),
    ],
)
def test_keys_that_do_not_fit_are_refused(keys, message, tmp_path):
    with pytest.raises(DecentralError, match=message):
        decentral.run({"algorithm": "nids", "graph": "ring:3", "out": tmp_path} | keys)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("graph", [networkx.petersen_graph(), networkx.cycle_graph(7), networkx.cubical_graph()])
def test_a_regular_graph_object_is_not_taken_for_an_edge_list(graph, tmp_path):
    with warnings.catch_warnings(action="error"):
        outcome = decentral.run({"algorithm": "nids", "graph": graph, "rounds": 2, "out": tmp_path})
    assert sorted(outcome.record["graph"]["arcs"]) == sorted(map(sorted, graph.edges))


def test_the_script_of_the_manual(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = (Path(__file__).parents[2] / "docs" / "clusters.md").read_text()
    Path("fit.py").write_text(page.split("```python\n")[1].split("```")[0])
    status, out, err = mpirun(6, "fit.py", seconds=240)
    assert status == 0, err
    assert out.count("group 0: [1. 2. 3.]") == out.count("group 1: [1. 2. 4.]") == 3
