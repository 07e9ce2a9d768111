"""Predict the memory, the traffic and the disk space of a rank, without holding the states of all agents."""

import math
from collections import Counter
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral import algorithms
from decentral.algorithms.abilities import exchanges_mean
from decentral.algorithms.base import compressor_of
from decentral.algorithms.own_optimizer import down_compressor
from decentral.algorithms.parts import parts_of
from decentral.data import sparse
from decentral.experiment import Experiment
from decentral.graph import Graph, MixingMatrix
from decentral.logs import byte_text
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import OF_MEAN
from decentral.neighborhood.coded_mean import divides_mean
from decentral.state import Array, rows
from decentral.transport.collectives import SMALL_MEAN


@dataclass(frozen=True)
class Footprint:
    """What a method costs on a problem, in bytes, whatever the graph.

    Attributes:
        model: One model.
        state: Per row of each kind of `decentral.state`. That of "samples" is per agent.
        message: Per round and arc, or what a client uploads in a round of a federated method.
        first_message: The same before the first round, as when the agents start apart.
        dtype: The type of the parameters.
    """

    model: float
    state: dict[str, float]
    message: float
    first_message: float = 0.0
    dtype: Any = np.float32

    @property
    def d(self) -> int:
        """The number of parameters."""
        return int(self.model) // np.dtype(self.dtype).itemsize


def state_bytes(state: Any, scale: float = 1.0) -> dict[str, float]:
    """Return `Footprint.state` for a model that is `scale` times as large as that of this state."""
    found: Counter[str] = Counter()
    for _, kind, array in rows(state):
        count = len(state.x) if kind == "samples" else len(array)
        found[kind] += round(scale * array.nbytes / max(count, 1))
    return {kind: found[kind] for kind in ("agents", "known", "arcs", "samples")}


