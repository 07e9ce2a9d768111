"""CHOCO-SGD: gossip of compressed differences.

    x_i ← x_i − η_k g_i(x_i)                                                          (1)
    q_i = C(x_i − x̂_i)                                              -> N_i : q_i      (2)
    x̂_j ← x̂_j + q_j                          for j = i and all neighbors             (3)
    x_i ← x_i + γ Σ_j w_ij (x̂_j − x̂_i)                                               (4)

Symbols    x (n, d) iterate;  xh (n + g, d) the estimates x̂, of which an agent and its neighbors hold equal copies
Parameters step_size > 0: η.  mixing_step in (0, 1]: γ.  decay ≥ 0: η_k = η/(1 + decay·k).
           compressor: C, contractive with δ > 0 (or unbiased with ω < 1).
Start      x̂_i = x_i. With zero_references or `published`, x̂_i = 0 as in the paper: the first message is then
           the whole model, and its compression error moves the agents.
Per round  one gradient, one compressed vector to all neighbors.
Converges  to an O(η²) neighborhood with constant steps; exactly, O(1/T), with decaying ones.
Reduces    identity and γ = 1: ATC diffusion (tests/reductions).
Differs    nothing. Some public code applies (4) before (2), with the old x̂.

References
    Koloskova, Stich, Jaggi. Decentralized stochastic optimization and gossip algorithms with compressed communication.
    ICML 2019. arXiv 1902.00340. Algorithm 2.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, departure_in, first_references
from decentral.algorithms.checks import check_non_negative, check_positive, warn_contractive
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.roles import Role
from decentral.state import Agents, Known


@dataclass
class State:
    x: Agents
    xh: Known
    memory: Memory | None


@dataclass(frozen=True)
class ChocoSGD(Algorithm):
    step_size: Number = AUTO
    mixing_step: Number = AUTO
    decay: Annotated[float, Role.FROM_NOW_ON] = 0.0
    compressor: Codec = PLAIN
    zero_references: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "choco-sgd"
    label: ClassVar[str] = "CHOCO-SGD"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    floor: ClassVar[str | None] = "a constant step size leaves a bias on heterogeneous data"
    cite: ClassVar[tuple[str, ...]] = ("choco-sgd",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")
        check_non_negative(self, "decay")

    def tuned(self, facts: Facts) -> ChocoSGD:
        return replace(
            self,
            step_size=auto(self.step_size, 0.3 * facts.step),
            mixing_step=auto(self.mixing_step, min(1.0, kept_share(self.compressor, facts))),
            zero_references=self.zero_references or facts.published,
        )

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, first_references(self, x, hood), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size / (1 + self.decay * k))  # (1)
        q = hood.to_neighbors(self.compressor, s.x, k, minus=s.xh)  # (2)
        s.x -= self.mixing_step * hood.exchange(q, onto=s.xh, then=hood.disagreement)  # (3), (4)
        return s
