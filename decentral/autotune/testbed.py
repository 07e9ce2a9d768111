"""What a search on rank 0 is about, and the surrogate that is fitted to it."""

import bisect
import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from decentral.algorithms.base import compressor_of
from decentral.algorithms.facts import Facts
from decentral.autotune import constants as c
from decentral.autotune import surrogate
from decentral.autotune.meter import levels_of
from decentral.autotune.method import Method, method_of
from decentral.autotune.surrogate import Losses, Quadratics, grad_norm_sq
from decentral.loop import Setup
from decentral.problems import Problem
from decentral.problems.pooled import objective
from decentral.state import Array

LBFGS_GRADIENTS = 100
"""The most gradients for finding the optimum. The flat directions show only near it."""


@dataclass(frozen=True)
class Subject:
    """What a search is about.

    Attributes:
        setup: Its method has keys on "auto".
        losses: Builds the losses of all agents.
        target: The levels of the metrics at which the run ends.
        start: Where complete runs begin, shape (d,), or None for zero.
    """

    setup: Setup
    facts: Facts
    losses: Losses
    target: Mapping[str, float]
    start: Array | None = None

    @property
    def method(self) -> Method:
        return method_of(self.setup)


@dataclass(frozen=True)
class Testbed:
    """The surrogate of a subject, fitted at the point where the run reaches its target.

    Attributes:
        problem: The losses from which it is fitted, which may have fewer samples and features than the run's.
        optimum: An approximate minimizer of `problem`.
        metric: "gap" or "grad_norm_sq" if the target has no other error, and otherwise "".
        level: Its level, relative to its value at the start.
        initial: That value.
    """

    subject: Subject
    problem: Problem
    model: Quadratics
    optimum: Array
    metric: str
    level: float
    initial: float

    @classmethod
    def fit(cls, subject: Subject, method: Method) -> Testbed | None:
        """Fit the surrogate for trials of this method, or return None if the gradient vanishes at the start."""
        facts = subject.facts
        problem = _reduced(subject.setup, facts, subject.losses)
        start = np.zeros(problem.d)
        if subject.start is not None and problem.d == facts.d:  # Only linear models get fewer features.
            start = subject.start
        initial = grad_norm_sq(problem, start)
        if not initial > 0:
            return None
        levels = levels_of(subject.target)
        metric = next((name for name in ("grad_norm_sq", "gap") if levels.keys() - {"consensus"} == {name}), "")
        tolerance = 0.0
        if metric == "grad_norm_sq":
            tolerance = levels[metric] / (100 if method.floor else 1)
        path = surrogate.lbfgs_path(problem, start, facts.L, tolerance, LBFGS_GRADIENTS)
        optimum = path[-1]
        if metric == "gap":
            path, initial = _until_gap(problem, path, levels[metric])
        level = min(levels[metric] / initial, 0.97) if metric else 10**-c.DIGITS

        rank = surrogate.directions(problem.n, problem.d)
        width = rank
        if compressor_of(method).name != "identity":
            width = min(problem.d, c.WIDTH)
        model = surrogate.fit(problem, path, rank, width, subject.setup.problem.convex)
        return cls(subject, problem, model, optimum, metric, level, initial)

    @cached_property
    def facts(self) -> Facts:
        """The facts with the largest curvature of an agent's loss near the optimum."""
        facts = self.subject.facts
        masses = self.subject.setup.weights.masses
        L = float(self.model.L)
        if masses is not None:
            L = float((self.model.constants()[0] / masses).max())
        return replace(facts, L=L, L_max=facts.L_max * L / facts.L, mu=min(facts.mu, L))

    @property
    def has_all_samples(self) -> bool:
        """A subsample may lack the steepest samples, and so some of the noise."""
        return bool(self.problem.sizes.mean() > 0.9 * self.subject.facts.samples)


@np.errstate(all="ignore")
def curvature(subject: Subject) -> tuple[float, float] | None:
    """Return the fields of `surrogate.Curvature`, or None if zero is the optimum."""
    testbed = Testbed.fit(subject, subject.method)
    if testbed is None:
        return None
    level = float(np.clip(testbed.level, 1e-20, 0.1))
    mu = -math.log(level) / (2 * testbed.model.flow_time(testbed.metric, level * testbed.initial))
    return min(testbed.facts.L, subject.facts.L), max(mu, subject.facts.mu)


def for_any_width(compressor: Any, d: int) -> Any:
    """Make a sparsifier that keeps k of d entries keep that fraction of any length. Return None for another compressor."""
    if getattr(compressor, "k", None) and hasattr(compressor, "fraction"):
        return replace(compressor, k=None, fraction=compressor.k / d)
    return None


def _reduced(setup: Setup, facts: Facts, losses: Losses) -> Problem:
    """The losses from which the surrogate is built.

    Samples on other ranks cannot be projected. If they have many features, all are kept, since fewer would raise L.
    """
    if setup.data is None or setup.data.shares is None:
        return surrogate.reduced_problem(losses, setup.problem, facts)
    columns = setup.data.dataset.X.shape[1]
    every = 1 if columns > c.MAX_COLUMNS else surrogate.stride(facts, columns)
    return losses(np.arange(facts.agents), setup.data.safe_stride(every))


def _until_gap(problem: Problem, path: list[Array], gap: float) -> tuple[list[Array], float]:
    """Cut an L-BFGS path where F − F* reaches `gap`, taking F at its last point as F*. Return it and F(0) − F*."""
    terms = objective(problem)

    def loss(k: int) -> float:
        return float(terms.loss_sums(path[k][None])[0]) / problem.n

    least = loss(-1)
    end = bisect.bisect(range(len(path)), False, key=lambda k: loss(k) - least <= gap)
    return path[: max(end, 1) + 1], max(loss(0) - least, 1e-300)
