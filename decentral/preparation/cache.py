"""What consecutive set-ups in one process share, such as the runs of a study: graph, data, constants, F* and searches."""

from collections.abc import Callable
from typing import Any

import numpy as np

from decentral import logs, problems
from decentral.data import scratch, sparse
from decentral.experiment import Experiment
from decentral.experiment.assembly import Data
from decentral.experiment.graphs import topologies
from decentral.experiment.named_run import NamedRun
from decentral.experiment.own_data import has_free_intercept
from decentral.graph import Graph, MixingMatrix
from decentral.neighborhood.ranks import Ranks
from decentral.roles import Role

MAX_DATA = 1 << 30
"""Bytes of samples up to which a process keeps the data of a run for the next one."""
AFTER_THE_LOSSES = (
    "algorithm", "published", "sweep", "schedule", "extrapolate", "x0", "network", "faults", "record", "time", "transport",
)  # fmt: skip
"""The tables and keys that act only on the rounds. Any other that decides results separates two caches."""
Setting = dict[str, object]


class Cache(dict[str, Any]):
    """The parts of a set-up by name, for the configurations that agree in `_deciding_keys`.

    Attributes:
        previous: The cache of the previous setting, until `inherit` has taken over what still applies.
        warnings: What the making of each part has logged. Every run that uses the part records it.
    """

    def __init__(self, setting: Setting | None = None, previous: Cache | None = None):
        self.setting, self.previous = setting or {}, previous
        self.warnings: dict[str, list[str]] = {}

    def once[T](self, name: str, make: Callable[[], T]) -> T:
        if name in self:
            logs.collect(self.warnings.get(name, []))
        else:
            with logs.collecting_warnings() as self.warnings[name]:
                self[name] = make()
        part: T = self[name]
        return part

    def graph_of_other_seed(self, e: Experiment) -> tuple[Graph, MixingMatrix] | None:
        """The graph and weights of the previous setting, if that differs only in a seed which they do not depend on."""
        previous = self.previous or Cache()
        if "graph" not in previous or previous.setting | {"seed": repr(e.seed)} != self.setting:
            return None
        built: tuple[Graph, MixingMatrix] = previous["graph"]
        is_drawn = e.graph.seed is None and topologies.takes_seed(e.graph.topology)
        if is_drawn or built[0].changes is not None:
            return None
        logs.collect(previous.warnings["graph"])
        return built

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
        if new is None or old is None:
            return
        has_same_keys = _without_seed_and_graph(self.setting) == _without_seed_and_graph(previous.setting)
        if has_same_keys and _have_same_rows(new, old):
            names = ["constants", "f_star"]
            if self["graph"][0] is previous["graph"][0]:  # the same graph
                names.append("searches")
            self.update({name: previous[name] for name in names if name in previous})
            self.warnings |= {name: previous.warnings[name] for name in names if name in previous.warnings}


_last = Cache()


def cache_for(e: Experiment, run: NamedRun, ranks: Ranks, variant: object) -> Cache:
    """The cache of the last set-up if it had the same setting and `variant` of its losses, else a new one.

    Nothing is shared under MPI, where all ranks would have to agree, nor with users' code, which may have changed.
    The rows of an estimator have no digest, and must not outlive its fit.
    """
    global _last
    if ranks.comm is not None or not scratch.may_use_files():
        return Cache()
    if e.problem_keys.has_prox or not e.kind.is_reusable:
        return Cache()
    topology, problem = e.graph.topology, e.problem_keys.name
    built_in_graph = topology.startswith("file:") or topologies.family_of(topologies.parse(topology)[0])
    if not built_in_graph or problem not in problems.NAMES or ":" in e.data_keys.name:
        return Cache()
    setting = _deciding_keys(e, run) | {"derived": (e.gone, e.objective, has_free_intercept(e), variant)}
    if _last.setting != setting:
        _last.previous = None
        _last = Cache(setting, _last)
    return _last


def _deciding_keys(e: Experiment, run: NamedRun) -> Setting:
    """Return each key that may decide the graph, the data or the losses, with the digest of a file in place of its path."""
    values = {**e.by_key, **run.contents}
    return {
        key: repr(value)
        for key, value in values.items()
        if e.roles.of(key) not in (Role.OUTPUT, Role.STOPPING) and key.partition(".")[0] not in AFTER_THE_LOSSES
    }


def _without_seed_and_graph(setting: Setting) -> Setting:
    """These keys reach the losses only through the rows that each agent gets."""
    return {key: value for key, value in setting.items() if key.partition(".")[0] not in ("seed", "graph")}


def _have_same_rows(one: Data, other: Data) -> bool:
    arrays = ((data.owner, data.dataset.y, data.dataset.weights, data.dataset.X) for data in (one, other))
    return all(map(sparse.equal, *arrays))
