"""The keys and the state of LT-ADMM-CC, and the parts of its equation (6) that several forms share.

Each part works in place, in one pass over the arcs.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Count, Number, auto
from decentral.algorithms.lt_admm import rescale_edges
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.message import Message
from decentral.state import Agents, Arcs, Known, added_later, blend

ZERO_SUM_RELAXATION = 0.9
"""The largest α with which form E has the last term of (6)."""


@dataclass(frozen=True)
class Keys(Algorithm):
    """The hyperparameters of LT-ADMM-CC. `lt_admm_cc` explains them."""

    local_steps: Count = 5
    step_size: Number = AUTO
    dual_step: Number = AUTO
    penalty: float = 1.0
    reference_step: Number = AUTO
    form: Literal["A", "B", "C", "D", "E", "auto"] = "E"
    relaxation: Number = AUTO
    compressor: Codec = PLAIN
    edge_reference: Literal["full", "damped"] = "full"
    edge_update: Literal["zero-sum", "plain", "slow-dual", "auto"] = "auto"


@dataclass
class State:
    x: Agents
    z: Arcs
    u: Known | None
    s: Arcs | None
    r: Arcs | None
    xh: Agents | None
    memory: Memory | None
    total: Agents | None = added_later()  # as in LT-ADMM


@dataclass
class EdgeForm:
    """What forms A to D share, because they store the edge variables."""

    method: Keys
    state: ClassVar[type] = State

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        rho = self.method.penalty
        u = hood.starting_points(x)
        z = hood.spread(rho * x)
        return State(x, z, u, s=z.copy(), r=hood.heads(rho * u), xh=None, memory=oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        raise NotImplementedError

    def rescale(self, s: State, ratio: float, hood: Neighborhood) -> None:
        assert s.s is not None and s.r is not None
        rescale_edges(s, self.method.penalty, ratio, hood)
        # The difference of an edge's two references scales too. Both ends hold both, so the replicas stay exact.
        change = (ratio - 1) / 2 * (s.s - s.r)
        s.s += change
        s.r -= change


def allows_last_term(method: Keys, d: int) -> bool:
    """Return whether the form and the compressor can use the last term of (6). Without compression, that term is zero."""
    is_lossy_and_unbiased = bool(method.compressor.omega(d))
    return method.form in ("A", "E") and is_lossy_and_unbiased


def is_too_relaxed(method: Keys) -> bool:
    """Return whether the relaxation of form E rules out the last term of (6)."""
    return method.form == "E" and auto(method.relaxation, 0.5) > ZERO_SUM_RELAXATION


def has_last_term(method: Keys, d: int) -> bool:
    """Return whether (6) has its last term, for a model of d parameters."""
    return method.edge_update == "zero-sum" and allows_last_term(method, d) and not is_too_relaxed(method)


def take_estimate(message: Message, s: State) -> Arcs:
    """Return ẑ_ij of a message that has been sent. (6) no longer needs z, so only one of the two stays in memory."""
    estimate: Arcs = message.estimate
    del message.estimate
    if estimate is not s.s:
        s.z = estimate
    return estimate


def update_edges(z: Arcs, zh: Arcs, zh_in: Arcs, rho: float, xh: Known, hood: Neighborhood) -> None:
    """Compute z_ij = (ẑ_ij − ẑ_ji)/2 + ρ x̂_j."""
    blend(0.5, zh, -0.5, zh_in, rho, xh, hood.head, out=z)


def add_to_edges(z: Arcs, rho: float, x: Agents, xh: Agents, hood: Neighborhood) -> None:
    """Compute z_ij += ρ (x_i − x̂_i)."""
    error = blend(1.0, x, -1.0, xh)
    blend(1.0, z, 0.0, z, rho, error, hood.tail, out=z)
