"""A run whose agents did not learn says so, and so does a comparison."""

import numpy as np
import pytest

import decentral
from decentral.report.note import Kind
from decentral.report.tables.comparison import compared

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.RunWarning")
RNG = np.random.default_rng(0)
LABELS = np.repeat([0, 1], 20)
FEATURES = RNG.normal(size=(40, 3)) + np.outer(2 * LABELS - 1, [1, 0, 0]) + [0, 3, 0]


def run(out, name, problem="logistic", **keys):
    """Each agent has one class, so it learns only by mixing."""
    table = {"graph": "path:2", "data": (FEATURES, LABELS, LABELS), "problem": problem, "rounds": 60, "out": str(out)}
    table["objective"] = "benchmark"
    return decentral.run(table | {"algorithm": {"name": name, **keys}}, try_remedies=False)


def loss(models):
    return np.logaddexp(0, -(2 * LABELS - 1) * (models @ FEATURES.T)).mean()


@pytest.mark.usefixtures("no_search")
@pytest.mark.parametrize("problem", ["logistic", "nonconvex-logistic"])
def test_agents_that_never_mix_are_named(problem, tmp_path):
    good = run(tmp_path, "nids", problem)
    apart = run(tmp_path, "choco-sgd", problem, mixing_step=1e-6)
    assert loss(apart.x.mean(axis=0)) < np.log(2) < loss(apart.x)
    whose = "the given mixing_step and automatic values otherwise"
    assert apart.advice.startswith(f"the run did not learn (with {whose}), as the loss of the agents' own models")
    assert not good.advice
    for comparison in compared([good, apart]), compared([good, apart], to={"grad_norm_sq": 0.1}):
        (note,) = comparison.notes_of(Kind.DOUBT)
        assert note.text.startswith(f"CHOCO-SGD: did not learn (with {whose})")


def test_consensus_without_progress_did_not_learn(tmp_path):
    algorithm = {"name": "choco-sgd", "mixing_step": 1e-6, "step_size": 0.1}
    table = {"graph": "ring:4", "problem": "consensus", "rounds": 30, "algorithm": algorithm, "out": str(tmp_path)}
    advice = decentral.run(table, try_remedies=False).advice
    assert advice.startswith("the run did not learn (with the given step sizes)")


def test_a_late_loss_of_agents_is_no_failure_to_learn(tmp_path):
    table = {"graph": "ring:8", "problem": "quadratic", "algorithm": "d-psgd", "rounds": 300, "out": str(tmp_path)}
    outcome = decentral.run(table | {"faults": [{"round": 200, "agents": [1]}]}, try_remedies=False)
    assert not outcome.run_record.agents_losses
