"""DiLoCo: many local steps of AdamW from the common model, then a step of Nesterov's momentum along the mean displacement.

    y_i = x ;  H steps of the optimizer on y_i, whose moments stay with the agent         (1)
    Δ = C((1/N) Σ_i C(x − y_i))                                    -> mean : C(x − y_i)   (2)
    b ← μ b + Δ ;  x ← x − γ (Δ + μ b)                                                    (3)

Symbols    x (n, d) common model, the same row for all agents;  y (n, d) local models;  m, s (n, d) moments of the inner optimizer;
           b (n, d) outer momentum;  N agents
Parameters those of the inner optimizer, see `own_optimizer`.  local_steps ≥ 1: H.  outer_step > 0: γ.  outer_momentum in [0, 1): μ.
           compressor: C, unbiased; the paper has none.  compress_down: false leaves out the outer C of (2).
Per round  H gradients, one vector to the mean and one back. See `all_reduce` for how these bytes are counted.
Converges  to a point that is biased where data differ, with AdamW also for small η. Measured on networks (results/frontier).
Reduces    inner SGD without momentum, γ = 1, μ = 0: FedAvg. (3) is PyTorch's SGD with nesterov=True (tests/reductions).
Differs    we saw neither the whole paper nor code of its authors; the recursion is that of public re-implementations.
           The default H is 30, for short runs. The inner step size changes between rounds only. All agents have equal weights.

References
    Douillard, Feng, Rusu, Chhaparia, Donchev, Kuncoro, Ranzato, Szlam, Shen. DiLoCo: distributed low-communication training of
    language models. 2023. arXiv 2311.08105.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.checks import check_local_steps, check_positive, warn_unbiased
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import LOCAL_FLOOR
from decentral.algorithms.own_optimizer import OwnOptimizer, check_outer_momentum
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    b: Agents
    memory: Memory | None


@dataclass(frozen=True)
class DiLoCo(OwnOptimizer):
    local_steps: int = 30
    outer_step: float = 0.7
    outer_momentum: float = 0.9
    compressor: Codec = PLAIN
    compress_down: bool = True
    name: ClassVar[str] = "diloco"
    label: ClassVar[str] = "DiLoCo"
    origin: ClassVar[str] = "reading"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = LOCAL_FLOOR
    cite: ClassVar[tuple[str, ...]] = ("diloco",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_local_steps(self)
        check_positive(self, "outer_step")
        check_outer_momentum(self)

    @property
    def departure(self) -> str:  # type: ignore[override]
        departures = {"inner SGD": self.optimizer == "sgd", "compressed": self.compressor != PLAIN}
        return ", ".join(text for text, applies in departures.items() if applies)

    def check(self, facts: Facts) -> list[str]:
        return super().check(facts) + warn_unbiased(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, *self.moments(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        y = self.train(s, k, oracle)  # (1)
        q = hood.to_neighbors(self.compressor, s.x - y, k)
        delta = hood.mean(q, back=self.compressor if self.compress_down else PLAIN)  # (2)
        s.b = self.outer_momentum * s.b + delta  # (3)
        s.x -= self.outer_step * (delta + self.outer_momentum * s.b)
        return s
