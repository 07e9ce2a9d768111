"""Programs written against a release keep working.

If an item of a list fails, restore it, with an alias if the code has moved. Do not edit the list.
`interface.py` describes its format.
"""

from __future__ import annotations

import copy
import inspect
import pickle
import subprocess
import sys
import warnings
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

import decentral
import topologies
from decentral.errors import GraphError
from tests.compat import interface
from tests.compat.archives import VERSIONS, interface_path

pytestmark = pytest.mark.core

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# Each list has what its release adds to the earlier ones.
LISTS = {version: interface_path(version).read_text(encoding="utf-8").splitlines() for version in VERSIONS}
FRAMEWORKS = {"accelerate": "accelerate", "lightning": "pytorch_lightning", "transformers": "transformers"}
UNAVAILABLE = tuple(f"decentral.integrations.{name}" for name, package in FRAMEWORKS.items() if not find_spec(package))
RELEASED = [item for items in LISTS.values() for item in items if not item.split()[1].startswith(UNAVAILABLE)]
# An item of the list, and a part of it to replace so that it describes something the package does not offer.
MUTATIONS = [
    ("module decentral.mixing", "mixing", "blending"),
    ("name decentral:configure", "configure", "configured"),
    ("export decentral:run", "run", "runner"),
    ("lazy decentral:torch", "torch", "flame"),
    ("call decentral:predict (run, rows)", "run, rows", "rows, run"),
    ("call decentral:predict (run, rows)", "rows", "samples"),
    ("call decentral:predict (run, rows)", "rows", "rows="),
    ("call decentral.torch:Peers.save (folder, *others, done=)", "done", "finished"),
    ("attribute decentral:Outcome.status", "status", "verdict"),
    ("attribute decentral.torch:Peers.steps", "steps", "strides"),
    ("subclass decentral.errors:UnreachableError decentral.errors:DataError", "DataError", "GraphError"),
    ("command run CONFIG --force", "--force", "--overwrite"),
    ("command run CONFIG", " CONFIG", ""),
    ("command list weights", "weights", "masses"),
    ("command bench --seconds 0.5", "--seconds", "--minutes"),
    ("config record.every=1", "every", "each"),
    ('config dtype="float32"', "32", "33"),
    ('config record.metrics=["gap"]', "gap", "gulf"),
    ('config problem.name="logistic"; problem.l2=0.1', "l2", "l22"),
    ('config algorithm.name="lead"; algorithm.step_size="auto"', "step_size", "stride"),
    ('config data.name="file"; data.label="y"', "label", "tag"),
    ('config data.name="wine"', "wine", "beer"),
    ('config data.name="synthetic"; data.split.name="dirichlet"; data.split.alpha=0.3', "alpha", "omega"),
    ('config graph.topology="tree"; graph.agents=16; graph.params.arity=2', "arity", "twigs"),
    ('config graph.weights="lazy"', "lazy", "idle"),
    ("keyword record.every=1", "every", "each"),
    ("choice decentral.report.figures:FORMATS pdf", "pdf", "doc"),
    ("study seeds=2", "seeds", "grains"),
    ("environment DECENTRAL_DATA", "DATA", "DATUM"),
    ("script launch/mpirun.sh --restarts", "restarts", "revivals"),
    ("module decentral.torch.rows", "rows", "lines"),
    ("command launch --dry-run --ranks 1 check", "--ranks 1 ", ""),
    ('config data.name="file"; data.header=true', "header", "heading"),
    ("config network.loss=0.0", "loss", "leak"),
    ("module decentral.runner.final", "final", "last"),
    ("name decentral.experiment:tasks", "tasks", "chores"),
    ("call decentral:export (run, path=, *, agent=)", "agent", "node"),
    ("attribute decentral.torch:Task.collate_fn", "collate_fn", "collate"),
    ("command export FOLDER --agent AGENT", "--agent", "--node"),
    ("command run CONFIG --accept-changes", "changes", "edits"),
    ("attribute decentral.problems.kind:ProblemKind.keys_outside_digest", "outside", "inside"),
    ("call decentral:run_study (study, *, workers=, trials=, goal=, quiet=)", "trials", "tries"),
    ("command report FOLDERS --width WIDTH", "--width", "--breadth"),
    ('config schedule.linear="10%"', "%", " percent"),
    ('config graph.label=""', "label", "tag"),
    ("command launch --dry-run --restarts 1 --min-hosts 1 --host localhost true", "min-hosts", "min-sites"),
    ("attribute decentral.torch:Peers.site", "site", "place"),
    ("call decentral.torch:Peers.average (*, stale=)", "stale", "rough"),
]


def python(*arguments):
    return subprocess.run([sys.executable, *map(str, arguments)], cwd=ROOT, capture_output=True, text=True, timeout=300)


@pytest.fixture(scope="module")
def broken(tmp_path_factory):
    """The released and mutated items that fail, with the reasons. A new process keeps out what other tests have imported."""
    path = tmp_path_factory.mktemp("interface") / "items.txt"
    path.write_text("\n".join([*RELEASED, *(item.replace(old, new) for item, old, new in MUTATIONS)]), encoding="utf-8")
    done = python(HERE / "interface.py", ROOT, "--check", path)
    assert done.returncode == 1 and done.stdout, done.stderr
    return dict(line.split("\t") for line in done.stdout.splitlines())


