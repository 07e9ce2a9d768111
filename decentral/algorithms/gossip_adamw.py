"""Gossip AdamW: each agent runs AdamW, and gossips its moments together with its parameters.

Agents with their own second moments would scale their steps differently, which biases the model on heterogeneous data.
So after K steps of AdamW, the agents apply the compressed gossip of CHOCO-SGD, (3) to (5), to the model x, the first
moment m and the square root s of the second moment:

    m_i ← β₁ m_i + (1 − β₁) g_i(x_i) ;  s_i ← √(β₂ s_i² + (1 − β₂) g_i²)                   (1)
    x_i ← (1 − η λ) x_i − η m̂_i/(ŝ_i + ε)                       K times (1), (2)          (2)
    q^a_i = C(a_i − â_i)                      for a = x, m, s           -> N_i : q^a_i    (3)
    â_j ← â_j + q^a_j                         for j = i and all neighbors                 (4)
    a_i ← a_i + γ Σ_j w_ij (â_j − â_i)                                                    (5)
    s_i ← max(s_i, half of s_i before (5)) ;  |m̂_i| ≤ 1.5 ŝ_i        E times (3) to (6)   (6)

In (2) and (6), m̂ and ŝ are the moments with Adam's bias correction. In (3) to (5), â is a reference of the variable a
that the neighbors also hold.

The limits (6) keep a compression error in s from causing a large step. Without compression, AdamW satisfies them:
|m̂| ≤ √((1 − β₁)/(1 − β₂)) ŝ, which is 1.42 ŝ for the defaults.

Args:
    step_size: The step size η, which must be positive.
    local_steps: The number K of AdamW steps, at least 1.
    exchanges: The number E of gossip steps, at least 1.
    mixing_step: The mixing step size γ, in (0, 1].
    beta1, beta2, epsilon, weight_decay: AdamW's β₁, β₂, ε and λ.
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.
    compressor: The compressor C, which should be contractive. One bit per entry (`low-bit`) is enough.

State:
    x (n, d): The models of the local agents.
    m, s (n, d): The first moment, and the square root of the second moment.
    xh, mh, sh (n + g, d): The references of x, m and s, for the local agents and their neighbors.

Cost of a round:
    An agent computes K gradients, and sends E messages of three compressed vectors to all its neighbors. It sends its
    first x uncompressed.

Convergence:
    We know no convergence result. On data sorted by label, the agents stay far apart.

Special cases:
    With one agent, the method is PyTorch's AdamW. `tests/reductions` checks this.

Related work:
    The method is ours, and we know no paper on it. Its relatives synchronize the moments over all workers instead of
    gossiping them. Local Adam does so together with the parameters, and DES-LOC with a separate period.

References:
    Cheng, Glasgow. Convergence of distributed adaptive optimization with local updates. ICLR 2025. arXiv 2409.13155 (Local Adam).
    Iacob et al. DES-LOC: desynced low communication adaptive optimizers for training foundation models. 2025. arXiv 2505.22549.
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
    Koloskova, Stich, Jaggi. ICML 2019. arXiv 1902.00340 (CHOCO-SGD).
"""

from dataclasses import dataclass, replace
from math import sqrt
from typing import Annotated, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto
from decentral.algorithms.checks import check_local_steps, check_positive, warn_absolute
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import ADAMW_FLOOR, adamw, check_adamw, check_gradients, scheduled, segments_of
from decentral.neighborhood import Neighborhood
from decentral.problems.neural import OptimizerRule
from decentral.roles import Role
from decentral.state import Agents, Known


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents
    xh: Known
    mh: Known
    sh: Known
    memory: Memory | None


@dataclass(frozen=True)
class GossipAdamW(Algorithm):
    step_size: Number = AUTO
    local_steps: int = 1
    exchanges: int = 1
    mixing_step: float = 1.0
    beta1: float = 0.9
    beta2: float = 0.95
    epsilon: float = 1e-8
    weight_decay: float = 0.01
    warm_up: Annotated[int, Role.FROM_NOW_ON] = 0
    cosine: Annotated[int, Role.FROM_NOW_ON] = 0
    compressor: Codec = PLAIN
    name: ClassVar[str] = "gossip-adamw"
    label: ClassVar[str] = "Gossip AdamW"
    origin: ClassVar[str] = "ours"
    vectors: ClassVar[int] = 3
    floor: ClassVar[str | None] = ADAMW_FLOOR
    cite: ClassVar[tuple[str, ...]] = ("adamw", "choco-sgd")
    usual_step: ClassVar[float] = 0.001
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")
        check_local_steps(self)
        if self.exchanges < 1:
            raise ConfigError(f"algorithm.exchanges = {self.exchanges}: give an integer, at least 1")
        check_adamw(self, "algorithm")

    def tuned(self, facts: Facts) -> GossipAdamW:
        return replace(self, step_size=auto(self.step_size, 0.01 / facts.L))

    def check(self, facts: Facts) -> list[str]:
        check_gradients(self.label, facts.estimator)
        return warn_absolute(self)

    @property
    def optimizer_rule(self) -> OptimizerRule:
        return OptimizerRule(is_adamw=True, weight_decay=self.weight_decay, has_momentum=True)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        zero, known = np.zeros_like, hood.zeros_known
        return State(x, zero(x), zero(x), known(x), known(x), known(x), oracle.init(x))

    @property
    def sequential_messages(self) -> int:  # type: ignore[override]
        return self.exchanges

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        n = k * self.local_steps
        for t in range(self.local_steps):
            n += 1
            g = oracle(s.memory, s.x, k, t)
            adamw(self, scheduled(self, k), n, s.x, s.m, s.s, g, segments_of(oracle.problem, s.x, self))  # (1), (2)
            del g
        max_ratio = 1.5 * (1 - self.beta1**n) / sqrt(1 - self.beta2**n)
        for e in range(self.exchanges):
            known, q = (s.xh, s.mh, s.sh), []
            for i, a in enumerate((s.x, s.m, s.s)):
                C = PLAIN if k == e == i == 0 else self.compressor  # the reference of the first x is still 0
                q.append(hood.to_neighbors(C, a, k, i, minus=known[i], t=e))  # (3)
            x, m, v = hood.exchange(*q, onto=known, then=hood.disagreement)  # (4)
            s.x -= self.mixing_step * x
            s.m -= self.mixing_step * m
            np.maximum(s.s - self.mixing_step * v, 0.5 * s.s, out=s.s)  # (5), (6)
            np.maximum(np.minimum(s.m, max_ratio * s.s), -max_ratio * s.s, out=s.m)
        return s
