"""The reference solver, which finds the optimum of F for the metric `gap`.

It takes Newton steps with BFGS updates and a line search, or uses L-BFGS if d is large. Sparse problems and the data of sites
use Newton-CG, which sends no Hessian. A problem with a nonsmooth term uses FISTA. Rank 0 runs the solver.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from decentral import logs
from decentral.errors import ProblemError
from decentral.problems import leader
from decentral.problems.base import Problem
from decentral.problems.nonsmooth import Nonsmooth
from decentral.problems.pooled import objective
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood

log = logs.Logger(__name__)

ITERATION_LIMIT = 1
"""The status with which SciPy's L-BFGS reports that it has used all its iterations."""

NEWTON_LIMIT = 2000
"""The largest dimension for which the Hessian is formed."""

MAX_PRODUCTS = 20_000
"""Hessian-vector products after which the solver of sparse problems gives up."""

MAX_PROXIMAL_STEPS = 100_000

KEPT = 0.1
"""The Hessian is updated by BFGS instead of recomputed if a step shrinks the gradient norm by at least this factor."""

NOISE = 1e-8
"""Large columns that cancel can hide a relative decrease of this size in rounding errors. Then the gradient decides."""

Value = Callable[[Array], tuple[float, Array]]
Operator = Callable[[Array], Array]


def optimum(
    problem: Problem,
    hood: Neighborhood,
    tolerance: float = 1e-13,
    start: Array | None = None,
    is_private: bool = False,
    most_steps: int | None = None,
) -> tuple[Array, float]:
    """Return the minimizer x* of a convex F, shape (d,), and F(x*).

    All ranks must call this. Its communication is not counted in the costs of the method.

    Args:
        tolerance: The gradient norm ‖∇F‖ at which Newton's method stops.
        start: The starting point, shape (d,). Defaults to zero.
        is_private: Whether each rank keeps its Hessian, which would reveal the sample of a rare category, and sends
            only its products with vectors.
        most_steps: With a nonsmooth term, the most proximal steps, in place of `MAX_PROXIMAL_STEPS`.
    """
    agents = float(hood.graph.n_agents)
    problem = objective(problem)

    def value(x: Array) -> tuple[float, Array]:
        loss, slope = problem.evaluate(x[None])
        both = hood.sum(np.concatenate((np.asarray(loss, np.float64), slope[0].astype(np.float64)))) / agents
        return float(both[0]), both[1:]

    def hessian(x: Array) -> Array:
        return hood.sum(problem.hessian(x)) / agents

    led = partial(leader.led, leader.ranks_of(hood), (problem.d,))
    x = np.zeros(problem.d) if start is None else start
    if term := getattr(problem, "nonsmooth_term", None):
        L = hood.sum(problem.constants()[0].sum(dtype=np.float64, keepdims=True))[0] / agents
        x = led([value], partial(_fista, term=term, L=L, x=x, tolerance=tolerance, most_steps=most_steps))
        return x, value(x)[0] + float(term.value(x[None])[0])
    operator = getattr(problem, "hessian_operator", None)
    most_products = MAX_PRODUCTS
    if operator is None and is_private and problem.d <= NEWTON_LIMIT:
        operator = partial(_formed_operator, problem)
        most_products *= 10  # They need no pass over the data.
    if operator is not None:
        products = Products(operator, hood)
        solve = partial(_newton_cg, x=x, tolerance=tolerance, most_products=most_products)
        return led([value, products.move_to, products.times], solve)
    if problem.d > NEWTON_LIMIT:
        return led([value], partial(_l_bfgs, x=x))
    return led([value, hessian], partial(_dense_newton, label=problem.label, x=x, tolerance=tolerance))


class Products:
    """The products of the Hessian of F with vectors, at the point of the last `move_to`."""

    def __init__(self, operator: Callable[[Array], Operator], hood: Neighborhood):
        self.operator = operator
        self.hood = hood

    def move_to(self, point: Array) -> None:
        self._own_times = self.operator(point)

    def times(self, v: Array) -> Array:
        """COLLECTIVE."""
        return self.hood.sum(self._own_times(v)) / float(self.hood.graph.n_agents)


def _l_bfgs(value: Value, x: Array) -> tuple[Array, float]:
    from scipy.optimize import minimize

    found = minimize(value, x, jac=True, method="L-BFGS-B", options={"maxiter": 5000, "ftol": 1e-16, "gtol": 1e-10})
    if found.status == ITERATION_LIMIT:
        _warn_of_limit(found.jac)
    return found.x, float(found.fun)


def _dense_newton(
    value: Value, hessian: Callable[[Array], Array], label: str, x: Array, tolerance: float
) -> tuple[Array, float]:
    """Minimize by Newton's method with the sum of the ranks' Hessians. Return the minimizer and its value."""
    f, g = value(x)
    H = None  # It is recomputed only when BFGS updates no longer give fast progress.
    for _ in range(100):
        if np.linalg.norm(g) <= tolerance:
            break
        if H is None:
            H = hessian(x) + 1e-14 * np.eye(len(x))
        try:
            step = np.linalg.solve(H, g)
        except np.linalg.LinAlgError:
            raise ProblemError(
                f"the optimal value F* of {label} cannot be computed, because the Hessian is singular: "
                'x* is not unique. Give problem.l2 above 0, or remove "gap" and "distance_sq" from record.metrics and target'
            ) from None
        slope, t = float(g @ step), 1.0
        while True:
            f_new, g_new = value(x - t * step)
            if f_new <= f - 1e-4 * t * slope or t < 1e-8 or np.linalg.norm(g_new) < 0.5 * np.linalg.norm(g):
                break
            t /= 2
        if np.linalg.norm(g_new) >= np.linalg.norm(g) and abs(f_new - f) <= 1e-15 * max(1.0, abs(f)):
            break  # Rounding prevents any further decrease.
        s, y = -t * step, g_new - g
        if np.linalg.norm(g_new) > KEPT * np.linalg.norm(g) or s @ y <= 0:
            H = None
        else:
            Hs = H @ s
            H += np.outer(y, y) / (s @ y) - np.outer(Hs, Hs) / (s @ Hs)
        x, f, g = x + s, f_new, g_new
    else:
        _warn_of_limit(g)
    return x, f


