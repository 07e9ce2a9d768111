"""All-reduce: one optimizer on the mean of the agents' gradients, as DistributedDataParallel computes it. The centralized baseline.

    g = C((1/N) Σ_i C(g_i(x)))                                        -> mean : C(g_i)    (1)
    one step of AdamW, or of SGD with momentum, on x with the gradient g                  (2)

Each agent draws its batch from its own data. The edges of the graph are not used.

`wire_bytes` counts two messages per agent and round, one to the mean and one back, as with a server. In a ring all-reduce an agent
sends 2(N − 1)/N messages, so our count is N/(N − 1) times as large, headers aside. The same holds with compression, if the agents
exchange slices all-to-all and gather their means. A ring that compresses again at every hop has a larger error than (1).

Symbols    x (n, d) common model, the same row for all agents;  m, s (n, d) first moment, root of the second;  N agents
Parameters those of the optimizer, see `own_optimizer`.
           compressor: C, unbiased, because there is no error feedback.  compress_down: false leaves out the outer C of (1).
Per round  one gradient, one vector to the mean and one back.
Converges  as its optimizer does with N times the batch. An unbiased C adds variance.
           Rounding to the nearest level is biased and draws a warning, but had the lower loss at 4 bits (results/frontier).
Reduces    uncompressed: AdamW or SGD on the mean loss, as PyTorch has them (tests/reductions).
Differs    nothing without compression. With it, the mean is compressed as well, unless compress_down = false.

References
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.checks import warn_unbiased
from decentral.algorithms.facts import Facts
from decentral.algorithms.own_optimizer import OwnOptimizer
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import segments_of
from decentral.estimators.training import apply_groups
from decentral.neighborhood import Neighborhood
from decentral.problems.network import OptimizerRule
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    memory: Memory | None


@dataclass(frozen=True)
class AllReduce(OwnOptimizer):
    compressor: Codec = PLAIN
    compress_down: bool = True
    name: ClassVar[str] = "all-reduce"
    label: ClassVar[str] = "All-reduce"
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("adamw",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    adamw_keeps_weights: ClassVar[bool] = True  # The gradients are averaged before Adam's division.

    def check(self, facts: Facts) -> list[str]:
        return super().check(facts) + warn_unbiased(self, facts.d)

    @property
    def optimizer_rule(self) -> OptimizerRule:
        return super().optimizer_rule._replace(steps_with_mean=True)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, *self.moments(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        q = hood.to_neighbors(self.compressor, oracle(s.memory, s.x, k), k)
        g = hood.mean(q, back=self.compressor if self.compress_down else PLAIN)  # (1)
        segments = segments_of(oracle.problem, s.x, self, merge=hood.max)
        if self.optimizer == "sgd":
            apply_groups(g, s.x[: len(g)], segments[0].runs, self.weight_decay)
        self.step(s, s.x, g, k, k + 1, segments)  # (2)
        return s
