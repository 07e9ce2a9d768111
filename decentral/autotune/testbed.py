"""What the strategies on rank 0 run their trials on: the surrogate, and the problem from which it was fitted."""

from __future__ import annotations

import bisect
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.algorithms.amplifiers import is_strong
from decentral.algorithms.base import PLAIN, compressor_of, is_auto
from decentral.algorithms.facts import Facts
from decentral.autotune import constants as c
from decentral.autotune import surrogate
from decentral.autotune.candidate import Candidate
from decentral.autotune.formulas import Formulas, open_values
from decentral.autotune.method import Method, method_of
from decentral.autotune.plan import aimed_metrics, levels_of
from decentral.autotune.served import Served, ServedOracle
from decentral.autotune.space import is_nearly_exact
from decentral.autotune.surrogate import Losses, grad_norm_sq
from decentral.autotune.trial import Budget, CountingOracle, Trials, gradient_price
from decentral.estimators import Oracle
from decentral.loop import Setup
from decentral.metrics.names import WORST
from decentral.neighborhood import InProcess
from decentral.problems import Problem
from decentral.problems.pooled import objective
from decentral.random import Key, Purpose
from decentral.state import Array

LBFGS_SHARE, LBFGS_GRADIENTS = 0.12, (15, 100)
"""The share of the budget for finding the optimum, and the fewest and most gradients whatever they cost."""
LBFGS_CHARGE, SURROGATE_CHARGE = 1 / 6, 1 / 3
"""The largest shares of the budget that are charged for L-BFGS and for the fit, so that some is left for the search."""
BOUND_GRADIENT_SECONDS = 1e-3
"""If the surrogate only gives a lower bound (stochastic gradients), data are subsampled until a gradient costs this."""
GRADIENT_OVERHEAD = 1.5e-4
"""Seconds of linear algebra around each gradient while the surrogate is built."""
PRINTED_FORECAST = 1.5
"""A forecast from noisy or long trials is shown only within this multiple of their length."""


@dataclass(frozen=True)
class Subject:
    """What a search is about.

    Attributes:
        setup: Its method has keys on "auto".
        losses: Builds the losses of all agents.
        target: The levels of the metrics at which the run ends.
    """

    setup: Setup
    facts: Facts
    losses: Losses
    target: Mapping[str, float]

    @property
    def method(self) -> Method:
        return method_of(self.setup)


