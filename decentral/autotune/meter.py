"""Measure how far the models of a trial are from the run's target."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from decentral.autotune.constants import DIGITS
from decentral.autotune.surrogate import grad_norm_sq
from decentral.metrics.names import ERRORS, VANISHING, WORST
from decentral.problems.pooled import objective
from decentral.state import Agents, Array

SUSPECTS = 8
"""So many agents, the farthest from the mean, stand in for all. Each of them costs a pass over the data."""
PRECISION = 1e-14
"""The relative error of a computed loss or model. No trial aims below it."""


class Reading(NamedTuple):
    """The state of a trial after k rounds.

    Attributes:
        miss: The largest ratio of a metric to its level. The target is met if it is at most 1.
        error: What ranks an unfinished trial, relative to its value at the start.
        spread: The squared gradient norm with the agents' disagreement, relative to its value at the start. It shows an
            instability that has not reached the mean model yet.
        passes: The passes over the data that this reading has taken.
    """

    k: int
    miss: float
    error: float
    spread: float
    passes: int


def levels_of(target: Mapping[str, float]) -> dict[str, float]:
    """Return the part of a target that a trial can measure. The metrics of the worst agent get the names of x̄."""
    levels = {name: level for name, level in target.items() if name in VANISHING and name not in WORST.values()}
    return levels | {name: min(target[own], target.get(name, math.inf)) for name, own in WORST.items() if own in target}


def has_error_level(target: Mapping[str, float]) -> bool:
    """Whether a target says how near to the optimum the run must come."""
    return any(name in target for name in ERRORS)


def measures_target(target: Mapping[str, float]) -> bool:
    """Whether a trial ends where the run does. Without a target, that means after `DIGITS`."""
    return not target or (has_error_level(target) and all(name in VANISHING for name in target))


def needs_optimum(target: Mapping[str, float]) -> bool:
    return not levels_of(target).keys() <= {"grad_norm_sq", "consensus"}


@dataclass(frozen=True)
class Meter:
    """Reads the errors of trials on one problem or surrogate.

    Attributes:
        target: The run's target. If it has no level for an error, every agent must gain `DIGITS`.
        L: The smoothness, which converts the disagreement to a squared gradient norm.
        optimum: A minimizer, if the target `needs_optimum`.
        spread_weight: The error is a geometric mean of the relative miss and the spread, which has this weight.
        start: Where all agents begin, shape (d,), or None for zero.
    """

    problem: Any
    target: Mapping[str, float]
    L: float
    optimum: Array | None = None
    spread_weight: float = 0.0
    start: Array | None = None

    @cached_property
    def first_model(self) -> Array:
        return np.zeros(self.problem.d) if self.start is None else self.start

    @cached_property
    def first_error(self) -> float:
        return grad_norm_sq(self.problem, self.first_model)

    @cached_property
    def judges_agents(self) -> bool:
        """Whether the agents' own models must meet the target, and not their mean."""
        return not has_error_level(self.target) or any(name in self.target for name in WORST.values())

    @cached_property
    def levels(self) -> dict[str, float]:
        levels = levels_of(self.target)
        if not has_error_level(self.target):
            levels["grad_norm_sq"] = 10**-DIGITS * self.first_error
        least = dict.fromkeys(levels, PRECISION**2 * self.first_error / self.L**2)
        least["grad_norm_sq"] = PRECISION**2 * self.first_error
        if "gap" in levels:
            least["gap"] = max(PRECISION * abs(self._least_loss), PRECISION**2 * self.first_error / self.L)
        return {name: max(level, least[name]) for name, level in levels.items()}

    @cached_property
    def first_miss(self) -> float:
        miss, _, _ = self._measure(self.first_model[None])
        return max(miss, 1.03)

    @property
    def digits(self) -> float:
        """The digits between the start and the target."""
        return math.log10(self.first_miss)

    def read(self, k: int, x: Agents) -> Reading:
        """Measure the models x of all agents after k rounds."""
        miss, spread, passes = self._measure(x)
        error = max(miss / self.first_miss, 0.0) ** (1 - self.spread_weight) * spread**self.spread_weight
        return Reading(k, miss, error, spread, passes)

    def _measure(self, x: Agents) -> tuple[float, float, int]:
        mean = x.sum(axis=0) / len(x)
        deviations = x - mean
        distances = np.einsum("nd,nd->n", deviations, deviations)
        values = {"consensus": float(distances.sum()) / len(x)}
        if "distance_sq" in self.levels:
            values["distance_sq"] = values["consensus"] + float(np.square(mean - self.optimum).sum())
        if not self.judges_agents:
            values |= self._errors_of(mean)
            if self.spread_weight == 1:  # The same for every target.
                spread = grad_norm_sq(self.problem, x[distances.argmax()])
                return self._miss(values), spread / self.first_error, self._passes + 1
            spread = values["grad_norm_sq"] + self.L**2 * values["consensus"]
            return self._miss(values), spread / self.first_error, self._passes

        miss = spread = 0.0
        passes = 0
        for agent in np.argsort(-distances)[:SUSPECTS]:
            values |= self._errors_of(x[agent])
            passes += self._passes
            miss = max(self._miss(values), miss)
            spread = max(values["grad_norm_sq"], spread)
            if not miss <= 1:
                break
        return miss, spread / self.first_error, passes

    @property
    def _passes(self) -> int:
        """A loss takes about three times as long as a gradient."""
        return 4 if "gap" in self.levels else 1

    @cached_property
    def _least_loss(self) -> float:
        assert self.optimum is not None
        return self._loss(self.optimum)

    def _errors_of(self, model: Array) -> dict[str, float]:
        errors = {"grad_norm_sq": grad_norm_sq(self.problem, model)}
        if "gap" in self.levels:
            errors["gap"] = self._loss(model) - self._least_loss
        return errors

    def _loss(self, model: Array) -> float:
        return float(objective(self.problem).loss_sums(model[None])[0] / self.problem.n)

    def _miss(self, values: Mapping[str, float]) -> float:
        return max(values[name] / level for name, level in self.levels.items())
