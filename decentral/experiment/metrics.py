"""Compute the metrics of a run, which `METRICS` defines. Their communication is not counted as traffic of the method.

In the formulas, x_i is the model of agent i, x̄ the average of the N models, f_i the local loss, F the mean of the f_i,
F* its minimum and x* its minimizer. A nonsmooth term is added to the losses, and the gradient mapping then replaces ∇F.

total_error and energy are read from arrays of shape (n, 1) with these names in the method's state, and stay empty for
other methods. Metrics that begin with "test" use the test set and omit the regularizer. The ranks split its rows to
evaluate x̄, whereas each agent's own model is evaluated on all of them.

Snapshots of the iterate are collected and evaluated together, because a pass over the data for many points costs hardly
more than one for a single point.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import Struct

from decentral import data
from decentral.data.sparse import is_sparse
from decentral.experiment import own_metrics
from decentral.experiment.running_statistics import RunningStatistics
from decentral.problems.base import Problem
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

PIECE = 1 << 22
"""The test set is evaluated in pieces of about this many entries."""
METRICS = {
    "grad_norm_sq": "‖∇F(x̄)‖², x̄ the average iterate",
    "consensus": "(1/N) Σ_i ‖x_i − x̄‖²",
    "gap": "F(x̄) − F*, for convex problems",
    "loss": "F(x̄)",
    "error_rate": "share of the training samples that x̄ misclassifies, mean over agents; for problems with classes",
    "loss_agents": "f_i(x_i), loss of each agent's own model on its own samples, mean over agents",
    "loss_worst": "max_i f_i(x_i), largest loss of an agent's own model on its own samples",
    "total_error": "squared norm of the error-feedback residual, summed over rounds, mean over agents; for sa-pef and ef",
    "energy": "total cost of the sent entries, of which the cheapest costs 1, mean over agents; for sa-pef and ef with cwmp",
    "test_loss": "loss of x̄ on the test set",
    "test_error": "share of the test set that x̄ misclassifies; for text, share of wrongly predicted next characters",
    "test_perplexity": "exp(test_loss)",
    "test_loss_agents": "loss of each agent's own model on the test set, mean over agents",
    "test_loss_worst": "largest loss of an agent's own model on the test set",
    "test_error_agents": "share of the test set that an agent's own model misclassifies, mean over agents",
    "test_error_worst": "largest share of the test set that an agent's own model misclassifies",
    "grad_norm_sq_worst": "max_i ‖∇F(x_i)‖² of the agents' own models; as a target, every agent must reach it",
    "gap_worst": "max_i F(x_i) − F* of the agents' own models, for convex problems",
    "distance_sq": "(1/N) Σ_i ‖x_i − x*‖², for convex problems",
}
WORST = {"grad_norm_sq": "grad_norm_sq_worst", "gap": "gap_worst"}
"""Metrics of the average model, each with its counterpart for the worst of the agents' own models."""
GAPS = ("gap", "gap_worst")
"""Metrics that need F*."""
TOLD = ("total_error", "energy")
"""Metrics that the state of a method holds, summed over the rounds."""
BUFFER = 8 << 20
"""Bytes of snapshots that one process keeps."""
MOST = 32
"""Snapshots that one process keeps."""

SUSPECTS = 8

Row = dict[str, float]


class Thinning(Struct, frozen=True):
    """When a run with many agents evaluates all their models for its `target`.

    It does in the rounds that are multiples of `every`, in the `last`, and when the `SUSPECTS` agents that are farthest
    from the mean reach the target. In any other row one of these proves that the target is not reached.
    """

    target: dict[str, float]
    every: int
    last: int


