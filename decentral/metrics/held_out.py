"""The test set of [data], as an `Evaluator`."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from decentral import data
from decentral.data.sparse import is_sparse
from decentral.kinds.base import BRIEF_SAMPLES, Evaluator
from decentral.problems import sides
from decentral.problems.base import Problem
from decentral.problems.on_device import OnDevice
from decentral.problems.sides import is_on_device, on_host, rows_at
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

PIECE = 1 << 22
"""The test set is evaluated in pieces of about this many entries."""


class HeldOut(Struct, frozen=True, eq=False):
    """Rows that no agent trains on: X and y as in `data.Dataset`, which are read in pieces."""

    X: Array
    y: Array
    unit: float
    dtype: str

    def given_to(self, problem: Problem) -> HeldOut:
        """Return the rows on the problem's device, already converted."""
        X = problem.empty(self.X.shape, data.numbers(self.X[:1], self.unit, self.dtype).dtype)
        for part in sides.blocks(len(X), PIECE // X.shape[1]):
            X[part] = problem.give(data.numbers(self.X[part], self.unit, self.dtype))
        return HeldOut(X, problem.give(self.y), self.unit, self.dtype)

    def judge(self, problem: Problem, points: Array, rows: Array) -> Array:
        """Sum `Problem.judge` over these rows for each of the points (K, d). The result has shape (K, 2)."""
        found = np.zeros((len(points), 2))
        if is_on_device(self.X):
            for block in sides.blocks(len(rows), sides.DEVICE_BLOCK // max(self.X.shape[1], len(points))):
                found += on_host(problem.judge(points, rows_at(self.X, rows[block]), rows_at(self.y, rows[block])))
            return found
        width = self.X.size // max(1, self.X.shape[0]) if is_sparse(self.X) else self.X.shape[1]  # stored entries
        piece = max(1, PIECE // max(width, len(points)))
        for a in range(0, len(rows), piece):
            part = rows[a : a + piece]
            found += problem.judge(points, data.numbers(self.X[part], self.unit, self.dtype), self.y[part])
        return found


@dataclass(eq=False)
class CommonRows:
    """Test rows that every rank has. The ranks divide them to evaluate a common model."""

    rows: HeldOut
    problem: Problem
    hood: Neighborhood
    names: tuple[str, ...] = ("loss", "error")
    moves_models = False

    def __post_init__(self) -> None:
        if isinstance(self.problem, OnDevice) and len(self.rows.y):
            self.rows = self.rows.given_to(self.problem)

    def of_common(self, models: Array) -> Array:
        agents = self.hood.graph.n_agents
        count = len(self.rows.y)
        parts = [np.arange(i * count // agents, (i + 1) * count // agents) for i in self.hood.agents]
        return self.hood.sum(self.rows.judge(self.problem, models, np.concatenate(parts))) / count

    def of_each(self, models: Array, briefly: bool = False) -> Array:
        count = len(self.rows.y)
        stride = 1
        if briefly:
            stride = max(1, count // BRIEF_SAMPLES)
        chosen = np.arange(0, count, stride)
        sums = self.rows.judge(self.problem, models.reshape(-1, models.shape[-1]), chosen)
        return sums.reshape(*models.shape[:2], -1) / len(chosen)


class SiteRows(CommonRows):
    """Test rows that stay at their sites: the models travel, and the losses are summed."""

    moves_models = True

    def of_common(self, models: Array) -> Array:
        own = np.arange(len(self.rows.y))
        count = self.hood.sum(np.array([float(len(own))]))[0] or np.nan  # the sites that had test rows may be lost
        return self.hood.sum(self.rows.judge(self.problem, models, own)) / count

    def of_each(self, models: Array, briefly: bool = False) -> Array:
        return at_all_sites(self, models, self.hood)


def at_all_sites(evaluator: Evaluator, models: Array, hood: Neighborhood) -> Array:
    """Compute `Evaluator.of_each` by sending one agent's models after another to all ranks. COLLECTIVE."""
    if hood.ranks > 1:
        models = on_host(models)
    values = np.empty((*models.shape[:2], len(evaluator.names)))
    for agent in range(hood.graph.n_agents):
        is_own = hood.agents == agent
        if hood.ranks == 1:
            shared = models[:, agent].astype(np.float64)
        else:
            shared = hood.sum(models[:, is_own].sum(axis=1, dtype=np.float64))  # the other ranks add zeros
        values[:, is_own] = evaluator.of_common(shared)[:, None]
    return values
