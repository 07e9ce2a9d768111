"""Quasi-global momentum (QG-DSGDm): the momentum averages the change of the model after mixing, not the local gradients.

Each agent takes a step with its momentum m_i, and averages with its neighbors to get its next model x_i⁺. The momentum
follows the whole change of the model, so it also reflects the neighbors' data. Here g_i is the gradient at x_i,
including weight decay:

    v = g_i + β m_i                                     with Nesterov's momentum g_i + β v             (1)
    x_i⁺ = Σ_j w_ij y_j ,  y_i = x_i − η v              -> N_i : y_i                                   (2)
    m_i ← μ m_i + (1 − μ)(x_i − x_i⁺)/η                                                                (3)

Args:
    step_size: The step size η, which must be positive.
    momentum: The weight β of the momentum in a step, in [0, 1).
    averaging: The factor μ of the running average (3), in [0, 1).
    nesterov: Whether to use Nesterov's momentum, which gives the paper's QG-DSGDm-N.
    weight_decay: The multiple of x_i that is added to the gradient, at least 0.
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.

State:
    x (n, d): The models of the local agents.
    m (n, d): The momenta, which start at 0.

Cost of a round:
    An agent computes one gradient, and sends one vector to all its neighbors.

Convergence:
    With a constant step size, the method converges to a neighborhood of the optimum. Its fixed points are those of ATC
    diffusion with the same η.

Special cases:
    With β = 0, the method is ATC diffusion. With one agent and μ = 0, it is SGD with momentum. `tests/reductions`
    checks these identities.

Differences from the paper:
    We took the equations from the authors' code (epfml/quasi-global-momentum), and match it at its defaults. We leave
    out its options to clip (1) and to apply (3) less often.

References:
    Lin, Karimireddy, Stich, Jaggi. Quasi-global momentum: accelerating decentralized deep learning on heterogeneous data. ICML 2021.
    arXiv 2102.04761.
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
    m: Agents
    memory: Memory | None


@dataclass(frozen=True)
class QuasiGlobalMomentum(SGDWithMomentum):
    step_size: Number = AUTO
    momentum: float = 0.9
    averaging: float = 0.9
    nesterov: bool = False
    weight_decay: float = 0.0
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    name: ClassVar[str] = "qg-momentum"
    label: ClassVar[str] = "Quasi-global momentum"
    origin: ClassVar[str] = "paper"
    floor: ClassVar[str | None] = "a constant step size leaves a proportional bias on heterogeneous data"
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("qg-momentum",)
    usual_step: ClassVar[float] = 0.05
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size")
        check_momentum(self, "algorithm", "averaging")

    def tuned(self, facts: Facts) -> QuasiGlobalMomentum:
        return replace(self, step_size=auto(self.step_size, 0.3 * facts.step))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        eta, g = scheduled(self, k), oracle(s.memory, s.x, k) + self.weight_decay * s.x
        v = g + self.momentum * s.m  # (1)
        if self.nesterov:
            v = g + self.momentum * v
        s.x -= eta * v
        t = hood.exchange(hood.to_neighbors(PLAIN, s.x, k), then=hood.disagreement)
        s.x -= t  # (2)
        s.m += (1 - self.averaging) * (v + t / eta - s.m)  # (3), because x − x⁺ = η v + t
        return s
