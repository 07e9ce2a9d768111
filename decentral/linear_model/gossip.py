"""The configured run behind `fit`. It has no run folder."""

import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.data import lazy, scratch, sparse
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
from decentral.data.rank_samples import DividedSamples
from decentral.data.site_paths import names_of
from decentral.errors import EstimatorError, counted
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph
from decentral.experiment.from_python import configure
from decentral.linear_model import messages
from decentral.linear_model.pooling import on_each
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.problems.sparse_coordinates import AnyCoordinates
from decentral.random import long_words
from decentral.runner.driver import run_for_fit
from decentral.state import Array

GRADIENT = "grad_norm_sq"


class CheckedSamples(DividedSamples):
    """The rows that `fit` has checked. The run reads them once, and no later run will ask whether they have changed."""

    def read(self, table: Mapping[str, Any], agent: str, nodes: Nodes | None = None) -> Raw:
        own = self.rows[agent]
        X = lazy.of_array(self.X)
        if isinstance(X, lazy.Rows):
            X.origin = lazy.Origin.MAPPED  # They outlive the run, so it needs no copy of them.
        raw = Raw(sparse.taken(X, own), self.y[own], regression=table["regression"])
        if self.weights is not None:
            raw.weights = self.weights[own]
        return raw

    def digest(self, table: Mapping[str, Any], agent: str) -> str:
        return agent


@dataclass(frozen=True)
class Result:
    """The mean (outputs, features) of the agents' final models."""

    model: Array
    rounds: int


def run(rows: Rows, keys: dict[str, Any], coordinates: AnyCoordinates, tolerance: float, ranks: Ranks) -> Result:
    """Run until the gradient norm is at most `tolerance`. COLLECTIVE.

    `keys` are further arguments of `configure`.
    """
    data = keys["data"] | {"X": rows.X, "y": rows.y, "sample_weight": rows.weights, "per_rank": True}
    with scratch.in_memory(), ExitStack() as cleanup:
        keys = keys | {
            "data": data,
            "target": {GRADIENT: max(tolerance**2, np.finfo(float).tiny)},
            "record": {"metrics": [GRADIENT], "final": "mean"},
            "rounds": "auto",
            "newton_finish": True,
        }
        if not isinstance(keys["graph"], str):
            keys["out"] = on_each(ranks, lambda: cleanup.enter_context(_folder_for_graph()))
        experiment = on_each(ranks, lambda: _experiment(keys, rows, ranks))
        ended = run_for_fit(experiment, ranks, coordinates)
    if ended.status not in ("target", "finished") or ended.mean is None:
        k = ended.ending.round
        raise EstimatorError(f"the fit has diverged in round {k}: choose another algorithm or compressor")
    mean = ranks.share(lambda: ended.mean)  # Each rank has rounded its own.
    rounds = sum(attempt.round or 0 for attempt in ended.attempts)  # max_rounds limits this sum.
    return Result(np.asarray(mean, np.float64).reshape(-1, coordinates.features), rounds)


def _folder_for_graph() -> tempfile.TemporaryDirectory[str]:
    """`configure` saves a graph object to a file, from which the run reads it."""
    try:
        return tempfile.TemporaryDirectory(prefix="decentral-fit-", ignore_cleanup_errors=True)
    except OSError:
        raise EstimatorError(
            'graph is an object, which needs a temporary folder: set TMPDIR to a writable one, or give a name such as "ring" '
            "or the path of a graph file"
        ) from None


def _experiment(keys: dict[str, Any], rows: Rows, ranks: Ranks) -> Experiment:
    """Return the experiment in which each rank is an agent, or in which a single process divides its rows at random."""
    with messages.as_estimator_error():
        experiment = configure(**keys)
        graph = build_graph(experiment)
    agents = graph.n_agents
    if ranks.size > 1 and agents != ranks.size:
        raise EstimatorError(
            f"graph has {agents} agents, and {ranks.size} ranks call fit: give a graph with one agent for each rank, "
            'or a family without a size, such as "ring"'
        )
    count = len(rows.y)
    names = names_of(graph.names, graph.ids)
    if ranks.size > 1:
        parts = dict.fromkeys(names, np.arange(count))
    elif count < agents:
        raise EstimatorError(f"X has {counted(count, 'sample')}, and graph has {agents} agents that need one each")
    else:
        parts = dict(zip(names, _random_parts(count, agents, experiment.seed), strict=True))
    samples = CheckedSamples(rows.X, rows.y, rows.weights, parts)
    return replace(experiment, samples=samples)


def _random_parts(count: int, agents: int, seed: int) -> list[Array]:
    """Return the sorted rows of each agent."""
    ends = np.cumsum([len(part) for part in np.array_split(np.arange(count), agents)])[:-1]
    order = np.argpartition(long_words(seed, count, 0), ends)
    return [np.sort(part) for part in np.split(order, ends)]
