"""Minimize the objective of a fit, by gossip or by Newton's method, until its coefficients and scores are accurate."""

import math
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral.linear_model import gossip
from decentral.linear_model.objective import Objective
from decentral.linear_model.rows import Rows
from decentral.problems.accuracy import ACCURACY, Goal, Minimum, better_than_zero, minimize
from decentral.state import Array

ACCURACY_BY_TOLERANCE = 5e3
"""With a loose `tol`, a fit accepts a relative error of this multiple of it."""
WIDE_TOLERANCE = 1e-4
"""The factor on `tol` if the columns outnumber the rows. scikit-learn's estimator checks ask for that many digits."""
KEPT_FOR_NEWTON = 100
"""Gossip leaves so many of the allowed rounds, and at most half, to the Newton steps that finish a fit."""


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


def goal_of(tol: float, most_rounds: int) -> Goal:
    return Goal(tol, max(ACCURACY, ACCURACY_BY_TOLERANCE * tol), most_rounds)


def by_newton(objective: Objective, goal: Goal, outputs: int, warm_start: Array | None) -> Solution:
    """Take Newton-CG steps, which count as rounds. COLLECTIVE."""
    start = np.zeros((outputs, objective.coordinates.features))
    if warm_start is not None:
        start = better_than_zero(objective, warm_start)
    return _finished(objective, goal, start, rounds=0)


def by_gossip(objective: Objective, goal: Goal, rows: Rows, keys: dict[str, Any], is_wide: bool) -> Solution:
    """Run to the tolerance, or until `newton_finish` ends the rounds. Newton steps check and finish the result. COLLECTIVE."""
    most_rounds = goal.most_steps - min(KEPT_FOR_NEWTON, goal.most_steps // 2)
    keys = keys | {"max_rounds": most_rounds}
    result = gossip.run(rows, keys, objective.coordinates, goal.tolerance, objective.sums.ranks)
    if is_wide:
        goal = replace(goal, tolerance=goal.tolerance * WIDE_TOLERANCE)
    return _finished(objective, goal, result.model, result.rounds)


def _finished(objective: Objective, goal: Goal, start: Array, rounds: int) -> Solution:
    goal = replace(goal, most_steps=max(goal.most_steps - rounds, 0))
    found = minimize(objective, start, goal)
    if objective.may_lack_direction:
        found = found._replace(error=math.inf)
    intercept = np.zeros(len(start))
    if objective.has_free_intercept:
        intercept = found.model[:, -1]
    return Solution(objective.coefficients(found.model), intercept, rounds + found.steps, _shortfall(found, goal))


def _shortfall(found: Minimum, goal: Goal) -> str:
    """If rounding has ended the fit short of its tolerance, an accurate model is enough."""
    if found.error <= goal.accuracy:
        return ""
    inaccuracy = "the model may be far from the optimum"
    if math.isfinite(found.error):
        inaccuracy = f"the model is about {found.error:.2%} from the optimum"
    if found.steps < goal.most_steps:
        return f"it has stalled, and {inaccuracy}. Replace extreme values in X, or strengthen the penalty"
    if found.gradient_norm <= goal.tolerance:
        return f"{inaccuracy}. Increase max_iter, or strengthen the penalty"
    return f"the gradient norm is {found.gradient_norm:.1e}, and tol = {goal.tolerance:g}. Increase max_iter or tol"
