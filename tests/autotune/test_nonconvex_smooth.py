"""Complete runs on a nonconvex loss whose smoothness is known."""

from dataclasses import dataclass

import numpy as np
import pytest

import decentral
from decentral.autotune import surrogate
from decentral.neighborhood.ranks import Ranks
from decentral.problems.linear_models import LinearModel

TARGET = {"target": {"grad_norm_sq_worst": 1e-8}}


@dataclass(eq=False)
class Wells(LinearModel):
    """The loss cos(a·x) has a maximum at zero."""

    name = "wells"
    convex = False

    def loss(self, t, b):
        return np.cos(t)

    def derivative(self, t, b):
        return -np.sin(t)

    def curvature(self, t, b):
        return -np.cos(t)


WELLS = TARGET | {
    "graph": "ring:6",
    "data": {"name": "synthetic", "features": 3, "samples": 20},
    "problem": {"name": f"{__file__}:Wells", "l2": 0.1},
    "algorithm": "nids",
    "x0": "random",
    "rounds": 500,
}


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_a_step_far_longer_than_those_with_a_small_early_error_is_found():
    """Steps near 0.1 have the smallest error after 1,300 rounds, but miss the target after 4,000."""
    keys = {"graph": "torus:3x4", "data": {"name": "breast-cancer", "split": "sorted"}, "published": True}
    keys |= {"problem": {"name": "nonconvex-logistic", "l2": 0.01}, "rounds": 1000, "seed": 32, "every": 10}
    algorithm = {"name": "lt-admm-cc", "compressor": "quantize:4", "estimator": "full"}
    assert decentral.run(keys | TARGET | {"algorithm": algorithm}, try_remedies=False).status == "target"


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize("place", ["on the problem", "on a quadratic model"])
def test_trials_begin_at_the_start_of_the_run_and_not_at_a_stationary_zero(place, monkeypatch):
    if place != "on the problem":
        monkeypatch.setattr("decentral.autotune.plan.MAX_SAMPLED_ENTRIES", 1)
    outcome = decentral.run(WELLS, try_remedies=False)
    assert outcome.status == "target"
    source, detail = outcome.record["sources"]["step_size"]
    assert source == "search" and place in detail


@pytest.mark.core
def test_the_surrogate_has_a_minimum_where_the_loss_curves_downward():
    problem = decentral.setup(WELLS, formulas=True).problem
    near_zero = np.full(problem.d, 1e-3)
    model = surrogate.fit(problem, [2 * near_zero, near_zero], problem.d, problem.d, is_convex=False)
    hessian = np.mean([problem.X[own].T @ problem.X[own] / 20 for own in problem.slices()], axis=0)
    expected = np.abs(np.linalg.eigvalsh(0.1 * np.eye(problem.d) - hessian))
    assert np.linalg.eigvalsh(model.B.mean(axis=0)) == pytest.approx(np.sort(expected), rel=1e-3)


@pytest.mark.mpi
@pytest.mark.usefixtures("short_search")
def test_ranks_choose_what_one_process_does():
    together = decentral.setup(WELLS)
    together.close()
    assert together.method == decentral.setup(WELLS, ranks=Ranks()).method
