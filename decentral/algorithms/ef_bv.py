"""EF-BV is a framework for compressed gradients, of which EF21 and DIANA are special cases.

Each agent compresses the difference between its gradient and a reference h_i. The server keeps the mean h of these
references, and estimates the gradient from h and the messages. As the references approach the gradients, the
compression error vanishes:

    d_i = C(g_i(x) − h_i)                                               -> mean : d_i     (1)
    x ← x − η (h + ν mean(d_i))                                                           (2)
    h_i ← h_i + λ d_i ;  h ← h + λ mean(d_i)                                              (3)

Args:
    step_size: The step size η, which must be positive.
    reference_step: The step size λ of the references, in (0, 1].
    message_weight: The weight ν of the mean message, in (0, 1]. For "auto", `tuned` computes η, λ and ν from the
        compressor's relative bias and variance.
    compressor: The compressor C. It should be contractive for EF21, unbiased for DIANA, and either for EF-BV.

State:
    x (n, d): The common model, which is the same in every row.
    own (n, d): The references h_i, which converge to ∇f_i(x*).
    common (n, d): Their mean h over all agents.

Cost of a round:
    An agent computes one gradient, sends one compressed vector to the server, and receives an uncompressed one.

Convergence:
    With full or variance-reduced gradients, the methods converge linearly to the optimum.

Special cases:
    Without compression, the methods are gradient descent. `tests/reductions` checks this.

Differences from the paper:
    The references start at 0, because the paper's start at the first gradients would have to be sent. There is no
    regularizer beside the loss, and all agents take part in every round.

References:
    Condat, Yi, Richtárik. EF-BV: a unified theory of error feedback and variance reduction mechanisms for biased and unbiased
    compression in distributed optimization. NeurIPS 2022. arXiv 2205.04180.
    Richtárik, Sokolov, Fatkhullin. EF21: a new, simpler, theoretically better, and practically faster error feedback. NeurIPS 2021.
    Mishchenko, Gorbunov, Takáč, Richtárik. Distributed learning with compressed gradient differences. arXiv 1901.09269.
"""

from dataclasses import dataclass, replace
from math import sqrt
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto
from decentral.algorithms.checks import check_positive, warn_absolute, warn_contractive, warn_unbiased
from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    own: Agents
    common: Agents
    memory: Memory | None


def best(eta: float, omega: float) -> float:
    """Return the step that minimizes `left`, at most 1, for a compressor with relative bias η and relative variance ω."""
    return min(1.0, (1 - eta) / ((1 - eta) ** 2 + omega))


def left(step: float, eta: float, omega: float) -> float:
    """Return r = (1 − λ + λη)² + λ²ω, the factor by which a step λ shrinks the squared error of a reference."""
    return (1 - step + step * eta) ** 2 + step**2 * omega


@dataclass(frozen=True)
class EFBV(Algorithm):
    """EF-BV: compressed differences of gradients, for biased and unbiased compressors."""

    step_size: Number = AUTO
    reference_step: Number = AUTO
    message_weight: Number = AUTO
    compressor: Codec = PLAIN
    name: ClassVar[str] = "ef-bv"
    label: ClassVar[str] = "EF-BV"
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("ef-bv",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "reference_step", "message_weight")

    def tuned(self, facts: Facts) -> EFBV:
        """λ and ν for the η and ω of the compressor, and the largest step of the theorem, 1/(L + L √(r_av/r)/s)."""
        omega = self.compressor.omega(facts.d)
        if (bias_and_variance := self.compressor.spread(facts.d)) is not None:
            eta, omega = bias_and_variance
        elif omega is None:  # the whole error of a contractive compressor counts as bias
            eta, omega = sqrt(1 - kept_share(self.compressor, facts)), 0.0
        else:
            eta = 0.0
        lam = auto(self.reference_step, best(eta, omega))
        nu = auto(self.message_weight, best(eta, omega / facts.agents))
        r, r_av = min(left(lam, eta, omega), 0.999), left(nu, eta, omega / facts.agents)
        slowdown = 1 + sqrt(r_av) / (sqrt((1 + r) / 2) - sqrt(r))  # √(r_av/r)/s with s = √((1 + r)/(2r)) − 1
        return replace(
            self, step_size=auto(self.step_size, facts.step / slowdown), reference_step=lam, message_weight=nu
        )

    def check(self, facts: Facts) -> list[str]:
        return warn_absolute(self)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        q = hood.to_neighbors(self.compressor, oracle(s.memory, s.x, k), k, minus=s.own)  # (1)
        d = hood.mean(q)
        s.x -= self.step_size * (s.common + self.message_weight * d)  # (2)
        self.compressor.advance(q.payload, s.own, self.reference_step)
        s.common += self.reference_step * d  # (3)
        return s


@dataclass(frozen=True)
class EF21(EFBV):
    """EF21: compressed differences of gradients, for contractive compressors such as top-k.

    EF21 is the case λ = ν = 1.
    """

    reference_step: Number = 1.0
    message_weight: Number = 1.0
    name: ClassVar[str] = "ef21"
    label: ClassVar[str] = "EF21"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("ef21",)

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d)


@dataclass(frozen=True)
class DIANA(EFBV):
    """DIANA: compressed differences of gradients, for unbiased compressors.

    DIANA is the case ν = 1 and λ = 1/(1 + ω).
    """

    message_weight: Number = 1.0
    name: ClassVar[str] = "diana"
    label: ClassVar[str] = "DIANA"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("diana",)

    def check(self, facts: Facts) -> list[str]:
        return warn_unbiased(self, facts.d)
