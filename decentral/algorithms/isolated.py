"""No communication: the baseline in which each agent trains on its own data alone.

Each agent takes plain gradient steps:

    x_i ← x_i − η g_i(x_i)

No agent has the mean model. So `loss`, `gap`, `grad_norm_sq` and the test metrics evaluate each agent's own model on
all data, and average over the agents. `error_rate` stays empty.

Args:
    step_size: The step size η, which must be positive.

State:
    x (n, d): The models of the local agents.

Cost of a round:
    An agent computes one gradient, and sends nothing. The graph only sets the number of agents.

Convergence:
    Each agent converges to the optimum of its own loss.

Special cases:
    With one agent, the method is gradient descent.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

from decentral.algorithms.base import AUTO, Algorithm, Number, auto
from decentral.algorithms.checks import check_positive
from decentral.algorithms.d_psgd import State
from decentral.algorithms.facts import Facts
from decentral.estimators import Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass(frozen=True)
class NoCommunication(Algorithm):
    step_size: Number = AUTO
    name: ClassVar[str] = "no-communication"
    label: ClassVar[str] = "No communication"
    origin: ClassVar[str] = "paper"
    floor: ClassVar[str | None] = "each agent converges to the optimum of its own data"
    vectors: ClassVar[float] = 0
    changing: ClassVar[bool] = True
    personalized: ClassVar[bool] = True
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size")

    def tuned(self, facts: Facts) -> NoCommunication:
        return replace(self, step_size=auto(self.step_size, facts.step))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size)
        return s
