"""Which layout holds in which round, and the device on which its arrays are kept."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.kernels.devices import Device
from decentral.neighborhood.layout import Layout
from decentral.neighborhood.meter import Meter
from decentral.neighborhood.seam import HiddenHeads, Seam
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
    by_edge = False
    """Whether the state has rows for all arcs that ever occur, while the layout of a round has only those in use."""
    keeps_replicas = False
    """Whether agents rest while the method's state has known rows or arcs. The layout then keeps its shape."""
    meter: Meter | None = None
    """It counts the traffic of each arc, if lost messages are sent again or the modelled time needs it."""
    seam: Seam | None = None
    """It is set during a round of a run with interventions."""
    head: Any = HiddenHeads()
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
        self._whole: Layout | None = None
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
        if isinstance(self.mixing, Unreliable) or (self.graph.changes is not None and self._keeps_absent_arcs):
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
                    self._layouts[key] = self._layout_of(self.mixing.at(k))
                else:
                    self._layouts[key] = self._among(who)
            self._use(self._layouts[key])
            self._turned = key
        return who is None or self.keeps_replicas or bool(who[self.agents].any())

    @property
    def has_failing_edges(self) -> bool:
        """Whether an edge of the graph may be missing in a round."""
        return isinstance(self.mixing, Unreliable) or self.graph.changes is not None

    @property
    def _keeps_absent_arcs(self) -> bool:
        return self.asynchronous and not self.by_edge

    @property
    def whole(self) -> Layout:
        """The layout of all edges that ever occur."""
        if self._whole is None:
            self._whole = Layout(self.mixing, self.placement, self.rank, self.dtype, self.give)
        return self._whole

    def _layout_of(self, now: MixingMatrix) -> Layout:
        layout = Layout(now, self.placement, self.rank, self.dtype, self.give)
        if self.by_edge:
            layout.place_within(self.whole, self.give)
        return layout

    def end_turn(self) -> None:
        """With `by_edge`, select the whole graph until the next `turn`, so that the arcs are those of the state."""
        if self.by_edge:
            self._use(self.whole)
            self._turned = None

    @contextmanager
    def on_whole_graph(self) -> Iterator[None]:
        """Select the `whole` layout within the block."""
        current = self.layout
        self._use(self.whole)
        try:
            yield
        finally:
            self._use(current)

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

        An asynchronous method keeps the arcs that fail. Any other method gets only the edges that deliver in both
        directions.
        """
        key = self.seed, self.first, k
        if key not in self._failing:
            if self._failing and len(self._failing) * (self.graph.n_agents + self.now.graph.n_arcs) >= self.keeps:
                self._failing.clear()
                if not self._keeps_absent_arcs:  # Otherwise one layout serves all rounds.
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
        delivered = fails.delivered
        if self._keeps_absent_arcs:
            layout = copy(self.whole)
            if now.graph is not self.graph:
                delivered = np.zeros(self.graph.n_arcs, bool)
                delivered[fails.arcs] = fails.delivered
        else:
            layout = self._layout_of(now if self.asynchronous else on_working_edges(now, delivered))
            self._layouts[key] = layout
        layout.sending_arcs = fails.arcs[fails.sent & (self.placement[now.graph.tail] == self.rank)]
        layout.sending = len(layout.sending_arcs)
        asleep, arcs = ~fails.awake[layout.agents], layout.arcs
        if asleep.any():
            layout.asleep = asleep
        if self.asynchronous:
            outgoing, incoming = delivered[arcs], delivered[layout.now.graph.reverse[arcs]]
            layout.failed = self.give(np.flatnonzero(~outgoing)), self.give(np.flatnonzero(~incoming))
        return layout

    def keep_arcs(self, asynchronous: bool) -> None:
        """Choose whether an arc stays in the graph in rounds in which its message is lost. All ranks must pass the same value.

        Asynchronous methods pass True, and use `unless_lost`. With False, the whole edge is removed for that round.
        """
        if asynchronous != self.asynchronous and self.has_failing_edges:
            self._clear()
        self.asynchronous = asynchronous

    def follow_edges(self, by_edge: bool) -> None:
        """Set `by_edge`, if edges may fail. All ranks must pass the same value."""
        by_edge = by_edge and self.has_failing_edges
        if by_edge != self.by_edge:
            self._clear()
        self.by_edge = by_edge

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
        for layout in filter(None, [*self._layouts.values(), self._whole]):
            for exchange in layout._exchanges.values():
                exchange.free()
            layout._exchanges.clear()

    def to_device(self, device: Device) -> None:
        """Keep the rows and the layout's arrays on `device` from now on."""
        self.device = device
        self._clear()
        self._whole = None
        self.turn(0)

    def give(self, rows: Any) -> Any:
        """Copy a host array to the device. A slice is returned unchanged, as is any array if there is no device."""
        return rows if self.device is None or isinstance(rows, slice) else self.device.give(rows)
