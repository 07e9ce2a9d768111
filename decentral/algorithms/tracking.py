"""Gradient tracking removes the bias of decentralized gradient descent on heterogeneous data.

Each agent steps along a tracker y, which it averages with its neighbors and updates with the change of its gradient.
The equations are for all agents together, and ⁺ marks the next value. DIGing averages before each update, and ATC
tracking after it:

    DIGing         x⁺ = W x − η y ;            y⁺ = W y + g(x⁺) − g(x)                     -> N_i : x, y
    ATC tracking   x⁺ = W (x − η y) ;          y⁺ = W (y + g(x⁺) − g(x))                   -> N_i : both brackets

Args:
    step_size: The step size η > 0, of the order of (1 − λ₂)²/L in the worst case. The formula for "auto" is min(0.3,
        2(1 − λ₂))/L for DIGing, and min(0.9, 4(1 − λ₂))/L for ATC tracking.
    mixing_step: The factor γ > 0 in I − γ(I − W), which replaces W. It is 1 in the paper and by default, and "auto"
        searches it.

State:
    x (n, d): The models of the local agents.
    y (n, d): The trackers. Their mean over all agents always equals the mean gradient.
    g (n, d): The last gradients.

Cost of a round:
    An agent computes one gradient, and sends two vectors to all its neighbors.

Convergence:
    With full gradients, both methods converge linearly to the optimum.

Special cases:
    DIGing is BEER without compression.

Differences from the paper:
    DIGing sends x and y as two parts of one message, and y travels while the gradient is computed. ATC tracking needs
    two messages, because its y depends on the new x.

References:
    Nedić, Olshevsky, Shi. Achieving geometric convergence for distributed optimization over time-varying graphs. SIOPT 2017.
    Xu, Zhu, Soh, Xie. Augmented distributed gradient methods. CDC 2015.
    Di Lorenzo, Scutari. NEXT. IEEE TSIPN 2016.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in, scaled
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    y: Agents
    g: Agents
    memory: Memory | None


@dataclass(frozen=True)
class DIGing(Algorithm):
    """DIGing: gradient tracking, in which a second variable follows the mean of the gradients."""

    step_size: Number = AUTO
    mixing_step: Number = 1.0
    name: ClassVar[str] = "diging"
    label: ClassVar[str] = "DIGing"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    vectors: ClassVar[int] = 2
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("diging",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True
    sequential_messages: ClassVar[int] = 2
    takes_masses: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def tuned(self, facts: Facts) -> DIGing:
        return replace(
            self,
            step_size=auto(self.step_size, min(0.3, 2 * facts.gap) * facts.step),
            mixing_step=auto(self.mixing_step, 1.0),
        )

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        memory = oracle.init(x)
        oracle.begin(memory, x, 0)
        g = oracle(memory, x, 0)
        return State(x, g.copy(), g, memory)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        sending_x = hood.start(hood.to_neighbors(PLAIN, s.x, k))
        sending_y = hood.start(hood.to_neighbors(PLAIN, s.y, k, stream=1), second_part=True)
        s.x -= scaled(self.mixing_step, hood.finish(sending_x, then=hood.disagreement)) + self.step_size * s.y
        oracle.begin(s.memory, s.x, k + 1)  # round 0's draws were used at x_0
        g = oracle(s.memory, s.x, k + 1)
        s.y -= scaled(self.mixing_step, hood.finish(sending_y, then=hood.disagreement))
        s.y += g - s.g
        s.g = g
        return s


@dataclass(frozen=True)
class ATCTracking(DIGing):
    """ATC tracking: gradient tracking that takes each step before it averages (adapt then combine)."""

    name: ClassVar[str] = "atc-tracking"
    label: ClassVar[str] = "ATC tracking"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("atc-tracking",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = False
    sequential_messages: ClassVar[int] = 2
    takes_masses: ClassVar[bool] = True

    def tuned(self, facts: Facts) -> ATCTracking:
        return replace(
            self,
            step_size=auto(self.step_size, min(0.9, 4 * facts.gap) * facts.step),
            mixing_step=auto(self.mixing_step, 1.0),
        )

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        s.x -= self.step_size * s.y
        s.x -= scaled(self.mixing_step, hood.exchange(hood.to_neighbors(PLAIN, s.x, k), then=hood.disagreement))
        oracle.begin(s.memory, s.x, k + 1)
        g = oracle(s.memory, s.x, k + 1)
        s.y += g - s.g
        s.g = g
        s.y -= scaled(
            self.mixing_step, hood.exchange(hood.to_neighbors(PLAIN, s.y, k, stream=1), then=hood.disagreement)
        )
        return s