class RankCosts:
    """The costs of a run. Each attribute and result has an entry for each rank."""

    def __init__(self, method: Any, footprint: Footprint, graph: Graph, weights: MixingMatrix, placement: Array):
        self.method = method
        self.footprint = footprint
        self.ranks = int(placement.max()) + 1
        self.agents = np.bincount(placement)
        self.arcs = self._count(placement[graph.tail])
        crosses = placement[graph.tail] != placement[graph.head]
        tails = graph.tail[crosses]
        # An agent's message goes once to each rank that has neighbors of it.
        senders, receivers = np.unique([tails, placement[graph.head[crosses]]], axis=1)
        self.halo = self._count(receivers)
        is_per_arc = footprint.state["arcs"] or graph.changes or method.matchings
        in_use = weights.sent / max(graph.n_arcs, 1)  # below 1 on a time-varying graph
        self.messages = in_use * self._count(placement[tails if is_per_arc else senders])

    def _count(self, ranks: Array) -> Array:
        return np.bincount(ranks, minlength=self.ranks)

    def checkpoint(self) -> Array:
        state = self.footprint.state
        return self.agents * (state["agents"] + state["known"] + state["samples"]) + self.arcs * state["arcs"]

    def state(self) -> Array:
        return self.checkpoint() + self.halo * self.footprint.state["known"]

    def temporaries(self) -> Array:
        """A gradient and a correction for each agent, the buffers of messages, and the rows that they decode to."""
        parts = parts_of(self.method)
        vectors: Array = 2 * self.agents
        if self.footprint.state["arcs"]:
            vectors = vectors + self.arcs / parts
        if compressor_of(self.method).name == "eden":  # A single agent decodes in pieces.
            vectors = vectors + np.where(self.agents > 1, self.agents + self.halo, 0) / parts
        return vectors * self.footprint.model + self._message_buffers()

    def _message_buffers(self) -> Array:
        messages = self.agents if self.method.common else self.messages
        return 2 * messages * self.footprint.message

    def on_gpu(self, problem: Any) -> dict[str, float]:
        """Return the bytes on the GPU of the rank that needs most, by their purpose, without activations."""
        agents = self.agents.max()
        temporaries = self.temporaries()
        # The kernels of these methods need no array for a correction.
        if isinstance(self.method, algorithms.PrimalDual | algorithms.LTADMMCCInner):
            temporaries = temporaries - self.agents * self.footprint.model
        fixed = sum(sparse.nbytes(getattr(problem, name)) for name in problem.arrays) * agents / problem.n
        if (module := getattr(problem, "module", None)) is not None:
            fixed += sum(tensor.nbytes for tensor in (*module.parameters(), *module.buffers()))
        parts = {"model and data": fixed, "state": self.state().max(), "temporaries": temporaries.max()}
        return parts | {"mean model": 2 * self.footprint.model}

    def beside_gpu(self) -> dict[str, float]:
        """Return the bytes that such a rank needs on the host in place of the state and the temporaries.

        The starting points pass through a pinned block, which CuPy rounds up to a power of two and keeps.
        """
        block = 2 ** math.ceil(math.log2(self.agents.max() * self.footprint.model))
        result = (self.agents.max() + 1) * self.footprint.model  # the agents' models and their mean
        return {"result": result, "pinned": block + self._message_buffers().max()}

    def traffic(self) -> Array:
        """The bytes that leave the rank in a round."""
        if not self.method.common:
            return self.messages * self.footprint.message
        if self._gathers():
            return self.agents * self.footprint.message * (self.ranks - 1)
        return (self.agents + 1) * self.footprint.message * (self.ranks - 1) / self.ranks

    def _gathers(self) -> bool:
        """Whether every rank receives all messages. Otherwise each sums a range of their columns."""
        if exchanges_mean(self.method):
            return False
        compressor = compressor_of(self.method)
        agents = int(self.agents.sum())
        if compressor.name != "identity" and hasattr(self.method, "compress_down"):
            part = self.footprint.d // parts_of(self.method)
            back = down_compressor(self.method)
            return not divides_mean(compressor, back, part, self.footprint.dtype, agents, self.ranks)
        is_small = agents * self.footprint.model / parts_of(self.method) <= SMALL_MEAN
        return is_small or compressor.name != "identity" or isinstance(self.method, algorithms.SparseLoCo)

    def lines(self, e: Experiment, rounds: int, spacing: int, averages_start: bool) -> list[str]:
        """Describe the traffic and the disk space of the rank that needs most.

        `spacing` is the rounds between two rows of the trace. `averages_start` says whether the metrics of round 0 average the models too.
        """
        traffic = self.traffic().max()
        first = traffic * self.footprint.first_message / (self.footprint.message or 1)
        sends = f"{byte_text(traffic)} per rank and round, {byte_text(first + traffic * rounds)} in all"
        tests_mean = any(not name.endswith(("_agents", "_worst")) for name in e.test_metrics)
        if tests_mean or set(OF_MEAN) & set(e.metrics):
            d, dtype = self.footprint.d, self.footprint.dtype
            travel = Travel.of(self.method, e.kind.is_task, d)
            recorded = -(-rounds // spacing) + averages_start
            reduced = (recorded - 1) * travel.bytes_on_the_way(d, dtype) + travel.bytes_at_the_end(d, dtype)
            if "grad_norm_sq" in e.metrics:
                reduced += recorded * self.footprint.model
            averaging = 2 * reduced * (self.ranks - 1) / self.ranks
            sends += f", and about {byte_text(averaging)} for the metrics of the mean model"
        checkpoint = self.checkpoint()
        if e.record.best:
            checkpoint[0] += self.footprint.model
        final = self.footprint.model
        if e.record.final == "agents":
            final *= self.agents.sum()
        disk = (
            f"disk       a checkpoint takes {byte_text(checkpoint.max())} per rank and {byte_text(checkpoint.sum())} in "
            f"all, and up to three exist at once; rank 0 writes {byte_text(final)} of final models"
        )
        return [f"traffic    {sends}", disk] if self.ranks > 1 else [disk]
