"""This module tracks the *active* ranks of one model, which take part in its exchanges, and the graph between them.

The active ranks form the model's *team*. A rank that has stopped training leaves the team. The graph is then repaired
as it is after a rank has died, and the remaining ranks get their own MPI communicator.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from decentral import algorithms, logs
from decentral.algorithms.abilities import exchanges_mean
from decentral.algorithms.delay import exchanges_in_flight
from decentral.algorithms.parts import most_parts
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph, build_mixing, without
from decentral.experiment.graphs import topologies
from decentral.graph import Graph, MixingMatrix, mixing
from decentral.graph.pairing import Pairing
from decentral.launcher import survivable
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.torch import tensors
from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.ranks.connection import Connection, connect
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.link import Link, Traffic
from decentral.torch.loop.ranks.siblings import Siblings

if TYPE_CHECKING:
    from decentral.transport.channel import Channel

TAGS_PER_MODEL = 4
MODELS = 5_000
"""The MPI tags of the models' messages repeat after this many models."""


@dataclass
class Partners:
    """The schedule that tells one rank with which neighbor it is paired in each exchange.

    Attributes:
        weights: The mixing matrix, whose graph is split into the matchings that the exchanges cycle through.
        names: The rank of each node (agent) of the graph, as the launcher numbered it.
        agent: The number of this rank's agent in the graph.
        rotates: Whether a matching is skipped at regular intervals, so that optimizers that step in turn do not always
            meet the same partners.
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
        """Return this rank's partner in an exchange, or None if it has no partner in that one."""
        other = int(self.pairing.partners(self._round(exchange))[self.agent])
        return None if other == self.agent else self.names[other]


