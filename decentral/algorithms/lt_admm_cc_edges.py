"""The state of LT-ADMM-CC, and the parts of its equation (6) that several forms share.

Each part works in place, in one pass over the arcs. `method` is an `LTADMMCC`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from decentral.algorithms.base import auto
from decentral.estimators import Memory
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.message import Message
from decentral.state import Agents, Arcs, Known, blend

ZERO_SUM_RELAXATION = 0.9
"""The largest α with which form E has the last term of (6)."""


@dataclass
class State:
    x: Agents
    z: Arcs
    u: Known | None
    s: Arcs | None
    r: Arcs | None
    xh: Agents | None
    memory: Memory | None


def allows_last_term(method: Any, d: int) -> bool:
    """Return whether the form and the compressor can use the last term of (6). Without compression, that term is zero."""
    is_lossy_and_unbiased = bool(method.compressor.omega(d))
    return method.form in ("A", "E") and is_lossy_and_unbiased


def is_too_relaxed(method: Any) -> bool:
    """Return whether the relaxation of form E rules out the last term of (6)."""
    return method.form == "E" and auto(method.relaxation, 0.5) > ZERO_SUM_RELAXATION


def has_last_term(method: Any, d: int) -> bool:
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
