"""The stopping rule of the estimators, on the problem of a configured run."""

import numpy as np
import pytest

import decentral
from decentral.problems import accuracy, linear_objective
from decentral.problems.reference import optimum


@pytest.mark.parametrize("weighting", ["equal", "samples"])
@pytest.mark.parametrize(("problem", "classes"), [("least-squares", 5), ("logistic", 2), ("softmax", 3)])
def test_the_error_is_the_distance_from_the_optimum(problem, classes, weighting, tmp_path):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(50, 3)) * [1, 10, 100]
    data = {"X": X, "y": rng.integers(classes, size=50), "intercept": "free", "weighting": weighting}
    keys = {"problem": {"name": problem, "l2": 0.01, "precondition": True}, "graph": "ring:4", "algorithm": "nids"}
    made = decentral.setup(decentral.configure(data=data, step_size=0.1, out=str(tmp_path), **keys))
    objective = linear_objective.of_problem(made.problem, made.coordinates, 0.01, True, made.hood)
    best, _ = optimum(made.problem, made.hood)
    assert accuracy.error_of(objective, best) <= accuracy.ACCURACY
    assert accuracy.error_of(objective, 1.01 * best) == pytest.approx(0.01, rel=0.1)
