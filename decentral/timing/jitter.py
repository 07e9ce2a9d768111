"""Random variation of the time that gradients take."""

from dataclasses import dataclass

import numpy as np

from decentral.state import Array


@dataclass(frozen=True)
class Jitter:
    """A log-normal factor with mean 1 on the time of a step, independent between agents and steps.

    Attributes:
        deviation: The standard deviation of the factor.
        seed: The seed of the draws. It is not the run's, so that all runs of a comparison meet the same delays.
    """

    deviation: float = 0.0
    seed: int = 0

    def factors(self, round_number: int, agents: int, steps: float = 1) -> Array | float:
        """Return each agent's factor for a round of so many local steps, whose delays partly cancel."""
        if not self.deviation:
            return 1.0
        variance = np.log1p(self.deviation**2 / steps)
        generator = np.random.default_rng([self.seed, round_number])
        return generator.lognormal(-variance / 2, np.sqrt(variance), agents)


STEADY = Jitter()