@dataclass(frozen=True)
class Testbed:
    """The surrogate of a subject.

    Attributes:
        problem: The losses from which it is fitted, which may have fewer samples and features than the run's.
        model: The trials on the surrogate.
        optimum, f_star: An approximate minimizer of `problem`, and F* or None.
    """

    subject: Subject
    problem: Problem
    gradient_at_zero: float
    model: Trials
    optimum: Array
    f_star: float | None

    @classmethod
    def fit(cls, subject: Subject, method: Method, budget: Budget) -> Testbed | None:
        """Fit the surrogate for trials of this method, or return None if zero is the optimum."""
        problem = _reduced(subject.setup, subject.facts, subject.losses)
        gradient_at_zero = grad_norm_sq(problem, np.zeros(problem.d))
        if not gradient_at_zero > 0:
            return None
        fitted = _on_surrogate(replace(subject.setup, method=method), subject.facts, problem, subject.target, budget)
        return cls(subject, problem, gradient_at_zero, *fitted)

    @property
    def smoothness(self) -> float:
        """The largest curvature of an agent's loss near the optimum."""
        masses = self.subject.setup.weights.masses
        if masses is None:
            return float(self.model.oracle.L)
        return float((self.model.oracle.constants()[0] / masses).max())

    def formulas(self, method: Method) -> Formulas:
        """Return the formulas for that curvature. A search begins at the mixing for uncompressed messages."""
        facts = replace(self.subject.facts, compression_error=None)
        L = self.smoothness
        near_optimum = replace(facts, L=L, L_max=facts.L_max * L / facts.L, mu=min(facts.mu, L))
        return Formulas(method, near_optimum, problem_facts=facts)

    def has_all_samples(self, problem: Problem) -> bool:
        """A subsample may lack the steepest samples, and so some of the noise."""
        return bool(problem.sizes.mean() > 0.9 * self.subject.facts.samples)

    def real_trials(self, estimator: Any = None) -> Trials:
        """Return the trials on `problem`, by default with the run's estimator."""
        return self._trials_on(self.problem, estimator or self.subject.setup.oracle.estimator)

    def sampled_trials(self, every: int) -> Trials:
        """Return the trials that draw their minibatches from one in `every` of the run's samples."""
        subject = self.subject
        if surrogate.has_sparse_samples(self.problem):  # That reduction keeps all samples, and has far shorter rows.
            problem = surrogate.subsample(self.problem, every)
        else:
            problem = subject.losses(np.arange(subject.facts.agents), every)
        return self._trials_on(problem, subject.setup.oracle.estimator)

    def _trials_on(self, problem: Any, estimator: Any) -> Trials:
        agents = np.arange(self.subject.facts.agents)
        oracle: Oracle
        if isinstance(problem, Served):
            oracle = ServedOracle(problem, agents)
        else:
            oracle = CountingOracle(problem, estimator, agents)
        if problem is self.problem and self.f_star is not None:
            return replace(self.model, oracle=oracle, f_star=self.f_star, optimum=self.optimum)
        return replace(self.model, oracle=oracle, initial=self.gradient_at_zero, optimum=self.optimum)

    def candidate(self, tuned: Method, rounds: float | None, is_rough: bool = False) -> Candidate:
        """Return the values of a method that needs these rounds for the level of the trials."""
        numbers = open_values(self.subject.method, tuned)
        if rounds is None:
            return Candidate(numbers)
        expected = min(rounds * c.DIGITS / -math.log10(self.model.level), 1e9)
        to_target = None
        if self.model.metric:
            to_target = float(rounds)
        return Candidate(numbers, float(expected), to_target, bool(is_rough))


@np.errstate(all="ignore")
def curvature(subject: Subject) -> tuple[float, float] | None:
    """Return the fields of `surrogate.Curvature`, or None if zero is the optimum."""
    # The flat directions show only near the optimum, so L-BFGS gets all its gradients.
    testbed = Testbed.fit(subject, subject.method, Budget(math.inf))
    if testbed is None:
        return None
    model = testbed.model
    level = float(np.clip(model.level, 1e-20, 0.1))
    mu = -math.log(level) / (2 * model.oracle.flow_time(model.metric, level * model.initial))
    return min(testbed.smoothness, subject.facts.L), max(mu, subject.facts.mu)


def as_sent(method: Method, d: int) -> Method:
    """Return the method with the compressor that its trials use. Its formulas and limits remain those of its own."""
    if is_nearly_exact(method, d):
        return replace(method, compressor=PLAIN)
    return method


def _reduced(setup: Setup, facts: Facts, losses: Losses) -> Problem:
    """The losses from which the surrogate is built.

    Samples on other ranks cannot be projected. If they have many features, all are kept, since fewer would raise L.
    """
    if setup.data is None or setup.data.shares is None:
        return surrogate.reduced_problem(losses, setup.problem, facts)
    wide = setup.data.dataset.X.shape[1] > c.MAX_COLUMNS
    every = 1 if wide else math.ceil(facts.agents * facts.samples * facts.d / c.MAX_DATA_ENTRIES)
    return losses(np.arange(facts.agents), setup.data.safe_stride(every))


