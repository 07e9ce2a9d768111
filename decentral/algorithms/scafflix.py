"""Scafflix: Scaffnew with personalized models, which blend a common and a local model, and with a step size for each agent.

    z_i = x ;  z_i ← z_i − η_i g_i(z_i)                     `alone` times, in round 0     (1)
    x_i = α_i x + (1 − α_i) z_i                                                           (2)
    y_i = x ;  y_i ← y_i − (η_i/α_i) (g_i(α_i y_i + (1 − α_i) z_i) − h_i)      K times    (3)
    x = Σ_i w_i y_i / Σ_i w_i ,  w_i = α_i²/η_i                         -> mean : y_i     (4)
    h_i ← h_i + p (α_i/η_i) (x − y_i)                       for those who take part       (5)

With gossip each agent has its own x, and (4) is  x = y_i − (min_j w_j / 2 w_i) Σ_j w_ij (y_i − y_j)         -> N_i : y_i

Symbols    x_i (n, d) `x`, the models of the agents;  x `common`;  z `own`;  h (n, d), Σ_i α_i h_i = 0, h_i → ∇f_i(x_i)
Parameters as in Scaffnew.  common_part in (0, 1]: α, one for all or a list with one for each agent.
           own_steps: η_i = η max_j L_j/L_i, where these are known; else η_i = η.
Per round  as in Scaffnew; with `own_steps`, or a list of α, one more number.
Converges  linearly to the minimum over x of (1/N) Σ_i f_i(x_i) with full or variance-reduced gradients, wherever the z_i are; for α = 1
           that is the optimum. It takes fewer rounds with a smaller α, and with gossip more if the w_i differ.
Reduces    α = 1, equal steps: Scaffnew, bit for bit (tests/reductions).
Differs    z_i is the result of `alone` gradient steps, and not the minimum of f_i. A round ends with a communication, as in Scaffnew.
           The gossip form is ours.

References
    Yi, Condat, Richtárik. Explicit personalization and local training: double communication acceleration in federated learning.
    arXiv 2305.13170.
"""

from __future__ import annotations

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
