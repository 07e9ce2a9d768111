"""A user's file need not postpone its annotations, and they may use names that only a type checker imports."""

import networkx as nx
import pytest

import decentral
from decentral.algorithms import LEAD
from decentral.algorithms.checks import check_positive
from decentral.algorithms.family import is_own_key
from decentral.errors import ConfigError
from decentral.state import kinds

pytestmark = pytest.mark.core


class Mine(LEAD):
    step_size: float = -1.0
    helper: Undefined  # noqa: F821


def test_a_key_that_a_method_declares_again_is_its_own():
    assert is_own_key(Mine, "step_size") and not is_own_key(Mine, "dual_step")


def test_auto_is_not_suggested_for_a_plain_number():
    with pytest.raises(ConfigError, match="give a positive finite number$"):
        check_positive(Mine(step_size=-1.0), "step_size")


def test_the_annotations_of_a_metric_are_not_evaluated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("def size(state: Undefined) -> Undefined:\n    return state.x[:, 0]\n")
    experiment = decentral.configure(
        graph=nx.path_graph(2),
        algorithm={"name": "lead", "step_size": 0.1, "dual_step": 1.0},
        rounds=1,
        record={"metrics": ["mine.py:size"]},
    )
    assert decentral.run(experiment).status == "finished"


TYPED = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar
from decentral.algorithms.base import Algorithm
from decentral.problems import Logistic
if TYPE_CHECKING:
    from collections.abc import Sequence
    from decentral import state
    from decentral.estimators import Memory, Oracle
    from decentral.state import Agents

@dataclass
class State:
    x: Agents
    last: state.Arcs | None
    memory: Memory | None

@dataclass(frozen=True)
class Method(Algorithm):
    step_size: float = 0.1
    floor = "it does not communicate"
    def init(self, x, hood, oracle: Oracle) -> State:
        return State(x, None, oracle.init(x))
    def round(self, s, k, hood, oracle):
        return s

@dataclass(eq=False)
class Loss(Logistic):
    names: ClassVar[Sequence[str]] = ()
    levels: Sequence[float] | None = None
    margin: float = 1.0
"""


@pytest.mark.parametrize("first_line", ["", "from __future__ import annotations"])
def test_a_state_and_a_loss_import_their_types_for_type_checking(tmp_path, monkeypatch, first_line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "typed.py").write_text(first_line + TYPED)
    job = {"graph": "path:2", "rounds": 1, "data": "synthetic", "algorithm": "typed.py:Method"}
    experiment = decentral.configure(**job, problem={"name": "typed.py:Loss", "levels": [1, 2]})
    assert kinds(experiment.method()[0]) == ["agents", "arcs"]
    assert decentral.run(experiment).status == "finished"
    with pytest.raises(ConfigError, match="problem.margin = .wide.: give a number"):
        decentral.configure(**job, problem={"name": "typed.py:Loss", "margin": "wide"})


TYPED_KEYS = """
from dataclasses import dataclass
from typing import TYPE_CHECKING
from decentral.algorithms import LEAD
from decentral.compressors import Quantize
if TYPE_CHECKING:
    from collections.abc import Sequence

@dataclass(frozen=True)
class Method(LEAD):
    milestones: Sequence[int] = ()

@dataclass(frozen=True)
class Compressor(Quantize):
    layers: Sequence[int] = ()
    def __post_init__(self):
        if 0 in self.layers:
            raise ValueError("a layer is empty")
"""


@pytest.mark.parametrize("first_line", ["", "from __future__ import annotations"])
def test_the_keys_of_a_method_and_a_compressor_may_have_such_types(tmp_path, monkeypatch, first_line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "typed.py").write_text(first_line + TYPED_KEYS)
    job = {"graph": "path:2", "rounds": 1, "algorithm": {"name": "typed.py:Method", "milestones": [3]}}
    experiment = decentral.configure(**job, step_size=0.1, compressor={"name": "typed.py:Compressor", "layers": [2]})
    method, _ = experiment.method()
    assert (method.milestones, method.compressor.layers) == ((3,), (2,))
    assert decentral.run(experiment).status == "finished"
    with pytest.raises(ConfigError, match="algorithm.step_size = .wide.: give a number"):
        decentral.configure(**job, step_size="wide")
    with pytest.raises(ConfigError, match="algorithm.compressor: a layer is empty"):
        decentral.configure(**job, compressor={"name": "typed.py:Compressor", "layers": [0]})
