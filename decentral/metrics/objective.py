"""The objective F and its gradient, to which every rank contributes the losses of its agents."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from decentral.metrics.mean_model import COLUMNS
from decentral.metrics.snapshots import room_for, saves_memory
from decentral.metrics.suspects import suspects
from decentral.problems.base import Problem
from decentral.problems.pooled import objective
from decentral.state import Agents, Array, aligned_empty

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

AGENTS_AT_ONCE = 8


@dataclass(eq=False)
class Objective:
    """Evaluates F at shared models, and at the agents' own.

    Attributes:
        f_star: The optimal value F*, or None if it is unknown.
        x_star: The minimizer, or None.
        mapping_step: The step of the gradient mapping.
    """

    problem: Problem
    hood: Neighborhood
    f_star: float | None = None
    x_star: Array | None = None
    mapping_step: float = 1.0

    def __post_init__(self) -> None:
        self.losses = objective(self.problem)
        self._term = getattr(self.problem, "nonsmooth_term", None)

    def training_loss(self, model: Array) -> float:
        """Return the mean of the agents' losses at a model (1, d + s) that all ranks have. COLLECTIVE."""
        return float(self.hood.sum(self.losses.loss_sums(model))[0]) / self.hood.graph.n_agents

    def own_losses(self, models: Array) -> Array:
        """Return the loss (K, n) of each agent's model on its own samples."""
        losses = np.empty(models.shape[:2])
        for i, only_this in enumerate(np.eye(self.hood.n, dtype=bool)):
            problem = self.problem.some(only_this) if self.hood.n > 1 else self.problem
            losses[:, i] = problem.loss_sums(models[:, i]) + self.nonsmooth(models[:, i, : problem.d])
        return losses

    def nonsmooth(self, points: Array) -> Array | float:
        return 0.0 if self._term is None else self._term.value(points)

    def at(self, points: Array) -> Array:
        """(2, K): the objective and its squared gradient norm at points (K, d) that all ranks share. COLLECTIVE."""
        if self.problem.d <= COLUMNS or self._term is not None:
            return np.array(self._with_nonsmooth(points[:, : self.problem.d], *self.losses_and_gradients(points)))
        agents = self.hood.graph.n_agents
        losses, gradients = self.losses.evaluate(points)
        norms = np.zeros(len(points))
        for at in range(0, self.problem.d, COLUMNS):
            norms += np.square(self.hood.sum(gradients[:, at : at + COLUMNS]), dtype=np.float64).sum(axis=1)
        return np.array([self.hood.sum(losses) / agents, norms / agents**2])

    def losses_and_gradients(self, points: Array) -> tuple[Array, Array]:
        """Return the smooth part of F (K,) and its gradients (K, d) at points (K, d) that all ranks share. COLLECTIVE."""
        total = self.hood.sum(np.column_stack(self.losses.evaluate(points))) / self.hood.graph.n_agents
        return total[:, 0], total[:, 1:]

    def gradients(self, points: Array) -> Array:
        """Return the gradients (K, d) of the smooth part of F at points (K, d) that all ranks share. COLLECTIVE."""
        return self.hood.sum(self.losses.evaluate(points)[1]) / self.hood.graph.n_agents

    def models_of(self, x: Agents, agents: Array) -> Array:
        """Return the models of these agents in float64 on all ranks, given those of the local agents. COLLECTIVE."""
        is_own = self.hood.placement[agents] == self.hood.rank
        models = np.zeros((len(agents), x.shape[1]))
        models[is_own] = x[np.searchsorted(self.hood.agents, agents[is_own])]
        return self.hood.sum(models)  # The other ranks add zeros.

    def worst(self, x: Array) -> dict[str, Array]:
        """The columns (K,) of the worst agent, for the models (K, n, d); the gap only if F* is known. COLLECTIVE."""
        agents = self.hood.graph.n_agents
        numbers = [k * agents + np.sort(suspects(self, models)) for k, models in enumerate(x)]
        values = self.of_agents(x, np.concatenate([np.zeros(0, np.int64), *numbers]))
        firsts = np.cumsum([0, *map(len, numbers)])[:-1]
        return {name: np.maximum.reduceat(column, firsts) for name, column in values.items()}

    def in_groups(self, x: Agents, order: Array) -> Iterator[Array]:
        """Yield groups of agents that include the worst. The first is `order[0]` alone, which often suffices. COLLECTIVE."""
        yield order[:1]
        others = suspects(self, x)
        if len(others) == len(order):  # Nobody was cleared.
            others = order[1:]
        for first in range(0, len(others), AGENTS_AT_ONCE):
            yield others[first : first + AGENTS_AT_ONCE]

    def of_agents(self, x: Array, numbers: Array) -> dict[str, Array]:
        """Return the values of `at_models` under the names of the metrics that are their maxima. COLLECTIVE."""
        loss, grad_norm_sq = self.at_models(x, numbers)
        values = {"grad_norm_sq_worst": grad_norm_sq}
        if self.f_star is not None:
            values["gap_worst"] = loss - self.f_star
        return values

    def at_models(self, x: Array, numbers: Array) -> Array:
        """Return `at` for models of the snapshots (K, n, d). Agent i in snapshot k has the number k N + i. COLLECTIVE.

        Every rank evaluates its own losses at the models of all agents, a batch at a time. Consecutive equal models, as
        in federated learning, are evaluated once.
        """
        hood = self.hood
        d = x.shape[-1]
        snapshots, agents = np.divmod(numbers, hood.graph.n_agents)
        local_rows = np.searchsorted(hood.agents, agents)
        is_own = hood.placement[agents] == hood.rank
        found = np.empty((2, len(numbers)))
        batch = room_for(d)
        room = aligned_empty((batch, d), x.dtype if saves_memory(self.problem, hood) else np.float64)
        for a in range(0, len(numbers), batch):
            points = room[: len(numbers) - a]
            own = a + np.flatnonzero(is_own[a : a + batch])
            for at in range(0, d, COLUMNS):
                piece = np.zeros_like(points[:, at : at + COLUMNS], x.dtype)
                piece[own - a] = x[snapshots[own], local_rows[own], at : at + COLUMNS]
                points[:, at : at + COLUMNS] = hood.sum(piece)  # The other ranks add zeros.
            new = np.append(True, (points[1:] != points[:-1]).any(axis=1))
            found[:, a : a + batch] = self.at(points if new.all() else points[new])[:, np.cumsum(new) - 1]
        return found

    def _with_nonsmooth(self, points: Array, losses: Array, gradients: Array) -> tuple[Array, Array]:
        """Return the objective and its squared gradient norm at `points` (K, d), from F and ∇F there."""
        if self._term is not None:
            losses = losses + self._term.value(points)
            gradients = self._term.gradient_mapping(points, gradients, self.mapping_step)
        return losses, np.einsum("kd,kd->k", gradients, gradients)
