"""If the features outnumber the samples, a small gradient does not prove the coefficients right.

Only the penalty then determines the weights w along most directions. A run with the pooled objective therefore goes on
beyond its target, until they pass the test of the estimators. Any other run warns unless ‖w − w*‖ ≤ ‖∇F(w)‖ / l2 is small,
where the gradient is that in the user's coordinates, and not the preconditioned one of the target.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from decentral.algorithms.floors import floor_reason
from decentral.errors import Notice, Topic
from decentral.experiment.own_data import has_free_intercept
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.metrics.names import ERRORS
from decentral.problems import accuracy, linear_objective
from decentral.problems.pooled import objective
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint

ACCURATE = 1e-3
"""The relative error of the coefficients that the bound must exclude."""
SPACING = 0.2
"""Beyond the target, the tests are this share of the rounds apart. Each solves a Newton system."""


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
    def of(cls, start: Checkpoint | None, experiment: Experiment) -> Overtime | None:
        """Return that of a checkpoint, if it has met this experiment's target."""
        if start is None or start.overtime.get("target") != experiment.target:
            return None
        return cls(**start.overtime)

    def stored(self) -> dict[str, Any]:
        return asdict(self)

    def note_miss(self, k: int) -> None:
        self.next_test = k + 1 + int(SPACING * k)


def is_in_doubt(experiment: Experiment, setup: Setup) -> bool:
    """Whether this is a preconditioned run with a smooth objective on a wide table, whose Hessian is not the identity."""
    coordinates = setup.coordinates
    if coordinates is None or setup.data is None or not setup.data.l2 or setup.problem.nonsmooth_term is not None:
        return False
    if coordinates.features - has_free_intercept(experiment) < setup.data.rows:  # The intercept is an unknown too.
        return False
    return not (coordinates.is_rotated and experiment.problem["name"] == "least-squares")


def goes_on(experiment: Experiment, setup: Setup) -> bool:
    """Whether the run needs accurate coefficients to end. Its target must ask for the optimum, and its method find it."""
    if not (experiment.has_own_data and experiment.target.keys() & set(ERRORS) and is_in_doubt(experiment, setup)):
        return False
    estimator = setup.oracle.estimator
    has_sampled_snapshots = bool(getattr(estimator, "snapshot_samples", None))
    return floor_reason(setup.method, estimator, setup.graph.n_agents, has_sampled_snapshots) is None


def is_accurate(experiment: Experiment, setup: Setup, x: Array) -> bool:
    """Test the mean of the models x (n, d) as an estimator does. COLLECTIVE."""
    assert setup.coordinates is not None and setup.data is not None and setup.data.l2
    hood = setup.hood
    mean = hood.sum(x.sum(axis=0, dtype=np.float64)) / hood.graph.n_agents
    has_intercept = has_free_intercept(experiment)
    pooled = linear_objective.of_problem(setup.problem, setup.coordinates, setup.data.l2, has_intercept, hood)
    return accuracy.error_of(pooled, mean) <= accuracy.ACCURACY


def warnings(experiment: Experiment, setup: Setup, x: Array) -> list[str]:
    """Return a warning unless the bound shows that the mean of the final models x (n, d) is accurate. COLLECTIVE."""
    if not is_in_doubt(experiment, setup):
        return []
    coordinates = setup.coordinates
    assert coordinates is not None and setup.data is not None and setup.data.l2
    columns = coordinates.features - has_free_intercept(experiment)
    hood = setup.hood
    agents = hood.graph.n_agents
    mean = hood.sum(hood.take(x).sum(axis=0, dtype=np.float64, keepdims=True)) / agents
    _, own_gradients = objective(setup.problem).evaluate(setup.problem.give(mean.astype(x.dtype)))
    gradient = hood.sum(hood.take(own_gradients).astype(np.float64)) / agents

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
