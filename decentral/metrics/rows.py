"""Compute the rows of the trace. The communication for it is not counted as traffic of the method.

Snapshots of the iterate are collected and evaluated together, because a pass over the data for many points costs hardly
more than one for a single point.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec import Struct

from decentral import host, problems
from decentral.metrics import own_metrics
from decentral.metrics.mean_model import COLUMNS, Averaging, Travel, squared_distances
from decentral.metrics.names import METRICS, OF_MEAN, TOLD, WORST
from decentral.metrics.running_statistics import RunningStatistics
from decentral.metrics.sums import Sums
from decentral.problems.base import Problem
from decentral.problems.kind import Evaluator
from decentral.problems.pooled import objective
from decentral.state import Agents, Array, aligned_empty
from decentral.storage.records import Row, reached

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

BUFFER = 8 << 20
"""Bytes of snapshots that one process keeps."""
MOST = 32
"""Snapshots that one process keeps."""

SUSPECTS = 8


class Thinning(Struct, frozen=True):
    """When a run with many agents evaluates all their models for its `target`.

    It does in the rounds that are multiples of `every`, in the `last`, and when the `SUSPECTS` agents that are farthest
    from the mean reach the target. In any other row one of these proves that the target is not reached.
    """

    target: dict[str, float]
    every: int
    last: int


@dataclass(frozen=True)
class Prices:
    """What the modelled time charges.

    Attributes:
        gradient: The time of one sample gradient.
        vector: The time of exchanging one vector.
        server: The time of an exchange between hub and server.
        cohort_rounds: One such exchange is counted for this many ordinary ones, or none if it is 0.
    """

    gradient: float = 0.1
    vector: float = 1.0
    server: float = 0.0
    cohort_rounds: int = 0

    def seconds(self, gradients: float, vectors: int) -> float:
        cohorts = 0
        if self.cohort_rounds:
            cohorts = math.ceil(vectors / self.cohort_rounds)
        return gradients * self.gradient + vectors * self.vector + cohorts * self.server


@dataclass(frozen=True)
class Snapshot:
    """The counters of this rank when an iterate was stored. `sums` are totals over its agents, by name."""

    round: int
    vectors: int
    seconds: float
    sums: dict[str, float]
    common: Array | None = None
    """The method's common model (1, d), if that stands for the mean."""


@dataclass(frozen=True)
class Mean:
    """The mean models (K, d + s) of snapshots, with their s running statistics.

    Attributes:
        round: The round of the last of them.
        is_exact: Whether it has the bits of an export.
        consensus: If it is an estimate, the agents' mean squared distance from the true mean.
    """

    models: Array
    round: int
    is_exact: bool
    consensus: float | None = None