class HeldOut(Struct, frozen=True, eq=False):
    """Rows that no agent trains on: X and y as in `data.Dataset`, which are read in pieces."""

    X: Array
    y: Array
    unit: float
    dtype: str

    def judge(self, problem: Problem, points: Array, rows: Array) -> Array:
        """Sum `Problem.judge` over these rows for each of the points (K, d). The result has shape (K, 2)."""
        found = np.zeros((len(points), 2))
        width = self.X.size // max(1, self.X.shape[0]) if is_sparse(self.X) else self.X.shape[1]  # stored entries
        piece = max(1, PIECE // max(width, len(points)))
        for a in range(0, len(rows), piece):
            part = rows[a : a + piece]
            found += problem.judge(points, data.numbers(self.X[part], self.unit, self.dtype), self.y[part])
        return found


class Metrics:
    """Collects snapshots of the iterate, and computes rows of the trace from them.

    Attributes:
        names: The metrics to compute.
        f_star: The optimal value F*, or None if it is unknown.
        held_out: The test set, if there is one.
        t_g, t_c: The modelled time of one sample gradient, and of the exchange of one vector.
        t_server: The modelled time of an exchange between hub and server.
        cohort_rounds: One such exchange is counted for this many ordinary ones, or none if it is 0.
        x_star: The minimizer, for `distance_sq`.
        own: The user's metrics, by their columns.
        mapping_step: The step of the gradient mapping.
        thinning: When to evaluate the worst agent, or None for every row.
        limit: The largest allowed magnitude of an entry.
        beyond: For each snapshot of the last flush, a positive number if an entry exceeds `limit` or is NaN.
    """

    def __init__(
        self,
        problem: Problem,
        hood: Neighborhood,
        names: Sequence[str],
        f_star: float | None,
        t_g: float = 0.1,
        t_c: float = 1.0,
        held_out: HeldOut | None = None,
        t_server: float = 0.0,
        cohort_rounds: int = 0,
    ):
        self.problem, self.hood, self.names, self.f_star = problem, hood, names, f_star
        self.limit, self.beyond = np.inf, np.zeros(0)
        self.t_g, self.t_c, self.held_out = t_g, t_c, held_out
        self.t_server, self.cohort_rounds = t_server, cohort_rounds
        agents = hood.graph.n_agents
        # It depends on the total number of agents, so that a run flushes and ends at the same rounds on any number of ranks.
        self.capacity = int(np.clip(BUFFER // max(1, agents * problem.d * 8), 1, MOST))
        self._count = 0
        self.statistics = RunningStatistics(problem, hood)
        # A single large snapshot is not copied, so the caller flushes before the next round
        self._x = np.empty((self.capacity, hood.n, problem.d)) if self.capacity > 1 else None
        self._latest: Agents = np.empty((hood.n, 0))
        # Sums over this rank's agents: the two `TOLD` metrics, evaluations, wire bytes and ideal bits.
        self._counters = np.zeros((self.capacity, 5))
        self.sent = np.zeros(2)  # wire bytes and ideal bits of the own agents, when the last snapshot was taken
        self._clock: list[tuple[int, int, float]] = []  # rounds, vectors exchanged, seconds
        self.thinning: Thinning | None = None
        self.x_star: Array | None = None
        self.own: dict[str, own_metrics.OwnMetric] = {}
        self._term = getattr(problem, "nonsmooth_term", None)
        self.mapping_step = 1.0

    @property
    def full(self) -> bool:
        return self._count == self.capacity

    def take(self, k: int, x: Agents, evaluations: Array, seconds: float, state: Any = None) -> None:
        """Store a snapshot of the iterate after k rounds. If `full` is then true, call `flush` before the next round."""
        if self._x is None:
            self._latest = x
        else:
            self._x[self._count] = x
        told = [getattr(state, name, None) if name in self.names else None for name in TOLD]
        sums = [np.nan if rows is None else float(self.hood.take(rows).sum(dtype=np.float64)) for rows in told]
        self._counters[self._count] = *sums, evaluations.sum(), self.hood.wire_bytes, self.hood.ideal_bits
        self.sent = self._counters[self._count, -2:].copy()
        self._clock.append((k, self.hood.vectors, seconds))
        self.statistics.take(state)
        self._count += 1

    def snapshot(self, index: int) -> Agents:
        """The iterate behind row `index` of the last flush."""
        return self._latest if self._x is None else self._x[index]

    def flush(self) -> list[Row]:
        """The rows of the snapshots taken since the last flush, the same on all ranks. COLLECTIVE."""
        count, self._count = self._count, 0
        clock, self._clock = self._clock, []
        if not count:
            return []
        agents = self.hood.graph.n_agents
        x = self._latest[None] if self._x is None else self._x[:count]
        first = self.hood.sum(np.concatenate((x.sum(axis=1, dtype=np.float64), self._counters[:count]), axis=1))
        mean, told, counters = first[:, :-5] / agents, first[:, -5:-3] / agents, first[:, -3:]
        wanted = set(self.names)
        second = np.zeros((count, 4 + self.problem.d))
        mean_model, models = self.statistics.flush(mean, x)  # what the problem evaluates
        tests = self.held_out and any(name.startswith("test") for name in wanted)
        tested = self._tested(mean_model, models) if tests else {}
        if not largest(x) <= self.limit:
            second[:, -1] = [not largest(one) <= self.limit for one in x]
        if "consensus" in wanted:
            # Large snapshots are processed one agent at a time, to stay in the CPU cache.
            for k, i in np.ndindex(count, self.hood.n if self._x is None else 1):
                apart = (x[k, i] if self._x is None else x[k]) - mean[k]
                second[k, 0] += np.vdot(apart, apart)
        if wanted & {"grad_norm_sq", "gap", "loss"}:
            second[:, 1], second[:, 3:-1] = self.problem.evaluate(mean_model)
        if "error_rate" in wanted:
            second[:, 2] = self.problem.error_rate(mean_model)
        total = self.hood.sum(second) / agents
        self.beyond = total[:, -1]
        loss, grad_norm_sq = self._objective(mean, total[:, 1], total[:, 3:-1])
        columns = {"grad_norm_sq": grad_norm_sq, "consensus": total[:, 0], "loss": loss, "error_rate": total[:, 2]}
        if self.x_star is not None:
            columns["distance_sq"] = self.hood.sum(np.square(x - self.x_star).sum(axis=(1, 2))) / agents
        columns |= tested
        columns |= {name: values for name, values in zip(TOLD, told.T, strict=True) if not np.isnan(values).any()}
        if wanted & {"loss_agents", "loss_worst"}:
            own = [
                self.problem.some(one).evaluate(models[:, i])[0]
                for i, one in enumerate(np.eye(self.hood.n, dtype=bool))
            ]
            if self._term is not None:
                own = [losses + self._term.value(x[:, i]) for i, losses in enumerate(own)]
            columns |= {
                "loss_agents": self.hood.sum(np.sum(own, axis=0)) / agents,
                "loss_worst": self.hood.max(np.max(own, axis=0)),
            }
        if self.f_star is not None:
            columns["gap"] = loss - self.f_star
        rows: list[Row] = []
        for i, (k, vectors, seconds) in enumerate(clock):
            gradients = float(counters[i, 0]) / agents
            cohorts = -(-vectors // self.cohort_rounds) if self.cohort_rounds else 0
            row: Row = {
                "round": k,
                "gradients": gradients,
                "wire_bytes": int(counters[i, 1]),
                "ideal_bits": float(counters[i, 2]),
                "vectors": vectors,
                "modelled_seconds": gradients * self.t_g + vectors * self.t_c + cohorts * self.t_server,
                "seconds": seconds,
            }
            row |= {name: float(values[i]) for name, values in columns.items() if name in wanted}
            rows.append(row | self._of_user(x[i]))
        if "grad_norm_sq_worst" in wanted or ("gap_worst" in wanted and self.f_star is not None):
            self._add_worst(rows, models, mean_model)
        return rows

    def _objective(self, points: Array, losses: Array, gradients: Array) -> tuple[Array, Array]:
        """Return the objective and its squared gradient norm at `points` (K, d), from F and ∇F there."""
        if self._term is not None:
            losses = losses + self._term.value(points)
            gradients = self._term.gradient_mapping(points, gradients, self.mapping_step)
        return losses, np.einsum("kd,kd->k", gradients, gradients)

    def _of_all(self, own: Array) -> Array:
        """Return the rows of all agents, from those of this rank's. COLLECTIVE."""
        every = np.zeros((self.hood.graph.n_agents, *own.shape[1:]))
        every[self.hood.agents] = own
        return self.hood.sum(every)

    def _of_user(self, x: Agents) -> Row:
        """Return the user's metrics that are finite. COLLECTIVE."""
        if not self.own or not np.isfinite(models := self._of_all(x)).all():
            return {}
        values = np.array([function(models.copy()) for function in self.own.values()])
        values = self.hood.sum(values if self.hood.rank == 0 else np.zeros_like(values))  # All must agree on a target.
        return {name: float(value) for name, value in zip(self.own, values, strict=True) if np.isfinite(value)}

    def _add_worst(self, rows: list[Row], x: Array, mean: Array) -> None:
        """Add the metrics of the worst agent to the rows that need them. COLLECTIVE."""
        due = [i for i, row in enumerate(rows) if self._needs_all_agents(row, x[i], mean[i])]
        for name, values in self.worst(x if len(due) == len(x) else x[due]).items():
            for i, value in zip(due, values, strict=True):
                if name in self.names:
                    rows[i][name] = float(value)

    def _needs_all_agents(self, row: Row, x: Agents, mean: Array) -> bool:
        thinning = self.thinning
        if thinning is None or row["round"] % thinning.every == 0 or row["round"] == thinning.last:
            return True
        suspects = np.sort(np.argsort(self._of_all(np.square(x - mean).sum(axis=1)))[-SUSPECTS:])
        points = np.zeros((len(suspects), x.shape[1]))
        points[np.isin(suspects, self.hood.agents)] = x[np.isin(self.hood.agents, suspects)]
        loss, grad_norm_sq = self._at(self.hood.sum(points)).max(axis=1)
        bounds = {"grad_norm_sq_worst": grad_norm_sq, "gap_worst": loss - (self.f_star or 0.0)}
        return reached(row | bounds, thinning.target)

    def _at(self, points: Array) -> Array:
        """(2, K): the objective and its squared gradient norm at points (K, d) that all ranks share. COLLECTIVE."""
        total = self.hood.sum(np.column_stack(self.problem.evaluate(points))) / self.hood.graph.n_agents
        return np.array(self._objective(points[:, : self.problem.d], total[:, 0], total[:, 1:]))

    def worst(self, x: Array) -> dict[str, Array]:
        """The columns (K,) of the worst agent, for the models (K, n, d); the gap only if F* is known. COLLECTIVE."""
        loss, grad_norm_sq = self._worst(x)
        return {"grad_norm_sq_worst": grad_norm_sq} | ({} if self.f_star is None else {"gap_worst": loss - self.f_star})

    def _worst(self, x: Array) -> Array:
        """(2, K): max_i F(x_i) and max_i ‖∇F(x_i)‖² of the models (K, n, d). COLLECTIVE.

        Every rank evaluates its own losses at the models of all agents, a batch at a time. Consecutive equal models, as
        in federated learning, are evaluated once.
        """
        hood, agents, d = self.hood, self.hood.graph.n_agents, x.shape[-1]
        number = np.arange(len(x))[:, None] * agents + hood.agents  # of each own model, among those of all agents
        found = np.empty((2, len(x) * agents))
        batch = int(np.clip(BUFFER // (8 * d), 1, MOST))
        for a in range(0, found.shape[1], batch):
            points = np.zeros((min(batch, found.shape[1] - a), d))
            own = (a <= number) & (number < a + batch)
            points[number[own] - a] = x[own]
            points = hood.sum(points)  # an all-gather, as the other ranks add zeros
            new = np.append(True, (points[1:] != points[:-1]).any(axis=1))
            found[:, a : a + batch] = self._at(points[new])[:, np.cumsum(new) - 1]
        return found.reshape(2, len(x), agents).max(axis=2)

    def _tested(self, mean: Array, x: Array) -> dict[str, Array]:
        """Return the test metrics, each of shape (K,), for the average models (K, d) and the models (K, n, d). COLLECTIVE."""
        held, agents, own = self.held_out, self.hood.graph.n_agents, self.hood.agents
        assert held is not None
        rows = len(held.y)
        parts = [np.arange(i * rows // agents, (i + 1) * rows // agents) for i in own]
        loss, error = self.hood.sum(held.judge(self.problem, mean, np.concatenate(parts))).T / rows
        found = {"test_loss": loss, "test_error": error, "test_perplexity": np.exp(loss)}
        if any(name.startswith("test") and name.endswith(("agents", "worst")) for name in self.names):
            each = held.judge(self.problem, x.reshape(-1, x.shape[-1]), np.arange(rows)).reshape(*x.shape[:2], 2) / rows
            total, worst = self.hood.sum(each.sum(axis=1)) / agents, self.hood.max(each.max(axis=1))
            for k, name in enumerate(("test_loss", "test_error")):
                found |= {f"{name}_agents": total[:, k], f"{name}_worst": worst[:, k]}
        return found


def largest(x: Array) -> float:
    """The largest magnitude of an entry; NaN where there is one. Without a copy of x."""
    return max(float(x.max(initial=0.0)), -float(x.min(initial=0.0)))


def reached(row: Row, target: dict[str, float]) -> bool:
    """Whether a row meets every level of the target; an empty target is never met."""
    return bool(target) and all(row.get(name, np.inf) <= level for name, level in target.items())
