"""Which layout holds in which round, and the device on which its arrays are kept."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.kernels.devices import Device
from decentral.neighborhood.layout import Layout
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.unreliable import Unreliable, failures, on_working_edges, unchanged
from decentral.state import Agents, Arcs, Array


class Turns(Layout):
    """A layout that follows the rounds, through a changing graph, lost messages and agents that rest."""

    first = 0
    """The run had completed this many rounds when the method was restarted. Error messages add it to the round."""
    keeps = 0
    """Layouts of a randomly changing graph are cached until they hold this many agents and arcs in total."""
    asynchronous = False
    """If true, the layout keeps the arcs that fail in a round, and the method handles them with `unless_lost`."""
    keeps_replicas = False
    """Whether agents rest while the method's state has known rows or arcs. The layout then keeps its shape."""
    meter: Meter | None = None
    """It counts the traffic of each arc, if lost messages are sent again or the modelled time needs it."""
    defers = False
    """Whether `later` defers its work. `decentral.rounds` sets it during a round of a method that `overlaps`."""
    _round = -1  # This is the round of the last exchange or mean.
    will_send = False
    """Whether deferred work sends messages, so that the traffic counters lack a part of the last round."""

    def __init__(self, graph: Graph, mixing: MixingMatrix, seed: int, dtype: Any, placement: Array, rank: int):
        self.graph, self.mixing, self.seed, self.dtype = graph, mixing, seed, np.dtype(dtype)
        self.placement, self.rank = placement, rank
        self.ranks = int(self.placement.max()) + 1
        self.device: Device | None = None
        self.every: Array | None = None
        self._layouts: dict[Any, Layout] = {}
        self._failing: dict[Any, Layout] = {}  # These layouts include the failures of their round.
        self._turned: Any = None  # This is the key of the current layout.
        self._deferred: list[tuple[int, Layout, Callable[[], object]]] = []
        self.turn(0)
        self.taking_part = 0
        self.take_part(None)

    def turn(self, k: int) -> bool:
        """Switch to the edges and weights of round k, and return whether any local agent takes part in that round.

        Edges of agents that skip the round are left out. The choice depends only on k, the seed and `every`, so all
        ranks agree on it without communication.
        """
        if self.meter is not None:
            self.meter.turn(self.seed, max(k - self.first, 0))
        if isinstance(self.mixing, Unreliable) or (self.asynchronous and self.graph.changes is not None):
            self._turn_with_failures(k)
            return True
        period, who = self.mixing.period, None if self.every is None else k % self.every == 0
        key: Any = who.tobytes() if who is not None else k % period if period else k
        if key != self._turned:
            if key not in self._layouts:
                if (
                    not period
                    and self._layouts
                    and len(self._layouts) * (self.graph.n_agents + self.now.graph.n_arcs) >= self.keeps
                ):
                    self._clear()
                if who is None:
                    self._layouts[key] = Layout(self.mixing.at(k), self.placement, self.rank, self.dtype, self.give)
                else:
                    self._layouts[key] = self._among(who)
            self._use(self._layouts[key])
            self._turned = key
        return who is None or self.keeps_replicas or bool(who[self.agents].any())

    def _among(self, who: Array) -> Layout:
        """Return the layout of a round in which only the agents of the mask `who` take part."""
        now = self.mixing if self.keeps_replicas else self.mixing.among(who)
        layout = Layout(now, self.placement, self.rank, self.dtype, self.give)
        if who.all():
            return layout
        if self.keeps_replicas or not who[layout.agents].all():
            layout.asleep = ~who[layout.agents]
        if self.keeps_replicas:  # Resting agents still listen, or their replicas would fall behind.
            sends = who[self.graph.tail[layout.arcs]]
            is_used = sends & who[self.graph.head[layout.arcs]]
            layout.sending_arcs = layout.arcs[sends]
            layout.sending = len(layout.sending_arcs)
            layout.idle = {"known": ~who[layout.known], "arcs": ~is_used}
            # An unused arc leads back to its tail, so it adds nothing to a disagreement.
            unused = self.give(np.flatnonzero(~is_used))
            layout.head[unused] = layout.tail[unused]
        return layout

    def _turn_with_failures(self, k: int) -> None:
        """Select the layout of round k on an unreliable network.

        An asynchronous method keeps the whole graph. Any other method gets only the edges that deliver in both
        directions.
        """
        key = self.seed, self.first, k
        if key not in self._failing:
            if len(self._failing) * (self.graph.n_agents + self.graph.n_arcs) >= self.keeps:
                self._failing.clear()
                if not self.asynchronous:  # An asynchronous method has one layout for all rounds.
                    self._clear()
            self._failing[key] = self._with_failures(k, key)
        self._use(self._failing[key])

    def _use(self, layout: Layout) -> None:
        """Make `layout` the current one. Its attributes are copied, because algorithms read them in their inner loops."""
        self.layout = layout
        vars(self).update(vars(layout))

    def _with_failures(self, k: int, key: Any) -> Layout:
        """Return the layout of round k, including the agents that sleep and the messages that are lost."""
        now = self.mixing.at(k)
        fails = failures(self.mixing, now, self.seed, max(k - self.first, 0))
        key = "whole graph" if self.asynchronous else key
        if key not in self._layouts:
            usable = self.mixing if self.asynchronous else on_working_edges(now, self.graph, fails.delivered)
            self._layouts[key] = Layout(usable, self.placement, self.rank, self.dtype, self.give)
        layout = copy(self._layouts[key])
        layout.sending_arcs = np.flatnonzero(fails.sent & (self.placement[self.graph.tail] == self.rank))
        layout.sending = len(layout.sending_arcs)
        asleep, arcs = ~fails.awake[layout.agents], layout.arcs
        if asleep.any():
            layout.asleep = asleep
        if self.asynchronous:
            outgoing, incoming = fails.delivered[arcs], fails.delivered[self.graph.reverse[arcs]]
            layout.failed = self.give(np.flatnonzero(~outgoing)), self.give(np.flatnonzero(~incoming))
        return layout

    def keep_arcs(self, asynchronous: bool) -> None:
        """Choose whether an arc stays in the graph in rounds in which its message is lost. All ranks must pass the same value.

        Asynchronous methods pass True, and use `unless_lost`. With False, the whole edge is removed for that round.
        """
        if asynchronous != self.asynchronous and (isinstance(self.mixing, Unreliable) or self.graph.changes):
            self._clear()
        self.asynchronous = asynchronous

    def unless_lost(self, received: Sequence[Arcs], sent: Sequence[Arcs] = ()) -> AbstractContextManager[None]:
        """Return a context manager that undoes, at its end, the in-place updates of arcs whose message is lost in this round.

        Args:
            received: Arrays whose row i→j changes only if the message from j reaches i.
            sent: Arrays whose row i→j changes only if the message from i reaches j.
        """
        if self.failed is None:
            return nullcontext()
        outgoing, incoming = self.failed
        return unchanged([(rows, outgoing) for rows in sent] + [(rows, incoming) for rows in received])

    def rest(self, every: Array | None) -> None:
        """Let agent i take part only in rounds that are multiples of `every[i]`, or in all rounds if `every` is None.

        It takes effect in the next round. A resting agent keeps its state, and its edges are not used. If the state has
        known rows or arcs, its neighbors still send to it. All ranks must pass the same value, of shape (N,).

        Raises:
            ConfigError: If the network is unreliable, or the graph changes.
        """
        if every is not None and (isinstance(self.mixing, Unreliable) or self.graph.changes is not None):
            raise ConfigError(
                "hood.rest needs a static graph and a reliable network: use the argument silent of exchange"
            )
        if every is not None or self.every is not None:
            self._clear()
        self.every = every

    def take_part(self, who: Array | None) -> None:
        """Restrict `mean` and `gather` to the agents of the mask `who`, shape (N,). None selects all agents.

        All ranks must pass the same value.
        """
        if who is None and self.taking_part == self.graph.n_agents:
            return
        self.who = np.ones(self.graph.n_agents, bool) if who is None else who
        self.awake = np.flatnonzero(self.who[self.agents])  # These are local row indices.
        self.taking_part = int(np.count_nonzero(self.who))

    def awake_rows(self, rows: Agents) -> Agents:
        """Return the rows of the local agents that `take_part` has selected. An array that has only those is returned unchanged."""
        return rows if len(rows) == len(self.awake) else rows[self.awake]

    def later(self, work: Callable[[], object], sends: bool = False) -> None:
        """Call `work`, which finishes an exchange of this round, at the next `settle`. The next gradient may come first.

        `work` sees the edges of this round. It must not write x or the estimator's memory. It is called at once unless
        the method declares `overlaps`, and a run on several ranks drives it. If it `sends` messages of its own, a run
        settles before it records the traffic of the round.
        """
        if not (self.defers or self._deferred):
            work()
            return
        self._deferred.append((self._round, self.layout, work))
        self.will_send |= sends

    def settle(self, up_to: float = math.inf) -> None:
        """Do the work that was passed to `later`, in order. The state of the method is then complete.

        Args:
            up_to: A round. The exchanges of later rounds stay in flight.
        """
        if not self._deferred:
            return
        current = self.layout
        deferred = [(layout, work) for k, layout, work in self._deferred if k <= up_to]
        del self._deferred[: len(deferred)]
        self.will_send &= bool(self._deferred)
        for layout, work in deferred:
            self._use(layout)
            work()
        self._use(current)

    def _clear(self) -> None:
        """Discard the cached layouts of all rounds."""
        self.forget()
        self._layouts.clear()
        self._failing.clear()
        self._turned = None

    def forget(self) -> None:
        """Release the buffers of all exchanges. They are allocated again when needed."""
        self.settle()
        for layout in self._layouts.values():
            for exchange in layout._exchanges.values():
                exchange.free()
            layout._exchanges.clear()

    def to_device(self, device: Device) -> None:
        """Keep the rows and the layout's arrays on `device` from now on."""
        self.device = device
        self._clear()
        self.turn(0)

    def give(self, rows: Any) -> Any:
        """Copy a host array to the device. A slice is returned unchanged, as is any array if there is no device."""
        return rows if self.device is None or isinstance(rows, slice) else self.device.give(rows)
