"""The loss of the pooled samples, which ``data.weighting = "samples"`` selects.

    F(x) = (1/N) Σ_i w_i f_i(x),    w_i = m_i / m̄                                         (1)

Agent i has m_i samples, and m̄ is their mean. The weights have the mean 1, so the regularizer keeps its strength.
"""

from functools import cached_property
from typing import Any

import numpy as np

from decentral.problems.base import Problem
from decentral.state import Agents, Array

SUMS = ("loss_sums", "error_rate", "hessian")
"""The methods of a problem that return one sum over its agents."""


def weights_of(problem: Any) -> Array | None:
    """Return the weight w_i of each local agent, or None if F weights the agents equally."""
    mean_size = getattr(problem, "mean_size", None)
    if mean_size is None:
        return None
    weights: Array = problem.sizes / mean_size
    return weights


def can_pool(problem: Any) -> bool:
    """Whether a problem has what `Pooled` needs."""
    try:
        problem.merged()
    except AttributeError, TypeError:
        return False
    return True


def objective(problem: Any) -> Any:
    """Return what evaluates the terms of F: the problem itself, or its `Pooled` view."""
    if getattr(problem, "mean_size", None) is None:
        return problem
    return Pooled(problem)


def with_mean_size(problem: Problem, original: Problem, every: int = 1) -> Problem:
    """Return `problem`, which has one in `every` samples of some agents, with the weighting of `original`."""
    mean_size = getattr(original, "mean_size", None)
    if mean_size is not None:
        problem.mean_size = mean_size / every
    return problem


class Pooled:
    """The losses w_i f_i of the local agents, for metrics, the reference solver and the surrogate of the search."""

    mean_size = None

    def __init__(self, problem: Any):
        self.problem = problem
        self.weights = problem.sizes / problem.mean_size

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.problem, name)
        if name in SUMS:
            return lambda points: sum(weight * getattr(part, name)(points) for weight, part in self._parts)
        if name == "hessian_operator":
            return self._hessian_operator
        return attribute

    @cached_property
    def _parts(self) -> list[tuple[float, Any]]:
        """Problems of one agent each that together have all local samples, with their weights."""
        return [(float(part.sizes[0] / self.problem.mean_size), part) for part in self.problem.merged()]

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        losses: Any = 0.0
        gradients: Any = 0.0
        for weight, part in self._parts:
            own_losses, own_gradients = part.evaluate(points)
            losses += weight * own_losses
            gradients += weight * own_gradients
        return losses, gradients

    def _hessian_operator(self, point: Array) -> Any:
        operators = [(weight, part.hessian_operator(point)) for weight, part in self._parts]
        return lambda v: sum(weight * times(v) for weight, times in operators)

    def estimate(self, x: Agents) -> Agents:
        """Return the full gradients."""
        g: Agents = self.problem.estimate(x)
        weights = self.weights[:, None].astype(g.dtype)
        if self.problem.device is not None:
            weights = self.problem.give(weights)
        g *= weights
        return g

    def constants(self) -> tuple[Array, ...]:
        return tuple(self.weights * np.asarray(values) for values in self.problem.constants())
