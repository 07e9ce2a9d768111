"""Scaffold: FedAvg with control variates, which correct the client drift of local steps.

Each client in the round's set S takes τ steps from the common model x. Its control variate c_i estimates its own
gradient, and the server's c estimates the mean gradient, so c − c_i turns each step toward the common optimum. The
client then sends the changes of its local model y_i and of c_i:

    y_i = x ;  y_i ← y_i − η (g_i(y_i) − c_i + c)           τ times                       (1)
    c_i⁺ = c_i − c + (x − y_i)/(τ η)                        option I: c_i⁺ = g_i(x)       (2)
    x ← x + η_g mean(y_i − x) ;  c ← c + (|S|/N) mean(c_i⁺ − c_i)       -> mean : both    (3)
    c_i ← c_i⁺                                              for the agents of S           (4)

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size η, which must be positive.
    common_step: The server's step size η_g, which must be positive.
    clients: The number of clients in S.
    option: The paper's option "I" or "II" for the next control variate c_i⁺ in (2).

State:
    x (n, d): The common model, which is the same in every row.
    own (n, d): The control variates c_i, which converge to ∇f_i(x*).
    common (n, d): Their mean c over all agents.

Cost of a round:
    A client computes τ gradients, sends two vectors to the server, and receives two.

Convergence:
    With full or variance-reduced gradients, Scaffold converges linearly to the optimum, also with partial
    participation.

Special cases:
    With τ = η_g = 1 and all clients, Scaffold is gradient descent. `tests/reductions` checks this.

Differences from the paper:
    Option I reuses the first gradient of the round as g_i(x).

References:
    Karimireddy, Kale, Mohri, Reddi, Stich, Suresh. SCAFFOLD: stochastic controlled averaging for federated learning.
    ICML 2020. arXiv 1910.06378.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import numpy as np

from decentral.algorithms.base import AUTO, LOCAL_STEPS, PLAIN, Algorithm, Count, Number, auto, begin
from decentral.algorithms.checks import check_clients, check_local_steps, check_positive
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    own: Agents
    common: Agents
    memory: Memory | None


@dataclass(frozen=True)
class Scaffold(Algorithm):
    local_steps: Count = 5
    step_size: Number = AUTO
    common_step: float = 1.0
    clients: int | float = 0
    option: Literal["I", "II"] = "II"
    name: ClassVar[str] = "scaffold"
    label: ClassVar[str] = "Scaffold"
    origin: ClassVar[str] = "paper"
    vectors: ClassVar[int] = 2
    common: ClassVar[bool] = True
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("scaffold",)
    auto_choices: ClassVar[dict[str, tuple[int | str, ...]]] = {"local_steps": LOCAL_STEPS}
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "common_step")
        check_clients(self)

    def tuned(self, facts: Facts) -> Scaffold:
        return replace(self, step_size=auto(self.step_size, facts.step / self.local_steps))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        rows = begin(self, s, k, hood, oracle)
        x, own, common = s.x[rows], s.own[rows], s.common[rows]
        y = x.copy()
        correction = self.step_size * (common - own)
        taken = 0
        if self.option == "I":  # It needs the first gradient.
            first = oracle(s.memory, y, k)
            y -= self.step_size * first + correction
            taken = 1
        take_steps(oracle, s.memory, y, k, self.local_steps - taken, self.step_size, correction, first=taken)  # (1)
        y -= x
        change = first - own if self.option == "I" else -common - y / (self.local_steps * self.step_size)  # (2)
        dx, dc = hood.mean(hood.to_neighbors(PLAIN, y, k), hood.to_neighbors(PLAIN, change, k, 1))
        s.x += self.common_step * dx
        s.common += hood.taking_part / hood.graph.n_agents * dc  # (3)
        s.own[rows] += change  # (4)
        return s
