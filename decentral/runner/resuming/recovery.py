"""Recovery from lost agents: which agents continue, and from where.

Agents are lost with their ranks, or because [[faults]] say so. The method is initialized again on the repaired graph, at the models
of the remaining agents. Copies of neighbors, duals and trackers are then consistent as at round 0, and a method that converges from
any start reaches the optimum of the remaining agents. No common round is needed: models of adjacent rounds are as good a start.
"""

from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from msgspec import Struct
from msgspec.structs import replace

from decentral._version import __version__
from decentral.compressors import Identity
from decentral.errors import ConfigError, several
from decentral.experiment import Experiment
from decentral.experiment.assembly import without
from decentral.experiment.graphs import topologies
from decentral.graph import Graph
from decentral.graph.summary import is_listed
from decentral.state import Array
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.run_record import AcceptedChange, Loss
from decentral.transport.overhead import PURPOSES

if TYPE_CHECKING:
    from decentral.loop import Setup
    from decentral.neighborhood.ranks import Ranks

UNDECIDED = -1
"""The round of a loss until the survivors have agreed on it."""


def remaining(e: Experiment, checkpoint: Checkpoint | None, ranks: Ranks) -> Experiment:
    """The configuration of the agents that a checkpoint still has. COLLECTIVE."""
    if checkpoint is None or not (gone := checkpoint.lost_agents):
        return e
    if (count := len(checkpoint.sizes)) < ranks.size:
        if ranks.survive:
            ranks.leave(count)
        lost = several("agent", gone, "was", "were")
        raise ConfigError(f"{lost} lost, and {count} are left: start at most {count} ranks")
    return without(e, gone)


class Progress(NamedTuple):
    """How far a run has come. Survivors may be a round apart, and continue from the largest value of each field.

    `wire_bytes` and `ideal_bits` are the totals of all ranks at the last evaluated row.
    """

    round: float
    seconds: float
    vectors: float
    wire_bytes: float
    ideal_bits: float
    modelled_seconds: float


class OwnTraffic(NamedTuple):
    """The counters of one rank, which add up over the ranks. The first two count since the last evaluated row."""

    wire_bytes: float
    ideal_bits: float
    transport_bytes: float
    saturated: float
    down_bytes: float


class Left(Struct, frozen=True, eq=False):
    """The agents that remain of a run, as this rank sees them.

    Attributes:
        experiment: The configuration of the remaining agents.
        ids: Their numbers in the original graph, shape (N,).
        placement: Their ranks, shape (N,).
        start: The models of this rank's agents, shape (n, d).
        evaluations: The sample gradients that each of them has evaluated, shape (n,).
        graph: The graph before the latest losses.
        overhead_bytes: The value of `Overhead.sent`.
        scale: The value of `Health.scale`.
        lost: The earlier losses, as in `Checkpoint.lost`.
        statistics: The running statistics of this rank's agents, shape (n, s), if their network has any.
        changes: The entry "changes" of run.json.
        first_version: The version that began the run.
    """

    experiment: Experiment
    ids: Array
    placement: Array
    start: Array
    evaluations: Array
    graph: Graph
    progress: Progress
    traffic: OwnTraffic
    overhead_bytes: dict[str, float]
    scale: float
    lost: list[Loss]
    statistics: Array | None = None
    changes: list[AcceptedChange] = []
    first_version: str = __version__

    def without(self, agents: list[int], rank: int, stayed: list[int], names: list[int]) -> Left:
        """Return what remains after the loss of `agents`, and of the ranks that are not in `stayed`.

        Args:
            rank: The number of this rank before the loss.
            stayed: The numbers that the surviving ranks had before the loss, in order.
            names: The launcher's numbers of the lost ranks.
        """
        stays = np.isin(self.placement, stayed) & ~np.isin(self.ids, agents)
        own = stays[self.placement == rank]
        went, placement = self.ids[~stays].tolist(), np.searchsorted(stayed, self.placement[stays])
        loss = Loss(round=UNDECIDED, agents=went, ranks=names, edges=self.graph.n_arcs // 2)
        e = self.experiment
        is_whole_family = topologies.family_of(topologies.parse(e.graph.topology)[0]) and not e.gone
        if not (self.lost or is_whole_family) and is_listed(self.graph):  # A report could not build it again.
            loss.arcs = self.graph.edges.tolist()
        return replace(
            self, experiment=without(self.experiment, went, placement.tolist()), ids=self.ids[stays], placement=placement,
            start=self.start[own], evaluations=self.evaluations[own], lost=[*self.lost, loss],
            statistics=None if self.statistics is None else self.statistics[own],
        )  # fmt: skip

    def common(self, made: Setup) -> Array:
        """Return the starting points (n, d) of this rank's agents. COLLECTIVE.

        These are their models, or the mean of all models if the method keeps one common model.
        """
        if not made.method.common:
            return self.start
        rows = made.hood.to_neighbors(Identity(), made.hood.give(self.start), 0)
        return np.broadcast_to(made.hood.take(made.hood.mean(rows)), self.start.shape)

    def checkpoint(self, ranks: Ranks, folder: Path) -> Checkpoint:
        """Return the checkpoint from which the remaining agents continue. It holds the costs so far, but no state. COLLECTIVE."""
        progress = Progress(*np.max(ranks.all_gather(list(map(float, self.progress))), axis=0).tolist())
        traffic = OwnTraffic(*ranks.sum(np.array(self.traffic, np.float64)).tolist())
        overhead = ranks.sum(np.array([self.overhead_bytes[purpose] for purpose in PURPOSES], np.float64))
        k = int(progress.round)
        evaluations = np.zeros(len(self.ids), np.int64)
        evaluations[self.placement == ranks.rank] = self.evaluations
        lost = [loss.copy() for loss in self.lost]
        for loss in lost:
            if loss.round == UNDECIDED:
                loss.round = k
        return Checkpoint(
            round=k,
            first=k,
            seconds=progress.seconds,
            times=[progress.modelled_seconds],
            vectors=int(progress.vectors),
            wire_bytes=int(progress.wire_bytes + traffic.wire_bytes),
            ideal_bits=progress.ideal_bits + traffic.ideal_bits,
            transport_bytes=int(traffic.transport_bytes),
            saturated=int(traffic.saturated),
            down_bytes=int(traffic.down_bytes),
            overhead_bytes=dict(zip(PURPOSES, map(round, overhead), strict=True)),
            parameters={},
            kinds={},
            evaluations=evaluations,
            sizes=np.zeros(len(self.ids), np.int64),
            scale=self.scale,
            lost=lost,
            changes=self.changes,
            version=self.first_version,
            path=next(iter(checkpoints(folder)), folder / "checkpoint" / "none"),
        )


def describe(loss: Loss, left: int) -> str:
    """The message for an entry of "lost" in run.json; `left` agents remain."""
    agents, ranks = several("agent", loss.agents), several("rank", loss.ranks, "was", "were")
    who = f"{ranks} lost with {agents}" if ranks else f"{several('agent', loss.agents, 'was', 'were')} lost"
    return f"{who} at round {loss.round}; {left} agents continue"
