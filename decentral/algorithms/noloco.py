"""NoLoCo: DiLoCo without all-reduce. After many local steps agents meet in random pairs, and move towards the pair's mean with momentum.

    y_i = x_i ;  H steps of the optimizer on y_i, whose moments stay with the agent       (1)
    ȳ_i = Σ_j w_ij y_j                                                 -> N_i : y_i       (2)
    δ_i ← μ δ_i + γ (ȳ_i − x_i) ;  x_i ← x_i + δ_i                                        (3)

The published method is this on graph.topology = "matchings", where ȳ_i is the mean of a pair that is drawn anew in each round.
The momentum includes the mixing, unlike `outer_momentum` of the estimator "adamw".

Symbols    x (n, d) slow weights;  y (n, d) fast weights;  m, s (n, d) moments of the inner optimizer;  delta (n, d) δ
Parameters those of the inner optimizer, see `own_optimizer`.  local_steps ≥ 1: H.  outer_step > 0: γ.  outer_momentum in [0, 1): μ.
           The defaults of H, γ and μ are those of the authors' configuration for 100 M parameters.
Per round  H gradients, one vector to each neighbor.
Converges  to a point that is biased where data differ, with AdamW also for small η.
Reduces    the complete graph and μ = 0: DiLoCo with μ = 0. Mixing leaves the mean of the agents alone (tests/reductions).
Differs    it follows the authors' code (gensyn-ai/noloco), which sends x_i and y_i − x_i separately; (3) needs only their sum, so we send
           half the bytes. The code has Adam, which is weight_decay = 0 and beta2 = 0.999. Any other graph than "matchings" is our
           extension. The inner step size changes between rounds only. There are no pipeline stages, and so no routing between them.

References
    Kolehmainen, Blagoev, Donaghy, Ersoy, Nies. NoLoCo: no-all-reduce low communication training method for large models. 2025.
    arXiv 2506.10911.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import PLAIN
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.own_optimizer import OwnOptimizer, check_outer_momentum
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    delta: Agents
    memory: Memory | None


@dataclass(frozen=True)
class NoLoCo(OwnOptimizer):
    local_steps: int = 50
    outer_step: float = 0.7
    outer_momentum: float = 0.5
    name: ClassVar[str] = "noloco"
    label: ClassVar[str] = "NoLoCo"
    origin: ClassVar[str] = "paper"
    published_on: ClassVar[str] = "matchings"
    floor: ClassVar[str | None] = "constant step sizes leave a bias on heterogeneous data"
    cite: ClassVar[tuple[str, ...]] = ("noloco",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_local_steps(self)
        check_positive(self, "outer_step")
        check_outer_momentum(self)

    @property
    def departure(self) -> str:  # type: ignore[override]
        return "inner SGD" if self.optimizer == "sgd" else ""

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, *self.moments(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        y = self.train(s, k, oracle)  # (1)
        disagreement = hood.exchange(hood.to_neighbors(PLAIN, y, k), then=hood.disagreement)  # (2), as y − ȳ
        s.delta = self.outer_momentum * s.delta + self.outer_step * (y - s.x - disagreement)  # (3)
        s.x += s.delta
        return s