def _formed_operator(problem: Problem, point: Array) -> Callable[[Array], Array]:
    return partial(np.matmul, problem.hessian(point))


def is_unique(problem: Problem, hood: Neighborhood, x: Array, mu: float, L: float, is_private: bool = False) -> bool:
    """Return whether F is seen to curve at its minimizer x in every direction that no kink or bound blocks. COLLECTIVE.

    With `is_private`, the losses of a single rank must show that.
    """
    flat = 1e-10 * L
    if mu > flat:
        return True
    if getattr(problem, "has_free_intercept", False) and problem.l2 > flat:  # type: ignore[attr-defined]
        return problem.targets != "classes"  # Softmax does not change if all its intercepts shift together.
    if problem.d > NEWTON_LIMIT or hasattr(problem, "hessian_operator"):
        return False
    free = np.ones(problem.d, bool)
    if term := problem.nonsmooth_term:
        free = ~np.isin(x, term.box + ([0.0] if term.l1 else []))
    hessian = objective(problem).hessian(x)
    if not is_private:
        hessian = hood.sum(hessian)
    curvatures = np.linalg.eigvalsh(hessian[np.ix_(free, free)] / hood.graph.n_agents)
    return bool(hood.max(np.array([float((curvatures > flat).all())]))[0])


def _fista(value: Value, term: Nonsmooth, L: float, x: Array, tolerance: float, most_steps: int | None) -> Array:
    """Accelerated proximal gradient descent, with the restart rule of O'Donoghue and Candès (2015)."""
    if not L > 0:
        raise ProblemError(f'the optimum with {term} needs the smoothness constant: remove "gap" and "distance_sq"')
    ahead = x
    since_restart = 0
    for _ in range(most_steps or MAX_PROXIMAL_STEPS):
        new: Array = term.apply((ahead - value(ahead)[1] / L)[None], 1 / L)[0]
        step = new - ahead
        if not np.linalg.norm(step) > max(tolerance / L, 1e-15 * float(np.linalg.norm(new))):
            return new
        since_restart = 0 if step @ (new - x) < 0 else since_restart + 1
        ahead = new + since_restart / (since_restart + 3) * (new - x)
        x = new
    _warn_of_limit(L * step)
    return x


def _warn_of_limit(gradient: Array) -> None:
    log.warning(
        f"the solver for the optimal value F* stopped at its iteration limit, with a gradient norm of {np.linalg.norm(gradient):.1e}, "
        'so the metric "gap" is too small, and "distance_sq" inexact: scale the data, give a larger problem.l2, or use "grad_norm_sq"'
    )


def _newton_cg(
    value: Value, move_to: Callable[[Array], None], times: Operator, x: Array, tolerance: float, most_products: int
) -> tuple[Array, float]:
    """Minimize by Algorithm 7.1 of Nocedal, Wright. Numerical optimization. 2006.

    It ends early if rounding prevents further progress, and raises ProblemError if it does not converge.
    """
    f, g = value(x)
    first = norm = float(np.linalg.norm(g))
    products = 0
    while norm > tolerance:
        if products >= most_products:
            raise ProblemError(
                f"the optimal value F* was not found in {most_products:,} products with its Hessian: give a larger problem.l2, "
                'scale the data, or remove "gap" from record.metrics and target'
            )
        level = max(min(0.1, (norm / first) ** 0.5) * norm, tolerance / 2)
        move_to(x)
        step, used = conjugate_gradients(times, g, level, MAX_PRODUCTS)
        products += used
        slope, t = float(g @ step), 1.0
        while True:
            f_new, g_new = value(x - t * step)
            has_halved = np.linalg.norm(g_new) <= 0.5 * norm
            rounding = abs(f_new - f) <= 1e-15 * max(1.0, abs(f))
            is_noise = has_halved and slope <= NOISE * max(1.0, abs(f))
            if f_new <= f - 1e-4 * t * slope or t < 1e-8 or rounding or is_noise:
                break
            t /= 2
        if not np.isfinite(f_new) or ((rounding or t < 1e-8) and not has_halved):
            break
        x, f, g = x - t * step, f_new, g_new
        norm = float(np.linalg.norm(g))
    return x, f


def conjugate_gradients(
    times: Operator, b: Array, level: float, most: int, precondition: Operator = np.asarray
) -> tuple[Array, int]:
    """Solve H s = b in at most `most` products with H. Return s and their number.

    `precondition` multiplies by an approximate inverse M of H. The residual r ends at √(rᵀM r) ≤ `level`.
    """
    s = np.zeros_like(b)
    residual = b.copy()
    direction = precondition(b).copy()
    square = b @ precondition(b)
    for used in range(1, most + 1):
        product = times(direction)
        if not (curvature := direction @ product) > 0:
            return (s if used > 1 else direction), used
        s += square / curvature * direction
        residual -= square / curvature * product
        preconditioned = precondition(residual)
        square, before = residual @ preconditioned, square
        if square <= level**2:
            return s, used
        direction *= square / before
        direction += preconditioned
    return s, most
