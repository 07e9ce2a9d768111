"""The package stays easy to follow, and a user's method can declare what the built-in ones declare."""

import ast
from dataclasses import dataclass
from pathlib import Path

import pytest

import decentral
from decentral import algorithms, autotune
from decentral.algorithms.base import AUTO, Algorithm, Number
from decentral.state import Agents

NODES = [
    (path.name, node)
    for path in Path(autotune.__file__).parent.glob("*.py")
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
]


def test_no_function_assigns_the_fields_of_another_object():
    stored = [
        (name, node) for name, node in NODES if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    ]
    assert [(name, ast.unparse(node)) for name, node in stored if ast.unparse(node.value) != "self"] == []


def test_no_single_method_is_imported():
    of_methods = {algorithms.load(name).__module__ for name in algorithms.NAMES}
    imported = {node.module for _, node in NODES if isinstance(node, ast.ImportFrom)}
    assert not imported & of_methods
    assert not any("lt_admm" in module for module in imported)


@dataclass
class State:
    x: Agents
    memory: object


@dataclass(frozen=True)
class Descent(Algorithm):
    """Gradient descent on the mean. Its parameters have names that a hook of `Algorithm` must not take."""

    step_size: Number = AUTO
    share: float = 100.0
    fallback: bool = False
    over_relaxation: float = 1.0

    def ceilings(self, facts):
        return {"step_size": self.share / facts.L}

    def init(self, x, hood, oracle):
        return State(x, oracle.init(x))

    def round(self, s, k, hood, oracle):
        oracle.begin(s.memory, s.x, k)
        moved = s.x - self.step_size * oracle(s.memory, s.x, k)
        s.x[...] = hood.sum(moved.sum(axis=0)) / hood.graph.n_agents
        return s


@pytest.mark.parametrize("rounds", [300, "auto"])
def test_the_search_keeps_below_the_ceiling_of_a_users_method(rounds):
    def relative_step(share):
        keys = {"graph": "complete:4", "data": "breast-cancer", "problem": {"name": "logistic", "l2": 0.01}}
        algorithm = {"name": f"{__file__}:Descent", "share": share}
        experiment = decentral.configure(algorithm=algorithm, rounds=rounds, target={"grad_norm_sq": 1e-8}, **keys)
        prepared = decentral.setup(experiment, optimum=False)
        return prepared.method.step_size * prepared.facts.L

    assert relative_step(100.0) > 2
    assert 0.5 < relative_step(0.8) <= 0.8 * (1 + 1e-12)
