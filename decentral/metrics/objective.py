"""The objective F and its gradient, to which every rank contributes the losses of its agents."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.kinds import kind_of
from decentral.metrics.mean_model import COLUMNS
from decentral.metrics.snapshots import room_for, saves_memory
from decentral.metrics.suspects import suspects
from decentral.problems.base import Problem
from decentral.problems.on_device import OnDevice
from decentral.problems.pooled import objective
from decentral.problems.sides import blocks, is_on_device, on_host, on_side_of, row_dots, rows_at
from decentral.state import Agents, Array, aligned_empty

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

AGENTS_AT_ONCE = 8
DEVICE_POINTS = 1 << 20
"""A device evaluates models with so many entries in one pass, or else a single model."""


@dataclass(eq=False)
class Objective:
    """Evaluates F at shared models, and at the agents' own. The results are on the host.

    With several ranks, gradients and the agents' models are shared through the host.

    Attributes:
        f_star: The optimal value F*, or None if it is unknown.
        x_star: The minimizer, or None.
        mapping_step: The step of the gradient mapping.
        evaluated: `Setup.evaluated_problem`. Defaults to the problem.
    """

    problem: Problem
    hood: Neighborhood
    f_star: float | None = None
    x_star: Array | None = None
    mapping_step: float = 1.0
    evaluated: Any = None

    def __post_init__(self) -> None:
        if self.evaluated is None:
            self.evaluated = self.problem
        is_task_on_device = kind_of(self.problem).is_task and self.hood.device is not None
        self.uses_device = is_task_on_device or isinstance(self.evaluated, OnDevice)
        self.losses = objective(self.evaluated)
        self._term = getattr(self.problem, "nonsmooth_term", None)

    def training_loss(self, model: Array) -> float:
        """Return the mean of the agents' losses at a model (1, d + s) that all ranks have. COLLECTIVE."""
        return float(self.hood.sum(on_host(self.losses.loss_sums(model)))[0]) / self.hood.graph.n_agents

    def own_losses(self, models: Array) -> Array:
        """Return the loss (K, n) of each agent's model on its own samples."""
        if self.uses_device and hasattr(self.evaluated, "_own_losses"):
            return np.array([on_host(self.evaluated._own_losses(x)) + self.nonsmooth(x) for x in models])
        losses = np.empty(models.shape[:2])
        for i, only_this in enumerate(np.eye(self.hood.n, dtype=bool)):
            problem = self.evaluated.some(only_this) if self.hood.n > 1 else self.evaluated
            losses[:, i] = on_host(problem.loss_sums(models[:, i])) + self.nonsmooth(models[:, i, : problem.d])
        return losses

    def nonsmooth(self, points: Array) -> Array | float:
        return 0.0 if self._term is None else on_host(self._term.value(points))

    def at(self, points: Array) -> Array:
        """(2, K): the objective and its squared gradient norm at points (K, d) that all ranks share. COLLECTIVE."""
        agents = self.hood.graph.n_agents
        if self.hood.ranks > 1:
            points = on_host(points)
        if is_on_device(points):
            losses, gradients = self.losses.evaluate(points)
            values = self._with_nonsmooth(points[:, : self.problem.d], losses / agents, gradients / agents)
            return on_host(np.stack(values))  # type: ignore[no-any-return]
        if self.problem.d <= COLUMNS or self._term is not None:
            return np.array(self._with_nonsmooth(points[:, : self.problem.d], *self.losses_and_gradients(points)))
        losses, gradients = self.losses.evaluate(points)
        norms = np.zeros(len(points))
        for at in range(0, self.problem.d, COLUMNS):
            norms += np.square(self.hood.sum(gradients[:, at : at + COLUMNS]), dtype=np.float64).sum(axis=1)
        return np.array([self.hood.sum(losses) / agents, norms / agents**2])

    def losses_and_gradients(self, points: Array) -> tuple[Array, Array]:
        """Return the smooth part of F (K,) and its gradients (K, d) at points (K, d) that all ranks share. COLLECTIVE."""
        total = self.hood.sum(on_host(np.column_stack(self.losses.evaluate(points)))) / self.hood.graph.n_agents
        return total[:, 0], total[:, 1:]

    def gradients(self, points: Array) -> Array:
        """Return the gradients (K, d) of the smooth part of F at points (K, d) that all ranks share. COLLECTIVE."""
        return self.hood.sum(on_host(self.losses.evaluate(points)[1])) / self.hood.graph.n_agents

    def models_of(self, x: Agents, agents: Array) -> Array:
        """Return the models of these agents in float64 on all ranks, given those of the local agents. COLLECTIVE."""
        if is_on_device(x) and self.hood.ranks == 1:
            return rows_at(x, agents).astype(np.float64, copy=False)
        is_own = self.hood.placement[agents] == self.hood.rank
        models = np.zeros((len(agents), x.shape[1]))
        models[is_own] = on_host(rows_at(x, np.searchsorted(self.hood.agents, agents[is_own])))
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
        found = np.empty((2, len(numbers)))
        for batch, points in self._shared_in_batches(x, numbers):
            new = np.append(True, on_host((points[1:] != points[:-1]).any(axis=1)))
            distinct = points if new.all() else rows_at(points, np.flatnonzero(new))
            found[:, batch] = self.at(distinct)[:, np.cumsum(new) - 1]
        return found

    def _shared_in_batches(self, x: Array, numbers: Array) -> Iterator[tuple[slice, Array]]:
        """Yield slices of the `numbers` of `at_models`, each with its models on all ranks. COLLECTIVE."""
        hood = self.hood
        d = x.shape[-1]
        dtype = x.dtype if saves_memory(self.problem, hood) else np.float64
        if is_on_device(x) and hood.ranks == 1:
            for batch in blocks(len(numbers), DEVICE_POINTS // d):
                yield batch, rows_at(x.reshape(-1, d), numbers[batch]).astype(dtype, copy=False)
            return
        snapshots, agents = np.divmod(numbers, hood.graph.n_agents)
        local_rows = np.searchsorted(hood.agents, agents)
        is_own = hood.placement[agents] == hood.rank
        room = aligned_empty((room_for(d), d), dtype)
        for batch in blocks(len(numbers), len(room)):
            points = room[: batch.stop - batch.start]
            own = np.flatnonzero(is_own[batch])
            places = on_side_of(snapshots[batch][own], x), on_side_of(local_rows[batch][own], x)
            for at in range(0, d, COLUMNS):
                piece = np.zeros_like(points[:, at : at + COLUMNS], x.dtype)
                piece[own] = on_host(x[*places, at : at + COLUMNS])
                points[:, at : at + COLUMNS] = hood.sum(piece)  # The other ranks add zeros.
            yield batch, points

    def _with_nonsmooth(self, points: Array, losses: Array, gradients: Array) -> tuple[Array, Array]:
        """Return the objective and its squared gradient norm at `points` (K, d), from F and ∇F there."""
        if self._term is not None:
            losses = losses + self._term.value(points)
            gradients = self._term.gradient_mapping(points, gradients, self.mapping_step)
        return losses, row_dots(gradients, gradients)
