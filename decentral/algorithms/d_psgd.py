"""Decentralized gradient descent alternates between a gradient step and an average with the neighbors.

The order of these two steps gives two methods:

    combine then adapt (D-PSGD, DGD)    x_i ← Σ_j w_ij x_j − η g_i(x_i)             -> N_i : x_i
    adapt then combine (ATC diffusion)  x_i ← Σ_j w_ij (x_j − η g_j(x_j))           -> N_i : x_i − η g_i

If the problem has a nonsmooth term h, D-PSGD ends its round with the proximal operator of η h.

Args:
    step_size: The initial step size η, which must be positive. D-PSGD needs η ≤ (1 + λ_min(W))/L.
    decay: The decay rate of the step size, at least 0. Round k uses η/(1 + decay·k).
    mixing_step: The factor γ > 0 in I − γ(I − W), which replaces W. It is 1 in the paper and by default, and "auto"
        searches it.

State:
    x (n, d): The models of the local agents.

Cost of a round:
    An agent computes one gradient, and sends one vector to all its neighbors.

Convergence:
    With a constant step size, both methods converge to a neighborhood of the optimum of size O(η), because
    heterogeneous data leave a bias. With a decaying step size, they converge to the optimum.

Special cases:
    On the complete graph with W = 11ᵀ/N, ATC diffusion is centralized gradient descent. `tests/reductions` checks this.

Differences from the paper:
    The recursion is the paper's. We compute the average as x_i − Σ_j w_ij (x_i − x_j).

References:
    Lian et al. Can decentralized algorithms outperform centralized algorithms? NeurIPS 2017. Algorithm 1.
    Nedić, Ozdaglar. Distributed subgradient methods for multi-agent optimization. IEEE TAC 2009.
"""

from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

from decentral.algorithms.abilities import proximal_step
from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in, scaled
from decentral.algorithms.checks import check_non_negative, check_positive, warn_mixing_step
from decentral.algorithms.facts import Facts
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.roles import Role
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    memory: Memory | None


def _has_stability_limit(facts: Facts) -> bool:
    """A sequence of matrices can average exactly although their mean has an eigenvalue below −1, which then says nothing."""
    return facts.lambda_min > -1


@dataclass(frozen=True)
class DPSGD(Algorithm):
    """D-PSGD: each agent averages with its neighbors, and subtracts its gradient (combine then adapt)."""

    step_size: Number = AUTO
    decay: Annotated[float, Role.FROM_NOW_ON] = 0.0
    mixing_step: Number = 1.0
    name: ClassVar[str] = "d-psgd"
    label: ClassVar[str] = "D-PSGD"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    floor: ClassVar[str | None] = "a constant step size leaves a proportional bias on heterogeneous data"
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("d-psgd",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True
    proximal: ClassVar[str] = "Proximal D-PSGD"

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")
        check_non_negative(self, "decay")

    def tuned(self, facts: Facts) -> DPSGD:
        step_size = 0.3 * facts.step
        if _has_stability_limit(facts):
            step_size = min(step_size, 0.9 * (1 + facts.lambda_min) / facts.L)
        return replace(self, step_size=auto(self.step_size, step_size), mixing_step=auto(self.mixing_step, 1.0))

    def check(self, facts: Facts) -> list[str]:
        if not _has_stability_limit(facts):
            return []
        if warnings := warn_mixing_step(self, 2 / facts.beta_w):
            return warnings
        limit = (1 + facts.lambda_min_at(self.mixing_step)) / facts.L
        if self.step_size > limit:
            return [
                f"{self.label}: step_size {self.step_size:.3g} exceeds the stability limit {limit:.3g} for this loss and "
                "mixing matrix, so the run may diverge: reduce step_size or mixing_step"
            ]
        return []

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        sending = hood.start_ahead(lambda: hood.to_neighbors(PLAIN, s.x, k))
        oracle.begin(s.memory, s.x, k)
        eta = self.step_size / (1 + self.decay * k)
        g = eta * oracle(s.memory, s.x, k)
        s.x -= scaled(self.mixing_step, hood.finish(sending, then=hood.disagreement))
        s.x -= g
        proximal_step(oracle, s.x, eta)
        return s


class ATC(DPSGD):
    """ATC diffusion: each agent takes a gradient step, and then averages with its neighbors (adapt then combine)."""

    name: ClassVar[str] = "atc"
    label: ClassVar[str] = "ATC diffusion"
    origin: ClassVar[str] = "paper"
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = False

    def tuned(self, facts: Facts) -> ATC:
        return replace(self, step_size=auto(self.step_size, 0.3 * facts.step), mixing_step=auto(self.mixing_step, 1.0))

    def check(self, facts: Facts) -> list[str]:
        return []

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size / (1 + self.decay * k))
        s.x -= scaled(self.mixing_step, hood.exchange(hood.to_neighbors(PLAIN, s.x, k), then=hood.disagreement))
        return s
