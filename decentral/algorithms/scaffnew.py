"""Scaffnew: ProxSkip with a server. Its local steps have no bias, and reduce the communications from O(κ) to O(√κ).

After each gradient step, the clients communicate with probability p. So a round has a random number K of steps, which
each client takes from the common model x. Its control variate h_i cancels the drift of its local model y_i toward its
own optimum:

    K ~ Geometric(p), the same for all                                                    (1)
    y_i = x ;  y_i ← y_i − η (g_i(y_i) − h_i)               K times                       (2)
    x = mean(y_i)                                                       -> mean : y_i     (3)
    h_i ← h_i + (p/η) (x − y_i)                             for those who take part       (4)

With `gossip`, each agent has its own x_i, and (3) becomes:

    x_i = y_i − ½ Σ_j w_ij (y_i − y_j)                                  -> N_i : y_i

Args:
    step_size: The step size η, in (0, 1/L].
    probability: The probability p, in (0, 1]. The formula for "auto" is 1/√κ, but at least 0.1, where κ is the
        condition number of the loss.
    clients: The number of clients in a round.
    fixed_steps: Whether every round has K = 1/p steps.
    gossip: Whether the agents average with their neighbors, without a server. All agents then take part.

State:
    x (n, d): The common model, which is the same in every row.
    h (n, d): The control variates. They sum to zero over all agents, and converge to ∇f_i(x*).

Cost of a round:
    A client computes 1/p gradients on average, sends one vector to the server, and receives one. With gossip, it sends
    one vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, Scaffnew converges linearly to the optimum. With p = 1/√κ, it reaches the
    accuracy ε in O(√κ log 1/ε) communications.

Special cases:
    With p = 1, Scaffnew is gradient descent. With gossip, it is `proxskip`, which counts each step as a round. With
    gossip and p = 1, it is NIDS. `tests/reductions` checks these identities.

Differences from the paper:
    Our round consists of the paper's steps up to and including the next communication. The paper's theorem assumes that
    K is random, and that all clients take part.

References:
    Mishchenko, Malinovsky, Stich, Richtárik. ProxSkip. ICML 2022. arXiv 2202.09357. Algorithm 2.
"""

from dataclasses import dataclass, replace
from math import log1p, sqrt
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, begin
from decentral.algorithms.checks import check_clients, check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.message import Message
from decentral.random import Key, Purpose
from decentral.state import Agents

EVERYBODY = np.zeros(1, np.int64)


@dataclass
class State:
    x: Agents
    h: Agents
    memory: Memory | None


@dataclass(frozen=True)
class Scaffnew(Algorithm):
    step_size: Number = AUTO
    probability: Number = AUTO
    fixed_steps: bool = False
    clients: int | float = 0
    gossip: bool = False
    name: ClassVar[str] = "scaffnew"
    label: ClassVar[str] = "Scaffnew"
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("proxskip",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "probability")
        check_clients(self)
        if self.probability != "auto" and self.probability > 1:  # type: ignore[comparison-overlap]
            raise ConfigError(f"algorithm.probability = {self.probability}: give a number above 0, at most 1")
        if self.gossip:
            if self.clients:
                raise ConfigError(
                    f"algorithm.clients = {self.clients} needs a server, because all agents take part in gossip: leave it out"
                )
            object.__setattr__(self, "common", False)
            object.__setattr__(self, "changing", False)

    @property
    def departure(self) -> str:  # type: ignore[override]
        """`gossip` is not a departure, because it gives the published `proxskip`."""
        return "fixed local steps" if self.fixed_steps else ""

    @property
    def local_steps(self) -> int:
        """The expected number of local steps per round, 1/p, rounded."""
        return round(1 / self.probability)

    def steps(self, k: int, hood: Neighborhood) -> int:
        """Return K of (1), the number of local steps in round k."""
        if self.fixed_steps or self.probability == 1:
            return self.local_steps
        coin = Key(hood.seed, Purpose.COIN + 16, k, EVERYBODY).uniform(1)[0, 0]
        return 1 + int(log1p(-coin) / log1p(-self.probability))

    def tuned(self, facts: Facts) -> Scaffnew:
        p = max(0.1, sqrt(facts.mu / facts.L)) if facts.mu > 0 else 0.1
        return replace(self, step_size=auto(self.step_size, facts.step), probability=auto(self.probability, p))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        rows = begin(self, s, k, hood, oracle)
        y, h = s.x[rows].copy(), s.h[rows]
        take_steps(oracle, s.memory, y, k, self.steps(k, hood), self.step_size, -self.step_size * h)  # (2)
        s.x[...] = self.shared(hood.to_neighbors(PLAIN, y, k), hood)  # (3)
        s.h[rows] += self.probability / self.step_size * (s.x[rows] - y)  # (4)
        return s

    def shared(self, q: Message, hood: Neighborhood, mixing: float | Agents = 0.5) -> Any:
        """Return the average (3) of the messages, shape (1, d), or (n, d) with gossip."""
        return q.decode() - mixing * hood.exchange(q, then=hood.disagreement) if self.gossip else hood.mean(q)