@dataclass(eq=False)
class Metrics:
    """Collects snapshots of the iterate, and computes rows of the trace from them.

    Attributes:
        names: The metrics to compute.
        f_star: The optimal value F*, or None if it is unknown.
        evaluator: The test set, if there is one.
        maximized: The columns in which higher is better.
        keeps_mean: Whether each row is evaluated at once, and has a `mean` whatever its metrics.
        x_star: The minimizer, for `distance_sq`.
        own: The user's metrics, by their columns.
        mapping_step: The step of the gradient mapping.
        thinning: When to evaluate the worst agent, or None for every row.
        is_isolated: Whether the mean over the agents' own models replaces each metric of x̄.
        last_round: The round of the last row. Its mean is exact.
        last_cycle: If the common model of that row is to get the agents' last steps, the compressor that sends them.
        compares_final: Whether that row also sets `final_losses`, if it needs x̄.
        travel: How the mean of the other rows travels.
        start: The value of `Averaging.start`.
        mean: That of the last flush, if it had one snapshot, until `forget_mean`.
        final_losses: The losses of x̄ and of the agents' models on the same test samples.
        beyond: For each snapshot of the last flush, a positive number if an entry exceeds the limit or is NaN.
        latest: The counters of the last snapshot.
    """

    problem: Problem
    hood: Neighborhood
    names: Sequence[str]
    f_star: float | None = None
    _: KW_ONLY
    evaluator: Evaluator | None = None
    maximized: tuple[str, ...] = ()
    keeps_mean: bool = False
    prices: Prices = Prices()
    x_star: Array | None = None
    own: dict[str, own_metrics.OwnMetric] = field(default_factory=dict)
    mapping_step: float = 1.0
    thinning: Thinning | None = None
    is_isolated: bool = False
    last_round: int | None = None
    last_cycle: Any = None
    compares_final: bool = False
    travel: Travel = Travel.SUM
    start: Agents | None = None

    def __post_init__(self) -> None:
        problem, hood = self.problem, self.hood
        # It depends on the total number of agents, so that a run flushes and ends at the same rounds on any number of ranks.
        self.capacity = int(np.clip(BUFFER // max(1, hood.graph.n_agents * problem.d * 8), 1, MOST))
        kind = problems.kind_of(problem)
        self._saves_memory = self.capacity == 1 and not kind.seeks_exact_optimum
        if kind.has_own_test_metrics or self.keeps_mean:  # Each model of a task needs its own pass over the samples.
            self.capacity = 1
        # An undefined value leaves its cell empty. In these columns it is a sign of divergence instead.
        self._required: Collection[str] = METRICS
        if kind.has_own_test_metrics:
            self._required = ("consensus",)
        self._averaging = Averaging(hood, self.start)
        self._sums: Sums = getattr(self.evaluator, "sums", None) or Sums(hood.sum)
        self._losses = objective(problem)
        self.mean: Mean | None = None
        self.statistics = RunningStatistics(problem, hood)
        self.beyond: Array = np.zeros(0)
        self.final_losses: dict[str, float] = {}
        self.latest: Snapshot | None = None
        self._pending: list[Snapshot] = []
        self._flushed: list[Snapshot] = []
        self._term = getattr(problem, "nonsmooth_term", None)
        # A single large snapshot is not copied, so the caller flushes before the next round.
        self._uncopied: Agents = np.empty((hood.n, 0))
        self._copies: Array | None = None
        if self.capacity > 1:
            self._copies = np.empty((self.capacity, hood.n, problem.d))

    @property
    def full(self) -> bool:
        return len(self._pending) == self.capacity

    @property
    def last_index(self) -> int:
        """The index of the last row of the last flush, or -1."""
        return len(self._flushed) - 1

    @property
    def pending(self) -> bool:
        return bool(self._pending)

    @property
    def sends_models(self) -> bool:
        """Whether the ranks exchange more than scalars for a row."""
        visits_sites = self.evaluator is not None and self.evaluator.moves_models and self._tests(of_agents=True)
        needs_all = bool(self.own) or any(name in self.names for name in WORST.values())
        return self.keeps_mean or self._needs_mean() or visits_sites or needs_all

    def other_bytes(self) -> float:
        """Return the size of an all-reduce that sends as much as a row's statistics and predictions. COLLECTIVE."""
        size = 2.0 * 8 * self.statistics.size  # two moments in float64
        if self.evaluator and hasattr(self.evaluator, "prediction_bytes"):
            size += self.evaluator.prediction_bytes() / 2  # They are all-gathered.
        return size

    def take(self, k: int, x: Agents, evaluations: Array, seconds: float, state: Any = None) -> None:
        """Store a snapshot of the iterate after k rounds. If `full` is then true, call `flush` before the next round."""
        hood = self.hood
        if self._copies is None:
            self._uncopied = x
        else:
            self._copies[len(self._pending)] = x
        sums = dict.fromkeys(TOLD, np.nan)
        for name in TOLD:
            if name in self.names and getattr(state, name, None) is not None:
                sums[name] = float(hood.take(getattr(state, name)).sum(dtype=np.float64))
        sums |= {"gradients": evaluations.sum(), "wire_bytes": hood.wire_bytes, "ideal_bits": hood.ideal_bits}
        common = None
        if self.travel is Travel.COMMON:
            common = hood.take(state.common[:1])
            sends_last_cycle = k == self.last_round and self.last_cycle is not None
            if self._copies is not None or sends_last_cycle:
                common = common.copy()
            if sends_last_cycle:
                self._averaging.refine(common, x, k, self.last_cycle)
        self.latest = Snapshot(k, hood.vectors, seconds, sums, common)
        self._pending.append(self.latest)
        self.statistics.take(state)

    def snapshot(self, index: int) -> Agents:
        """The iterate behind row `index` of the last flush."""
        if self._copies is None:
            return self._uncopied
        return self._copies[index]

    def final_models(self, index: int) -> Agents:
        """Return the models with which a run ends at row `index` of the last flush."""
        common = self._flushed[index].common
        if common is None:
            return self.snapshot(index).astype(self.hood.dtype, copy=False)
        return np.repeat(common, self.hood.n, axis=0)

    def final_mean(self, x: Agents, k: int) -> Array:
        """Return the exact mean (1, d) of the final models after k rounds. The last row may have it. COLLECTIVE."""
        if self.mean is not None and self.mean.is_exact and self.mean.round == k:
            return self.mean.models[:, : self.problem.d].astype(x.dtype, copy=False)
        self.forget_mean()
        mean = np.empty((1, self.problem.d), x.dtype)
        self._averaging.exact(x, mean, may_agree=True)
        self.mean = Mean(mean, k, is_exact=True)
        return mean

    def forget_mean(self) -> None:
        """Free the memory of `mean`."""
        self.mean = None
        self._release_memory()

    def flush(self, limit: float = np.inf) -> list[Row]:
        """Return the rows of the snapshots taken since the last flush, the same on all ranks. COLLECTIVE.

        `limit` is the largest allowed magnitude of an entry; see `beyond`.
        """
        snapshots = self._pending
        self._pending = []
        if not snapshots:
            return []
        self._flushed = snapshots
        if self._copies is None:
            x = self._uncopied[None]
        else:
            x = self._copies[: len(snapshots)]
        totals = self._totals(snapshots, x, limit)
        self.statistics.flush()
        self.forget_mean()

        columns = self._of_agents(x)
        mean = None
        if self.keeps_mean or self._needs_mean():
            found = self._mean(x, snapshots)
            if len(snapshots) == 1:
                self.mean = found
            mean = found.models
            columns |= self._of_mean(mean, x, found.consensus)
            if self.is_isolated:
                columns.pop("error_rate", None)
                columns |= self._in_place_of_mean(x, columns)
            if self.compares_final and found.round == self.last_round:
                self._compare_final(mean[-1:], self.statistics.appended(x)[-1:])
        self._sums.finish()
        self.beyond = totals["beyond"]
        for name in TOLD:
            if not np.isnan(totals[name]).any():
                columns[name] = totals[name] / self.hood.graph.n_agents

        rows = []
        for i, snapshot in enumerate(snapshots):
            row = self._costs(snapshot, totals, i)
            for name, values in columns.items():
                is_undefined = name not in self._required and not np.isfinite(values[i])
                if name in self.names and not is_undefined:
                    row[name] = float(values[i])
            rows.append(row | self._of_user(x[i]))
        if "grad_norm_sq_worst" in self.names or ("gap_worst" in self.names and self.f_star is not None):
            self._add_worst(rows, self.statistics.appended(x), mean)
        return rows

    def _totals(self, snapshots: list[Snapshot], x: Array, limit: float) -> dict[str, Array]:
        """Return the columns (K,) of the snapshots' `sums` and "beyond". `Sums.finish` sums them over the ranks."""
        beyond = np.zeros(len(x))
        if not largest(x) <= limit:
            beyond[:] = [not largest(models) <= limit for models in x]
        own = np.array([list(snapshot.sums.values()) for snapshot in snapshots], np.float64)
        totals = self._sums.later(np.column_stack((own, beyond)))
        return dict(zip([*snapshots[0].sums, "beyond"], totals.T, strict=True))

    def _costs(self, snapshot: Snapshot, totals: dict[str, Array], index: int) -> Row:
        """Return the columns that every row has."""
        gradients = float(totals["gradients"][index]) / self.hood.graph.n_agents
        return {
            "round": snapshot.round,
            "gradients": gradients,
            "wire_bytes": int(totals["wire_bytes"][index]),
            "ideal_bits": float(totals["ideal_bits"][index]),
            "vectors": snapshot.vectors,
            "modelled_seconds": self.prices.seconds(gradients, snapshot.vectors),
            "seconds": snapshot.seconds,
        }

    def _release_memory(self) -> None:
        """Training and evaluating a network leave holes of different sizes in the heap, which would add up."""
        if self._saves_memory:
            host.release_freed_memory()

    def _tests(self, of_agents: bool) -> bool:
        """Whether the agents' models, or else their mean, must be evaluated on the test set."""
        names = [name for name in self.names if name.startswith("test_") and name not in self.own]
        return self.evaluator is not None and any(name.endswith(("_agents", "_worst")) == of_agents for name in names)

    def _needs_mean(self) -> bool:
        has_suspects = self.thinning is not None and any(name in self.names for name in WORST.values())
        return has_suspects or any(name in self.names for name in OF_MEAN) or self._tests(of_agents=False)

    def mean_model(self, x: Agents, state: Any = None) -> Array:
        """Return the mean (1, d + s) of host models, with the running statistics of `state` or else the initial ones.

        No snapshots may be pending. COLLECTIVE.
        """
        self.statistics.take(state)
        self.statistics.flush()
        models = self._new_means(1)
        self._averaging.exact(x, models[:, : self.problem.d], may_agree=True)
        return models

    def model_of(self, agent: int, x: Agents, statistics: Array | None) -> Array:
        """Return an agent's model (1, d + s) on all ranks, given those of the local agents. COLLECTIVE."""
        model = aligned_empty((1, self.problem.d + self.statistics.size), x.dtype)
        model[...] = 0
        for row in np.flatnonzero(self.hood.agents == agent):
            model[0, : self.problem.d] = x[row]
            if statistics is not None:
                model[0, self.problem.d :] = statistics[row]
        for at in range(0, model.shape[1], COLUMNS):
            model[0, at : at + COLUMNS] = self.hood.sum(model[0, at : at + COLUMNS])  # The other ranks add zeros.
        return model

    def mean_of_end(self, x: Agents, k: int) -> Array:
        """Return `final_mean` with the running statistics of the last row, shape (1, d + s). COLLECTIVE."""
        models = self._new_means(1)
        models[:, : self.problem.d] = self.final_mean(x, k)
        return models

    def of_model(self, model: Array) -> Row:
        """Return the metrics that need only the mean model (1, d + s), which all ranks have. COLLECTIVE."""
        if not self._saves_memory:
            model = model.astype(np.float64)
        columns = self._of_mean(model, model[:, None, : self.problem.d])
        columns.pop("consensus", None)
        return {name: float(values[0]) for name, values in columns.items() if np.isfinite(values[0])}

    def training_loss(self, model: Array) -> float:
        """Return the mean of the agents' losses at a model (1, d + s) that all ranks have. COLLECTIVE."""
        return float(self.hood.sum(self._losses.loss_sums(model))[0]) / self.hood.graph.n_agents

    def _new_means(self, count: int) -> Array:
        """Return room (count, d + s) for mean models, with the statistics of the last flushed snapshots. COLLECTIVE."""
        dtype: Any = np.float64
        if self._saves_memory:
            dtype = self.hood.dtype
        models = aligned_empty((count, self.problem.d + self.statistics.size), dtype)
        if self.statistics.size:
            models[:, self.problem.d :] = self.statistics.pooled()[-count:]
        return models

    def _mean(self, x: Array, snapshots: list[Snapshot]) -> Mean:
        """Return the mean models of the snapshots (K, n, d). COLLECTIVE."""
        k = snapshots[-1].round
        is_last = k == self.last_round
        models = self._new_means(len(x))
        parameters = models[:, : x.shape[2]]
        if self.travel is Travel.COMMON:
            for row, snapshot in zip(parameters, snapshots, strict=True):
                row[...] = snapshot.common
            return Mean(models, k, is_exact=False)
        if self.travel is Travel.SUM and not (self._saves_memory and is_last):
            if self._saves_memory and self.hood._is_common(x[0]):
                parameters[...] = x[:, 0]
            else:
                self._averaging.summed(x, parameters)
            return Mean(models, k, is_exact=False)
        if self.travel is Travel.COMPRESSED and k > 0 and not is_last:
            consensus = self._averaging.estimated(x[0], k, parameters)
            if consensus is not None:
                return Mean(models, k, is_exact=False, consensus=consensus)
        may_agree = k == 0 or self._saves_memory or self.travel is Travel.EQUAL
        self._averaging.exact(x[0], parameters, may_agree)
        return Mean(models, k, is_exact=True)

    def _of_mean(self, mean: Array, x: Array, consensus: float | None = None) -> dict[str, Array]:
        """Return the columns (K,) that need the mean models. `consensus` is that of `Mean`. COLLECTIVE."""
        parameters = mean[:, : x.shape[2]]
        columns = {}
        own = {}  # sums over this rank's agents
        if "grad_norm_sq" in self.names:
            columns["loss"], columns["grad_norm_sq"] = self._at(mean)
        elif "loss" in self.names or "gap" in self.names:
            own["loss"] = self._losses.loss_sums(mean) + self.hood.n * self._nonsmooth(parameters)
        if consensus is not None:
            columns["consensus"] = np.array([consensus])
        elif "consensus" in self.names:
            own["consensus"] = np.array(list(map(squared_distances, x, parameters)))
        if "error_rate" in self.names:
            own["error_rate"] = self._losses.error_rate(mean)
        totals = {name: self._sums.later(values) for name, values in own.items()}
        tested = {}
        if self.evaluator and self._tests(of_agents=False):
            for name, values in zip(self.evaluator.names, self.evaluator.of_common(mean).T, strict=True):
                tested[f"test_{name}"] = values
            tested.setdefault("test_perplexity", np.exp(tested["test_loss"]))
        self._sums.finish()
        columns |= {name: total / self.hood.graph.n_agents for name, total in totals.items()}
        if self.f_star is not None and "loss" in columns:
            columns["gap"] = columns["loss"] - self.f_star
        return columns | tested

    def _of_agents(self, x: Array) -> dict[str, Array]:
        """Return the columns (K,) of the agents' own models, for which the ranks exchange only scalars. COLLECTIVE."""
        hood = self.hood
        columns = {}
        own = {}  # (K, n) values
        if self.x_star is not None:
            distances = np.array([squared_distances(models, self.x_star) for models in x])
            columns["distance_sq"] = hood.sum(distances) / hood.graph.n_agents
        if "loss_agents" in self.names or "loss_worst" in self.names:
            own["loss"] = self._own_losses(self.statistics.appended(x))
        if self.evaluator and (self._tests(of_agents=True) or (self.is_isolated and self._tests(of_agents=False))):
            tested = self.evaluator.of_each(self.statistics.appended(x))
            own |= {f"test_{name}": tested[:, :, i] for i, name in enumerate(self.evaluator.names)}
        for name, values in own.items():
            columns[f"{name}_agents"] = hood.sum(values.sum(axis=1)) / hood.graph.n_agents
            sign = 1
            if name in self.maximized:
                sign = -1
            worst = sign * hood.max((sign * values).max(axis=1))
            worst[np.isnan(columns[f"{name}_agents"])] = np.nan  # A maximum over ranks may drop NaN.
            columns[f"{name}_worst"] = worst
        return columns

    def _in_place_of_mean(self, x: Array, columns: dict[str, Array]) -> dict[str, Array]:
        """Return each metric of x̄ among the `columns` as its mean over the agents' own models. COLLECTIVE."""
        means = {name: columns[f"{name}_agents"] for name in columns if f"{name}_agents" in columns}
        if "test_loss" in means:
            means.setdefault("test_perplexity", np.exp(means["test_loss"]))
        if "loss" in columns:  # on all data, unlike loss_agents
            agents = self.hood.graph.n_agents
            values = self._at_models(self.statistics.appended(x), np.arange(len(x) * agents))
            means["loss"], means["grad_norm_sq"] = values.reshape(2, len(x), agents).mean(axis=2)
            if self.f_star is not None:
                means["gap"] = means["loss"] - self.f_star
        return means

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
        if self.evaluator is None or self.evaluator.moves_models:
            return
        own = self.evaluator.of_each(models, briefly=True)[0, :, 0]
        losses = {
            "mean_model": self.evaluator.of_each(mean[None], briefly=True)[0, 0, 0],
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
        losses, gradients = self._losses.evaluate(points)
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
        room = aligned_empty((batch, d), x.dtype if self._saves_memory else np.float64)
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


def spread_agents(agents: int, count: int) -> list[int]:
    """Return up to `count` evenly spaced agents. Agent 0, which is often a hub, is among them only if many are."""
    return sorted({(2 * i + 1) * agents // (2 * count) for i in range(count)})


def largest(x: Array) -> float:
    """The largest magnitude of an entry; NaN where there is one. Without a copy of x."""
    return max(float(x.max(initial=0.0)), -float(x.min(initial=0.0)))
