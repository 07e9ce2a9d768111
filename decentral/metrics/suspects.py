"""Find the agents that may be the worst, without evaluating every model on all data.

That would cost N passes, and so grow with N². Near a target the models are close to their mean x̄, and

    ∇F(x_i) ≈ g + H δ_i,    F(x_i) ≈ F(x̄) + g·δ_i + δ_i·H δ_i / 2,    δ_i = x_i − x̄             (1)

The Hessian H takes d passes. Some agents are evaluated to measure the error of (1). An agent is cleared only if it stays
below one of them with several times that error, so far from the optimum nobody is.
"""

from typing import TYPE_CHECKING, Protocol

import numpy as np

from decentral.metrics.snapshots import room_for
from decentral.problems.base import Problem
from decentral.problems.sides import on_host, on_side_of
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

PROBES = 8
"""So many of the farthest agents measure the error of (1), and so do as many of those that it finds worst."""
MARGIN = 4.0
"""The multiple of the largest measured error that an agent may have."""
LEAST_AGENTS = 256
"""On a smaller graph, all agents are evaluated."""


class Objective(Protocol):
    """The part of `objective.Objective` that is needed here."""

    problem: Problem
    hood: Neighborhood

    def training_loss(self, model: Array) -> float: ...
    def gradients(self, points: Array) -> Array: ...
    def at_models(self, x: Array, numbers: Array) -> Array: ...


def suspects(objective: Objective, x: Agents) -> Array:
    """Return agents among which are the worst in the gradient norm and in the loss, the likeliest first. COLLECTIVE."""
    hood = objective.hood
    agents = hood.graph.n_agents
    is_smooth = getattr(objective.problem, "nonsmooth_term", None) is None
    if agents < max(LEAST_AGENTS, 2 * x.shape[1]) or not is_smooth or not objective.problem.convex:
        return np.arange(agents)
    mean, deviations, distances = _deviations(objective, x)
    if not np.isfinite(distances).all():
        return np.arange(agents)
    if not distances.any():
        return np.arange(1)

    predicted = np.zeros((2, agents))
    predicted[:, hood.agents] = _expansion(objective, mean, deviations, step=float(distances.max()))
    predicted = hood.sum(predicted)
    probes = np.unique([_largest(values, PROBES) for values in (*predicted, distances)])
    losses, norms_sq = objective.at_models(x[None], probes)
    exact = np.array([losses, np.sqrt(norms_sq)])
    errors = np.abs(predicted[:, probes] - exact).max(axis=1, keepdims=True)
    is_cleared = (predicted + MARGIN * errors < exact.max(axis=1, keepdims=True)).all(axis=0)
    order = _largest(predicted[1], agents)
    return order[~is_cleared[order]]


def farthest(objective: Objective, x: Agents, count: int) -> Array:
    """Return the agents whose models are farthest from the mean, in ascending order. COLLECTIVE."""
    if objective.hood.graph.n_agents <= count:
        return np.arange(objective.hood.graph.n_agents)
    _, _, distances = _deviations(objective, x)
    return np.sort(_largest(distances, count))


def _deviations(objective: Objective, x: Agents) -> tuple[Array, Array, Array]:
    """Return x̄, the δ_i of the local agents, and ‖δ_i‖ of all agents. COLLECTIVE."""
    hood = objective.hood
    mean = hood.sum(on_host(x.sum(axis=0, dtype=np.float64))) / hood.graph.n_agents
    deviations = x - on_side_of(mean, x)
    distances = np.zeros(hood.graph.n_agents)
    distances[hood.agents] = on_host(np.linalg.norm(deviations, axis=1))
    return mean, deviations, hood.sum(distances)


def _expansion(objective: Objective, mean: Array, deviations: Array, step: float) -> Array:
    """Return the losses and the gradient norms (2, n) by (1). H is a finite difference with this step. COLLECTIVE."""
    d = len(mean)
    points = np.vstack([mean, mean + step * np.eye(d)])
    batches = np.split(points, range(room_for(d), d + 1, room_for(d)))
    gradients = np.vstack([objective.gradients(batch) for batch in batches])
    gradient = on_side_of(gradients[0], deviations)
    changes = deviations @ on_side_of((gradients[1:] - gradients[0]) / step, deviations)
    losses = objective.training_loss(mean[None]) + ((gradient + changes / 2) * deviations).sum(axis=1)
    return on_host(np.stack([losses, np.linalg.norm(gradient + changes, axis=1)]))  # type: ignore[no-any-return]


def _largest(values: Array, count: int) -> Array:
    return np.argsort(-values, kind="stable")[:count]
