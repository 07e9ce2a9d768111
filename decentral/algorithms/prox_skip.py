"""ProxSkip (Scaffnew) on a graph: agents communicate only in random rounds, which a shared coin selects.

In every round, each agent takes a gradient step, which its dual variable y_i corrects. With probability p, the agents
then gossip and update their dual variables:

    z = x_i − η g_i(x_i) − y_i ;   coin θ_k ~ Bernoulli(p), the same on all agents                           (1)
    θ = 1 :  x_i = z_i − (1/2χ) Σ_j w_ij (z_i − z_j) ;  y_i ← y_i + p (z_i − x_i)          -> N_i : z        (2)
    θ = 0 :  x_i = z_i                                                                     no communication

Args:
    step_size: The step size η, in (0, 2/L).
    probability: The probability p, in (0, 1]. The formula for "auto" is 1/√κ, but at least 0.2, where κ is the
        condition number of the loss.
    chi: The divisor χ of the gossip step, at least 1.
    mixing_step: The factor γ > 0 in I − γ(I − W), which replaces W. It is 1 in the paper and by default, and "auto"
        searches it.

State:
    x (n, d): The models of the local agents.
    y (n, d): The dual variables. They sum to zero over all agents, and converge to −η ∇f_i(x*).

Cost of a round:
    An agent computes one gradient. With probability p, it sends one vector to all its neighbors.

Convergence:
    ProxSkip converges linearly to the optimum. With p of the order of 1/√κ, it reaches the accuracy ε in O(√κ log 1/ε)
    communications, apart from a factor that depends on the graph.

Special cases:
    With p = χ = 1, ProxSkip is exact diffusion. `tests/reductions` checks this.

Differences from the paper:
    The sign of y is that of the papers on the decentralized method. All agents compute the coin from the run's seed,
    without communication.

References:
    Mishchenko, Malinovsky, Stich, Richtárik. ProxSkip. ICML 2022. arXiv 2202.09357.
    Guo, Alghunaim, Yuan, Condat, Cao. Revisiting decentralized ProxSkip. arXiv 2310.07983.
"""

from dataclasses import dataclass, replace
from math import sqrt
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.random import Key, Purpose
from decentral.state import Agents

EVERYBODY = np.zeros(1, np.int64)


@dataclass
class State:
    x: Agents
    y: Agents
    memory: Memory | None


@dataclass(frozen=True)
class ProxSkip(Algorithm):
    step_size: Number = AUTO
    probability: Number = AUTO
    chi: float = 1.0
    mixing_step: Number = 1.0
    name: ClassVar[str] = "proxskip"
    label: ClassVar[str] = "ProxSkip"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    cite: ClassVar[tuple[str, ...]] = ("proxskip", "decentralized-scaffnew")
    step_units: ClassVar[tuple[str, ...] | None] = ("y",)

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step", "probability")
        if self.probability != "auto" and self.probability > 1:  # type: ignore[comparison-overlap]
            raise ConfigError(f"algorithm.probability = {self.probability}: give a number above 0, at most 1")
        if not 1 <= self.chi < float("inf"):
            raise ConfigError(f"algorithm.chi = {self.chi}: give a finite number of at least 1")

    @property
    def vectors(self) -> float:  # type: ignore[override]
        return self.probability

    def tuned(self, facts: Facts) -> ProxSkip:
        p = max(0.2, sqrt(facts.mu / facts.L)) if facts.mu > 0 else 0.2
        return replace(
            self,
            step_size=auto(self.step_size, facts.step),
            probability=auto(self.probability, p),
            mixing_step=auto(self.mixing_step, 1.0),
        )

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size, s.y)  # (1)
        z = s.x
        if Key(hood.seed, Purpose.COIN + 16, k, EVERYBODY).uniform(1)[0, 0] < self.probability:
            disagreement = hood.exchange(hood.to_neighbors(PLAIN, z, k), then=hood.disagreement)
            t = disagreement / (2 * self.chi / self.mixing_step)
            s.y += self.probability * t
            s.x -= t  # (2)
        return s
