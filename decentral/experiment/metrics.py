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

from decentral import data, host
from decentral.data.sparse import is_sparse
from decentral.experiment import own_metrics
from decentral.experiment.running_statistics import RunningStatistics
from decentral.problems.base import Problem
from decentral.state import Agents, Array, aligned_empty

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
TEST_GROUPS = ("test", "test_agents", "test_worst")
"""For a task: its test loss and all its own metrics, of x̄ or of the agents' models. Without a test set, its loss."""
OF_MEAN = ("grad_norm_sq", "consensus", "gap", "loss", "error_rate")
"""The metrics that need x̄, besides those on the test set."""
FINAL_SAMPLES = 256
"""About this many test samples compare the agents' final models with their mean."""
COLUMNS = 1 << 17
"""Large models are averaged in pieces of this many entries."""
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
        last_round: If the row of this round needs x̄, it also sets `final_losses`.
        final_losses: The losses of x̄ and of the agents' models on the same test samples.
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
        self._is_large_network = self._x is None and problem.x0 == "model"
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
        self.last_round: int | None = None
        self.final_losses: dict[str, float] = {}

    @property
    def full(self) -> bool:
        return self._count == self.capacity

    @property
    def pending(self) -> bool:
        return self._count > 0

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
        beyond = np.zeros(count)
        if not largest(x) <= self.limit:
            beyond[:] = [not largest(one) <= self.limit for one in x]
        totals = self.hood.sum(np.column_stack((self._counters[:count], beyond)))
        told = totals[:, :2] / agents
        counters = totals[:, 2:5]
        self.beyond = totals[:, 5]
        wanted = set(self.names)
        self.statistics.flush()
        self._release_memory()
        mean = self._mean(x) if self._needs_mean() else None
        columns = self._of_agents(x)
        if mean is not None:
            columns |= self._of_mean(mean, x)
            if clock[-1][0] == self.last_round:
                self._compare_final(mean[-1:], self.statistics.appended(x)[-1:])
        columns |= {name: values for name, values in zip(TOLD, told.T, strict=True) if not np.isnan(values).any()}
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
            for name, values in columns.items():
                is_undefined = name not in METRICS and not np.isfinite(values[i])  # such as 0/0 in a task's metric
                if name in wanted and not is_undefined:
                    row[name] = float(values[i])
            rows.append(row | self._of_user(x[i]))
        if "grad_norm_sq_worst" in wanted or ("gap_worst" in wanted and self.f_star is not None):
            self._add_worst(rows, self.statistics.appended(x), mean)
        del mean
        self._release_memory()
        return rows

    def _release_memory(self) -> None:
        """Training and evaluating a network leave holes of different sizes in the heap, which would add up."""
        if self._is_large_network:
            host.release_freed_memory()

    @property
    def test_names(self) -> tuple[str, ...]:
        """What is measured on the test set."""
        return ("loss", "error") if self.held_out else ()

    def _tests(self, of_agents: bool) -> bool:
        """Whether the agents' models, or else their mean, must be evaluated on the test set."""
        names = [name for name in self.names if name.startswith("test_") and name not in self.own]
        return bool(self.test_names) and any(name.endswith(("_agents", "_worst")) == of_agents for name in names)

    def _needs_mean(self) -> bool:
        has_suspects = self.thinning is not None and any(name in self.names for name in WORST.values())
        return has_suspects or any(name in self.names for name in OF_MEAN) or self._tests(of_agents=False)

    def mean_model(self, state: Any) -> Array:
        """Return the mean model (1, d + s) of a method's state. No snapshots may be pending. COLLECTIVE."""
        self.statistics.take(state)
        self.statistics.flush()
        return self._mean(self.hood.take(state.x)[None])

    def _mean(self, x: Array) -> Array:
        """Return the mean models (K, d + s) of the snapshots (K, n, d), with their s running statistics. COLLECTIVE.

        A large network is averaged in its own type, and not at all if its agents agree.
        """
        d = x.shape[2]
        mean = aligned_empty((len(x), d + self.statistics.size), x.dtype if self._is_large_network else np.float64)
        mean[:, d:] = self.statistics.pooled()
        if self._is_large_network and self.hood._is_common(x[0]):
            mean[:, :d] = x[:, 0]
            return mean
        for at in range(0, d, COLUMNS):
            piece = slice(at, min(at + COLUMNS, d))
            mean[:, piece] = self.hood.sum(x[:, :, piece].sum(axis=1, dtype=mean.dtype)) / self.hood.graph.n_agents
        return mean

    def _of_mean(self, mean: Array, x: Array) -> dict[str, Array]:
        """Return the columns (K,) that need the mean models. COLLECTIVE."""
        parameters = mean[:, : x.shape[2]]
        columns = {}
        own = {}  # sums over this rank's agents
        if "grad_norm_sq" in self.names:
            columns["loss"], columns["grad_norm_sq"] = self._at(mean)
        elif "loss" in self.names or "gap" in self.names:
            own["loss"] = self.problem.loss_sums(mean) + self.hood.n * self._nonsmooth(parameters)
        if "consensus" in self.names:
            own["consensus"] = np.array(list(map(_squared_distances, x, parameters)))
        if "error_rate" in self.names:
            own["error_rate"] = self.problem.error_rate(mean)
        if own:
            totals = self.hood.sum(np.array(list(own.values()), np.float64))
            columns |= zip(own, totals / self.hood.graph.n_agents, strict=True)
        if self.f_star is not None and "loss" in columns:
            columns["gap"] = columns["loss"] - self.f_star
        if self._tests(of_agents=False):
            for name, values in zip(self.test_names, self._test_mean(mean).T, strict=True):
                columns[f"test_{name}"] = values
            columns.setdefault("test_perplexity", np.exp(columns["test_loss"]))
        return columns

    def _of_agents(self, x: Array) -> dict[str, Array]:
        """Return the columns (K,) of the agents' own models, for which the ranks exchange only scalars. COLLECTIVE."""
        hood = self.hood
        columns = {}
        own = {}  # (K, n) values
        if self.x_star is not None:
            distances = np.array([_squared_distances(models, self.x_star) for models in x])
            columns["distance_sq"] = hood.sum(distances) / hood.graph.n_agents
        if "loss_agents" in self.names or "loss_worst" in self.names:
            own["loss"] = self._own_losses(self.statistics.appended(x))
        if self._tests(of_agents=True):
            tested = self._test_each(self.statistics.appended(x))
            own |= {f"test_{name}": tested[:, :, i] for i, name in enumerate(self.test_names)}
        for name, values in own.items():
            columns[f"{name}_agents"] = hood.sum(values.sum(axis=1)) / hood.graph.n_agents
            columns[f"{name}_worst"] = hood.max(values.max(axis=1))
        return columns

    def _own_losses(self, models: Array) -> Array:
        """Return the loss (K, n) of each agent's model on its own samples."""
        losses = np.empty(models.shape[:2])
        for i, only_this in enumerate(np.eye(self.hood.n, dtype=bool)):
            problem = self.problem.some(only_this) if self.hood.n > 1 else self.problem
            losses[:, i] = problem.loss_sums(models[:, i]) + self._nonsmooth(models[:, i, : problem.d])
        return losses

    def _nonsmooth(self, points: Array) -> Array | float:
        return 0.0 if self._term is None else self._term.value(points)

    def _compare_final(self, mean: Array, models: Array) -> None:
        """Set `final_losses` from one mean model and the agents' models (1, n, d + s). COLLECTIVE."""
        if not self.test_names:
            return
        own = self._test_each(models, briefly=True)[0, :, 0]
        losses = {
            "mean_model": self._test_each(mean[None], briefly=True)[0, 0, 0],
            "agents": self.hood.sum(own.sum(keepdims=True))[0] / self.hood.graph.n_agents,
            "worst": self.hood.max(own.max(keepdims=True))[0],
        }
        if np.isfinite(list(losses.values())).all():
            self.final_losses = {name: float(loss) for name, loss in losses.items()}

    def _objective(self, points: Array, losses: Array, gradients: Array) -> tuple[Array, Array]:
        """Return the objective and its squared gradient norm at `points` (K, d), from F and ∇F there."""
        if self._term is not None:
            losses = losses + self._term.value(points)
            gradients = self._term.gradient_mapping(points, gradients, self.mapping_step)
        return losses, np.einsum("kd,kd->k", gradients, gradients)

    def _of_user(self, x: Agents) -> Row:
        """Return the user's metrics that are finite. Rank 0 computes them. COLLECTIVE."""
        if not self.own:
            return {}
        values = np.zeros(len(self.own))
        if (models := self.hood.collect("agents", x)) is not None:
            is_finite = np.isfinite(largest(models))
            values[:] = [function(models.astype(np.float64)) if is_finite else np.nan for function in self.own.values()]
        values = self.hood.sum(values)  # All must agree on a target.
        return {name: float(value) for name, value in zip(self.own, values, strict=True) if np.isfinite(value)}

    def _add_worst(self, rows: list[Row], x: Array, mean: Array | None) -> None:
        """Add the metrics of the worst agent to the rows that need them. COLLECTIVE."""
        due = [i for i, row in enumerate(rows) if mean is None or self._needs_all_agents(row, x[i], mean[i])]
        for name, values in self.worst(x if len(due) == len(x) else x[due]).items():
            for i, value in zip(due, values, strict=True):
                if name in self.names:
                    rows[i][name] = float(value)

    def _needs_all_agents(self, row: Row, x: Agents, mean: Array) -> bool:
        thinning = self.thinning
        if thinning is None or row["round"] % thinning.every == 0 or row["round"] == thinning.last:
            return True
        distances = np.zeros(self.hood.graph.n_agents)
        width = max(1, COLUMNS // len(x))
        for at in range(0, len(mean), width):
            distances[self.hood.agents] += np.square(x[:, at : at + width] - mean[at : at + width]).sum(axis=1)
        suspects = np.sort(np.argsort(self.hood.sum(distances))[-SUSPECTS:])
        loss, grad_norm_sq = self._at_models(x[None], suspects).max(axis=1)
        bounds = {"grad_norm_sq_worst": grad_norm_sq, "gap_worst": loss - (self.f_star or 0.0)}
        return reached(row | bounds, thinning.target)

    def _at(self, points: Array) -> Array:
        """(2, K): the objective and its squared gradient norm at points (K, d) that all ranks share. COLLECTIVE."""
        agents = self.hood.graph.n_agents
        losses, gradients = self.problem.evaluate(points)
        if self.problem.d <= COLUMNS or self._term is not None:
            total = self.hood.sum(np.column_stack((losses, gradients))) / agents
            return np.array(self._objective(points[:, : self.problem.d], total[:, 0], total[:, 1:]))
        norms = np.zeros(len(points))
        for at in range(0, self.problem.d, COLUMNS):
            norms += np.square(self.hood.sum(gradients[:, at : at + COLUMNS]), dtype=np.float64).sum(axis=1)
        return np.array([self.hood.sum(losses) / agents, norms / agents**2])

    def worst(self, x: Array) -> dict[str, Array]:
        """The columns (K,) of the worst agent, for the models (K, n, d); the gap only if F* is known. COLLECTIVE."""
        agents = self.hood.graph.n_agents
        loss, grad_norm_sq = self._at_models(x, np.arange(len(x) * agents)).reshape(2, len(x), agents).max(axis=2)
        return {"grad_norm_sq_worst": grad_norm_sq} | ({} if self.f_star is None else {"gap_worst": loss - self.f_star})

    def _at_models(self, x: Array, numbers: Array) -> Array:
        """Return `_at` for models of the snapshots (K, n, d). Agent i in snapshot k has the number k N + i. COLLECTIVE.

        Every rank evaluates its own losses at the models of all agents, a batch at a time. Consecutive equal models, as
        in federated learning, are evaluated once.
        """
        hood = self.hood
        d = x.shape[-1]
        snapshots, agents = np.divmod(numbers, hood.graph.n_agents)
        local_rows = np.searchsorted(hood.agents, agents)
        is_own = hood.placement[agents] == hood.rank
        found = np.empty((2, len(numbers)))
        batch = int(np.clip(BUFFER // (8 * d), 1, MOST))
        room = aligned_empty((batch, d), x.dtype if self._is_large_network else np.float64)
        for a in range(0, len(numbers), batch):
            points = room[: len(numbers) - a]
            own = a + np.flatnonzero(is_own[a : a + batch])
            for at in range(0, d, COLUMNS):
                piece = np.zeros_like(points[:, at : at + COLUMNS], x.dtype)
                piece[own - a] = x[snapshots[own], local_rows[own], at : at + COLUMNS]
                points[:, at : at + COLUMNS] = hood.sum(piece)  # The other ranks add zeros.
            new = np.append(True, (points[1:] != points[:-1]).any(axis=1))
            found[:, a : a + batch] = self._at(points if new.all() else points[new])[:, np.cumsum(new) - 1]
        return found

    def _test_mean(self, mean: Array) -> Array:
        """Return the `test_names` of each of K models that all ranks have. The ranks divide the test set. COLLECTIVE."""
        assert self.held_out is not None
        agents = self.hood.graph.n_agents
        rows = len(self.held_out.y)
        parts = [np.arange(i * rows // agents, (i + 1) * rows // agents) for i in self.hood.agents]
        return self.hood.sum(self.held_out.judge(self.problem, mean, np.concatenate(parts))) / rows

    def _test_each(self, models: Array, briefly: bool = False) -> Array:
        """Return the `test_names` of each of the models (K, n, d + s), on all test samples or about `FINAL_SAMPLES`."""
        assert self.held_out is not None
        count = len(self.held_out.y)
        rows = np.arange(0, count, max(1, count // FINAL_SAMPLES) if briefly else 1)
        sums = self.held_out.judge(self.problem, models.reshape(-1, models.shape[-1]), rows)
        return sums.reshape(*models.shape[:2], -1) / len(rows)


def _squared_distances(x: Agents, point: Array) -> float:
    """Return Σ_i ‖x_i − point‖², in pieces that stay in the CPU cache."""
    total = 0.0
    width = max(1, COLUMNS // len(x))
    for at in range(0, len(point), width):
        apart = np.subtract(x[:, at : at + width], point[at : at + width], dtype=np.float64)
        total += float(np.vdot(apart, apart))
        del apart  # The next piece reuses its memory.
    return total


def largest(x: Array) -> float:
    """The largest magnitude of an entry; NaN where there is one. Without a copy of x."""
    return max(float(x.max(initial=0.0)), -float(x.min(initial=0.0)))


def reached(row: Row, target: dict[str, float]) -> bool:
    """Whether a row meets every level of the target; an empty target is never met."""
    return bool(target) and all(row.get(name, np.inf) <= level for name, level in target.items())
