"""CHOCO-SGD: gossip of compressed differences.

Each agent takes a gradient step. It then compresses the difference between its model and a reference x̂_i that its
neighbors also hold, so the compression error shrinks as the models settle. The gossip step uses only the references:

    x_i ← x_i − η_k g_i(x_i)                                                          (1)
    q_i = C(x_i − x̂_i)                                              -> N_i : q_i      (2)
    x̂_j ← x̂_j + q_j                          for j = i and all neighbors             (3)
    x_i ← x_i + γ Σ_j w_ij (x̂_j − x̂_i)                                               (4)

Args:
    step_size: The initial step size η, which must be positive.
    mixing_step: The mixing step size γ, in (0, 1].
    decay: The decay rate of the step size, at least 0. Round k uses η_k = η/(1 + decay·k).
    compressor: The compressor C. It should be contractive, as an unbiased one with ω < 1 is.

State:
    x (n, d): The models of the local agents.
    xh (n + g, d): The references x̂, for the local agents and their neighbors.

Initialization:
    The method starts with x̂_i = x_i. With `zero_references` or `published = true`, it starts with x̂_i = 0, as the
    paper does. The first message is then the whole model, and its compression error moves the agents.

Cost of a round:
    An agent computes one gradient, and sends one compressed vector to all its neighbors.

Convergence:
    With a constant step size, CHOCO-SGD converges to a neighborhood of the optimum of size O(η²). With a decaying step
    size, it converges to the optimum, with an error of O(1/T) after T rounds.

Special cases:
    Without compression and with γ = 1, CHOCO-SGD is ATC diffusion. `tests/reductions` checks this.

Differences from the paper:
    The recursion is the paper's. Some public implementations apply (4) before (2), with the old references.

References:
    Koloskova, Stich, Jaggi. Decentralized stochastic optimization and gossip algorithms with compressed communication.
    ICML 2019. arXiv 1902.00340. Algorithm 2.
"""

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
    edgewise: ClassVar[bool] = True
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
