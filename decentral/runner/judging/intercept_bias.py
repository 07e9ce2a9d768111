"""The warning that a linear model's predictions are biased, because its intercept is penalized or absent.

At the optimum, the derivative of the objective in a penalized intercept is zero. The mean residual is therefore minus
the derivative of the penalty, and is known without a pass over the features. For a classifier, the residual of a class
is its predicted probability minus its indicator.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.neighborhood import Neighborhood
from decentral.problems import can_free_intercept
from decentral.problems.base import softmax, weighted
from decentral.problems.penalty import intercepts_of
from decentral.problems.pooled import weights_of
from decentral.state import Array

VISIBLE = 0.05
"""A bias is reported if it exceeds this fraction of the standard deviation of the labels, or of a class's indicator."""


def warnings(experiment: Experiment, setup: Setup, x: Array) -> list[str]:
    """Return a warning if the mean of the final models x (n, d) is visibly biased. COLLECTIVE."""
    problem: Any = setup.problem
    hood = setup.hood
    if not can_free_intercept(type(problem)):
        return []
    intercept = experiment.data.get("intercept", False)
    if intercept is True:
        if setup.coordinates is None:
            residuals = _penalty_slopes(problem, hood, x)
        else:  # No single coordinate is the intercept.
            residuals = _mean_residuals(problem, hood, x)
        cause = "the penalty also shrinks the intercept"
        remedy = 'data.intercept = "free" exempts it from the penalty'
    elif not intercept and experiment.data.get("scale") == "standard":
        residuals = _mean_residuals(problem, hood, x)
        cause = 'the model has no intercept, and data.scale = "standard" centers all columns, even a column of ones'
        remedy = 'set data.intercept = "free"'
    else:
        return []

    is_visible = np.abs(residuals) > VISIBLE * _label_deviations(problem, hood)
    if not is_visible.any():
        return []
    bias = np.abs(residuals[is_visible]).max()
    effect = f"the mean prediction is about {bias:.2g} off the mean label"
    if problem.classes:
        effect = f"the mean predicted probability of a class is about {bias:.2g} off its share of the samples"
    return [f"{cause}, so {effect}: {remedy}"]


def _penalty_slopes(problem: Any, hood: Neighborhood, x: Array) -> Array:
    """Return the derivative of the penalty in each intercept of the mean model. COLLECTIVE."""
    own = hood.take(x[:, intercepts_of(problem)])
    intercepts = hood.sum(own.sum(axis=0, dtype=np.float64)) / hood.graph.n_agents
    slopes: Array = np.zeros_like(intercepts) + problem.regularizer(intercepts)
    if problem.nonsmooth_term is not None:
        slopes += problem.nonsmooth_term.l1 * np.sign(intercepts)
    return slopes


def _mean_residuals(problem: Any, hood: Neighborhood, x: Array) -> Array:
    """Return the mean residual of each output of the mean model. Agents count as in the objective. COLLECTIVE."""
    agents = hood.graph.n_agents
    mean = hood.sum(hood.take(x).sum(axis=0, dtype=np.float64)) / agents
    coefficients = mean.reshape(-1, problem.X.shape[1]).astype(problem.X.dtype)
    scores = (problem.X @ coefficients.T).astype(np.float64)
    labels = problem.y[:, None]
    if problem.targets == "classes":
        residuals = softmax(scores) - (labels == np.arange(problem.classes))
    elif problem.targets == "signs":
        residuals = (np.tanh(scores / 2) - labels) / 2
    else:
        residuals = scores - labels
    by_agent = np.add.reduceat(weighted(problem, residuals), problem.ptr[:-1]) / problem.sizes[:, None]
    if (weights := weights_of(problem)) is not None:
        by_agent *= weights[:, None]
    return np.asarray(hood.sum(by_agent.sum(axis=0)) / agents)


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
