"""Classes and functions as objects, where a configuration takes "file.py:name"."""

import json
import os
import subprocess
import sys
from functools import partial
from importlib import import_module

import networkx as nx
import numpy as np
import pytest

import decentral
from decentral import algorithms, compressors, estimators, problems
from decentral.errors import ConfigError
from decentral.registry import objects

pytestmark = pytest.mark.core

CELL = """
from dataclasses import dataclass
from functools import cache
from types import SimpleNamespace
import numpy as np
import decentral

SCALE = 1.0
TABLE = np.ones(2000)
options = SimpleNamespace(scale=1.0, tags={"a", "b", "c"})

@cache
def cached():
    return 1.0

def scaled(by):
    return lambda x, default=1.0: by * default * x

shrink = scaled(1.0)

@dataclass(frozen=True)
class Base(decentral.algorithms.load("nids")):
    own = 1.0

@dataclass(frozen=True)
class Mine(Base):
    @property
    def factor(self):
        return 1.0 * SCALE * [TABLE[1000] for _ in "a"][0] * options.scale * self.own * cached()

    def round(self, state, k, hood, oracle):
        state = super().round(state, k, hood, oracle)
        state.x[:] = self.factor * shrink(state.x)
        return state
"""


def cell(text=CELL, namespace=None):
    """Run a cell as a notebook does: in the module __main__, and without a file."""
    namespace = namespace or {"__name__": "__main__"}
    exec(compile(text, "<cell>", "exec", dont_inherit=True), namespace)
    return namespace


def job(tmp_path, method="nids", **keys):
    algorithm = {"name": method, "step_size": 0.05}
    return {"out": str(tmp_path), "graph": "ring:4", "rounds": 4, "algorithm": algorithm, **keys}


@pytest.mark.parametrize(
    "edit",
    [
        ("return 1.0 * SCALE", "return 0.5 * SCALE"),
        ("SCALE = 1.0", "SCALE = 0.5"),
        ("np.ones(2000)", "np.ones(2000); TABLE[1000] = 0.5"),
        ("scale=1.0", "scale=0.5"),
        ("scaled(1.0)", "scaled(0.5)"),
        ("default=1.0", "default=0.5"),
        ("own = 1.0", "own = 0.5"),
        ("return 1.0\n", "return 0.5\n"),
    ],
    ids=lambda edit: edit[1],
)
def test_an_edit_of_what_a_class_reads_gives_a_new_result_even_with_resume(tmp_path, edit):
    first = decentral.run(job(tmp_path, cell()["Mine"]))
    np.testing.assert_array_equal(first.x, decentral.run(job(tmp_path)).x)
    assert decentral.run(job(tmp_path, cell("\n\n" + CELL)["Mine"]), resume=True).again
    edited = decentral.run(job(tmp_path, cell(CELL.replace(*edit))["Mine"]), resume=True)
    assert edited.folder != first.folder
    assert not np.array_equal(edited.x, first.x)


def test_classes_without_a_module_are_told_apart():
    names = {objects.register(cell(f"class Mine: step = {step}", {"other": 0})["Mine"]) for step in (1, 1, 2)}
    assert len(names) == 2


def test_a_global_that_changes_after_configure_is_noticed(tmp_path):
    notebook = cell()
    experiment = decentral.configure(**job(tmp_path, notebook["Mine"]))
    first = decentral.run(experiment).x.copy()
    assert decentral.run(job(tmp_path, notebook["Mine"]), resume=True).again
    notebook["SCALE"] = 0.5
    assert not np.array_equal(decentral.run(experiment, resume=True).x, first)


def test_an_object_that_reads_the_environment_runs_again(tmp_path, monkeypatch):
    def level(x):
        return float(os.environ["LEVEL"])

    for value in (1, 2):
        monkeypatch.setenv("LEVEL", str(value))
        assert decentral.run(job(tmp_path, metrics=[level])).trace["level"][-1] == value


def test_built_in_classes_and_instances_stand_for_their_names(tmp_path):
    for package in (algorithms, compressors, estimators):
        for name in package.NAMES:
            assert decentral.registry.built_in_name(package.load(name)) == name
    algorithm = {"name": "lead", "compressor": "quantize:4", "estimator": "saga"}
    named = decentral.configure(algorithm=algorithm, problem="softmax", data="iris")
    given = decentral.configure(
        algorithm=algorithms.load("lead"),
        compressor=compressors.Quantize(bits=4),
        estimator=estimators.load("saga"),
        problem=problems.load("softmax"),
        data="iris",
    )
    assert given == named


