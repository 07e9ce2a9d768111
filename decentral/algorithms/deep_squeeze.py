"""DeepSqueeze: error-compensated compressed gossip.

Each agent takes a gradient step, and compresses its whole model. It keeps the compression error δ_i, and adds it to the
next message. The gossip step uses the compressed models:

    x_i ← x_i − η g_i(x_i) ;  v = x_i + δ_i ;  q_i = C(v)               -> N_i : q_i      (1)
    δ_i ← v − q_i                                                                         (2)
    x_i ← x_i + γ Σ_j w_ij (q_j − q_i)                                                    (3)

Args:
    step_size: The step size η, which must be positive.
    mixing_step: The mixing step size γ, in (0, 1].
    compressor: The compressor C, which should be contractive.

State:
    x (n, d): The models of the local agents.
    e (n, d): The compression errors δ_i.

Cost of a round:
    An agent computes one gradient, and sends one compressed vector to all its neighbors.

Convergence:
    DeepSqueeze converges to a neighborhood of the optimum. With strong compression, its error floor is higher than that
    of CHOCO-SGD.

Special cases:
    Without compression, DeepSqueeze and CHOCO-SGD are the same method. `tests/reductions` checks this.

Differences from the paper:
    There are none.

References:
    Tang et al. DeepSqueeze: decentralization meets error-compensated compression. arXiv 1907.07346.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, COMPRESSES_MODEL, PLAIN, Algorithm, Codec, Number, auto, departure_in
from decentral.algorithms.checks import check_positive, warn_contractive
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    e: Agents
    memory: Memory | None


@dataclass(frozen=True)
class DeepSqueeze(Algorithm):
    step_size: Number = AUTO
    mixing_step: Number = AUTO
    compressor: Codec = PLAIN
    name: ClassVar[str] = "deepsqueeze"
    label: ClassVar[str] = "DeepSqueeze"
    lacking_properties: ClassVar[dict[str, str]] = COMPRESSES_MODEL
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    floor: ClassVar[str | None] = (
        "a constant step size leaves a bias, and gossip adds the compression error to the models"
    )
    cite: ClassVar[tuple[str, ...]] = ("deepsqueeze",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def tuned(self, facts: Facts) -> DeepSqueeze:
        delta = kept_share(self.compressor, facts)
        return replace(
            self,
            step_size=auto(self.step_size, 0.3 * facts.step),
            mixing_step=auto(self.mixing_step, 1.0 if delta > 0.999 else 0.5 * delta),
        )

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size)
        v = s.x + s.e
        q = hood.exchange(hood.to_neighbors(self.compressor, v, k))  # (1)
        s.e = v - hood.own(q)  # (2)
        s.x -= self.mixing_step * hood.disagreement(q)  # (3)
        return s