def _on_surrogate(
    setup: Setup, facts: Facts, problem: Problem, target: Mapping[str, float], budget: Budget
) -> tuple[Trials, Array, float | None]:
    """Fit the surrogate at the point where the run reaches its target.

    Returns:
        The trials on the surrogate, an approximate minimizer of the problem, and F* or None.
    """
    method = method_of(setup)
    worst = {name for name, own in WORST.items() if own in target}
    target = levels_of(target)
    eligible = (name for name in aimed_metrics(method, facts) if method.floor or target.keys() <= {name, "consensus"})
    metric = next((name for name in eligible if name in target), "")
    initial, f_star = grad_norm_sq(problem, np.zeros(problem.d)), None
    bound_only = facts.stochastic and not method.floor and not is_strong(method, facts.d)
    every = math.ceil(gradient_price(problem) / BOUND_GRADIENT_SECONDS) if bound_only else 1
    source = surrogate.subsample(problem, every)
    price = gradient_price(source) + GRADIENT_OVERHEAD

    tolerance = target[metric] / (100 if method.floor else 1) if metric == "grad_norm_sq" else 0.0
    gradients = int(np.clip(LBFGS_SHARE * budget.seconds / price, *LBFGS_GRADIENTS))
    path, gradients = surrogate.lbfgs_path(source, facts.L, tolerance, gradients)
    budget.charge(gradients * price, LBFGS_CHARGE)
    optimum = path[-1]
    if metric == "gap":
        path, initial, f_star = _until_gap(problem, path, target[metric], facts.mu)

    rank = min(c.DIRECTIONS[-1], problem.d) if bound_only else surrogate.directions(problem.n, problem.d)
    budget.charge((c.POWER_ITERATIONS + rank + 2) * price, SURROGATE_CHARGE)
    width = min(problem.d, c.WIDTH * (4 if problem.n <= c.WIDE_AGENTS else 1))
    uncompressed = bound_only or compressor_of(method).name == "identity"
    model = surrogate.fit(source, path, rank, rank if uncompressed else width)

    level, leak, consensus = 10**-c.DIGITS, 1.0, 0.0
    if metric:
        level, leak = min(target[metric] / initial, 0.97), model.leak / facts.L**2
        if target.get("consensus") and not method.floor:
            consensus = target[metric] / (target["consensus"] * facts.L**2)
    trials = Trials(
        oracle=model,
        hood=InProcess(setup.graph, setup.weights),
        budget=budget,
        metric=metric,
        L=facts.L,
        initial=initial,
        level=level,
        leak=leak,
        optimum=model.optimum,
        compressor=_for_any_width(getattr(method, "compressor", None), facts.d),
        consensus_weight=consensus,
        worst=metric in worst,
    )
    return trials, optimum, f_star


def _until_gap(problem: Problem, path: list[Array], gap: float, mu: float) -> tuple[list[Array], float, float | None]:
    """Cut an L-BFGS path where F − F* reaches `gap`, taking F at its last point as F*.

    Returns:
        The shortened path, F(0) − F*, and F*. The last is None if it may be too inaccurate to measure `gap`.
    """
    terms = objective(problem)

    def loss(k: int) -> float:
        return float(terms.loss_sums(path[k][None])[0]) / problem.n

    least = loss(-1)
    end = bisect.bisect(range(len(path)), False, key=lambda k: loss(k) - least <= gap)
    known = gap > 1e-13 * abs(least) and (end < 0.7 * len(path) or grad_norm_sq(problem, path[-1]) < 0.2 * mu * gap)
    return path[: max(end, 1) + 1], max(loss(0) - least, 1e-300), least if known else None


def _for_any_width(compressor: Any, d: int) -> Any:
    """Make a sparsifier that keeps k of d entries keep that fraction of any length. Return other compressors as they are."""
    if getattr(compressor, "k", None) and hasattr(compressor, "fraction"):
        return replace(compressor, k=None, fraction=compressor.k / d)
    return compressor


def max_reference_step(method: Method, d: int) -> float:
    """The largest `reference_step` to try.

    Trials may not reveal a value that is too large: if a message has few entries, the instability takes many rounds to show.
    """
    compressor = compressor_of(method)
    if not is_auto(method, "reference_step") or not compressor.relative:
        return math.inf
    return c.REFERENCE_LIMIT * best_reference_step(compressor, d)


def best_reference_step(compressor: Any, d: int) -> float:
    """Return v·C(v) / ‖C(v)‖² on random rows, which is 1/(1 + ω) for an unbiased compressor."""
    key = Key(0, Purpose.TEST, 3, np.arange(max(4, 30_000 // d)))
    v = Key(0, Purpose.TEST, 5, key.ids).normal(d)
    q = compressor.decode(compressor.encode(v, key), d, v.dtype)
    return float(np.vdot(v, q) / np.vdot(q, q))
