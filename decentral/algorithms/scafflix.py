"""Scafflix: Scaffnew with personalized models, which blend a common and a local model, and with a step size for each agent.

Each agent first trains a local model z_i on its own data. Its personalized model x_i is a blend of z_i and the common
model x. The agents then train x as in Scaffnew, with control variates h_i and a random number K of local steps, but
take their gradients at the blended models:

    z_i = x ;  z_i ← z_i − η_i g_i(z_i)                     `alone` times, in round 0     (1)
    x_i = α_i x + (1 − α_i) z_i                                                           (2)
    y_i = x ;  y_i ← y_i − (η_i/α_i) (g_i(α_i y_i + (1 − α_i) z_i) − h_i)      K times    (3)
    x = Σ_i w_i y_i / Σ_i w_i ,  w_i = α_i²/η_i                         -> mean : y_i     (4)
    h_i ← h_i + p (α_i/η_i) (x − y_i)                       for those who take part       (5)

With `gossip`, each agent has its own x. With the entries w_ij of the mixing matrix, (4) becomes:

    x = y_i − (min_j w_j / 2 w_i) Σ_j w_ij (y_i − y_j)                  -> N_i : y_i

Args:
    step_size, probability, clients, fixed_steps, gossip: The step size η, the probability p and the other settings of
        `scaffnew`.
    common_part: The weight α of the common model, in (0, 1]. A list gives one for each agent.
    alone: The number of steps in (1).
    own_steps: Whether η_i = η max_j L_j/L_i, where the smoothness constants L_i of the agents' losses are known.
        Otherwise η_i = η.

State:
    x (n, d): The personalized models x_i.
    common (n, d): The common model x.
    own (n, d): The local models z_i.
    h (n, d): The control variates. They satisfy Σ_i α_i h_i = 0, and converge to ∇f_i(x_i).

Cost of a round:
    A round costs as much as in Scaffnew. With `own_steps` or a list of α, a client sends one more number, its weight
    w_i.

Convergence:
    With full or variance-reduced gradients, Scafflix converges linearly to the x that minimizes (1/N) Σ_i f_i(x_i),
    whatever the z_i are. For α = 1, that is the optimum of the original problem. A smaller α needs fewer rounds. With
    gossip, unequal weights w_i need more.

Special cases:
    With α = 1 and equal step sizes, Scafflix is Scaffnew, bit for bit. `tests/reductions` checks this.

Differences from the paper:
    Our z_i is the result of `alone` gradient steps, and not the minimizer of f_i. As in Scaffnew, our round ends with a
    communication. The gossip form is our variant.

References:
    Yi, Condat, Richtárik. Explicit personalization and local training: double communication acceleration in federated learning.
    arXiv 2305.13170.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms import scaffnew
from decentral.algorithms.base import PLAIN, begin
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.problems.pooled import objective
from decentral.state import Agents


@dataclass
class State(scaffnew.State):
    common: Agents
    own: Agents | None
    step: Agents
    part: Agents
    mixing: Agents

    def personal(self, y: Agents, rows: Any = slice(None)) -> Agents:
        """Return the personalized models of (2) for the given rows, with y in place of x."""
        return y if self.own is None else self.part[rows] * y + (1 - self.part[rows]) * self.own[rows]


@dataclass(frozen=True)
class Scafflix(scaffnew.Scaffnew):
    common_part: float | tuple[float, ...] = 1.0
    own_steps: bool = True
    alone: int = 100
    name: ClassVar[str] = "scafflix"
    label: ClassVar[str] = "Scafflix"
    origin: ClassVar[str] = "paper"
    personalized: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("scafflix",)
    step_units: ClassVar[tuple[str, ...] | None] = ("step",)

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.parts.size or not ((self.parts > 0) & (self.parts <= 1)).all():
            raise ConfigError(
                f"algorithm.common_part = {self.common_part}: give a number above 0 and at most 1, or one for each agent"
            )
        if not 0 <= self.alone < 1 << 24:
            raise ConfigError(f"algorithm.alone = {self.alone}: give an integer from 0 to {(1 << 24) - 1}")
        if self.parts.min() < 1:
            object.__setattr__(self, "floor", "the models are personalized, and their average is not the optimum")

    @property
    def departure(self) -> str:  # type: ignore[override]
        return ", ".join(filter(None, ["gossip" if self.gossip else "", super().departure]))

    @property
    def parts(self) -> Any:
        """α as an array of shape (1,) or (N,)."""
        return np.atleast_1d(self.common_part)

    def tuned(self, facts: Facts) -> Scafflix:
        if 1 < len(self.parts) < facts.agents:
            raise ConfigError(
                f"algorithm.common_part has {len(self.parts)} numbers for {facts.agents} agents: give one for each"
            )
        return super().tuned(facts)  # type: ignore[return-value]

    def check(self, facts: Facts) -> list[str]:
        if len(self.parts) > max(1, facts.agents):
            return [
                f"algorithm.common_part has {len(self.parts)} numbers for {facts.agents} agents: agent i uses entry i, and "
                "the other entries are ignored"
            ]
        return []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        parts = self.parts if len(self.parts) == 1 else self.parts[hood.graph.ids[hood.agents]]
        step_factor = np.ones(hood.n)
        if self.own_steps:
            L = objective(oracle.problem).constants()[0]
            largest = hood.max(np.array([L.max()]))
            step_factor = np.divide(largest, L, out=step_factor, where=(L > 0) & (largest > 0))
        step, part = self.step_size * step_factor[:, None], np.broadcast_to(parts, hood.n)[:, None]
        own = x.copy() if self.parts.min() < 1 else None
        w = part**2 / step
        mixing = -hood.max(np.array([-w.min()])) / (2 * w)
        rows = [hood.give(each.astype(hood.dtype)) for each in (step, part, mixing)]
        return State(x, np.zeros_like(x), oracle.init(x), x.copy(), own, *rows)

    def round(self, s: Any, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        if k == 0 and s.own is not None:
            oracle.begin(s.memory, s.x, k)
            # A user-defined training loop keeps its model in the array of the first point, and overwrites it later.
            z = s.own.copy()
            take_steps(oracle, s.memory, z, k, self.alone, s.step)  # (1)
            s.own[...] = z
            s.x[...] = s.personal(s.common)
        rows = begin(self, s, k, hood, oracle)
        y, h, step, part = s.common[rows].copy(), s.h[rows], s.step[rows], s.part[rows]
        personal = s.personal(y, rows)  # Without own models, it is y itself.
        take_steps(oracle, s.memory, personal, k, self.steps(k, hood), step, -step * h)  # (3), times α
        if s.own is not None:
            y += (personal - s.personal(y, rows)) / part
        q = hood.to_neighbors(PLAIN, y, k)
        if self.gossip:
            s.common[...] = self.shared(q, hood, s.mixing)  # (4)
        else:
            s.common[...] = hood.mean(q, weights=part**2 / step if self.own_steps or len(self.parts) > 1 else None)
        s.h[rows] += self.probability * part / step * (s.common[rows] - y)  # (5)
        s.x[...] = s.personal(s.common)  # (2)
        return s
