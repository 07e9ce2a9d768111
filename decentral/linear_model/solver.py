"""Minimize the objective of a fit, by gossip or by Newton's method, until its coefficients are accurate."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.linear_model import gossip
from decentral.linear_model.objective import ROUNDING, Objective
from decentral.linear_model.rows import Rows
from decentral.problems.reference import newton_steps
from decentral.runner.driver import ForFit
from decentral.state import Array

ACCURACY = 5e-4
"""The relative error of the coefficients that a fit accepts."""
ACCURACY_BY_TOLERANCE = 5e3
"""With a loose `tol`, it accepts this multiple of it."""
WIDE_TOLERANCE = 1e-4
"""The factor on `tol` if the columns outnumber the rows. scikit-learn's estimator checks ask for that many digits."""
MARGIN = 0.2
"""A run that must go on aims at this share of the accepted error, because the slowest directions converge last."""


@dataclass(frozen=True)
class Solution:
    """The result of a fit.

    Attributes:
        coef, intercept: They have the shapes (outputs, columns) and (outputs,).
        shortfall: Why the fit has not converged, or "".
    """

    coef: Array
    intercept: Array
    rounds: int
    shortfall: str


class Criterion:
    """When a fit has converged: its gradient norm is at most `tol`, and its coefficients are accurate.

    Attributes:
        error: The relative error of the coefficients at the last point that was examined.
    """

    def __init__(self, objective: Objective, tol: float, most_rounds: int):
        self.objective = objective
        self.tol = tol
        self.most_rounds = most_rounds
        self.accuracy = max(ACCURACY, ACCURACY_BY_TOLERANCE * tol)
        self.error = math.inf

    def is_met(self, x: Array, gradient_norm: float) -> bool:
        """COLLECTIVE."""
        self.error = math.inf
        if gradient_norm <= self.tol:
            self.error = self.objective.error(x, gradient_norm, self.accuracy)
        return self.error <= self.accuracy

    def lower_target(self, x: Array, squared_norm: float) -> float | None:
        """The `Refinement` of a run. COLLECTIVE."""
        norm = min(math.sqrt(squared_norm), self.tol)
        if self.is_met(x, norm) or norm <= ROUNDING:
            return None
        return max(norm * MARGIN * self.accuracy / self.error, ROUNDING / 2) ** 2

    def shortfall(self, x: Array, result: gossip.Result) -> str:
        """Return why the final point has not converged, or "". COLLECTIVE.

        If rounding has ended the fit short of `tol`, accurate coefficients are enough.
        """
        has_rounds_left = result.rounds < self.most_rounds
        if self.error > self.accuracy and (has_rounds_left or result.gradient_norm <= self.tol):
            self.error = self.objective.error(x, result.gradient_norm, self.accuracy)
        if self.error <= self.accuracy:
            return ""
        if has_rounds_left:
            return f"it has stalled, and {self._inaccuracy()}. Strengthen the penalty"
        if result.gradient_norm <= self.tol:
            return f"{self._inaccuracy()}. Increase max_iter, or strengthen the penalty"
        return f"the gradient norm is {result.gradient_norm:.1e}, and tol = {self.tol:g}. Increase max_iter or tol"

    def _inaccuracy(self) -> str:
        return f"the coefficients are about {self.error:.2%} from the optimum"


def by_newton(criterion: Criterion, outputs: int) -> Solution:
    """Take Newton-CG steps, which count as rounds. COLLECTIVE."""
    objective = criterion.objective
    start = np.zeros(outputs * objective.coordinates.features)
    points = newton_steps(objective.value, lambda _: objective.hessian_times, start, criterion.tol)
    for steps, point in enumerate(points):
        if criterion.is_met(point.x, point.gradient_norm) or steps == criterion.most_rounds:
            break
    model = objective.ranks.share(lambda: objective.model(point.x))
    return _solution(criterion, point.x, gossip.Result(model, steps, point.gradient_norm))


def by_gossip(criterion: Criterion, rows: Rows, keys: dict[str, Any], is_wide: bool) -> Solution:
    """Run to `tol`, and on to lower gradient norms while the coefficients are inaccurate. COLLECTIVE."""
    objective = criterion.objective
    fit = ForFit(objective.coordinates, criterion.lower_target)
    target = criterion.tol * WIDE_TOLERANCE if is_wide else criterion.tol
    result = gossip.run(rows, keys | {"max_rounds": criterion.most_rounds}, fit, target, objective.ranks)
    return _solution(criterion, objective.coordinates.from_original(result.model).ravel(), result)


def _solution(criterion: Criterion, x: Array, result: gossip.Result) -> Solution:
    objective = criterion.objective
    intercept = np.zeros(len(result.model))
    if objective.has_intercept:
        intercept = result.model[:, -1]
    return Solution(result.model[:, : objective.loss.columns], intercept, result.rounds, criterion.shortfall(x, result))
