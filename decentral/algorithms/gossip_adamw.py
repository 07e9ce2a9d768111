"""Gossip AdamW: each agent runs AdamW, and gossips its moments together with its parameters.

    m_i ← β₁ m_i + (1 − β₁) g_i(x_i) ;  s_i ← √(β₂ s_i² + (1 − β₂) g_i²)                   (1)
    x_i ← (1 − η λ) x_i − η m̂_i/(ŝ_i + ε)                       K times (1), (2)          (2)
    q^a_i = C(a_i − â_i)                      for a = x, m, s           -> N_i : q^a_i    (3)
    â_j ← â_j + q^a_j                         for j = i and all neighbors                 (4)
    a_i ← a_i + γ Σ_j w_ij (â_j − â_i)                                                    (5)
    s_i ← max(s_i, half of s_i before (5)) ;  |m̂_i| ≤ 1.5 ŝ_i        E times (3) to (6)   (6)

(3) to (5) are CHOCO-SGD's step, on three variables. With second moments of their own, the agents would scale their steps differently,
which biases the model on heterogeneous data. (6) keeps a compression error in s from causing a large step. Without compression, AdamW
satisfies it: |m̂| ≤ √((1 − β₁)/(1 − β₂)) ŝ, which is 1.42 ŝ for the defaults.

Symbols    x (n, d) iterate;  m, s (n, d) first moment, root of the second;  m̂, ŝ corrected for their bias, see `optimizers`;
           xh, mh, sh (n + g, d) the estimates â of (3) to (5)
Parameters step_size > 0: η.  local_steps ≥ 1: K.  mixing_step in (0, 1]: γ.  beta1, beta2, epsilon, weight_decay: β₁, β₂, ε, λ.
           exchanges ≥ 1: E.
           warm_up, cosine: rounds of linear warm-up of η, and of its cosine decay to a tenth; 0 for none.
           compressor: C, contractive; one bit is enough (low-bit).
Per round  K gradients; E messages of three compressed vectors to all neighbors. The first x is sent uncompressed.
Converges  unknown. On data sorted by label, the agents stay far apart.
Reduces    one agent: AdamW, as PyTorch has it (tests/reductions).
Differs    the method is ours, so there is no paper to differ from.

References
    None is known for the method. Its relatives synchronize the moments over all workers, where it gossips them: Local Adam with
    the parameters, and DES-LOC with a period of their own.
    Cheng, Glasgow. Convergence of distributed adaptive optimization with local updates. ICLR 2025. arXiv 2409.13155 (Local Adam).
    Iacob et al. DES-LOC: desynced low communication adaptive optimizers for training foundation models. 2025. arXiv 2505.22549.
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
    Koloskova, Stich, Jaggi. ICML 2019. arXiv 1902.00340 (CHOCO-SGD).
"""

from __future__ import annotations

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
