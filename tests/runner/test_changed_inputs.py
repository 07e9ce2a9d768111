"""No stored result or checkpoint is used after a change of what a user's code imports or returns."""

import json
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.registry import own_function

pytestmark = pytest.mark.filterwarnings("ignore:.*changed since")


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text("""
import numpy as np
def data(): return np.load("X.npy"), np.arange(40) % 2
def level(x):
    import levels
    return levels.VALUE
def corner(x): return float(np.load("X.npy")[0, 0])
def shift(v, step): return 0 * v + np.load("X.npy")[0, 0]
def net(features, classes):
    import torch
    layer = torch.nn.Linear(features, classes)
    layer.bias.data[0] = float(np.load("X.npy")[0, 0])
    return layer
""")
    write_data(0)


def write_data(seed):
    np.save("X.npy", np.random.default_rng(seed).normal(size=(40, 3)))


def config(**keys):
    table = {"rounds": 4, "graph": "ring:4", "algorithm": {"name": "nids", "step_size": 0.1}}
    return decentral.parse(table | {"data": {"name": "mine.py:data"}} | keys)


def run(resume=False, **keys):
    return decentral.run(config(**keys), resume=resume, try_remedies=False)


def edit_record(outcome, **entries):
    (outcome.folder / "run.json").write_text(json.dumps(outcome.record | entries))


def test_each_folder_has_its_own_neighbors():
    functions = []
    for name in "ab":
        Path(name, "parts").mkdir(parents=True)
        Path(name, "parts/inner.py").write_text(f"NAME = {name!r}")
        Path(name, "job.py").write_text("def name():\n from parts import inner\n return inner.NAME")
        functions.append(own_function(f"{name}/job.py:name", ""))
    assert [function() for function in 2 * functions] == list("abab")


@pytest.mark.core
@pytest.mark.parametrize("name", ["mine.py:level", "mine:level"])
def test_an_edited_import_gives_a_new_run(name, monkeypatch, tmp_path):
    monkeypatch.setenv("DECENTRAL_TRUST", "mine")
    monkeypatch.syspath_prepend(tmp_path)
    for value in (1, 2):
        Path("levels.py").write_text(f"VALUE = {value}")
        assert run(record={"metrics": [name]}).row["level"] == value


@pytest.mark.parametrize(
    "keys", [{}, {"data": {"name": "synthetic"}, "problem": {"name": "torch", "model": "mine.py:net"}}]
)
def test_other_data_or_weights_give_a_new_run_and_keep_the_old(keys):
    if keys:
        pytest.importorskip("torch")
    first = run(**keys)
    assert run(resume=True, **keys).again
    write_data(1)
    assert not np.array_equal(run(resume=True, **keys).x, first.x)
    (kept,) = first.folder.parent.glob(".outdated/*/1/final.npz")
    np.testing.assert_array_equal(np.load(kept)["x"], first.x)


@pytest.mark.parametrize(
    "keys", [{"record": {"metrics": ["mine.py:corner"]}}, {"problem": {"name": "logistic", "prox": "mine.py:shift"}}]
)
def test_a_file_that_a_metric_or_the_problem_reads_is_read_again(keys):
    first = run(data="synthetic", **keys)
    write_data(1)
    assert run(data="synthetic", resume=True, **keys).again
    second = run(data="synthetic", **keys)
    assert second.row.get("corner", second.x[0, 0]) == np.load("X.npy")[0, 0] != first.row.get("corner", first.x[0, 0])


def test_checkpoints_of_other_data_are_not_resumed():
    edit_record(run(), status="interrupted")
    write_data(1)
    with pytest.raises(ConfigError, match=r"the data changed.*--force"):
        run(resume=True)
    np.testing.assert_array_equal(run(resume=True, rounds=8).x, run(rounds=8, out="fresh").x)


@pytest.mark.parametrize("entries", [{}, {"inputs": None}])
def test_an_edited_graph_gives_a_new_run(entries):
    graph = {"topology": "g.py:make", "agents": 6}
    for kind, edges in (("cycle", 6), ("complete", 15)):
        Path("g.py").write_text(f"import networkx as nx\ndef make(agents): return nx.{kind}_graph(agents)")
        outcome = run(graph=graph)
        assert outcome.record["graph"]["edges"] == edges
        edit_record(outcome, **entries)
        assert run(graph=graph).again


@pytest.mark.parametrize("command", ["study grid.toml", "tune job.toml --trials 2"])
def test_studies_and_tuning_run_again(command):
    pytest.importorskip("optuna")
    Path("job.toml").write_text(config(rounds=300, target={"grad_norm_sq": 1e-3}).toml())
    Path("grid.toml").write_text('[study]\nbase = "job.toml"\nseeds = 2')
    for seed, is_outdated in ((0, False), (0, False), (1, True)):
        write_data(seed)
        assert main([*command.split(), "--workers", "1"]) == 0
        assert any(Path().rglob(".outdated")) == is_outdated


READERS = """
from pathlib import Path
from decentral.algorithms import NIDS
class Method(NIDS):
    def round(self, s, k, hood, oracle):
        s = super().round(s, k, hood, oracle)
        s.x *= float(Path("factor").read_text())
        return s
def net(features, classes):
    from torch import nn
    return nn.Sequential(nn.LeakyReLU(float(Path("factor").read_text())), nn.Linear(features, classes))
"""


@pytest.mark.parametrize("key", ["algorithm", "problem"])
def test_a_file_that_a_method_or_a_model_reads_is_read_again(key):
    Path("readers.py").write_text(READERS)
    job = {"graph": "path:2", "rounds": 2, "data": "synthetic", "algorithm": "readers.py:Method", "step_size": 0.1}
    if key == "problem":
        pytest.importorskip("torch")
        job |= {"algorithm": "d-psgd", "problem": {"name": "torch", "model": "readers.py:net"}}
    Path("factor").write_text("1")
    first = decentral.run(job)
    Path("factor").write_text("0.5")
    second = decentral.run(job)
    assert not np.array_equal(second.x, first.x)
    np.testing.assert_array_equal(second.x, decentral.run(job, force=True).x)
    assert decentral.run(job, resume=True).again
