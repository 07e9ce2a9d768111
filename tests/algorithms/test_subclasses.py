"""A subclass of a built-in method that changes nothing is its parent, under another name."""

from dataclasses import dataclass, fields

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms import LEAD, LTADMMCC
from decentral.algorithms.abilities import is_isolated, uses_weights
from decentral.algorithms.family import lineage
from decentral.autotune import plan
from decentral.experiment.published import paper_values
from decentral.storage.records import read_run_record

RECORDED = ("status", "sources", "freedoms", "open_freedoms", "uses_weights", "lineage", "exact", "cite")


def subclass_of(name, folder):
    path = folder / "same.py"
    parent = algorithms.load(name).__name__
    path.write_text(f"from decentral.algorithms import {parent}\n\n\nclass Same({parent}):\n    pass\n")
    return f"{path}:Same"


def run_both(name, folder, keys, **top):
    job = {"graph": "path:4", "rounds": 40} | top
    if job.get("problem") != "quadratic":
        job.setdefault("data", {"name": "synthetic", "features": 6, "samples": 8})
    names = name, subclass_of(name, folder)
    return [decentral.run(decentral.configure(algorithm={"name": one} | keys, out=folder, **job)) for one in names]


def assert_alike(parent, same):
    assert np.array_equal(parent.x, same.x)
    assert parent.row["wire_bytes"] == same.row["wire_bytes"]
    one, other = read_run_record(parent.folder), read_run_record(same.folder)
    assert one.parameters | {"name": ""} == other.parameters | {"name": ""}
    assert [entry.parameters for entry in one.attempts] == [entry.parameters for entry in other.attempts]
    assert [getattr(one, key) for key in RECORDED] == [getattr(other, key) for key in RECORDED]
    assert other.label == other.algorithm == "Same"


def keys_and_problem(name):
    kind = algorithms.load(name)
    keys, top = {}, {}
    if "compressor" in {field.name for field in fields(kind)} and kind().compressor.name == "identity":
        keys["compressor"] = "quantize:8"
    if kind.public:
        top = {"data": {"name": "iris", "public": 20}, "problem": {"name": "softmax"}}
    if kind.published_on == "complete" or kind.common:
        top["graph"] = "complete:4"
    return keys, top


@pytest.mark.parametrize("published", [False, True])
@pytest.mark.parametrize("name", algorithms.NAMES)
def test_a_subclass_that_changes_nothing_is_its_parent(name, published, tmp_path, monkeypatch):
    monkeypatch.setattr(plan, "SEARCH_SECONDS", plan.SEARCH_SECONDS / 30)
    keys, top = keys_and_problem(name)
    assert_alike(*run_both(name, tmp_path, keys, published=published, **top))


@pytest.mark.parametrize("published", [False, True])
def test_it_restarts_like_its_parent(published, tmp_path):
    keys = {"compressor": "quantize:8", "step_size": 30.0, "dual_step": 0.01, "reference_step": 1.0, "relaxation": 0.5}
    parent, same = run_both("lt-admm-cc", tmp_path, keys, published=published, rounds=300, problem="quadratic")
    assert len(read_run_record(parent.folder).attempts) > 1
    assert_alike(parent, same)


@pytest.mark.parametrize("top", [{"network": {"loss": 0.2}}, {"graph": "one-peer:4"}, {"problem": {"l1": 0.01}}])
def test_it_follows_its_parent_on_other_networks_and_problems(top, tmp_path, no_search):
    assert_alike(*run_both("lt-admm-cc", tmp_path, {"compressor": "quantize:8"}, **top))


def test_a_default_that_the_subclass_declares_is_kept_when_published():
    @dataclass(frozen=True)
    class WithMomentum(LEAD):
        momentum: float = 0.5

    assert paper_values(WithMomentum(), {}, True) == {"local_steps": 1, "dual_step": 1.0, "warm_start": True}


def test_each_generation_has_its_own_name_unless_it_gives_one():
    class Idea(LTADMMCC):
        label = "My idea"

    class Better(Idea):
        pass

    assert (Idea.name, Idea.label, Better.name, Better.label) == ("Idea", "My idea", "Better", "Better")
    assert (LTADMMCC.name, lineage(Better)) == ("lt-admm-cc", ["lt-admm-cc"])
    assert lineage(algorithms.DynaCOLD) == ["dyna-cold", "cold"]


def test_facts_about_a_round_are_not_claimed_for_another_one():
    class Talking(algorithms.NoCommunication):
        def round(self, s, k, hood, oracle):
            return s

    class Mixing(LTADMMCC):
        def round(self, s, k, hood, oracle):
            return s

    assert not is_isolated(Talking())
    assert uses_weights(Mixing()) and not uses_weights(LTADMMCC())


def test_every_class_of_the_registry_is_public():
    classes = {algorithms.load(name) for name in algorithms.NAMES}
    assert classes == {getattr(algorithms, name) for name in set(algorithms.__all__) - {"NAMES", "build", "load"}}
