"""Arithmetic on the rows of one rank. Nothing here communicates."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from decentral import kernels
from decentral.neighborhood.references import ArcEstimates, ArcReferences
from decentral.neighborhood.turns import Turns
from decentral.state import Agents, Arcs, Array, Known, blend


class LocalOperations(Turns):
    """Operations on the rows of the local agents, their arcs and their neighbors."""

    def own(self, x: Known) -> Agents:
        """Return a view of the local rows of the known rows x, shape (n, d)."""
        return x[: self.n]

    def own_rows(self, kind: str, rows: Array) -> Array:
        """Return a view of an array of a state, without its copies of the rows of other ranks."""
        if kind == "known":
            return self.own(rows)
        return rows[: self.m] if kind == "arcs" else rows

    def zeros_known(self, x: Agents) -> Known:
        """Return zeros for the local and halo agents, shape (n + g, d), with the width and type of x."""
        return self._as_references(self._zeros_known(x))

    def _zeros_known(self, x: Agents) -> Known:
        return np.zeros_like(x, order="C", shape=(self.n + self.g, x.shape[1]))

    def _as_references(self, x: Known) -> Any:
        """Return known rows as they are, or as a reference for each arc if the method needs that on these edges."""
        if self.by_edge and not self.asynchronous:
            senders = np.empty_like(self.tail, shape=len(self.heard))
            senders[: self.m] = self.tail
            senders[self.reverse] = self.head
            return ArcReferences(np.take(x, senders, axis=0))
        return x

    @contextmanager
    def updating(self, z: Arcs, sent: bool = False, total: Agents | None = None) -> Iterator[Array]:
        """Yield the rows of z that the round uses. Keep their changes as `unless_lost` does for `received` or `sent`.

        With `by_edge`, the changes are also added to `total`, which is the sum of z over all arcs of each agent.
        """
        rows = z if self.slots is None else z.take(self.slots, axis=0)
        before = None if total is None else rows.copy()
        with self.unless_lost([] if sent else [rows], [rows] if sent else []):
            yield rows
        if self.slots is not None:
            z[self.slots] = rows
        if total is not None and before is not None:
            total += self.total(np.subtract(rows, before, out=before))

    def _in_use(self, references: ArcReferences) -> Array:
        """Return a copy of the references of this round's arcs, in both directions."""
        if self.heard_slots is None:  # Outside a round, all arcs count.
            return references.rows.copy()
        return references.rows.take(self.heard_slots, axis=0)

    def zeros_arcs(self, x: Agents) -> Arcs:
        """Return zeros for the local arcs, shape (m, d), with the width and type of x."""
        return np.zeros_like(x, order="C", shape=(self.m, x.shape[1]))

    def spread(self, x: Agents) -> Arcs:
        """Return x_i for each local arc i→j, shape (m, d)."""
        return np.take(x, self.tail, axis=0)

    def heads(self, x: Known) -> Arcs:
        """Return x_j for each local arc i→j, shape (m, d)."""
        if self.seam is None:
            return np.take(x, self.head, axis=0)
        if self.seam.has("combine"):
            self.seam.refuse("combine")
        return self.seam.incoming(np.take(x, self.layout.head, axis=0))

    def per_mass(self, x: Agents) -> Agents:
        """Divide each row of x by its agent's mass in place, and return x. Without `masses`, x stays as it is."""
        if self.masses is not None:
            x /= self.masses
        return x

    def total(self, z: Arcs) -> Agents:
        """Return Σ_j z_ij for each local agent i, shape (n, d). The order of summation does not depend on the ranks."""
        on, empty = kernels.of(z)
        if on is None:
            from scipy.sparse import csr_array  # Its product adds the rows sequentially.

            every = csr_array((np.ones(self.m, z.dtype), np.arange(self.m), self.ptr), (self.n, self.m))
            return every @ z  # type: ignore[no-any-return]
        out: Array = empty((self.n, z.shape[1]), z.dtype)
        on.total(z if z.flags.c_contiguous else z.copy(), self.ptr, out)
        return out

    def disagreement(self, x: Known, weights: Array | None = None) -> Agents:
        """Return Σ_j w_ij (x_i − x_j) for each local agent i, which is (I − W) x, shape (n, d).

        The differences are formed first and then summed in arc order.

        Args:
            x: The rows of the local and halo agents, shape (n + g, d).
            weights: One weight per arc, shape (m,). The default is the mixing weights.
        """
        return self._differences(x, self.weights if weights is None else weights)

    def laplacian(self, x: Known) -> Agents:
        """Return Σ_j (x_i − x_j) for each local agent i, which is the graph Laplacian times x, shape (n, d)."""
        return self._differences(x, None)

    def _differences(self, x: Known | ArcReferences | ArcEstimates, weights: Array | None) -> Agents:
        if isinstance(x, ArcReferences):
            x = ArcEstimates(self._in_use(x))
        if isinstance(x, ArcEstimates):
            return self._combined(x.rows, None, self.reverse, weights)
        if self.has_hooks_on_arrival:
            return self._combined(x, self.tail, self.layout.head, weights)
        on, empty = kernels.of(x)
        if on is None:
            apart = self.spread(x) - self.heads(x)
            return self.total(apart if weights is None else weights[:, None] * apart)
        out: Array = empty((self.n, x.shape[1]), x.dtype)
        on.disagreement(x if x.flags.c_contiguous else x.copy(), self.ptr, self.head, weights, out)
        return out

    @property
    def has_hooks_on_arrival(self) -> bool:
        return self.seam is not None and self.seam.has("incoming", "combine")

    def _combined(self, x: Array, own: Array | None, other: Array, weights: Array | None) -> Agents:
        """Sum the differences of two rows of x for each arc. Without `own`, the arcs have the first rows of x."""
        heard = x.take(other, axis=0)
        if self.seam is not None:
            heard = self.seam.incoming(heard)
        apart = blend(-1.0, heard, 0.0, heard, 1.0, x[: self.m] if own is None else x, own, out=heard)
        if self.seam is not None and self.seam.has("combine"):
            return self.seam.combine(apart, weights)
        if weights is not None:
            apart *= weights[:, None]
        return self.total(apart)
