"""All-reduce: one optimizer on the mean of the agents' gradients, as DistributedDataParallel computes it. The centralized baseline.

Each agent computes a gradient at the common model x, on a batch of its own data. All agents then take the same
optimizer step with the mean g. The edges of the graph are not used.

    g = C((1/N) Σ_i C(g_i(x)))                                        -> mean : C(g_i)    (1)
    one step of AdamW, or of SGD with momentum, on x with the gradient g                  (2)

With `delay`, (2) takes the g of the previous round, so that the mean travels while the next gradient is computed. The
first round then takes no step, and the last mean is not applied. Weight decay skips a task's parameters that have no
gradient in the current round.

Args:
    step_size: The step size η, which must be positive.
    optimizer: "adamw", or "sgd" with the momentum `beta1`, which may be 0.
    beta1, beta2, epsilon, weight_decay: AdamW's decay rates β₁ and β₂, its term ε in the denominator, and the weight
        decay.
    warm_up, cosine: The rounds of a linear warm-up of η, and of its cosine decay to a tenth. 0 turns either off.
    compressor: The compressor C. It should be unbiased, because there is no error feedback.
    compress_down: Whether to apply the outer C of (1).
    delay: Whether to step with a gradient that is one round old. This may need a smaller step size or `beta1`. `join`
        refuses it.

State:
    x (n, d): The common model, which is the same in every row.
    m, s (n, d): The first moment, and the square root of the second moment.

Cost of a round:
    An agent computes one gradient, sends one vector, and receives the mean. `wire_bytes` counts these two messages, as
    with a server. In a ring all-reduce an agent sends 2(N − 1)/N messages, so our count is N/(N − 1) times as large,
    apart from headers.

    The same holds with compression, if the agents exchange slices all-to-all and gather their means. A ring that
    compresses again at every hop has a larger error than (1).

Convergence:
    The method converges as its optimizer does with N times the batch size. An unbiased compressor adds variance.
    Rounding to the nearest level is biased, and causes a warning.

Special cases:
    Without compression, the method is PyTorch's AdamW or SGD on the mean loss. `tests/reductions` checks this.

Differences from the paper:
    Without compression and delay, there are none. With compression, the mean is compressed as well, unless
    `compress_down = false`.

References:
    Loshchilov, Hutter. Decoupled weight decay regularization. ICLR 2019 (AdamW).
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import PLAIN, Codec
from decentral.algorithms.checks import warn_unbiased
from decentral.algorithms.facts import Facts
from decentral.algorithms.own_optimizer import OwnOptimizer, check_delayed_mean, down_compressor
from decentral.estimators import Memory, Oracle
from decentral.estimators.optimizers import segments_of
from decentral.estimators.training import apply_groups
from decentral.neighborhood import Neighborhood
from decentral.problems.neural import OptimizerRule
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    memory: Memory | None


@dataclass
class DelayedState(State):
    old_gradient: Agents


@dataclass(frozen=True)
class AllReduce(OwnOptimizer):
    compressor: Codec = PLAIN
    compress_down: bool = True
    delay: bool = False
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

    @property
    def departure(self) -> str:  # type: ignore[override]
        if self.delay:
            return "delayed"
        return ""

    @property
    def overlaps(self) -> bool:  # type: ignore[override]
        return self.delay

    @property
    def state(self) -> type | None:  # type: ignore[override]
        if self.delay:
            return DelayedState
        return None

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        check_delayed_mean(self, hood)
        if self.delay:
            return DelayedState(x, *self.moments(x), oracle.init(x), old_gradient=np.zeros_like(x))
        return State(x, *self.moments(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        q = hood.to_neighbors(self.compressor, oracle(s.memory, s.x, k), k)
        if not isinstance(s, DelayedState):
            g = hood.mean(q, back=down_compressor(self))  # (1)
            self._step_with_mean(s, g, k, k + 1, hood, oracle)  # (2)
            return s

        hood.settle()
        if k > 0:
            self._step_with_mean(s, s.old_gradient[:1], k, k, hood, oracle)  # (2)
        started = hood.start_mean(q, back=down_compressor(self))

        def receive() -> None:
            s.old_gradient[...] = hood.finish_mean(started)  # (1)

        hood.later(receive)
        return s

    def _step_with_mean(self, s: State, g: Agents, k: int, n: int, hood: Neighborhood, oracle: Oracle) -> None:
        """Make step n = 1, 2, … in round k with the mean gradient g, shape (1, d), which may be overwritten."""
        segments = segments_of(oracle.problem, s.x, self, merge=hood.max)
        if self.optimizer == "sgd":
            apply_groups(g, s.x[: len(g)], segments[0].runs, self.weight_decay)
        self.step(s, s.x, g, k, n, segments)
