"""SparseLoCo: DiLoCo whose outer momentum is replaced by error feedback, with the top-k of each block sent in two bits.

    y_i = x ;  H steps of the optimizer on y_i, whose moments stay with the agent         (1)
    e_i ← β e_i + x − y_i                                                                 (2)
    q_i = C(e_i) ;  e_i ← e_i − q_i                                    -> all : q_i       (3)
    x ← x − γ Σ_i q_i / n                                                                 (4)

In (4), n is for each entry the number of agents that sent it (average = "senders"), or N (average = "all"). Where messages hardly
overlap, "all" needs a γ up to N times as large.

The mean of sparse messages is not sparse, so every agent gets the messages of all others, and its bytes grow with N.
`wire_bytes` counts N messages per agent and round, indices included: one up and N − 1 down. An all-gather sends N − 1.

Symbols    x (n, d) common model, the same row for all agents;  y (n, d) local models;  m, s (n, d) moments of the inner optimizer;
           e (n, d) what has not been sent;  N agents
Parameters those of the inner optimizer, see `own_optimizer`.  local_steps ≥ 1: H.  outer_step > 0: γ.  error_decay in [0, 1]: β.
           average: see above.  compressor: C, contractive; by default 128 of every 4,096 entries, in two bits each.
Per round  H gradients; one compressed vector to all other agents.
Converges  unknown. The default outer step can be too large for a run with few rounds.
Reduces    no compression: DiLoCo with μ = 0. With β = 1 and "all", x − γ mean(e) moves by γ mean(y − x) (tests/reductions).
Differs    we saw neither the paper nor its authors' repository, only descriptions and copies of their optimizer. Those copies average
           over the senders, and multiply by their learning rate both in (2) and in (4), so γ is its square. Their blocks are tiles of
           64 × 64 of each matrix, and ours are consecutive entries of the whole model. Their four levels are the means of four bins
           for each tensor; see `compressors.block_top_k` for ours. The inner step size changes between rounds only.

References
    Sarfi, Thérien, Lidin, Belilovsky. Communication efficient LLM pre-training with SparseLoCo. 2025. arXiv 2508.15706.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from decentral.algorithms.base import Codec
from decentral.algorithms.checks import check_local_steps, check_positive, warn_contractive
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import LOCAL_FLOOR
from decentral.algorithms.own_optimizer import OwnOptimizer
from decentral.compressors.block_top_k import BlockTopK
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents

TWO_BIT_TOP_K = BlockTopK()
"""The default compressor."""


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    e: Agents
    memory: Memory | None


@dataclass(frozen=True)
class SparseLoCo(OwnOptimizer):
    local_steps: int = 15
    outer_step: float = 1.0
    error_decay: float = 0.95
    average: Literal["senders", "all"] = "senders"
    compressor: Codec = TWO_BIT_TOP_K
    name: ClassVar[str] = "sparseloco"
    label: ClassVar[str] = "SparseLoCo"
    origin: ClassVar[str] = "reading"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = LOCAL_FLOOR
    cite: ClassVar[tuple[str, ...]] = ("sparseloco",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_local_steps(self)
        check_positive(self, "outer_step")
        if not 0 <= self.error_decay <= 1:
            raise ConfigError(f"algorithm.error_decay = {self.error_decay}: give a number from 0 to 1")
        if self.average not in ("senders", "all"):
            raise ConfigError(f'algorithm.average = "{self.average}": give "senders" or "all"')

    @property
    def departure(self) -> str:  # type: ignore[override]
        departures = {
            "inner SGD": self.optimizer == "sgd",
            "another compressor": not isinstance(self.compressor, BlockTopK),
        }
        return ", ".join(text for text, applies in departures.items() if applies)

    def check(self, facts: Facts) -> list[str]:
        return super().check(facts) + warn_contractive(self, facts.d)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, *self.moments(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        y = self.train(s, k, oracle)  # (1)
        s.e = self.error_decay * s.e + (s.x - y)  # (2)
        message = hood.to_neighbors(self.compressor, s.e, k)  # (3)
        s.e -= message.decode()
        total = np.zeros_like(s.x[:1])
        senders = np.zeros_like(total)
        for payloads in hood.gather_payloads(message):
            for i in range(len(payloads)):
                q = self.compressor.decode(payloads[i : i + 1], message.d, message.dtype)
                total += q
                senders += abs(q) > 0
        n = np.maximum(senders, 1) if self.average == "senders" else hood.taking_part
        s.x -= self.outer_step * total / n  # (4)
        return s