class Team:
    """The ranks that currently take part in the exchanges of one model, and their communication channels.

    These ranks are called active. A rank becomes inactive if it stops training while the others go on, as when its data run out.

    Attributes:
        experiment: The configuration of the graph and the method for all ranks that called `join`.
        has_optimizer: Whether the script has passed an optimizer to `join`.
        names: The active ranks, as the launcher numbered them.
        ranks: The group of the active ranks, for collective calls. On an inactive rank, it holds only that rank.
        hood: This rank's connection to its neighbors in the graph, as built by the last call of `connect`.
        channel_graph: The graph of the short messages beside the exchanges. With a common model it is a binary tree.
        lag: The number of exchanges for which such a message may travel.
        model_size: The entries of all parameters, including the frozen ones.
        siblings: The ranks with which this one divides the messages of its agent.
        direct: The bytes sent and the seconds waited by the method `pairs`, which talks to one partner at a time and not through `hood`.
        rotates: Whether `pairs` skips an entry now and then as it cycles through its list of partners. Two optimizers that update
            one parameter in turn need this: with a list of two, each optimizer would always meet the same partner.
    """

    hood: Neighborhood
    channel_graph: Graph
    lag = 1
    model_size = 0

    def __init__(self, job: Job, number: int, experiment: Experiment, has_optimizer: bool):
        self.experiment = experiment
        self.has_optimizer = has_optimizer
        self.names = list(job.ranks.names)
        self.own_name = self.names[job.ranks.rank]
        self.ranks = job.ranks
        self.direct = Traffic()
        self.siblings = Siblings()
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
        """Return whether all ranks of the job take part in the exchanges."""
        return self.names == self._job.ranks.names

    def form(self, group: Ranks, stays: bool) -> None:
        """Form a new team from the ranks of `group` that pass `stays=True`.

        All ranks of the group must call it, after `disconnect`.
        """
        former = self.ranks
        self.names = [name for name, member in group.all_gather((self.own_name, stays)) if member]
        if self.is_complete:
            self.ranks = self._job.ranks
        else:
            self.ranks = group.subset(stays)
        if former is not self._job.ranks and former.comm is not None and not survivable():
            former.comm.Free()

    def connect(
        self, parameters: dict[str, Exchanged], device: str = "cpu", saved_keys: dict[str, Any] | None = None
    ) -> Connection:
        """Build the graph and the method for the active ranks, all of which must call it.

        `saved_keys` are keys of the method that a saved state has fixed.
        """
        dtype: Any = str(tensors.working_type(one.tensor for one in parameters.values())).removeprefix("torch.")
        d = sum(one.size for one in parameters.values())
        algorithm = self._method_for(d) | (saved_keys or {})
        experiment = replace(self._for_members(), dtype=dtype, device=device, algorithm=algorithm)
        first = not self._rank_of_agent
        with logs.listening(logs.to_stderr, mute=not first or self._job.world.rank > 0):
            connection = connect(experiment, self.ranks, d, has_begun=bool(saved_keys))
        self.hood = connection.hood
        self.lag = exchanges_in_flight(connection.method)
        self.channel_graph = self.hood.graph
        if exchanges_mean(connection.method) and self.ranks.size > 1:
            self.channel_graph = topologies.build("tree", self.ranks.size)
        if first:
            self._rank_of_agent = [self.names[rank] for rank in self.hood.placement]
            self._graph_changes = self.hood.graph.changes is not None
        self._connected = True
        return connection

    def move(self, placement: list[int]) -> None:
        """Give each node of the graph another rank. All ranks must be active, and call it after `disconnect`."""
        self.experiment = replace(self.experiment, transport=replace(self.experiment.transport, placement=placement))
        self._rank_of_agent = [self.names[rank] for rank in placement]

    def _method_for(self, d: int) -> dict[str, Any]:
        """Return the table [algorithm], with fewer parts for as long as the trainable parameters are too few for them."""
        table = self.experiment.algorithm
        most = most_parts(d)
        is_inner = issubclass(algorithms.load(table["name"]), algorithms.LTADMMCCInner)
        if is_inner and most < table.get("parts", 1) <= most_parts(self.model_size):
            return table | {"parts": most, "delay": min(table["delay"], most)}
        return table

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
        """Return this rank's partners among the active ranks. This needs no communication."""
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
        """Return this rank's node number in the graph, followed by those of its neighbors.

        A checkpoint stores this list, because the saved state of the method is valid only at the same place in the graph.
        """
        agent = int(self.hood.agents[0])
        return [agent, *self.hood.graph.neighbors(agent).tolist()]

    def open_channel(self, number: int, agents: list[int] | None = None) -> Channel:
        """Open a stream of messages to some agents, by default to the neighbors in `channel_graph`.

        `number` selects the stream's MPI tags. The `Monitor` uses 0, an engine may use 1 and 3, and the `Relay` uses 2.
        """
        from decentral.transport.channel import Channel  # it starts MPI

        agents = agents or self.channel_graph.neighbors(int(self.hood.agents[0])).tolist()
        neighbors = self.hood.placement[agents].tolist()
        self._channels.append(Channel(self.ranks.comm, neighbors, self._first_tag + number))
        return self._channels[-1]

    def drain(self, where: str) -> None:
        """Wait until all messages of the channels have been sent. `where`, such as "after step 5", appears in a timeout error."""
        for channel in self._channels:
            channel.drain(where)

    def revoke(self) -> None:
        """Revoke the team's own communicator after ranks have died, so that no rank keeps waiting on it."""
        if self.ranks is not self._job.ranks and self.ranks.comm is not None:
            self.ranks.comm.comm.Revoke()

    def abandon(self) -> None:
        """Abandon the messages in flight on all channels, after ranks have died."""
        for channel in self._channels:
            channel.abandon()

    def keep_survivors(self) -> None:
        """Remove the dead ranks from the team. If no active rank has survived, all surviving ranks become active.

        `form` must be called before the next `connect`.
        """
        self.names = [name for name in self.names if name in self._job.ranks.names] or list(self._job.ranks.names)

    def disconnect(self) -> None:
        """Close the channels and the neighborhood. All active ranks must call it."""
        if self._connected:
            self._earlier_traffic = self.traffic() - (self.direct.sent, self.direct.waited)
            self._channels = []
            self._connected = False
            self.hood.close()

    def traffic(self) -> Array:
        """Return the bytes that this rank has sent, and the seconds that it has waited for its neighbors."""
        sources: list[Any] = [self.hood, *self._channels] if self._connected else []
        return sum((np.array([one.sent, one.waited]) for one in [*sources, self.direct]), self._earlier_traffic)
