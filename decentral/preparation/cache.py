"""What consecutive set-ups in one process share, such as the runs of a study: graph, data, constants, F* and searches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import numpy as np

from decentral import logs, problems
from decentral.data import scratch, sparse
from decentral.experiment import Experiment
from decentral.experiment.graphs import topologies
from decentral.experiment.own_data import has_free_intercept
from decentral.graph import Graph, MixingMatrix
from decentral.neighborhood.ranks import Ranks

T = TypeVar("T")
MAX_DATA = 1 << 30
"""Bytes of samples up to which a process keeps the data of a run for the next one."""


class Cache(dict[str, Any]):
    """The parts of a set-up by name, for one `Experiment.setting`.

    Attributes:
        previous: The cache of the previous setting, until `inherit` has taken over what still applies.
        warnings: What the making of each part has logged. Every run that uses the part records it.
    """

    def __init__(self, setting: str = "", problem: object = None, previous: Cache | None = None):
        self.setting, self.problem, self.previous = setting, problem, previous
        self.warnings: dict[str, list[str]] = {}

    def once(self, name: str, make: Callable[[], T]) -> T:
        if name in self:
            logs.collect(self.warnings.get(name, []))
        else:
            with logs.collecting_warnings() as self.warnings[name]:
                self[name] = make()
        part: T = self[name]
        return part

    def reuse_graph(self, graph: Graph, weights: MixingMatrix) -> tuple[Graph, MixingMatrix]:
        """The graph and weights of the previous setting if they are equal to these, because their spectra are known."""
        old, old_weights = (self.previous or Cache()).get("graph", (None, None))
        if old is None or (graph.name, weights.name, graph.changes) != (old.name, old_weights.name, None):
            return graph, weights
        new_arrays = graph.tail, graph.head, graph.ids, weights.weights
        same = all(map(np.array_equal, new_arrays, (old.tail, old.head, old.ids, old_weights.weights)))
        return (old, old_weights) if same else (graph, weights)

    def inherit(self) -> None:
        """Take over the results of the previous setting if every agent has the same data, as with many seeds."""
        previous, self.previous = self.previous or Cache(), None
        if "losses" not in self or "losses" not in previous:
            return
        new, old = self["losses"].data, previous["losses"].data
        if new is None or old is None or self.problem != previous.problem or bool(new.shares) != bool(old.shares):
            return
        if all(map(sparse.equal, *((data.owner, data.dataset.y, data.dataset.X) for data in (new, old)))):
            names = ["constants", "f_star"]
            if self["graph"][0] is previous["graph"][0]:  # the same graph
                names.append("searches")
            self.update({name: previous[name] for name in names if name in previous})
            self.warnings |= {name: previous.warnings[name] for name in names if name in previous.warnings}


_last = Cache()


def cache_for(e: Experiment, ranks: Ranks, variant: object) -> Cache:
    """The cache of the last set-up if it had the same setting and `variant` of its losses, else a new one.

    Nothing is shared under MPI, where all ranks would have to agree, nor with users' code, which may have changed.
    The rows of an estimator have no digest, and must not outlive its fit.
    """
    global _last
    if ranks.comm is not None or not scratch.may_use_files():
        return Cache()
    if "prox" in e.problem or not e.kind.is_reusable:
        return Cache()
    topology, problem = e.graph.topology, e.problem["name"]
    built_in_graph = topologies.family_of(topology) or topology.startswith("file:")
    if not built_in_graph or problem not in problems.NAMES or ":" in str(e.data.get("name")):
        return Cache()
    setting = f"{e.setting} {variant}"
    if _last.setting != setting:
        _last.previous = None
        _last = Cache(setting, (e.problem, e.dtype, e.gone, e.objective, variant, has_free_intercept(e)), _last)
    return _last