@pytest.mark.slow
def test_every_released_item_works(broken):
    lost = [f"{item}\n    {broken[item]}" for item in RELEASED if item in broken]
    assert not lost, "\n".join(lost)


@pytest.mark.slow
def test_every_released_module_can_be_imported(broken):
    modules = [item for item in RELEASED if item.startswith("module ")]
    for module in ("torch.rows", "torch.states", "experiment.checkpoint", "runner.final"):
        assert f"module decentral.{module}" in modules
    assert [item for item in modules if item in broken] == []


def test_a_new_module_is_public_only_if_the_documents_name_it(monkeypatch):
    monkeypatch.setattr(interface, "documents", lambda: "from decentral.listed import name")
    modules = ["decentral.storage.npz", "decentral.listed", "decentral.unlisted", "decentral.list"]
    assert interface.public(modules) == modules[:2]


@pytest.mark.slow
def test_mutated_items_fail(broken):
    for item, old, new in MUTATIONS:
        assert item in RELEASED
        assert item.replace(old, new) in broken


def test_the_lists_are_sorted_and_have_every_kind_of_item():
    for items in LISTS.values():
        assert items == sorted(items)
    assert len(set(RELEASED)) == len(RELEASED)
    assert {item.split()[0] for item in RELEASED} == set(interface.CHECKS)


@pytest.mark.parametrize(
    ("old", "new", "compatible"),
    [
        ("(a, b=)", lambda a, b=1, c=2, *, d=3: 0, True),
        ("(a, *, b=)", lambda a=0, b=1: 0, True),
        ("(a, /, **k)", lambda x, **options: 0, True),
        ("(a, b=)", lambda a: 0, False),
        ("(a, b=)", lambda a, b: 0, False),
        ("(a, b=)", lambda a, c=2, b=1: 0, False),
        ("(a, b=)", lambda a, *, b=1: 0, False),
        ("(a, b=)", lambda a, b=1, /: 0, False),
        ("(a, b=)", lambda a, b=1, *, c: 0, False),
        ("(a, b, /)", lambda b, a, /: 0, False),
        ("(*, b=)", lambda **options: 0, False),
        ("(a, **k)", lambda a: 0, False),
        ("(a, *rest)", lambda a, b=1, *rest: 0, False),
    ],
)
def test_signatures_may_only_be_extended(old, new, compatible):
    if compatible:
        interface.check_signature(old, inspect.signature(new))
    else:
        with pytest.raises((interface.Broken, TypeError)):
            interface.check_signature(old, inspect.signature(new))


def test_a_deprecated_alias_passes_and_its_removal_fails(monkeypatch):
    def forward(name):
        warnings.warn("moved", DeprecationWarning, stacklevel=2)
        return getattr(decentral, name)

    alias = ModuleType("alias")
    alias.__getattr__ = forward
    monkeypatch.setitem(sys.modules, "alias", alias)
    items = ["name alias:predict", "call alias:predict (run, rows)", "attribute alias:Outcome.status"]
    assert not interface.failures(items)
    del alias.__getattr__
    assert list(interface.failures(items)) == items


def test_a_new_abstract_method_fails(monkeypatch):
    (item,) = (item for item in RELEASED if item.startswith("abstract decentral.compressors:Compressor"))
    base = interface.resolve("decentral.compressors:Compressor")
    monkeypatch.setattr(base, "__abstractmethods__", {*base.__abstractmethods__, "added"})
    assert "added" in interface.failure(item)


# --- decentral.mixing is a function in the prerelease and a module in 0.1.0 -------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", ["from decentral import mixing", "import decentral.mixing", "from decentral.graph import mixing"]
)
def test_mixing_is_a_function_and_a_module_in_any_import_order(first):
    program = f"""
{first}
from decentral import mixing
import decentral.mixing as module
from decentral.mixing import MixingMatrix
import decentral, topologies
graph = topologies.build("ring:4")
assert mixing is module is decentral.mixing
assert isinstance(mixing(graph), MixingMatrix) and isinstance(mixing.mixing(graph), MixingMatrix)
assert mixing.facts(graph)["agents"] == 4
"""
    done = python("-c", program)
    assert done.returncode == 0, done.stderr


def test_mixing_takes_the_arguments_of_the_prerelease():
    from decentral import mixing

    graph = topologies.build("star:5")
    assert interface.failure("call decentral:mixing (graph, name=, **params)") is None
    assert mixing(graph).name == "metropolis"
    expected = mixing.lazy(graph, "best-constant").dense()
    np.testing.assert_array_equal(mixing(graph, "lazy", base="best-constant").dense(), expected)
    np.testing.assert_array_equal(mixing(graph=graph, name="lazy", base="best-constant").dense(), expected)
    with pytest.raises(GraphError, match="unknown"):
        mixing(graph, "lasy")


def test_mixing_and_its_contents_can_be_pickled():
    from decentral import mixing

    for value in (mixing, mixing.mixing, mixing.MixingMatrix):
        assert pickle.loads(pickle.dumps(value)) is value
        assert copy.deepcopy(value) is value
    weights = mixing(topologies.build("ring:4"))
    np.testing.assert_array_equal(pickle.loads(pickle.dumps(weights)).dense(), weights.dense())


def test_the_names_of_the_prerelease_can_be_imported():
    names = ["__version__", "Experiment", "load", "parse", "run", "Outcome", "Graph", "mixing", "check_algorithm"]
    assert not interface.failures([f"name decentral:{name}" for name in names])
