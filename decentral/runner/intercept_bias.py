"""The warning that the penalty on the intercept of a linear model biases its predictions.

At the optimum, the derivative of the objective in the intercept is zero. The mean residual is therefore minus the
derivative of the penalty, and is known without a pass over the features. For a classifier, the residual of a class is
its predicted probability minus its indicator.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood
from decentral.problems import can_free_intercept
from decentral.problems.penalty import intercepts_of
from decentral.state import Array

VISIBLE = 0.05
"""A bias is reported if it exceeds this fraction of the standard deviation of the labels, or of a class's indicator."""


def warnings(experiment: Experiment, setup: Setup, x: Array) -> list[str]:
    """Return a warning if the penalty visibly biases the mean of the final models x (n, d). COLLECTIVE."""
    problem: Any = setup.problem
    hood = setup.hood
    if experiment.data.get("intercept") is not True or not can_free_intercept(type(problem)):
        return []
    own = hood.take(x[:, intercepts_of(problem)])
    intercepts = hood.sum(own.sum(axis=0, dtype=np.float64)) / hood.graph.n_agents
    slopes = np.zeros_like(intercepts) + problem.regularizer(intercepts)
    if problem.nonsmooth_term is not None:
        slopes += problem.nonsmooth_term.l1 * np.sign(intercepts)

    is_visible = np.abs(slopes) > VISIBLE * _label_deviations(problem, hood)
    if not is_visible.any():
        return []
    bias = np.abs(slopes[is_visible]).max()
    effect = f"the mean prediction is about {bias:.2g} off the mean label"
    if problem.classes:
        effect = f"the mean predicted probability of a class is about {bias:.2g} off its share of the samples"
    return [f'the penalty also shrinks the intercept, so {effect}: data.intercept = "free" exempts it from the penalty']


def _label_deviations(problem: Any, hood: Neighborhood) -> Array:
    """Return the standard deviation, over all agents' samples, of what each output predicts. COLLECTIVE."""
    count = hood.sum(np.array([float(len(problem.y))]))
    if problem.targets == "classes":
        shares = hood.sum(np.bincount(problem.y, minlength=problem.classes).astype(np.float64)) / count
        return np.sqrt(shares * (1 - shares))
    labels = hood.take(problem.y).astype(np.float64)
    if problem.targets == "signs":
        labels = (labels + 1) / 2
    mean = hood.sum(labels.sum(keepdims=True)) / count
    return np.sqrt(hood.sum(np.square(labels - mean).sum(keepdims=True)) / count)
