"""Our variants of LT-ADMM-CC, with one class for each recursion. `lt_admm_cc` has the equations, and form A.

Forms B to D keep the edge variables of form A, and derive their first state from its one.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.algorithms.lt_admm import (
    correction_of,
    edge_correction,
    edge_messages,
    first_total,
    local_training,
    relax_edges,
)
from decentral.algorithms.lt_admm_cc_edges import EdgeForm, Keys, State, has_last_term, take_estimate, update_edges
from decentral.estimators import Memory, Oracle
from decentral.kernels.columns import column_ranges
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Known, blend


class FormB(EdgeForm):
    """The correction uses x̂_i in place of x_i."""

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        s = super().init(x, hood, oracle)
        s.xh = s.x.copy()
        return s

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        method = self.method
        C, rho, eta = method.compressor, method.penalty, method.reference_step
        own_xh = s.xh
        assert own_xh is not None
        local_training(method, s, lambda: edge_correction(rho, own_xh, s.z, hood), k, hood, oracle)  # (1), (2)
        qz = hood.along_arcs(C, s.z, k, minus=s.s, step=eta)  # (3)
        qx = hood.to_neighbors(C, s.x, k, minus=s.u)  # (3)
        sending = hood.start(qx, qz)
        zh = take_estimate(qz, s)

        def receive() -> None:
            xh, zh_in = hood.finish(sending, onto=(s.u, s.r), step=eta)  # (4), (5)
            update_edges(s.z, zh, zh_in, rho, xh, hood)  # (6)
            own_xh[...] = hood.own(xh)

        hood.later(receive)


class FormC(EdgeForm):
    """Each agent keeps its own z exactly."""

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        method = self.method
        C, rho, eta, alpha = method.compressor, method.penalty, method.reference_step, method.relaxation
        local_training(method, s, lambda: edge_correction(rho, s.x, s.z, hood), k, hood, oracle)  # (1), (2)
        qz = hood.along_arcs(C, s.z, k, minus=s.s, step=eta)  # (3)
        qx = hood.to_neighbors(C, s.x, k, minus=s.u)  # (3)
        sending = hood.start(qx, qz)
        del qz.estimate

        def receive() -> None:
            xh, zh_in = hood.finish(sending, onto=(s.u, s.r), step=eta)  # (4), (5)
            # z_ij ← (1 − α) z_ij − α ẑ_ji + 2αρ x̂_j
            blend(1 - alpha, s.z, -alpha, zh_in, 2 * alpha * rho, xh, hood.head, out=s.z)

        hood.later(receive)


class FormD(EdgeForm):
    """Each arc carries one message, m_ij = z_ij − 2ρ x_i, which may be lost."""

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        """The references are those of m_ij, which starts at −z_ij."""
        s = super().init(x, hood, oracle)
        assert s.s is not None and s.r is not None
        s.u = None
        s.s *= -1
        s.r *= -1
        s.total = first_total(s.z, hood)
        return s

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        method = self.method
        rho, eta, alpha = method.penalty, method.reference_step, method.relaxation
        assert s.s is not None and s.r is not None
        replica = s.r
        local_training(method, s, lambda: correction_of(rho, s, k, hood), k, hood, oracle)  # (1), (2)
        m_out = edge_messages(rho, s, hood)
        with hood.updating(s.s, sent=True) as reference:
            message = hood.along_arcs(method.compressor, m_out, k, minus=reference, step=eta)
        del m_out, message.estimate
        sending = hood.start(message)

        def receive() -> None:
            with hood.updating(replica) as reference:
                relax_edges(s, hood.finish(sending, onto=reference, step=eta), alpha, hood)

        hood.later(receive)


@dataclass
class Sums:
    """The state of form E."""

    x: Agents
    u: Known
    dual: Agents
    p: Agents
    memory: Memory | None


@dataclass
class FormE:
    """Only the model is sent, and two sums replace an agent's edge variables."""

    method: Keys
    state: ClassVar[type] = Sums

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> Sums:
        u = hood.starting_points(x)
        memory = oracle.init(x)
        dual = np.empty_like(x)
        for columns in column_ranges(u):
            dual[:, columns] = hood.laplacian(-self.method.penalty / 2 * u[:, columns])
        p = self._own_weight(x, hood) * x
        p += dual
        return Sums(x, u, dual, p, memory)

    def round(self, s: Sums, k: int, hood: Neighborhood, oracle: Oracle) -> None:
        method = self.method
        local_training(method, s, lambda: self._correction(s, hood), k, hood, oracle)  # (9), (2)
        sending = hood.start(hood.to_neighbors(method.compressor, s.x, k, minus=s.u))  # (3)

        def receive() -> None:
            for columns, xh in hood.finish_in_pieces(sending, s.u, method.reference_step):  # (4), (5)
                self._update_sums(s, columns, xh, hood)

        hood.later(receive)

    def rescale(self, s: Sums, ratio: float, hood: Neighborhood) -> None:
        s.dual *= ratio

    def _update_sums(self, s: Sums, columns: slice, xh: Known, hood: Neighborhood) -> None:
        alpha, rho = self.method.relaxation, self.method.penalty
        dual = s.dual[:, columns]
        p = s.p[:, columns]
        laplacian = hood.laplacian(xh)
        blend(1.0, dual, alpha * rho, laplacian, out=dual)  # (7)
        own = hood.own(xh)
        if has_last_term(self.method, s.x.shape[1]):
            own = s.x[:, columns]
        # (8): Σ_j (x̂_i + x̂_j) = 2 d_i x̂_i − Σ_j (x̂_i − x̂_j)
        blend(1 - 2 * alpha, p, -alpha * rho, laplacian, 2 * alpha * self._own_weight(s.x, hood), own, out=p)

    def _correction(self, s: Sums, hood: Neighborhood) -> Agents:
        # If the next update forgets p, then c can have its memory. But a user's loop may save the state within a round.
        spare = None
        if self._forgets_p() and not hood.in_user_loop:
            spare = s.p
        return blend(-1.0, s.p, 1.0, s.dual, self._own_weight(s.x, hood), s.x, out=spare)  # (9)

    def _forgets_p(self) -> bool:
        return self.method.relaxation == 0.5

    def _own_weight(self, x: Agents, hood: Neighborhood) -> Agents | float:
        """Return the factor ρ d_i of an agent's own model in (8) and (9), or 0 where that model is left out."""
        method = self.method
        if method.edge_update == "slow-dual":
            return 0.0
        if has_last_term(method, x.shape[1]) and method.relaxation <= 0.5:
            return 0.0
        return method.penalty * hood.degree


class SlowDual(FormE):
    """Form E with (10) and (11) in place of (7) to (9)."""

    def _update_sums(self, s: Sums, columns: slice, xh: Known, hood: Neighborhood) -> None:
        alpha, rho = self.method.relaxation, self.method.penalty
        dual = s.dual[:, columns]
        p = s.p[:, columns]
        laplacian = hood.laplacian(s.u[:, columns])
        blend(1.0, dual, alpha * rho, laplacian, out=dual)  # (10)
        blend(-rho / 2, laplacian, 0.0, laplacian, out=p)  # (11) is c_i = λ_i − p_i.

    def _forgets_p(self) -> bool:
        return True
