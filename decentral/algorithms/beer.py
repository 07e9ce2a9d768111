"""BEER: gradient tracking with compressed differences of both variables.

Each agent steps along a tracker v_i, which follows the mean of all gradients. Its neighbors know its model and its
tracker only through the references h_i and G_i, which it updates with compressed differences:

    x_i ← x_i + γ Σ_j w_ij (h_j − h_i) − η v_i ;   q^h_i = C(x_i − h_i) ;  h ← h + q^h      -> N_i : q^h     (1)
    v_i ← v_i + γ Σ_j w_ij (G_j − G_i) + g_i(x_i) − g_i(x_i^old) ;  q^G_i = C(v_i − G_i) ;  G ← G + q^G  -> N_i : q^G   (2)

Args:
    step_size: The step size η, which must be positive.
    mixing_step: The mixing step size γ, in (0, 1].
    compressor: The compressor C, which should be contractive.

State:
    x (n, d): The models of the local agents.
    v (n, d): The trackers. Their mean over all agents equals the mean gradient.
    g (n, d): The last gradients.
    h, G (n + g, d): The references of x and v, for the local agents and their neighbors.

Initialization:
    The method starts with h_i = x_i. With `zero_references` or `published = true`, it starts with h_i = 0, as the
    authors' code does. The first message is then the whole model, and its compression error moves the agents.

Cost of a round:
    An agent computes one gradient, and sends two compressed vectors to all its neighbors.

Convergence:
    With full gradients, BEER has no error floor. Its rate over T rounds is O(1/T) for nonconvex losses, and linear
    under the Polyak-Łojasiewicz condition.

Special cases:
    Without compression and with γ = 1, BEER is DIGing after its first step.

Differences from the paper:
    Both vectors travel as parts of one message, because the update of x does not need the q^G of the same round.

References:
    Zhao, Li, Li, Richtárik, Chi. BEER: fast O(1/T) rate for decentralized nonconvex optimization with communication
    compression. NeurIPS 2022. arXiv 2201.13320. Algorithm 1.
"""

from dataclasses import dataclass, field, replace
from typing import ClassVar

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, departure_in, first_references
from decentral.algorithms.checks import check_positive, warn_contractive
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known


@dataclass
class State:
    x: Agents
    v: Agents
    g: Agents
    h: Known
    G: Known
    memory: Memory | None


@dataclass(frozen=True)
class BEER(Algorithm):
    step_size: Number = AUTO
    mixing_step: Number = AUTO
    compressor: Codec = PLAIN
    zero_references: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "beer"
    label: ClassVar[str] = "BEER"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    vectors: ClassVar[int] = 2
    cite: ClassVar[tuple[str, ...]] = ("beer",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def tuned(self, facts: Facts) -> BEER:
        delta = kept_share(self.compressor, facts)
        gamma = auto(self.mixing_step, 1.0 if delta > 0.99 else 0.5 * delta)
        eta = min(0.3, 2 * facts.gap * gamma) * facts.step
        return replace(
            self,
            step_size=auto(self.step_size, eta),
            mixing_step=gamma,
            zero_references=self.zero_references or facts.published,
        )

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        h = first_references(self, x, hood)
        memory = oracle.init(x)
        oracle.begin(memory, x, 0)
        g = oracle(memory, x, 0)
        return State(x, g.copy(), g, h, hood.zeros_known(x), memory)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        s.x -= self.mixing_step * hood.disagreement(s.h) + self.step_size * s.v
        sending_h = hood.start_ahead(lambda: hood.to_neighbors(self.compressor, s.x, k, minus=s.h))
        oracle.begin(s.memory, s.x, k + 1)  # round 0's draws were used at x_0
        g = oracle(s.memory, s.x, k + 1)
        hood.settle()
        s.v -= self.mixing_step * hood.disagreement(s.G)
        s.v += g - s.g
        s.g = g
        sending_g = hood.start(hood.to_neighbors(self.compressor, s.v, k, stream=1, minus=s.G), second_part=True)
        hood.finish(sending_h, onto=s.h)  # (1)
        hood.later(lambda: hood.finish(sending_g, onto=s.G))  # (2)
        return s
