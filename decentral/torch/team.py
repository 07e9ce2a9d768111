"""The ranks that train a model, and the graph between them.

A rank that has stopped training leaves the team. The graph is then repaired as it is after a rank has died, and the team has a
communicator of its own.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from decentral import logs
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph, build_mixing
from decentral.experiment.graphs import topologies
from decentral.graph import MixingMatrix, mixing
from decentral.graph.pairing import Pairing
from decentral.launcher import survivable
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.runner.recovery import without
from decentral.state import Array
from decentral.torch import tensors
from decentral.torch.connection import Connection, connect
from decentral.torch.job import Job
from decentral.torch.link import Link, Traffic
from decentral.torch.parameters import Exchanged

if TYPE_CHECKING:
    from decentral.neighborhood.channel import Channel

TAGS_PER_MODEL = 6
MODELS = 5_000
"""The number of models after which the tags of their messages repeat."""


@dataclass
class Partners:
    """The partners of one rank.

    Attributes:
        names: The rank of each agent.
        agent: This rank's.
        rotates: Whether a matching is skipped now and then; see `Team.rotates`.
    """

    weights: MixingMatrix
    names: list[int]
    agent: int
    rotates: bool = False

    def __post_init__(self) -> None:
        self.pairing = Pairing(self.weights)
        self.neighbors = [self.names[agent] for agent in self.weights.graph.neighbors(self.agent)]

    def _round(self, exchange: int) -> int:
        return exchange + exchange // (2 * self.pairing.slots + 1) if self.rotates else exchange

    def slot(self, exchange: int) -> int:
        return self.pairing.slot(self._round(exchange))

    def of(self, exchange: int) -> int | None:
        """Return the partner in an exchange, or None if this rank sits it out."""
        other = int(self.pairing.partners(self._round(exchange))[self.agent])
        return None if other == self.agent else self.names[other]


class Team:
    """The ranks that train one model.

    Attributes:
        experiment: The graph and the method, for all ranks that called `join`.
        has_optimizer: Whether an optimizer of the script makes the steps.
        names: The members, as the launcher numbers them.
        ranks: The members as a group for collective calls. On any other rank, that rank alone.
        hood: The neighborhood of the last `connect`.
        direct: The traffic of its links.
        rotates: Whether optimizers share parameters. They exchange in turn, so with a fixed cycle of matchings each might always
            meet the same partners.
    """

    hood: Neighborhood

    def __init__(self, job: Job, number: int, experiment: Experiment, has_optimizer: bool):
        self.experiment = experiment
        self.has_optimizer = has_optimizer
        self.names = list(job.ranks.names)
        self.own_name = self.names[job.ranks.rank]
        self.ranks = job.ranks
        self.direct = Traffic()
        self.rotates = False
        self._job = job
        self._number = number
        self._first_tag = 2 + TAGS_PER_MODEL * (number % MODELS)
        self._rank_of_agent: list[int] = []
        self._graph_changes = False
        self._channels: list[Channel] = []
        self._connected = False
        self._earlier_traffic = np.zeros(2)

    @property
    def is_member(self) -> bool:
        return self.own_name in self.names

    @property
    def is_complete(self) -> bool:
        """Whether all ranks of the job are members."""
        return self.names == self._job.ranks.names

    def form(self, group: Ranks, stays: bool) -> None:
        """Make a new team of those ranks of a group that stay. Collective over the group, after `disconnect`."""
        former = self.ranks
        self.names = [name for name, member in group.all_gather((self.own_name, stays)) if member]
        if self.is_complete:
            self.ranks = self._job.ranks
        else:
            self.ranks = group.subset(stays)
        if former is not self._job.ranks and former.comm is not None and not survivable():
            former.comm.Free()

    def connect(self, parameters: dict[str, Exchanged], device: str = "cpu") -> Connection:
        """Build the graph and the method for the members. All members must call it."""
        dtype: Any = str(tensors.working_type(one.tensor for one in parameters.values())).removeprefix("torch.")
        experiment = replace(self._for_members(), dtype=dtype, device=device)
        first = not self._rank_of_agent
        with logs.listening(logs.to_stderr, mute=not first or self.ranks.rank > 0):
            connection = connect(experiment, self.ranks, sum(one.size for one in parameters.values()))
        self.hood = connection.hood
        if first:
            self._rank_of_agent = [self.names[rank] for rank in self.hood.placement]
            self._graph_changes = self.hood.graph.changes is not None
        self._connected = True
        return connection

    def _for_members(self) -> Experiment:
        # Slow and lost ranks are handled here, and not by the method.
        experiment = replace(
            self.experiment, transport=replace(self.experiment.transport, on_loss="stop", patience=0.0)
        )
        gone = [agent for agent, name in enumerate(self._rank_of_agent) if name not in self.names]
        if not gone:
            return experiment
        if self._graph_changes:  # a time-varying graph cannot be repaired
            pairs = replace(
                experiment.graph, topology="one-peer", agents=len(self.names), params={}, weights="metropolis"
            )
            return replace(experiment, graph=pairs, transport=replace(experiment.transport, placement="block"))
        placement = [self.names.index(name) for name in self._rank_of_agent if name in self.names]
        return without(experiment, gone, placement)

    def partners(self) -> Partners:
        """Return this rank's partners among the members. Each rank computes them by itself."""
        if not self.is_member or len(self.names) == 1:
            return Partners(mixing(topologies.build("ring", 1)), [self.own_name], 0)
        experiment = self._for_members()
        names = [name for name in self._rank_of_agent if name in self.names]
        if self._graph_changes and len(names) < len(self._rank_of_agent):
            names = self.names
        return Partners(
            build_mixing(experiment, build_graph(experiment)), names, names.index(self.own_name), self.rotates
        )

    def link(self, partner: int, exchange: int, where: str) -> Link:
        return Link(self._job.mailbox(), partner, (self._number, exchange), self.direct, where, self._job.poll)

    def place(self) -> list[int]:
        """Return this rank's agent and its neighbors. A saved state of the exchange holds only there."""
        agent = int(self.hood.agents[0])
        return [agent, *self.hood.graph.neighbors(agent).tolist()]

    def open_channel(self, number: int, long: bool = False) -> Channel:
        """Open a stream of messages to all neighbors. Number 0 is the monitor's, and an engine may use 1 and 2."""
        from decentral.neighborhood.channel import Channel  # it starts MPI

        neighbors = self.hood.placement[self.place()[1:]].tolist()
        self._channels.append(Channel(self.ranks.comm, neighbors, self._first_tag + 2 * number, long))
        return self._channels[-1]

    def drain(self, where: str) -> None:
        """Wait until all messages have left."""
        for channel in self._channels:
            channel.drain(where)

    def revoke(self) -> None:
        """After ranks have died: wake the members that wait on the team's own communicator."""
        if self.ranks is not self._job.ranks and self.ranks.comm is not None:
            self.ranks.comm.comm.Revoke()

    def abandon(self) -> None:
        """After ranks have died: let the messages under way end."""
        for channel in self._channels:
            channel.abandon()

    def keep_survivors(self) -> None:
        """After ranks have died: forget them. If no member is left, all ranks are. `form` must precede the next `connect`."""
        self.names = [name for name in self.names if name in self._job.ranks.names] or list(self._job.ranks.names)

    def disconnect(self) -> None:
        """Close the channels and the neighborhood. Collective over the team."""
        if self._connected:
            self._earlier_traffic = self.traffic() - (self.direct.sent, self.direct.waited)
            self._channels = []
            self._connected = False
            self.hood.close()

    def traffic(self) -> Array:
        """Return the bytes that this rank has sent, and the seconds that it has waited for its neighbors."""
        sources: list[Any] = [self.hood, *self._channels] if self._connected else []
        return sum((np.array([one.sent, one.waited]) for one in [*sources, self.direct]), self._earlier_traffic)
