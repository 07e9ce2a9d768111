"""Momentum Tracking: gradient tracking applied to each agent's momentum, so that all agents follow the mean momentum.

Each agent accumulates its gradients in a momentum u_i. A correction c_i tracks how far this momentum is from the mean
over all agents, and the agent steps along u_i − c_i. Here g_i is the gradient at x_i, including weight decay:

    u_i = c_i = (g_i − mean g)/(1 − β)                  in round 0 only, by one all-reduce             (1)
    u_i ← β u_i + g_i                                                                                  (2)
    x_i ← Σ_j w_ij x_j − η (u_i − c_i)                  -> N_i : x_i                                   (3)
    c_i ← Σ_j w_ij (c_j − u_j) + u_i                    -> N_i : u_i − c_i                             (4)

Args:
    step_size: The step size η, which must be positive.
    momentum: The momentum β, in [0, 1).
    weight_decay: The multiple of x_i that is added to the gradient, at least 0.
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.
    warm_start: Whether to apply (1). Without it, u and c start at 0, and only neighbors ever communicate.

State:
    x (n, d): The models of the local agents.
    u (n, d): The momenta.
    c (n, d): The corrections. They sum to zero over all agents.

Cost of a round:
    An agent computes one gradient, and sends two vectors to all its neighbors. The bytes of (1) are counted like those
    of a mean on a server.

Convergence:
    With a constant step size, full gradients and no weight decay, the method converges to the optimum, also on
    heterogeneous data.

Special cases:
    With β = 0 and without (1), the method is DIGing. The mean of the models takes the steps of SGD with momentum on the
    agents' mean gradient. `tests/reductions` checks these identities.

Differences from the paper:
    We took the equations from the authors' code (yukiTakezawa/MomentumTracking). It weights all neighbors equally, and
    sends (3) and (4) in two messages. We use the graph's mixing matrix, and one message holds both vectors.

References:
    Takezawa, Bao, Niwa, Sato, Yamada. Momentum Tracking: momentum acceleration for decentralized deep learning on heterogeneous data.
    TMLR 2023.
"""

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
