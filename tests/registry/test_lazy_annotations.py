"""A user's file need not postpone its annotations, and they may use names that only a type checker imports."""

import networkx as nx
import pytest

import decentral
from decentral.algorithms import LEAD
from decentral.algorithms.checks import check_positive
from decentral.algorithms.family import is_own_key
from decentral.errors import ConfigError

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
