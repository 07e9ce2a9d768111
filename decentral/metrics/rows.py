"""Compute the rows of the trace. The communication for it is not counted as traffic of the method.

`snapshots` keeps the iterates, and `shared_models` averages them. `of_mean` and `of_agents` have the classes of most metrics.
`of_state` has those that cannot wait. When to stop is the runner's decision.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

import numpy as np

from decentral.kinds import kind_of
from decentral.kinds.base import Evaluator
from decentral.metrics import of_agents, of_mean, of_state, own_metrics
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import COMPRESSION_ERROR, GAPS, HELD_BY_STATE, METRICS, WORST
from decentral.metrics.objective import Objective
from decentral.metrics.of_agents import with_statistics
from decentral.metrics.shared_models import SharedModels
from decentral.metrics.snapshots import Snapshot, Snapshots
from decentral.metrics.sums import Sums
from decentral.problems.sides import is_on_device, on_host, on_side_of, rows_at
from decentral.state import Agents, Array
from decentral.storage.records import Row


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


@dataclass(eq=False)
class Metrics:
    """Computes rows of the trace from snapshots of the iterate.

    Attributes:
        names: The metrics to compute.
        evaluator: The test set, if there is one.
        traffic: The neighborhood of the rounds, if the `objective` has only some of its agents.
        maximized: The columns in which higher is better.
        keeps_mean: Whether each row is evaluated at once, and has a mean model whatever its metrics.
        own: The user's metrics, by their columns.
        worst_every: All agents are evaluated in the multiples of this round and in the last, or with 0 never.
        is_isolated: Whether the mean over the agents' own models replaces each metric of x̄.
        compares_final: Whether the last row also sets `final_losses`, if it needs x̄.
        final_losses: The losses of x̄ and of the agents' models on the same test samples.
        compression_error: That of the round of the next snapshot, or NaN if it is unknown.
        beyond: For each snapshot of the last flush, a positive number if an entry exceeds the limit or is NaN.
    """

    objective: Objective
    shared: SharedModels
    names: Sequence[str]
    _: KW_ONLY
    evaluator: Evaluator | None = None
    traffic: Any = None
    maximized: tuple[str, ...] = ()
    keeps_mean: bool = False
    prices: Prices = Prices()
    own: dict[str, own_metrics.OwnMetric] = field(default_factory=dict)
    worst_every: int = 1
    is_isolated: bool = False
    compares_final: bool = False

    def __post_init__(self) -> None:
        self.problem = self.objective.problem
        self.hood = self.objective.hood
        self.traffic = self.traffic or self.hood
        self.statistics = self.shared.statistics
        is_task = kind_of(self.problem).is_task  # Each of its models needs its own pass.
        self.snapshots = Snapshots(self.hood, self.problem.d, one_at_a_time=is_task or self.keeps_mean)
        # An undefined value leaves its cell empty. In these columns it is a sign of divergence instead.
        self._required: Collection[str] = METRICS
        if is_task:
            self._required = ("consensus",)
        self._sums: Sums = getattr(self.evaluator, "sums", None) or Sums(self.hood.sum)
        self._of_state = {name: one for name, one in self.own.items() if isinstance(one, of_state.StateMetric)}
        self._of_models = {name: one for name, one in self.own.items() if not isinstance(one, of_state.StateMetric)}
        built_in = [name for name in self.names if name not in self.own]
        self._mean_metrics = of_mean.select(built_in, self.objective, self.evaluator)
        self._agent_metrics = of_agents.select(
            built_in, self.objective, self.evaluator, self.maximized, self.is_isolated
        )
        self._needs_mean = self.keeps_mean or bool(self._mean_metrics)
        self.beyond: Array = np.zeros(0)
        self.final_losses: dict[str, float] = {}
        self.compression_error = math.nan

    @property
    def sends_models(self) -> bool:
        """Whether the ranks exchange more than scalars for a row."""
        visits_sites = any(metric.sends_models for metric in self._agent_metrics)
        needs_all = bool(self._of_models) or any(name in self.names for name in WORST.values())
        return self._needs_mean or visits_sites or needs_all

    @property
    def reads_state(self) -> bool:
        """Whether `take` needs a complete state, with no exchange in flight."""
        return bool(self._of_state)

    @property
    def reads_only_models(self) -> bool:
        """Whether `take` only copies the models, and so need not wait for a device."""
        reads_more = self.reads_state or self.statistics.size or HELD_BY_STATE.keys() & self.names
        return not reads_more and self.shared.travel is Travel.SUM

    def lacking(self, state: Any) -> dict[str, str]:
        """Return the metrics that cannot be recorded for a method with this state, each with the reason."""
        reasons = {name: HELD_BY_STATE[name] for name in HELD_BY_STATE if getattr(state, name, None) is None}
        if self.is_isolated:
            reasons["error_rate"] = 'its agents have no common model. "test_error" measures their own'
        if self.objective.f_star is None:
            reasons |= dict.fromkeys(GAPS, 'the minimum of this problem is unknown. "grad_norm_sq" does not need it')
        return {name: reason for name, reason in reasons.items() if name in self.names}

    def other_bytes(self) -> float:
        """Return the size of an all-reduce that sends as much as a row's statistics and predictions. COLLECTIVE."""
        size = 2.0 * 8 * self.statistics.size  # two moments in float64
        if self.evaluator and hasattr(self.evaluator, "prediction_bytes"):
            size += self.evaluator.prediction_bytes() / 2  # They are all-gathered.
        return size

    def take(self, k: int, x: Agents, evaluations: Array, seconds: float, state: Any = None) -> None:
        """Store a snapshot of the iterate after k rounds. If the `snapshots` are then full, flush before the next round.

        COLLECTIVE if a metric `reads_state`.
        """
        hood = self.traffic
        sums = dict.fromkeys(HELD_BY_STATE, np.nan)
        for name in HELD_BY_STATE:
            if name in self.names and getattr(state, name, None) is not None:
                sums[name] = float(hood.take(getattr(state, name)).sum(dtype=np.float64))
        sums |= {"gradients": evaluations.sum(), "wire_bytes": hood.wire_bytes, "ideal_bits": hood.ideal_bits}
        common = self.shared.common_model(k, x, state, copy=self.snapshots.capacity > 1)
        values = self._state_values(x, state) | {COMPRESSION_ERROR: self.compression_error}
        finite = {name: value for name, value in values.items() if math.isfinite(value)}
        self.snapshots.add(Snapshot(k, hood.vectors, seconds, sums, common, finite), x)
        self.statistics.take(state)

    def _state_values(self, x: Agents, state: Any) -> Row:
        """Return the user's metrics of the state, unless a model has diverged. COLLECTIVE."""
        if not self._of_state:
            return {}
        has_diverged = not np.isfinite(largest(x))
        if self.hood.max(np.array([float(has_diverged)]))[0]:
            return {}
        return {name: metric.value(state, self.traffic) for name, metric in self._of_state.items()}

    def flush(self, limit: float = np.inf) -> list[Row]:
        """Return the rows of the snapshots taken since the last flush, the same on all ranks. COLLECTIVE.

        `limit` is the largest allowed magnitude of an entry; see `beyond`.
        """
        if not self.snapshots.pending:
            return []
        x = self.snapshots.flush()
        snapshots = self.snapshots.flushed
        totals = self._totals(snapshots, x, limit)
        self.statistics.flush()
        self.shared.forget_mean()

        columns: dict[str, Array] = {}
        for metric in self._agent_metrics:
            columns |= metric.columns(x, self.statistics)
        if self._needs_mean:
            found = self.shared.means_of(x, snapshots)
            mean = found.models
            columns |= self._of_mean(of_mean.Models(mean, x, found.consensus))
            if self.is_isolated:
                columns.pop("error_rate", None)
                columns |= self._in_place_of_mean(x, columns)
            if self.compares_final and found.round == self.shared.last_round:
                self._compare_final(mean[-1:], with_statistics(x, self.statistics)[-1:])
        self._sums.finish()
        self.beyond = totals["beyond"]
        for name in HELD_BY_STATE:
            if not np.isnan(totals[name]).any():
                columns[name] = totals[name] / self.traffic.graph.n_agents

        rows = []
        for i, snapshot in enumerate(snapshots):
            row = self._costs(snapshot, totals, i)
            for name, values in columns.items():
                is_undefined = name not in self._required and not np.isfinite(values[i])
                if name in self.names and not is_undefined:
                    row[name] = float(values[i])
            rows.append(row | snapshot.values | self._of_user(x[i]))
        if "grad_norm_sq_worst" in self.names or ("gap_worst" in self.names and self.objective.f_star is not None):
            self._add_worst(rows, x)
        return rows

    def models_of(self, index: int) -> Array:
        """Return the models behind a row of the last flush, with their running statistics. They may be on a device."""
        x = self.snapshots.stored(index)
        statistics = self.statistics.snapshot(index)
        if statistics is None:
            return x
        return np.concatenate((x, on_side_of(statistics, x)), axis=1)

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

    def of_model(self, model: Array) -> Row:
        """Return the metrics that need only the mean model (1, d + s), which all ranks have. COLLECTIVE."""
        if not self.shared.saves_memory:
            model = model.astype(np.float64)
        columns = self._of_mean(of_mean.Models(model, model[:, None, : self.problem.d]))
        columns.pop("consensus", None)
        return {name: float(values[0]) for name, values in columns.items() if np.isfinite(values[0])}

    def _of_mean(self, models: of_mean.Models) -> dict[str, Array]:
        """Return the columns (K,) that need the mean models. COLLECTIVE."""
        columns: dict[str, Array] = {}
        for metric in self._mean_metrics:
            columns |= metric.columns(models, self._sums)
        self._sums.finish()
        if self.objective.f_star is not None and "loss" in columns:
            columns["gap"] = columns["loss"] - self.objective.f_star
        return columns

    def _in_place_of_mean(self, x: Array, columns: dict[str, Array]) -> dict[str, Array]:
        """Return each metric of x̄ among the `columns` as its mean over the agents' own models. COLLECTIVE."""
        means = {name: columns[f"{name}_agents"] for name in columns if f"{name}_agents" in columns}
        if "test_loss" in means:
            means.setdefault("test_perplexity", np.exp(means["test_loss"]))
        if "loss" in columns:  # on all data, unlike loss_agents
            agents = self.hood.graph.n_agents
            values = self.objective.at_models(with_statistics(x, self.statistics), np.arange(len(x) * agents))
            means["loss"], means["grad_norm_sq"] = values.reshape(2, len(x), agents).mean(axis=2)
            if self.objective.f_star is not None:
                means["gap"] = means["loss"] - self.objective.f_star
        return means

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

    def _of_user(self, x: Agents) -> Row:
        """Return the user's metrics of the models that are finite. Rank 0 computes them. COLLECTIVE."""
        functions = self._of_models
        if not functions:
            return {}
        values = np.zeros(len(functions))
        if (models := self.hood.collect("agents", on_host(x))) is not None:
            is_finite = np.isfinite(largest(models))
            values[:] = [
                function(models.astype(np.float64)) if is_finite else np.nan for function in functions.values()
            ]
        values = self.hood.sum(values)  # All must agree on a target.
        return {name: float(value) for name, value in zip(functions, values, strict=True) if np.isfinite(value)}

    def _add_worst(self, rows: list[Row], x: Array) -> None:
        """Add the metrics of the worst agent to the rows in which they are due. COLLECTIVE."""
        if not self.worst_every:
            return
        due = [
            i
            for i, row in enumerate(rows)
            if row["round"] % self.worst_every == 0 or row["round"] == self.shared.last_round
        ]
        x = with_statistics(x, self.statistics)
        if len(due) < len(x):
            x = rows_at(x, np.array(due, np.int64))
        for name, values in self.objective.worst(x).items():
            for i, value in zip(due, values, strict=True):
                if name in self.names:
                    rows[i][name] = float(value)


def spread_agents(agents: int, count: int) -> list[int]:
    """Return up to `count` evenly spaced agents. Agent 0, which is often a hub, is among them only if many are."""
    return sorted({(2 * i + 1) * agents // (2 * count) for i in range(count)})


def largest(x: Array) -> float:
    """The largest magnitude of an entry; NaN where there is one. Without a copy of x."""
    if is_on_device(x):
        x = on_host(np.stack((x.max(), x.min())))
    return max(float(x.max(initial=0.0)), -float(x.min(initial=0.0)))
