"""Decide whether a linear model is at its optimum, and take it there by Newton's method.

A small gradient proves little, because a far value or a separable class can make the loss almost flat in some direction.
So a Newton step estimates the error. It is measured on the coefficients, and on the scores of the samples, which do not
depend on the units of the columns. The estimate counts only if the step is too short to change any sample's curvature.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from decentral.problems import leader
from decentral.problems.coordinates import assumed_curvature
from decentral.problems.linear_objective import LinearObjective
from decentral.problems.reference import MAX_PRODUCTS, conjugate_gradients
from decentral.state import Array

ACCURACY = 5e-4
"""The relative error of the coefficients and of the scores that is accepted."""
FAR = 100 * ACCURACY
"""A rough estimate of the error that exceeds this needs no confirmation, which may cost hundreds of times as much."""
TRUSTED = 0.3
"""The change of a sample's log-odds up to which its curvature counts as constant."""
ROUNDING = 1e-14
"""A gradient norm or a relative change of the scores that is this small is a rounding error."""
ROUGH = 0.1
"""The share of the gradient that an ordinary step may leave unexplained."""
RESIDUAL = 1e-4
"""That share for the step of a check, if the coordinates whiten the Hessian."""
FINE_RESIDUAL = 1e-7
"""That share if they do not."""
FLATTER = 100.0
"""A column is rescaled if the loss curves this many times less along it than the coordinates assume."""
VANISHED = 1e-50
"""With so little of that curvature left, a coefficient is on its way to infinity."""
STEEP = 0.3
"""The line search goes farther while the objective falls at this share of its first slope."""
OVERSHOOT = 0.1
"""It goes back while the objective rises at this share."""
MOST_TRIALS = 120
PATIENCE = 40
"""Newton's method has stalled after so many steps that have not halved the least gradient norm."""

Operation = Callable[[Array], Array]


class Minimum(NamedTuple):
    """Where Newton's method has ended. `error` is infinite if it is unknown."""

    model: Array
    steps: int
    gradient_norm: float
    error: float


@dataclass(frozen=True)
class Goal:
    """The gradient norm in the new coordinates and the error at which Newton's method ends, unless its steps are used up."""

    tolerance: float
    accuracy: float
    most_steps: int


def minimize(objective: LinearObjective, start: Array, goal: Goal) -> Minimum:
    """Take Newton-CG steps from rank 0's model `start`. COLLECTIVE."""
    return Minimum._make(_led(objective, goal, start, lambda newton: tuple(newton.minimize(start))))


def _led[T](objective: LinearObjective, goal: Goal, model: Array, work: Callable[[Newton], T]) -> T:
    """Return the result of rank 0's work on models of this shape, to which the other ranks add their sums. COLLECTIVE."""
    sums = objective.sums

    def solve(*operations: Operation) -> T:
        with np.errstate(over="ignore", invalid="ignore"):
            return work(Newton(objective, goal, *operations))

    return leader.led(sums.ranks, model.shape, [sums.gradient, sums.hessian_times, sums.moments, sums.reach], solve)


def better_than_zero(objective: LinearObjective, model: Array) -> Array:
    """Return the model if its gradient is smaller than that at zero, and else zero. It may saturate the loss. COLLECTIVE."""

    def gradient_norm(point: Array) -> float:
        gradient = objective.sums.gradient(point) + objective.penalty * point
        return float(np.linalg.norm(objective.new_gradient(gradient)))

    zero = np.zeros_like(model)
    is_better = gradient_norm(model) < gradient_norm(zero)
    return model if objective.sums.ranks.share(lambda: is_better) else zero


def error_of(objective: LinearObjective, x: Array) -> float:
    """Return the error of the model x (d,), or `ACCURACY` if a bound shows that it is smaller. Beyond `FAR`, it is rough. COLLECTIVE."""
    model = x.astype(np.float64).reshape(-1, objective.coordinates.features)

    def estimate(newton: Newton) -> float:
        rough = newton.rough_error(model)
        return newton.minimize(model).error if rough <= FAR else rough

    return _led(objective, Goal(math.inf, ACCURACY, most_steps=0), model, estimate)


