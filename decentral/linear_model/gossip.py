"""The configured run behind `fit`. It keeps the rows in memory, and only its record in a temporary folder."""

from __future__ import annotations

import signal
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.data import lazy, scratch, sparse
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
from decentral.data.rank_samples import DividedSamples, TableWithSamples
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
from decentral.runner import Outcome
from decentral.runner.driver import run_for_fit
from decentral.runner.models.linear_model import coefficients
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
    with _temporary_folder(ranks) as out, scratch.in_memory():
        keys = keys | {
            "data": data,
            "target": {GRADIENT: max(tolerance**2, np.finfo(float).tiny)},
            "record": {"metrics": [GRADIENT], "final": "mean"},
            "rounds": "auto",
            "out": out,
        }
        experiment = on_each(ranks, lambda: _experiment(keys, rows, ranks))
        outcome = run_for_fit(experiment, ranks, coordinates)
        _raise_if_interrupted(outcome)
        return Result(**ranks.share(lambda: _read_result(outcome, keys["data"]["intercept"])))


@contextmanager
def _temporary_folder(ranks: Ranks) -> Iterator[str]:
    """Yield a folder of this rank. If one rank cannot make it, all raise the error. COLLECTIVE."""
    with ExitStack() as cleanup:

        def make() -> str:
            try:
                folder = tempfile.TemporaryDirectory(prefix="decentral-fit-", ignore_cleanup_errors=True)
            except OSError:
                raise EstimatorError(messages.no_folder(tempfile.tempdir or "the usual places")) from None
            return cleanup.enter_context(folder)

        yield ranks.together(make)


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
    return replace(experiment, data=TableWithSamples(experiment.data, samples))


def _random_parts(count: int, agents: int, seed: int) -> list[Array]:
    """Return the sorted rows of each agent."""
    ends = np.cumsum([len(part) for part in np.array_split(np.arange(count), agents)])[:-1]
    order = np.argpartition(long_words(seed, count, 0), ends)
    return [np.sort(part) for part in np.split(order, ends)]


def _raise_if_interrupted(outcome: Outcome) -> None:
    """The run has caught the signal, to end on all ranks together."""
    if outcome.signal == signal.SIGINT:
        raise KeyboardInterrupt
    if outcome.signal:
        raise SystemExit(outcome.exit_status)


def _read_result(outcome: Outcome, has_intercept: bool) -> dict[str, Any]:
    """Return the fields of a `Result`, on rank 0."""
    if outcome.status == "failed":
        raise EstimatorError(f"the fit has failed in round {outcome.rounds}: {outcome.why}")
    if outcome.status not in ("target", "finished"):
        raise EstimatorError(f"the fit has diverged in round {outcome.rounds}: choose another algorithm or compressor")
    found = coefficients(outcome)
    model = np.atleast_2d(found.coef)
    if has_intercept:
        model = np.column_stack([model, np.atleast_1d(found.intercept)])
    rounds = sum(attempt.round or 0 for attempt in outcome.run_record.attempts)  # max_rounds limits this sum.
    return vars(Result(model, rounds))
