"""Trial runs of a method on the surrogate or on the problem, and the budget that pays for them.

A search must return the same step sizes however busy the machine is, so it reads no clock. It counts calls and array
entries, and converts them to seconds with fixed `PRICES`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.algorithms.base import compressor_of
from decentral.autotune import progress
from decentral.autotune.constants import DIVERGED
from decentral.autotune.forecast import Point
from decentral.autotune.method import Method
from decentral.autotune.served import Served
from decentral.autotune.surrogate import Quadratics, grad_norm_sq
from decentral.errors import DecentralError
from decentral.estimators import Oracle
from decentral.loop import Setup, rounds
from decentral.neighborhood import Neighborhood
from decentral.problems.pooled import objective
from decentral.state import Array

PRICES = {
    "evaluation": 150.0,  # of the error, with its forecast
    "round": 12.0,  # Python's overhead
    "state entry": 0.0055,  # per round
    "gradient": 13.0,  # per call of the oracle
    "model entry": 0.0065,  # per gradient
    "hessian entry": 0.00015,  # per gradient of the surrogate
    "rotated entry": 0.00075,  # per gradient of a surrogate in a subspace
    "sample": 0.015,  # per full gradient: the link function
    "data entry": 0.0011,  # per full gradient: the products with X
    "class entry": 0.0003,  # the same with several classes, where BLAS is faster
    "batch": 40.0,  # drawing the minibatches of all agents
    "drawn sample": 0.1,  # gathering its row
    "snapshot": 70.0,  # per round of SVRG
    "snapshot sample": 0.012,  # per round of SVRG
    "message": 19.0,  # per exchanged vector
    "mean": 40.0,  # per vector that a server averages
    "arc entry": 0.0006,  # per exchanged vector
    "kernel message": 27.0,  # quantizers, signs and top-k, which have C kernels
    "kernel entry": 0.002,  # per state entry and round with these
    "other message": 120.0,  # compressors in NumPy
    "other entry": 0.01,  # per state entry and round with these
}
"""Microseconds on one core of a 2 GHz Intel Xeon, fitted to cases like those of `decentral bench steps`. Few are slower."""


def price(counts: dict[str, float]) -> float:
    """The seconds for these counts of the items of `PRICES`."""
    return 1e-6 * sum(PRICES[name] * count for name, count in counts.items())


def gradient_counts(problem: Any) -> dict[str, float]:
    """Return the work of the full gradients of all agents, as counts of the items of `PRICES`."""
    if isinstance(problem, Served):
        return problem.work
    if isinstance(problem, Quadratics):
        rotated = 0 if problem.full_rank else problem.n * problem.V.size
        return {"hessian entry": problem.B.size, "rotated entry": rotated}
    samples, X = int(problem.sizes.sum()), getattr(problem, "X", None)
    if X is None:
        return {"data entry": problem.d * (problem.n * problem.d + 4 * samples)}
    if hasattr(X, "nnz"):  # sparse; each agent takes two calls of SciPy
        classes = problem.d // X.shape[-1]
        return {"sample": samples * classes, "data entry": 3 * X.nnz * classes, "gradient": problem.n}
    if (classes := problem.d // X.shape[-1]) > 1:
        return {"sample": samples * classes, "class entry": samples * problem.d}
    return {"sample": samples, "data entry": samples * min(problem.d, 4 * np.count_nonzero(X[0]))}


def gradient_price(problem: Any) -> float:
    """The seconds for the full gradients of all agents at one point."""
    return price(gradient_counts(problem) | {"gradient": 3, "model entry": 3 * problem.n * problem.d})


@dataclass
class Budget:
    """The time that a search may use, in the estimated seconds of `price`.

    Attributes:
        seconds: The total.
        spent: The part that has been used.
        end: The value of `spent` at which the current phase ends.
    """

    seconds: float
    spent: float = 0.0
    end: float = math.inf

    @property
    def left(self) -> float:
        """The seconds that remain for the current phase."""
        return min(self.end, self.seconds) - self.spent

    def allow(self, share: float) -> None:
        """Start a phase with this share of the unspent seconds."""
        self.end = self.spent + share * (self.seconds - self.spent)

    def charge(self, seconds: float, largest_share: float) -> None:
        """Pay for work, but with no more than this share of the total."""
        self.spent += min(seconds, largest_share * self.seconds)

    def note_total(self, spent: float) -> None:
        self.spent = spent

    def raise_to(self, seconds: float) -> None:
        self.seconds = max(self.seconds, seconds)


class CountingOracle(Oracle):
    """An oracle that counts its calls."""

    calls = 0

    def begin_trial(self, seed: int) -> None:
        self.seed, self.calls = seed, 0

    def __call__(self, memory: Any, x: Array, k: int, t: int = 0) -> Array:
        self.calls += 1
        return super().__call__(memory, x, k, t)


@dataclass(eq=False)
class Trials:
    """Runs methods on one problem or surrogate, and charges a budget for them.

    Below, the disagreement is D = L² (1/N) Σ ‖x_i − x̄‖².

    Attributes:
        metric: "grad_norm_sq" or "gap" at x̄, or "" for ‖∇F(x̄)‖² + D.
        initial: The metric at the start, by which errors are divided.
        level: The relative error to reach.
        leak: The fraction of D that eventually shows in the metric.
        optimum: An approximate minimizer, of shape (d,).
        compressor: If given, it replaces the compressor of the method.
        f_star: F* of a real problem. Without it, ‖∇F(x̄)‖² stands in for the gap.
        consensus_weight: The multiple of D that is added to the metric, for a target that includes consensus.
        worst: Whether the metric is that of the worst agent's model. On a real problem, where that would take N full
            gradients, the agent farthest from x̄ stands in for the worst.
    """

    oracle: Any
    hood: Neighborhood
    budget: Budget
    metric: str
    L: float
    initial: float
    level: float
    leak: float
    optimum: Array
    compressor: Any = None
    f_star: float | None = None
    consensus_weight: float = 0.0
    worst: bool = False

    def __post_init__(self) -> None:
        self.on_surrogate = isinstance(self.oracle, Quadratics)
        self.sampled = not self.on_surrogate and self.oracle.estimator.name != "full"
        self.measures_target = self.on_surrogate or self.metric != "gap" or self.f_star is not None
        self._losses = objective(self.oracle.problem)
        self.round_price = math.inf  # in the last trial
        self._gradient_counts = gradient_counts(self.oracle.problem)
        passes = 0 if self.on_surrogate else 1 if self.f_star is None else 4
        self._point_price = price({"evaluation": 1}) + passes * price(self._gradient_counts)

    @property
    def affordable(self) -> int:
        """The rounds that the current phase can still pay for."""
        return max(0, int(self.budget.left / self.round_price))

    def measure_price(self, method: Method) -> None:
        """Run two rounds, which set `round_price`."""
        list(self.run(method, 2))

    def horizon_within(self, seconds: float, points: int) -> int:
        """Return the rounds of a trial that takes these seconds with so many evaluations."""
        return int((seconds - points * self._point_price) / self.round_price)

    def run(
        self, method: Method, count: int, seed: int = 1, start: Array | None = None, every: int = 0
    ) -> Iterator[Point]:
        """Yield points of a trial from zero or from `start` (d,), until `count` rounds, divergence or the end of the budget.

        With `every`, the points are at most that many rounds apart.
        """
        oracle, problem, budget = self.oracle, self.oracle.problem, self.budget
        self.hood.reseed(seed)
        oracle.begin_trial(seed)
        if self.compressor is not None:
            method = replace(method, compressor=self.compressor)
        rows: Any = None if start is None else np.broadcast_to(start, (problem.n, problem.d))
        # A point takes a full gradient, which may cost more than several rounds with sampled ones.
        density = 2 if self.sampled and price(self._gradient_counts) > 2 * self.round_price else 8
        k = due = points = 0
        before = budget.spent
        try:
            for k, state in rounds(Setup(method, self.hood, oracle, rows, count)):
                progress.count_round()
                if k != due and k != count:
                    continue
                points += 1
                so_far = price(self._counts(method, state, k))
                budget.note_total(before + so_far + points * self._point_price)
                due = k + 1 + k // density
                if every:
                    due = k + min(1 + k // 8, every)
                if k:
                    self.round_price = so_far / k + (0.0 if self.sampled else self._point_price / 10)
                    due = min(due, k + 1 + self.affordable)
                yield (point := self._point(k, state.x))
                if point.error == math.inf or (k and budget.left <= 0):
                    return
        except (DecentralError, ArithmeticError, ValueError):  # NaN in a message
            yield Point(k + 1, math.inf, math.inf, np.empty(0))

    def _point(self, k: int, x: Array) -> Point:
        problem, mean = self.oracle.problem, x.sum(axis=0) / len(x)
        differences = x - mean
        disagreement = self.L**2 * float(differences.ravel() @ differences.ravel()) / (len(x) * self.initial)
        if self.on_surrogate:
            parts = problem.error_parts(mean, self.metric)
        else:
            model = x[np.einsum("nd,nd->n", differences, differences).argmax()] if self.worst else mean
            if self.f_star is None:
                parts = np.array([grad_norm_sq(problem, model)])
            else:
                parts = np.maximum(self._losses.loss_sums(model[None]) / problem.n - self.f_star, 0.0)
        parts /= self.initial
        error = float(parts.sum())
        disagreement_part = (self.leak + self.consensus_weight) * disagreement
        if self.worst and self.on_surrogate:
            error, worst_deviation = (value / self.initial for value in problem.worst_errors(x, self.metric))
            disagreement_part = worst_deviation + self.consensus_weight * disagreement
        error += (self.consensus_weight if self.metric else 1.0) * disagreement
        parts = np.concatenate((parts, [disagreement_part, error]))
        return Point(k, error if error < DIVERGED * len(x) else math.inf, disagreement, parts)

    def _counts(self, method: Method, state: Any, k: int) -> dict[str, float]:
        """The work of k rounds, without the evaluations."""
        oracle, hood, (n, d) = self.oracle, self.hood, state.x.shape
        entries = k * sum(getattr(getattr(state, name), "size", 0) for name in state.__dataclass_fields__)
        counts = {"round": k, "state entry": entries, "gradient": oracle.calls, "model entry": oracle.calls * n * d}
        passes = oracle.calls if self.on_surrogate else int(oracle.evaluations.sum()) / oracle.problem.sizes.sum()
        if self.sampled:
            sizes, batch = oracle.problem.sizes, oracle.estimator.batch
            counts["batch"] = oracle.calls * (3 if sizes.min() < batch <= sizes.max() else 1)  # ragged ones cost more
            counts["snapshot"] = 0 if oracle.estimator.name == "saga" else k
            counts["drawn sample"] = oracle.calls * np.minimum(sizes, batch).sum()
            counts["snapshot sample"] = counts["snapshot"] * sizes.sum()
        counts["message"] = hood.vectors
        counts |= {"mean": hood.vectors} if hood.down_bytes else {"arc entry": hood.vectors * hood.m * d}
        if (compressor := compressor_of(method)).name != "identity":
            has_kernel = hasattr(compressor, "grid") or compressor.name in ("eden", "top-k", "scaled-sign", "norm-sign")
            kind = "kernel" if has_kernel else "other"
            counts |= {f"{kind} message": hood.vectors, f"{kind} entry": entries}
        return counts | {name: passes * count for name, count in self._gradient_counts.items()}