def distance_from(objective: LinearObjective, x: Array, best: Array) -> float:
    """Return the error of the model x (d,), given the optimum `best`. COLLECTIVE."""
    model = best.reshape(-1, objective.coordinates.features)
    step = x.reshape(model.shape) - model
    objective.sums.gradient(model)  # `reach` refers to this model.
    of_scores, _ = objective.sums.reach(step)
    return objective.sums.ranks.share(lambda: _relative_error(objective, model, step, of_scores))


def _relative_error(objective: LinearObjective, model: Array, step: Array, of_scores: float) -> float:
    if of_scores <= ROUNDING:
        return 0.0
    distance = np.linalg.norm(objective.coefficients(step))
    size = np.linalg.norm(objective.coefficients(model))
    return float(max(of_scores, distance / max(size, distance, np.finfo(float).tiny)))


@dataclass
class Newton:
    """Newton's method on rank 0. Its operations are the methods of `Sums`.

    It needs no value of the loss, whose rounding would hide the progress on separable classes.
    """

    objective: LinearObjective
    goal: Goal
    loss_gradient: Operation
    loss_hessian_times: Operation
    moments: Operation
    reach: Operation

    def minimize(self, model: Array) -> Minimum:
        """Take rough steps until a check is due. That is an accurate step, which ends the method if it is short."""
        goal = self.goal
        gradient = self._gradient(model)
        norm = first_norm = least_norm = self._norm(gradient)
        is_check = norm <= goal.tolerance
        has_failed_check = False
        steps = last_progress = 0
        while norm > min(goal.tolerance, self._sufficient_norm(model)):
            scaling = None
            if is_check or has_failed_check:
                scaling = self._scaling(model, norm)
            if scaling is not None and scaling.has_vanished:
                return Minimum(model, steps, norm, math.inf)

            share = ROUGH
            if is_check:
                is_whitened = self.objective.coordinates.is_rotated and scaling is None
                share = RESIDUAL if is_whitened else FINE_RESIDUAL
            elif not has_failed_check:
                share = min(ROUGH, math.sqrt(norm / first_norm))
            step, is_solved = self._step(model, gradient, share, scaling)
            error = self._error(model, step) if is_check and is_solved else math.inf
            if error <= goal.accuracy:
                return Minimum(model - step, steps, norm, error)
            has_failed_check = has_failed_check or is_check

            found = None
            if steps < goal.most_steps and steps - last_progress < PATIENCE:
                found = self._line_search(model, gradient, step)
            if found is None and (is_check or steps == goal.most_steps):
                return Minimum(model, steps, norm, error)
            if found is None:  # The model may be as good as rounding allows.
                gradient = self._gradient(model)
                is_check = True
                continue

            steps += 1
            model, gradient = found
            earlier_norm, norm = norm, self._norm(gradient)
            if norm < least_norm / 2:
                least_norm = norm
                last_progress = steps
            is_check = norm <= goal.tolerance and not has_failed_check
            if not is_check and (norm <= goal.tolerance or norm > earlier_norm / 2):
                is_check = self._error(model, step) <= goal.accuracy
        return Minimum(model, steps, norm, goal.accuracy)

    def rough_error(self, model: Array) -> float:
        """Return the relative change of the scores by a rough step. Conjugate gradients only lengthen a step as they go on."""
        gradient = self._gradient(model)
        if self._norm(gradient) <= self._sufficient_norm(model):
            return 0.0
        step, _ = self._step(model, gradient, ROUGH, None)
        of_scores, _ = self.reach(step)
        return float(of_scores)

    def _gradient(self, model: Array) -> Array:
        gradient: Array = self.loss_gradient(model) + self.objective.penalty * model
        return gradient

    def _norm(self, gradient: Array) -> float:
        return float(np.linalg.norm(self.objective.new_gradient(gradient)))

    def _sufficient_norm(self, model: Array) -> float:
        """Return the gradient norm below which the curvature of the penalty alone proves a model accurate."""
        objective = self.objective
        least_l2 = np.sort(objective.coordinates.l2)[int(objective.has_free_intercept)]
        for_coefficients = np.linalg.norm(objective.coefficients(model)) * math.sqrt(objective.l2 * least_l2)
        for_scores = objective.sums.unit * least_l2
        return self.goal.accuracy * float(min(for_coefficients, for_scores))

    def _scaling(self, model: Array, norm: float) -> Scaling | None:
        """Return the scaling of the columns along which the loss is flatter than the coordinates assume, if there are any."""
        if not self.objective.sums.is_curved or self._sufficient_norm(model) > RESIDUAL * norm:
            return None
        scaling = Scaling(self.moments(model), self.objective)
        return scaling if scaling.factors.any() else None

    def _step(self, model: Array, gradient: Array, share: float, scaling: Scaling | None) -> tuple[Array, bool]:
        """Return the Newton step that leaves this share of the gradient unexplained, and whether it was found."""
        objective = self.objective

        def hessian_times(flat: Array) -> Array:
            direction = flat.reshape(model.shape)
            product: Array = self.loss_hessian_times(direction) + objective.penalty * direction
            return product.ravel()

        def precondition(flat: Array) -> Array:
            residual = _without_common_shift(flat.reshape(model.shape))
            direction = objective.from_new(objective.new_gradient(residual))
            if scaling is not None:
                direction = direction + scaling.times(residual)
            return _without_common_shift(direction).ravel()

        right_side = gradient.ravel()
        level = share * math.sqrt(max(float(right_side @ precondition(right_side)), 0.0))
        level = max(level, min(self.goal.tolerance, self._sufficient_norm(model)) / 2)
        if share > RESIDUAL and self._norm(gradient) > self.goal.tolerance:
            level = max(level, self.goal.tolerance / 20)
        most = min(MAX_PRODUCTS, 100 + 50 * model.size)
        step, products = conjugate_gradients(hessian_times, right_side, level, most, precondition)
        return step.reshape(model.shape), products < most

    def _error(self, model: Array, step: Array) -> float:
        """Return the relative error that a Newton step indicates, or infinity if the step is too long to tell."""
        of_scores, of_log_odds = self.reach(step)
        if not of_log_odds <= TRUSTED or not math.isfinite(of_scores):
            return math.inf
        return _relative_error(self.objective, model, step, of_scores)

    def _line_search(self, model: Array, gradient: Array, step: Array) -> tuple[Array, Array] | None:
        """Return a model near the minimum along the step and its gradient, or None if rounding hides the minimum."""
        first_descent = np.vdot(gradient, step)
        if not first_descent > 0:
            return None
        too_short, too_long, length = 0.0, math.inf, 1.0
        for _ in range(MOST_TRIALS):
            candidate = model - length * step
            gradient = self._gradient(candidate)
            descent = np.vdot(gradient, step) / first_descent
            if -OVERSHOOT <= descent <= STEEP:
                return candidate, gradient
            if descent > STEEP:
                too_short = length
            else:
                too_long = length
            length = min(2 * length, (too_short + too_long) / 2)
            if length in (too_short, too_long):
                break
        return None


