"""SparseLoCo: DiLoCo whose outer momentum is replaced by error feedback, with the top-k of each block sent in two bits.

Each agent trains a local model y_i for H steps with an inner optimizer, starting from the common model x. It adds the
displacement to a decaying error e_i, sends the largest entries of e_i to all agents, and keeps the rest:

    y_i = x ;  H steps of the optimizer on y_i, whose moments stay with the agent         (1)
    e_i ← β e_i + x − y_i                                                                 (2)
    q_i = C(e_i) ;  e_i ← e_i − q_i                                    -> all : q_i       (3)
    x ← x − γ Σ_i q_i / n                                                                 (4)

Args:
    step_size, optimizer, beta1, beta2, epsilon, weight_decay, warm_up, cosine: The settings of the inner optimizer, as
        in `all-reduce`.
    local_steps: The number H of inner steps, at least 1.
    outer_step: The outer step size γ, which must be positive.
    error_decay: The factor β on the error, in [0, 1].
    average: The divisor n in (4). With "senders", it is the number of agents that sent the entry. With "all", it is N,
        which needs a γ up to N times as large if the messages hardly overlap.
    compressor: The compressor C, which should be contractive. The default sends 128 of every 4,096 entries, in two bits
        each.

State:
    x (n, d): The common model, which is the same in every row.
    m, s (n, d): The first moment of the inner optimizer, and the square root of its second moment.
    e (n, d): The errors, which hold what has not been sent.

Cost of a round:
    An agent computes H gradients, and sends one compressed vector to all other agents. The mean of sparse messages is
    not sparse, so every agent receives all messages, and its bytes grow with N. `wire_bytes` counts N messages per
    agent and round, including their indices: one up and N − 1 down. An all-gather sends N − 1.

Convergence:
    We know no convergence result. The default outer step size can be too large for a run with few rounds.

Special cases:
    Without compression, SparseLoCo is DiLoCo without outer momentum. With β = 1 and `average = "all"`, each round moves
    x − γ mean(e) by γ mean(y − x). `tests/reductions` checks these identities.

Differences from the paper:
    We saw neither the paper nor its authors' repository, only descriptions and copies of their optimizer. Those copies
    average over the senders. They multiply by their learning rate in both (2) and (4), so our γ is its square.

    Their blocks are 64 × 64 tiles of each matrix, and ours are consecutive entries of the whole model. Their four
    quantization levels are the means of four bins for each tensor; `compressors.block_top_k` describes ours. Our inner
    step size changes only between rounds.

References:
    Sarfi, Thérien, Lidin, Belilovsky. Communication efficient LLM pre-training with SparseLoCo. 2025. arXiv 2508.15706.
"""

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
