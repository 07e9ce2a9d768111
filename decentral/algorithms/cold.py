"""COLD compresses the innovation, and Dyna-COLD also scales it so that absolute quantizers work.

Each agent takes a gradient step, which its dual variable d_i corrects. The innovation is the difference between the
result y and the estimate ŷ_i that its neighbors hold. The agent's disagreement t with them then updates both the dual
variable and the model:

    y = x_i − η g_i(x_i) − d_i ;  q_i = C(y − ŷ_i)                      -> N_i : q_i      (1)
    ŷ_j ← ŷ_j + q_j                               for j = i and all neighbors             (2)
    t = (γ/2) Σ_j w_ij (ŷ_i − ŷ_j) ;  d_i ← d_i + t ;  x_i ← y − t                        (3)

Args:
    step_size: The step size η, which must be positive.
    mixing_step: The mixing step size γ, in (0, 1]. In Dyna-COLD, a quantizer with fewer levels needs a smaller γ.
    compressor: The compressor C. COLD needs a contractive one, and diverges with an unbiased one that has ω > 1.
    scale: The initial scale s₀ of Dyna-COLD, which must be positive.
    scale_decay: The factor ω₀ by which the scale of Dyna-COLD shrinks in each round, in (0, 1).

State:
    x (n, d): The models of the local agents.
    dual (n, d): The dual variables d_i, which sum to zero over all agents.
    yh (n + g, d): The estimates ŷ, for the local agents and their neighbors.

Initialization:
    The method starts with d_i = 0 and ŷ_i = x_i. `published = true` keeps this start, because we do not know the paper's.

Cost of a round:
    An agent computes one gradient, and sends one compressed vector to all its neighbors.

Convergence:
    With full or variance-reduced gradients, the method converges linearly to the optimum.

Special cases:
    COLD has bitwise the same iterates as CEDAS with a constant step size and α = 1. Without compression and with γ = 1,
    it is NIDS. `tests/reductions` checks these identities.

Differences from the paper:
    We reconstructed the method from the paper's abstract and from these special cases. As in LEAD, we write (3) as a sum
    of differences. In Dyna-COLD, we keep the scale s_k from underflowing.

References:
    Zhang, You, Xie. Innovation compression for communication-efficient distributed optimization with linear convergence.
    IEEE TAC 2023. arXiv 2105.06697.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, departure_in, scale_at
from decentral.algorithms.checks import check_positive, check_scale, warn_contractive, warn_relative
from decentral.algorithms.compression_error import kept_share, variance
from decentral.algorithms.facts import Facts
from decentral.algorithms.stability import USUAL_MIXING, largest_mixing, mixing_ceiling, safe_over_relaxation
from decentral.compressors import Absolute, Quantize
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known


@dataclass
class State:
    x: Agents
    dual: Agents
    yh: Known
    memory: Memory | None


@dataclass(frozen=True)
class COLD(Algorithm):
    """COLD: exact diffusion that sends the compressed innovation, the difference from what the neighbors know."""

    step_size: Number = AUTO
    mixing_step: Number = AUTO
    compressor: Codec = PLAIN
    name: ClassVar[str] = "cold"
    label: ClassVar[str] = "COLD"
    origin: ClassVar[str] = "reading"
    departure = departure_in("mixing_step")
    cite: ClassVar[tuple[str, ...]] = ("cold",)
    step_units: ClassVar[tuple[str, ...] | None] = ("dual",)
    takes_masses: ClassVar[bool] = True
    edgewise: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")

    def ceilings(self, facts: Facts) -> dict[str, float]:
        return {"mixing_step": mixing_ceiling(facts, dual_step=1.0)}

    def safe_mixing_step(self, facts: Facts) -> float:
        return safe_over_relaxation(facts, variance(self.compressor, facts), reference_step=1.0)

    def tuned(self, facts: Facts) -> COLD:
        mixing = self._mixing_step(facts)
        return replace(self, step_size=auto(self.step_size, facts.step), mixing_step=auto(self.mixing_step, mixing))

    def _mixing_step(self, facts: Facts) -> float:
        """Return the default of γ: from `stability` if the error of the compressor acts like noise, or else from its δ."""
        compressor = self.compressor
        omega = variance(compressor, facts)
        if isinstance(compressor, Quantize) and compressor.grid(facts.d).typical_error < 0.1:  # with any rounding
            omega = compressor.grid(facts.d).typical_error
        if 0 < omega < 1:
            mixing = largest_mixing(omega, reference_step=1.0, dual_step=1.0, momentum=0.0, most=USUAL_MIXING)
            return min(1.0, mixing / facts.beta_w)
        uncompressed = min(1.0, USUAL_MIXING / facts.beta_w)
        delta = kept_share(compressor, facts)
        if delta > 0.9:
            return uncompressed
        return uncompressed * delta**2

    def check(self, facts: Facts) -> list[str]:
        return warn_contractive(self, facts.d)

    def track(self, yh: Known, y: Agents, k: int, hood: Neighborhood) -> None:
        """Send the innovations and bring the estimates yh up to date, in place."""
        hood.exchange(hood.to_neighbors(self.compressor, y, k, minus=yh), onto=yh)  # (1), (2)

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, np.zeros_like(x), hood.starting_points(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size, s.dual)  # y of (1), in place of x
        self.track(s.yh, s.x, k, hood)
        t = self.mixing_step / 2 * hood.disagreement(s.yh)
        s.dual += t
        s.x -= t  # (3)
        return s


@dataclass(frozen=True)
class DynaCOLD(COLD):
    """Dyna-COLD: COLD with a quantizer whose grid shrinks in each round.

    Dyna-COLD replaces C(v) in (1) by s_k Q(v/s_k), where Q is an absolute quantizer and s_k = s₀ ω₀ᵏ is its scale in
    round k. The factor ω₀ should be just above the linear rate of convergence. If s_k shrinks faster than the innovation,
    Q clips and the method stalls, so a run reports the number of clipped entries. Only the arXiv version of the paper has
    this method.
    """

    scale: float = 1.0
    scale_decay: float = 0.98
    name: ClassVar[str] = "dyna-cold"
    label: ClassVar[str] = "Dyna-COLD"
    edgewise: ClassVar[bool] = False
    scales_messages: ClassVar[bool] = True
    origin: ClassVar[str] = "reading"

    def __post_init__(self) -> None:
        super().__post_init__()
        check_scale(self)

    def tuned(self, facts: Facts) -> DynaCOLD:
        mixing = min(1.0, USUAL_MIXING / facts.beta_w)
        if isinstance(self.compressor, Absolute):
            # an error of half a step comes back, times γ β_w, into the next innovation, whose grid has shrunk by ω₀
            room = 2 * self.compressor.reach / self.compressor.step * self.scale_decay - 1
            mixing = min(mixing, max(0.01, room / 2) / facts.beta_w)
        return replace(self, step_size=auto(self.step_size, facts.step), mixing_step=auto(self.mixing_step, mixing))

    def check(self, facts: Facts) -> list[str]:
        return warn_relative(self, facts.d)

    def track(self, yh: Known, y: Agents, k: int, hood: Neighborhood) -> None:
        scale = scale_at(self, k, y.dtype)
        yh += scale * hood.exchange(hood.to_neighbors(self.compressor, (y - hood.own(yh)) / scale, k))
