"""The configured run behind `fit`. It keeps the rows in memory, and only its record in a temporary folder."""

from __future__ import annotations

import math
import signal
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral.data import scratch
from decentral.data.rank_samples import DividedSamples, TableWithSamples
from decentral.data.site_paths import names_of
from decentral.errors import EstimatorError, counted
from decentral.experiment import Experiment
from decentral.experiment.assembly import build_graph
from decentral.experiment.from_python import configure
from decentral.linear_model import messages
from decentral.linear_model.pooling import on_each
from decentral.neighborhood.ranks import Ranks
from decentral.random import permutation
from decentral.runner import Outcome, run
from decentral.runner.models.linear_model import coefficients
from decentral.runner.progress import Silent
from decentral.state import Array

GRADIENT = "grad_norm_sq_worst"


@dataclass(frozen=True)
class Rows:
    """The samples of this rank. `weights` is None if all count alike."""

    X: Any
    y: Array
    weights: Array | None

    @property
    def count(self) -> int:
        """The number of rows whose weight is not 0."""
        if self.weights is None:
            return len(self.y)
        return int(np.count_nonzero(self.weights))

    def taken(self, chosen: Array) -> Rows:
        if self.weights is None:
            return Rows(self.X[chosen], self.y[chosen], None)
        return Rows(self.X[chosen], self.y[chosen], self.weights[chosen])

    def without_zero_weights(self, keep_labels: bool) -> Rows:
        """A rank keeps its rows if none counts. With `keep_labels` it keeps one of each label, so that the run sees it."""
        if self.weights is None or self.count in (0, len(self.y)):
            return self
        kept = np.flatnonzero(self.weights)
        if keep_labels:
            kept = np.union1d(kept, np.unique(self.y, return_index=True)[1])
        return self.taken(kept)


@dataclass(frozen=True)
class Solution:
    """The result of a run.

    Attributes:
        coef, intercept: As in `Coefficients`.
        gradient_norm: The largest norm of the objective's gradient at any agent's final model.
    """

    coef: Array
    intercept: Array | float
    rounds: int
    gradient_norm: float


def solve(rows: Rows, keys: dict[str, Any], tolerance: float, ranks: Ranks) -> Solution:
    """Run until the gradient norm is at most `tolerance`. `keys` are further arguments of `configure`. COLLECTIVE."""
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
        outcome = run(experiment, ranks=ranks, watch=Silent(), try_remedies=False)
        _raise_if_interrupted(outcome)
        return Solution(**ranks.share(lambda: _read_solution(outcome)))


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
    if ranks.size > 1:
        return experiment
    count = len(rows.y)
    if count < agents:
        raise EstimatorError(f"X has {counted(count, 'sample')}, and graph has {agents} agents that need one each")
    parts = map(np.sort, np.array_split(permutation(experiment.seed, count), agents))
    by_name = dict(zip(names_of(graph.names, graph.ids), parts, strict=True))
    divided = DividedSamples(rows.X, rows.y, rows.weights, by_name)
    return replace(experiment, data=TableWithSamples(experiment.data, divided))


def _raise_if_interrupted(outcome: Outcome) -> None:
    """The run has caught the signal, to end on all ranks together."""
    if outcome.signal == signal.SIGINT:
        raise KeyboardInterrupt
    if outcome.signal:
        raise SystemExit(outcome.exit_status)


def _read_solution(outcome: Outcome) -> dict[str, Any]:
    """Return the fields of a `Solution`, on rank 0."""
    if outcome.status == "failed":
        raise EstimatorError(f"the fit has failed in round {outcome.rounds}: {outcome.why}")
    if outcome.status not in ("target", "finished"):
        raise EstimatorError(f"the fit has diverged in round {outcome.rounds}: choose another algorithm or compressor")
    model = coefficients(outcome)
    return vars(Solution(model.coef, model.intercept, outcome.rounds, math.sqrt(outcome.row[GRADIENT])))