class Scaling:
    """What the inverse of the Hessian's diagonal adds to the preconditioner of the coordinates.

    Attributes:
        center: The mean of each column under the curvatures of each output, or 0 without an intercept.
        factors: The added inverse curvatures, shape (outputs, features).
        has_vanished: Whether the loss has no curvature left along some column.
    """

    def __init__(self, moments: Array, objective: LinearObjective):
        sums, squares = moments
        center = np.zeros_like(sums)
        if objective.sums.adds_intercept:
            np.divide(sums[:, :-1], sums[:, -1:], out=center[:, :-1], where=sums[:, -1:] > 0)
        variances = np.maximum(squares - center * sums, 1e-12 * squares)  # The difference has no more digits.
        assumed = assumed_curvature(objective.sums.problem) * variances[-1] + objective.penalty
        is_used = assumed > 0
        assumed[~is_used] = 1.0
        shares = np.where(is_used, (variances[:-1] + objective.penalty) / assumed, 1.0)
        self.center = center[:-1]
        self.factors = np.maximum(1 / np.maximum(shares, VANISHED) - FLATTER, 0) / assumed
        self.has_vanished = bool((shares < VANISHED).any())

    def times(self, gradient: Array) -> Array:
        step: Array = self.factors * (gradient - self.center * gradient[:, -1:])
        step[:, -1] -= (self.center * step).sum(axis=1)
        return step


def _without_common_shift(model: Array) -> Array:
    """A shift of all classes changes no probability, and the optimum has none."""
    if len(model) == 1:
        return model
    centered: Array = model - model.mean(axis=0)
    return centered
