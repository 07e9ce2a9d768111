"""The factor on each agent's gradient: its weight in the pooled loss, divided by its mass in the graph."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.problems.pooled import weights_of
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


def gradient_factors(method: Any, problem: Any, hood: Neighborhood) -> Array:
    """Return the factor on the gradient of each local agent, shape (n,).

    A method with the attribute `averages_by_samples` applies the weights itself, and one with `divides_steps` the masses.
    """
    factors = np.ones(hood.n)
    weights = weights_of(problem)
    if weights is not None and not getattr(method, "averages_by_samples", False):
        factors *= weights
    masses = hood.mixing.masses
    if masses is not None and not getattr(method, "divides_steps", False):
        factors /= masses[hood.agents]
    return factors


class ScaledOracle:
    """An oracle whose gradients are multiplied by a factor for each agent. All else is that of the original."""

    def __init__(self, original: Any, factors: Array, hood: Neighborhood):
        self.original = original
        self.factors = factors.tolist()
        self._column = hood.give(factors[:, None].astype(hood.dtype))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __call__(self, memory: Any, x: Agents, k: int, t: int = 0) -> Agents:
        g: Agents = self.original(memory, x, k, t)
        who = getattr(self.original, "who", None)
        if who is None:
            g *= self._column
        else:
            g *= self._column[who]
        return g

    def scaled_parts(self, parts: Iterable[tuple[Any, Array]]) -> Iterator[tuple[Any, Array]]:
        """Scale the result of `NeuralProblem.train_in_parts`, whose parts have one row each, and belong to autograd."""
        for (rows, columns), g in parts:
            yield (rows, columns), self.factors[rows.start] * g


def for_method(oracle: Any, method: Any, hood: Neighborhood) -> Any:
    """Return the oracle from which a method gets its gradients."""
    factors = gradient_factors(method, getattr(oracle, "problem", None), hood)
    if (factors == 1).all():
        return oracle
    return ScaledOracle(oracle, factors, hood)


def unscaled(oracle: Any) -> Any:
    """Return the original of a `ScaledOracle`, and any other oracle as it is."""
    if isinstance(oracle, ScaledOracle):
        return oracle.original
    return oracle
