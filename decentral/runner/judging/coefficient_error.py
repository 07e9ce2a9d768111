"""The warning that a small gradient does not prove the coefficients right, if the features outnumber the samples.

Only the penalty then determines the weights w along most directions. It gives the bound ‖w − w*‖ ≤ ‖∇F(w)‖ / l2, where
the gradient is that in the user's coordinates, and not the preconditioned one of the target.
"""

from __future__ import annotations

import numpy as np

from decentral.errors import Notice, Topic
from decentral.experiment.own_data import has_free_intercept
from decentral.experiment.schema import Experiment
from decentral.loop import Setup
from decentral.problems.pooled import objective
from decentral.state import Array

ACCURATE = 1e-3
"""The relative error of the coefficients that the bound must exclude."""


def warnings(experiment: Experiment, setup: Setup, x: Array) -> list[str]:
    """Return a warning unless the bound shows that the mean of the final models x (n, d) is accurate. COLLECTIVE."""
    coordinates = setup.coordinates
    if coordinates is None or setup.data is None or not setup.data.l2 or setup.problem.nonsmooth_term is not None:
        return []
    columns = coordinates.features - has_free_intercept(experiment)
    if columns < setup.data.rows:  # The intercept counts among the unknowns.
        return []
    if coordinates.is_rotated and experiment.problem["name"] == "least-squares":  # Its Hessian is the identity.
        return []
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