def test_every_kind_of_component_may_be_an_object(tmp_path):
    class Coarse(compressors.Quantize):
        pass

    class Sampled(estimators.load("sgd")):
        pass

    class Loss(problems.load("logistic")):
        pass

    def size(x, power):
        return (x**power).sum()

    rows = []
    keys = job(tmp_path, "lead", record={"metrics": [partial(size, power=2)], "log": lambda row: rows.append(row)})
    named = decentral.run(keys | {"compressor": "quantize", "estimator": "sgd", "graph": "networkx.cycle_graph:4"})
    rows.clear()
    keys |= {"compressor": Coarse, "estimator": Sampled, "problem": Loss, "graph": nx.cycle_graph, "agents": 4}
    outcome = decentral.run(keys)
    np.testing.assert_array_equal(outcome.x, named.x)
    assert rows[-1]["size"] == pytest.approx((outcome.x**2).sum())
    assert decentral.setup(keys).graph.name == "cycle_graph:4"


def test_setup_takes_what_run_takes(tmp_path):
    (tmp_path / "job.toml").write_text(decentral.configure(**job(tmp_path)).toml())
    for given in (job(tmp_path), tmp_path / "job.toml"):
        assert decentral.setup(given).method.step_size == 0.05
    with pytest.raises(ConfigError, match="of type list: give an Experiment, a dictionary"):
        decentral.setup([])


def test_the_function_of_a_model_keeps_its_file_unless_its_globals_differ(tmp_path, monkeypatch):
    (tmp_path / "widths.py").write_text("WIDTH = 4\ndef net(features, outputs):\n    return WIDTH\n")
    monkeypatch.syspath_prepend(tmp_path)
    module = import_module("widths")
    name_of = decentral.experiment.code_objects.name_of
    assert name_of(module.net, "model") == f"{tmp_path}/widths.py:net"
    module.WIDTH = 8
    assert decentral.registry.own_function(name_of(module.net, "model"), "")(1, 1) == 8


@pytest.mark.slow
def test_another_process_resumes_an_object_once_it_has_defined_it(tmp_path):
    first = decentral.run(job(tmp_path, cell()["Mine"]))
    script = f"""
import decentral
try:
    decentral.run({str(first.folder / "config.toml")!r})
except decentral.DecentralError as error:
    print(error)
print(decentral.predict({str(first.folder)!r}, [[1.0] * 5]))
exec({CELL!r})
keys = {json.dumps(job(tmp_path))}
keys["algorithm"]["name"] = Mine
print(decentral.run(keys, resume=True).again)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=100, check=True)
    refusal, predicted, again = done.stdout.splitlines()
    assert "is an object of another Python process" in refusal
    assert predicted == str(decentral.predict(first, [[1.0] * 5]))
    assert again == "True"


@pytest.mark.mpi
def test_ranks_share_a_run_whose_objects_read_the_rank(tmp_path):
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    shared_path = comm.bcast(tmp_path)
    notebook = cell()
    notebook["options"].rank = comm.rank

    def make(agents, seed):
        X = np.random.default_rng(seed + comm.rank).normal(size=(5 * agents, 3))  # Only rank 0 is asked.
        return X, X[:, 0] > 0, np.arange(len(X)) % agents

    keys = job(shared_path, notebook["Mine"], data=make, graph="ring:8")
    outcome = decentral.run(keys)
    assert len(set(comm.allgather(outcome.folder))) == 1
    assert decentral.run(keys, resume=True).again
    alone = decentral.run(keys | {"out": str(shared_path / str(comm.rank))}, ranks=MPI.COMM_SELF)
    if comm.rank == 0:
        np.testing.assert_array_equal(outcome.x, alone.x)

    edited = cell(CELL.replace("return 1.0 * SCALE", f"return {comm.rank} * SCALE"))
    with pytest.raises(ConfigError, match=r"Mine \(of algorithm.name\) differs between host"):
        decentral.run(job(shared_path, edited["Mine"], graph="ring:8"))
