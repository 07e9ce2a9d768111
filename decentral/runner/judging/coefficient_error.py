"""A small gradient does not prove the coefficients right: it depends on their units, and the loss may be nearly flat.

A linear run with the pooled objective therefore goes on beyond its target, until they pass the test of the estimators.
Any other linear run on own data takes that test once, at its end. A run that cannot take it, on a wide table, warns
unless ‖w − w*‖ ≤ ‖∇F(w)‖ / l2 is small, where the gradient is that in the user's
coordinates, and not the preconditioned one of the target.
"""

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from decentral import logs, problems
from decentral.errors import Notice, Topic
from decentral.loop import Setup
from decentral.metrics.names import ERRORS
from decentral.preparation.settings import Settings
from decentral.problems import accuracy, linear_objective
from decentral.problems.linear_objective import LinearObjective
from decentral.problems.pooled import objective
from decentral.problems.reference import optimum
from decentral.problems.sides import on_host
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint

ACCURATE = 1e-3
"""The relative error of the coefficients that the bound must exclude."""
SPACING = 0.2
"""Beyond the target, the tests are this share of the rounds apart. Each solves a Newton system."""
PROXIMAL_STEPS = (100, 3000, None)
"""The limits of the solver for a nonsmooth objective. A few of its steps unmask a model that is far from the optimum."""
SETTLED = accuracy.Goal(tolerance=1e-7, accuracy=1e-5, most_steps=100)
"""Newton's method reaches this if there is an optimum. Rounding could make a runaway model pass a looser test."""


@dataclass
class Overtime:
    """The rounds after a run has met its `target` with inaccurate coefficients.

    Attributes:
        first: The first round at the target. It has a row in the trace, which gives the costs to the target.
        next_test: The first round in which the coefficients are tested again.
    """

    target: dict[str, float]
    first: int
    next_test: int = 0

    @classmethod
    def of(cls, start: Checkpoint | None, settings: Settings) -> Overtime | None:
        """Return that of a checkpoint, if it has met this run's target."""
        if start is None or start.overtime.get("target") != settings.target:
            return None
        return cls(**start.overtime)

    def stored(self) -> dict[str, Any]:
        return asdict(self)

    def note_miss(self, k: int) -> None:
        self.next_test = k + 1 + int(SPACING * k)


def is_in_doubt(settings: Settings, setup: Setup) -> bool:
    """Whether this is a preconditioned run with a smooth objective on a wide table, whose Hessian is not the identity."""
    coordinates = setup.coordinates
    if coordinates is None or setup.data is None or not setup.data.l2 or setup.problem.nonsmooth_term is not None:
        return False
    if coordinates.features - settings.has_free_intercept < setup.data.rows:  # The intercept is an unknown too.
        return False
    return not (coordinates.is_rotated and settings.problem_keys.name == "least-squares")


def goes_on(settings: Settings, setup: Setup) -> bool:
    """Whether the run needs accurate coefficients to end. Its target must ask for the optimum."""
    if setup.coordinates is None and settings.is_published_matrix:
        return False
    return bool(settings.target.keys() & set(ERRORS)) and can_test(settings, setup)


def can_test(settings: Settings, setup: Setup) -> bool:
    """Whether this is a linear model on own data, whose optimum can be found."""
    if setup.data is None or not settings.has_own_data:
        return False
    problem: Any = setup.problem
    if not problem.convex or not problems.has_ridge(settings.problem_keys.name):
        return False
    return problem.nonsmooth_term is None or problem.largest_curvature > 0  # The proximal solver needs that bound.


def objective_and_mean(settings: Settings, setup: Setup, x: Array) -> tuple[LinearObjective, Array]:
    """Return the objective on the samples of all agents, and the mean (d,) of the models x (n, d). COLLECTIVE."""
    assert setup.data is not None and setup.data.l2 is not None
    hood = setup.hood
    problem = setup.evaluated_problem
    has_intercept = settings.has_free_intercept
    pooled = linear_objective.of_problem(problem, setup.coordinates, setup.data.l2, has_intercept, hood)
    return pooled, hood.sum(on_host(x.sum(axis=0, dtype=np.float64))) / hood.graph.n_agents


def lacks_optimum(settings: Settings, setup: Setup, x: Array) -> bool:
    """Whether Newton's method finds none without a penalty, as on separable classes. The run would never end. COLLECTIVE."""
    assert setup.data is not None
    if setup.data.l2 or setup.problem.nonsmooth_term is not None or setup.problem.targets == "numbers":
        return False
    pooled, mean = objective_and_mean(settings, setup, x)
    found = accuracy.minimize(pooled, mean.reshape(-1, pooled.coordinates.features), SETTLED)
    return not found.error <= SETTLED.accuracy


def is_accurate(settings: Settings, setup: Setup, x: Array) -> bool:
    """Test the mean of the models x (n, d) as an estimator does. COLLECTIVE."""
    pooled, mean = objective_and_mean(settings, setup, x)
    if setup.problem.nonsmooth_term is None:
        return accuracy.error_of(pooled, mean) <= accuracy.ACCURACY
    for steps in PROXIMAL_STEPS:  # A Newton step would ignore the term.
        with logs.listening(mute=True):  # The solver's warning is about the metric "gap".
            best, _ = optimum(setup.evaluated_problem, setup.hood, start=mean, most_steps=steps)
        error = accuracy.distance_from(pooled, mean, best)
        if not error <= accuracy.FAR:
            return False
    return error <= accuracy.ACCURACY


def warnings(settings: Settings, setup: Setup, x: Array) -> list[str]:
    """Return a warning unless the bound shows that the mean of the final models x (n, d) is accurate. COLLECTIVE."""
    if not is_in_doubt(settings, setup):
        return []
    coordinates = setup.coordinates
    assert coordinates is not None and setup.data is not None and setup.data.l2
    columns = coordinates.features - settings.has_free_intercept
    hood = setup.hood
    agents = hood.graph.n_agents
    mean = hood.sum(on_host(x.sum(axis=0, dtype=np.float64, keepdims=True))) / agents
    _, own_gradients = objective(setup.evaluated_problem).evaluate(mean.astype(x.dtype))
    gradient = hood.sum(own_gradients.astype(np.float64)) / agents

    def penalized_norm(vector: Array) -> float:
        return float(np.linalg.norm(vector.reshape(-1, coordinates.features)[:, :columns]))

    bound = penalized_norm(coordinates.original_gradients(gradient)) / setup.data.l2
    size = penalized_norm(coordinates.to_original(mean))
    if bound <= ACCURATE * size:
        return []
    finding = (
        f"with {columns:,} columns and only {setup.data.rows:,} rows, the coefficients may be up to {bound:.2g} from "
        f"the optimum, and their norm is {size:.2g}"
    )
    return [Notice.of(Topic.COEFFICIENT_ERROR, finding, ": lower the target, or raise problem.l2")]
