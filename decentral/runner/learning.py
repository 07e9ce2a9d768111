"""Check at the end of a run that the agents' own models have learned, whichever metrics it records.

The usual metrics are those of the mean model, which may be good although no agent has a usable model.
"""

from __future__ import annotations

import numpy as np

from decentral.algorithms.abilities import should_agree
from decentral.autotune.plan import REFINING_ROUNDS
from decentral.loop import Setup
from decentral.metrics.mean_model import Travel
from decentral.metrics.rows import Metrics, spread_agents
from decentral.metrics.shared_models import SharedModels
from decentral.problems.consensus import Consensus
from decentral.runner.health import UNCHANGED
from decentral.runner.outcome import Ending, Reason
from decentral.storage.records import Row

ROUNDS_TO_LEARN = 20
CHECKED_AGENTS = 3
"""The agents whose models are evaluated on the training samples of all agents, if no test losses are at hand."""
CLEAR_GAIN = 0.1
"""The mean model has learned if its loss has fallen by this share. Averaging alone gains a little on a trained model."""
LEAST_GAIN = 0.1
"""The agents have not learned unless their loss has fallen by this share of what the mean model has gained."""
FAR_WORSE = 0.5
"""Nor have they if their loss exceeds both the first and the mean model's, by this share of the first."""


def collapse(setup: Setup, metrics: Metrics, k: int) -> Ending | None:
    """Return an ending that restarts the run, if searched values have left even the mean model untrained. COLLECTIVE.

    They may lie so near instability that other minibatches than the trial's destroy a network, whose loss then stays finite.
    """
    if not setup.restarts_if_untrained or k < REFINING_ROUNDS or metrics.snapshots.last_index < 0:
        return None
    first, last, _ = _training_losses(setup, metrics, metrics.snapshots.last_index)
    if first <= 0 or last <= UNCHANGED * first:
        return None
    return Ending(Reason.STALLED, k, f"the training loss went from {first:.3g} to {last:.3g}")


def losses_if_unlearned(setup: Setup, metrics: Metrics, first_row: Row, last_row: Row, index: int) -> list[float]:
    """Return the agents' first and last loss if the metrics of the mean hide their failure, and otherwise []. COLLECTIVE.

    `index` is the position of `last_row` in the last flush of the metrics.
    """
    if not should_agree(setup.method) or last_row.get("round", 0) < ROUNDS_TO_LEARN:
        return []
    if isinstance(setup.problem, Consensus):  # It has no loss, and its metric is that of the agents.
        return []
    if metrics.final_losses and "test_loss" in first_row and last_row["round"] == metrics.shared.last_round:
        first = first_row["test_loss"]
        of_mean = last_row.get("test_loss", np.inf)
        # The final losses are those of fewer samples, so only their difference is comparable.
        of_agents = of_mean + metrics.final_losses["agents"] - metrics.final_losses["mean_model"]
    elif metrics.sends_models and metrics.shared.travel is not Travel.COMPRESSED:
        first, of_mean, of_agents = _training_losses(setup, metrics, index)
    else:  # The run avoids sending whole models.
        return []
    gain = first - of_mean
    only_mean_has_learned = gain > CLEAR_GAIN * abs(first) and first - of_agents < LEAST_GAIN * gain
    are_far_worse = of_agents - max(first, of_mean) > FAR_WORSE * abs(first)
    if only_mean_has_learned or are_far_worse:
        return [first, min(of_agents, float(np.finfo(float).max))]
    return []


def _training_losses(setup: Setup, metrics: Metrics, index: int) -> tuple[float, float, float]:
    """Return the loss at the start, that of the mean model, and the mean loss of some agents' models. COLLECTIVE."""
    x = metrics.snapshots.models(index)
    statistics = metrics.statistics.snapshot(index)
    separate = SharedModels(setup.problem, setup.hood)  # The run's metrics keep their statistics and their mean.
    first = metrics.objective.training_loss(separate.mean_model(setup.start))
    agents = spread_agents(setup.graph.n_agents, CHECKED_AGENTS)
    of_agents = [metrics.objective.training_loss(separate.model_of(agent, x, statistics)) for agent in agents]
    mean = separate.mean_model(x)
    if statistics is not None:
        mean[0, setup.problem.d :] = metrics.statistics.pooled()[index]
    return first, metrics.objective.training_loss(mean), float(np.mean(of_agents))
