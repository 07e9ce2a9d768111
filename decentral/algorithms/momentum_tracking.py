"""Momentum Tracking: gradient tracking applied to each agent's momentum, so that all agents follow the mean momentum.

    u_i = c_i = (g_i − mean g)/(1 − β)                  in round 0 only, by one all-reduce             (1)
    u_i ← β u_i + g_i                                                                                  (2)
    x_i ← Σ_j w_ij x_j − η (u_i − c_i)                  -> N_i : x_i                                   (3)
    c_i ← Σ_j w_ij (c_j − u_j) + u_i                    -> N_i : u_i − c_i                             (4)

Symbols    x (n, d) iterate;  u (n, d) momentum;  c (n, d) correction, Σ_i c_i = 0;  g_i gradient at x_i, plus decay·x_i
Parameters step_size > 0: η.  momentum in [0, 1): β.  weight_decay ≥ 0: decay.
           warm_up, cosine: rounds of linear warm-up of η, and of its cosine decay to a tenth; 0 for none.
           warm_start: apply (1). Without it u and c start at 0, and only neighbors ever communicate.
Per round  one gradient, two vectors to all neighbors. The bytes of (1) are counted as those of a federated mean.
Converges  to the optimum with constant steps, full gradients and no weight decay, also where data differ.
Reduces    β = 0 without (1): DIGing. The mean of the agents makes the steps of SGD with momentum on their mean gradient (tests/reductions).
Differs    the equations were read from the authors' code (yukiTakezawa/MomentumTracking), which weights all neighbors equally and sends
           (3) and (4) in two messages. Here W is the graph's, and one message holds both.

References
    Takezawa, Bao, Niwa, Sato, Yamada. Momentum Tracking: momentum acceleration for decentralized deep learning on heterogeneous data.
    TMLR 2023.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Number, auto
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.algorithms.own_optimizer import SGDWithMomentum
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import check_momentum, scheduled
from decentral.neighborhood import Neighborhood
from decentral.roles import Role
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    u: Agents
    c: Agents
    memory: Memory | None


@dataclass(frozen=True)
class MomentumTracking(SGDWithMomentum):
    step_size: Number = AUTO
    momentum: float = 0.9
    weight_decay: float = 0.0
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    warm_start: bool = True
    name: ClassVar[str] = "momentum-tracking"
    label: ClassVar[str] = "Momentum Tracking"
    origin: ClassVar[str] = "paper"
    vectors: ClassVar[int] = 2
    cite: ClassVar[tuple[str, ...]] = ("momentum-tracking",)
    usual_step: ClassVar[float] = 0.01
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size")
        check_momentum(self, "algorithm")

    @property
    def departure(self) -> str:  # type: ignore[override]
        return "" if self.warm_start else "no initial all-reduce"

    def tuned(self, facts: Facts) -> MomentumTracking:
        step = (1 - self.momentum) * min(0.3, 2 * facts.gap) * facts.step
        return replace(self, step_size=auto(self.step_size, step))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        sending_x = hood.start_ahead(lambda: hood.to_neighbors(PLAIN, s.x, k))
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k) + self.weight_decay * s.x
        hood.settle()
        if k == 0 and self.warm_start:
            s.u[...] = s.c[...] = (g - hood.mean(hood.to_neighbors(PLAIN, g, k, stream=2))) / (1 - self.momentum)  # (1)
            hood.vectors -= 1  # not an exchange with the neighbors; its bytes count
        s.u *= self.momentum
        s.u += g  # (2)
        y = s.u - s.c
        sending_y = hood.start(hood.to_neighbors(PLAIN, y, k, stream=1), second_part=True)
        s.x -= hood.finish(sending_x, then=hood.disagreement) + scheduled(self, k) * y  # (3)

        def receive() -> None:
            s.c += hood.finish(sending_y, then=hood.disagreement)  # (4)

        hood.later(receive)
        return s
