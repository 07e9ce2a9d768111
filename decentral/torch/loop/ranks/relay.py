"""A sum over all ranks for which nobody waits. It is relayed along a spanning tree of the graph, one edge per exchange.

A rank sends each neighbor in the tree its own term, plus the latest sums from its other neighbors. So every rank's term
arrives exactly once, and is as many exchanges old as the rank is far away. The results do not depend on timing.
With a delay of several exchanges, a message travels for that long, and only then is the next one sent.

Vogels et al. RelaySum for decentralized deep learning on heterogeneous data. NeurIPS 2021.
"""

from collections import defaultdict, deque
from copy import deepcopy
from dataclasses import asdict
from typing import Any

import msgspec
import numpy as np
import torch

from decentral.graph import Graph
from decentral.state import Array
from decentral.torch.loop.ranks.common_norms import CommonNorm
from decentral.torch.loop.ranks.team import Team

Terms = dict[int, Array]
"""Vectors of float32, by a number that says to which sum they belong. A negative one reaches only the neighbors."""


class Relay:
    """This rank's part of such sums. All active ranks must call `send` in each exchange.

    Attributes:
        age: A term is at most this many exchanges old.
        exchange: The number of the next exchange.
        norms: The messages also spread these, by the number of their sum.
    """

    def __init__(self, team: Team):
        agent = int(team.hood.agents[0])
        graph = team.channel_graph
        parents = _parents(graph)
        neighbors = [
            other for other in graph.neighbors(agent).tolist() if parents[other] == agent or parents[agent] == other
        ]
        self._channels = [team.open_channel(2, [other]) for other in neighbors]
        self.exchange = 0
        self.norms: dict[int, CommonNorm] = defaultdict(CommonNorm)
        self._spreading_time = team.lag * (1 + _diameter(parents)) - 1
        self._own: Terms = {}
        self._heard: list[Terms] = [{} for _ in self._channels]
        self._awaited = ""  # If messages are on their way, this says from which step.
        self._arrived = list(self._heard)
        self._lag = team.lag
        self._latest: Terms = {}
        self.age = team.lag * (1 + min(team.ranks.size - 1, 2 * team.channel_graph.diameter_bounds[1]))
        self._pause = 0  # the exchanges until the messages are due

    def offer(self, number: int, term: Array) -> None:
        """Set this rank's term of a sum for the next exchange."""
        self._own[number] = self._latest[number] = term

    def repeat(self, number: int) -> None:
        """Offer the last term of a sum again, if there was one."""
        if number in self._latest:
            self._own[number] = self._latest[number]

    def of_others(self, number: int) -> list[Array]:
        """Return vectors that add up to the other ranks' latest terms."""
        if not self._pause:
            self.receive()
        return [terms[number] for terms in self._heard if number in terms]

    def settle_norms(self) -> None:
        """Adopt the norms that have reached all ranks by now."""
        if not self._pause:
            self.receive()
        due = self.exchange - self._spreading_time
        for norm in self.norms.values():
            if due in norm.travelling:
                norm.settle(due, norm.travelling[due])

    def send(self, where: str) -> None:
        self.settle_norms()
        self.exchange += 1
        if self._pause:
            self._pause -= 1
            return
        self._pause = self._lag - 1
        norms = {number: norm.travelling for number, norm in self.norms.items()}
        for channel, from_there in zip(self._channels, self._heard, strict=True):
            sums = dict(self._own)
            for terms in self._heard:
                for number, term in terms.items() if terms is not from_there else ():
                    if number >= 0:
                        sums[number] = sums.get(number, 0) + term
            encoded = {number: total.tobytes() for number, total in sums.items()}
            channel.send_sized(msgspec.msgpack.encode((encoded, norms)))
        self._own = {}
        self._awaited = where

    def receive(self) -> None:
        """Wait for the messages on their way. They count only once they are due."""
        for k, channel in enumerate(self._channels if self._awaited else ()):
            (message,) = channel.receive_sized(self._awaited)
            sums, norms = msgspec.msgpack.decode(message.data)
            for number, travelling in norms.items():
                for exchange, estimate in travelling.items():
                    self.norms[number].hear(exchange, estimate)
            self._arrived[k] = {number: np.frombuffer(total, np.float32) for number, total in sums.items()}
        self._awaited = ""
        if not self._pause:
            self._heard = list(self._arrived)

    def state_dict(self) -> dict[str, Any]:
        """Return the entries of a training state."""
        return {
            "relay": _as_tensors([self._own, *self._heard]),
            "relayed": (self._pause, _as_tensors(self._arrived)),
            "offered": _as_tensors([self._latest]),
            "norms": (self.exchange, {number: asdict(norm) for number, norm in self.norms.items()}),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._own, *self._heard = _as_arrays(state["relay"])
        self._pause, arrived = state.get("relayed", (0, state["relay"][1:]))
        self._arrived = _as_arrays(arrived)
        (self._latest,) = _as_arrays(state.get("offered", [{}]))
        self.exchange, norms = deepcopy(state.get("norms", (0, {})))
        self.norms.update({number: CommonNorm(**norm) for number, norm in norms.items()})


def _as_tensors(every: list[Terms]) -> list[dict[int, torch.Tensor]]:
    return [{number: torch.from_numpy(term.copy()) for number, term in terms.items()} for terms in every]


def _as_arrays(every: list[dict[int, torch.Tensor]]) -> list[Terms]:
    return [{number: term.cpu().numpy().copy() for number, term in terms.items()} for terms in every]


def _parents(graph: Graph) -> dict[int, int]:
    """Return each agent's parent in a breadth-first search from agent 0, in the order of that search."""
    parents = {0: -1}
    waiting = deque([0])
    while waiting:
        parent = waiting.popleft()
        for child in graph.neighbors(parent).tolist():
            if child not in parents:
                parents[child] = parent
                waiting.append(child)
    return parents


def _diameter(parents: dict[int, int]) -> int:
    heights = dict.fromkeys(parents, 0)
    longest = 0
    for child, parent in reversed(parents.items()):
        if parent >= 0:
            longest = max(longest, heights[parent] + heights[child] + 1)
            heights[parent] = max(heights[parent], heights[child] + 1)
    return longest
