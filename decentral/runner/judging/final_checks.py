"""What all ranks check and measure at the end of an attempt. Every function here is COLLECTIVE.

The usual metrics are those of the mean model, which may be good although no agent has a usable model. So the
measurements include the agents' own models, whichever metrics the run records.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import numpy as np

from decentral.algorithms.abilities import should_agree
from decentral.autotune.plan import REFINING_ROUNDS
from decentral.loop import Setup
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import METRICS, WORST
from decentral.metrics.rows import Metrics, spread_agents
from decentral.metrics.shared_models import SharedModels
from decentral.metrics.suspects import farthest
from decentral.metrics.trend import DEEP, is_untrained
from decentral.networks import guessing
from decentral.preparation.settings import Settings
from decentral.problems.consensus import Consensus
from decentral.problems.neural import NeuralProblem
from decentral.runner.judging import task_faults
from decentral.runner.judging.best import Best
from decentral.runner.judging.course import Course
from decentral.runner.judging.health import DIVERGED, WARM_UP
from decentral.runner.outcome import Ending, Reason
from decentral.state import Array
from decentral.storage.records import Row
from decentral.storage.run_record import Cause, FinalLosses, RunRecord

WORSE = 1e3
"""A run has diverged if its metric ends this many times larger than it began."""
ROUNDS_TO_LEARN = 20
FARTHEST_AGENTS = 64
"""If the mean model meets a target, so many agents show how far they lag. Each costs a pass over all data."""
CHECKED_AGENTS = 3
"""The agents whose models are evaluated on the training samples of all agents, if no test losses are at hand."""
CLEAR_GAIN = 0.1
"""The mean model has learned if its loss has fallen by this share. Averaging alone gains a little on a trained model."""
LEAST_GAIN = 0.1
"""The agents have not learned unless their loss has fallen by this share of what the mean model has gained."""
FAR_WORSE = 0.5
"""Nor have they if their loss exceeds both the first and the mean model's, by this share of the first."""


@dataclass
class End:
    """Where an attempt has got to.

    Attributes:
        round: The rounds that it has made.
        index: The position of `last_row` in the last evaluation of the metrics, or -1 if a resumed run had no rounds left.
        x: The final models of this rank's agents, if they are kept.
        statistics: Their running statistics.
    """

    round: int
    first_row: Row
    last_row: Row
    index: int
    x: Array | None = None
    statistics: Array | None = None


Rule = Callable[[Course, End], Ending | None]


def rules_for(settings: Settings, setup: Setup) -> list[Rule]:
    """Return the rules that can fail an attempt after its last round."""
    rules: list[Rule] = [Grown(WORSE, after=-1)]
    # The logistic loss has bounded gradients, so unstable mixing need not blow up.
    is_unchecked = setup.may_restart and setup.expected is None and setup.problem.convex
    if is_unchecked and settings.x0 == "zero" and not settings.has_auto_rounds:
        rules.append(Grown(1.0, after=WARM_UP))
    if setup.may_restart and settings.target and not settings.has_auto_rounds:
        rules.append(no_progress)
    if setup.restarts_if_untrained:
        rules.append(collapse)
    return rules


@dataclass
class Grown:
    """A run of more than `after` rounds ends with a metric above `factor` times its first value."""

    factor: float
    after: int

    def __call__(self, course: Course, end: End) -> Ending | None:
        metric, ratio = _growth(course, end)
        if ratio <= self.factor or end.round <= self.after:
            return None
        why = f"{metric} ended {ratio:.2g} times as large as it began{DIVERGED}"
        return Ending(Reason.METRIC_GREW, end.round, why, Cause.DIVERGENCE)


def no_progress(course: Course, end: End) -> Ending | None:
    """The run has missed its target, and its error is far from zero and as high as in the span before.

    `health` judges only complete spans, so it does not see up to half of the rounds. Nor can a burst of noise pass now.
    """
    errors = course.errors
    if len(errors) < 4 or not course.has_settled or course.error <= DEEP * errors.first:
        return None
    if not errors.keeps_its_range(course.error, since=1):
        return None
    why = f"round {end.round}: {course.watched} has stopped falling, and ends at {course.error:.1e}"
    return Ending(Reason.STALLED, end.round, why, Cause.OSCILLATION)


def collapse(course: Course, end: End) -> Ending | None:
    """Searched values have left even the mean model untrained.

    They may lie so near instability that other minibatches than the trial's destroy a network, whose loss then stays finite.
    """
    if end.round < REFINING_ROUNDS or end.index < 0:
        return None
    first, last, _ = _training_losses(course.setup, course.metrics, end.index)
    if first <= 0 or not is_untrained(first, last):
        return None
    return Ending(Reason.STALLED, end.round, f"the training loss went from {first:.3g} to {last:.3g}", Cause.DIVERGENCE)


def _growth(course: Course, end: End) -> tuple[str, float]:
    """Return a metric that should fall, and the ratio of its last to its first value, or ("", 0) if there is none."""
    if course.has_lost_agents or course.metrics.is_isolated or end.first_row.get("round") != 0:
        return "", 0.0
    for metric in ("grad_norm_sq", "gap", "loss", "test_loss", "grad_norm_sq_worst", "gap_worst", "distance_sq"):
        if metric in end.last_row and end.first_row.get(metric, 0.0) > 1e-12:
            return metric, end.last_row[metric] / end.first_row[metric]
    return "", 0.0


def measure(course: Course, ending: Ending, end: End, record: RunRecord) -> None:
    """Enter in the record what the findings and the reports need to know of the final models."""
    if end.x is None or ending.reason.blames_step_sizes:
        return
    setup = course.setup
    metrics = course.metrics
    has_all_rounds = ending.reason is Reason.FINISHED
    if has_all_rounds and metrics.final_losses:
        record.final_losses = FinalLosses.of(metrics.final_losses)
    began_untrained = not course.has_lost_agents
    if (has_all_rounds or not setup.problem.convex) and began_untrained and end.index >= 0:
        record.agents_losses = losses_if_unlearned(setup, metrics, end.first_row, end.last_row, end.index)
    if has_all_rounds or ending.reason is Reason.STOPPED_EARLY:
        record.training_losses = _training_losses_if_test_stays(course, end)
    elif setup.problem.convex and course.settings.target.keys() & WORST.keys():
        x = metrics.snapshots.models(end.index)
        some = farthest(metrics.objective, x, FARTHEST_AGENTS)
        worst = metrics.objective.of_agents(x[None], some)
        record.worst_at_target = {name: float(values.max()) for name, values in worst.items()}
        if len(some) < setup.graph.n_agents:
            record.agents_at_target = len(some)


def guesses(course: Course, ending: Ending, end: End) -> bool | None:
    """Return whether the mean model is a network that only guesses, or None if its batches leave that open."""
    problem, shared = course.setup.problem, course.metrics.shared
    has_loss = bool(end.last_row.keys() & {"loss", "test_loss"})
    has_trained = ending.reason.status == "finished" and end.round >= ROUNDS_TO_LEARN and end.index >= 0
    if not isinstance(problem, NeuralProblem) or end.x is None or not has_loss or not has_trained:
        return False
    if course.metrics.is_isolated:
        return False
    if shared.mean is not None and shared.mean.round == end.round:
        model = shared.mean.models[-1]
    else:
        model = shared.mean_of_end(end.x, end.round)[0]
    evaluated = course.setup.evaluated_problem
    tested, unchanged = course.setup.hood.sum(np.array(guessing.count_batches(evaluated, model), float))
    if tested and not unchanged:
        return False
    if tested and unchanged >= tested / 2:
        return True
    return None


def warnings(course: Course, ending: Ending, end: End, best: Best) -> list[str]:
    """Return what the user should know about the final models."""
    found = []
    if course.settings.kind.is_task and end.x is not None:
        mean_of = partial(course.metrics.shared.final_mean, end.x, ending.round)
        found += task_faults.buffer_warnings(course.setup, course.metrics, end.statistics, mean_of)
    found += _wrong_directions(course, ending, end, best)
    metric, ratio = _growth(course, end)
    if ending.reason is Reason.FINISHED and ratio > 1:
        found.append(f"{metric} did not fall: it went from {end.first_row[metric]:.3g} to {end.last_row[metric]:.3g}")
    return found


def _wrong_directions(course: Course, ending: Ending, end: End, best: Best) -> list[str]:
    """Warn if the untrained model is the winner by a metric of the user, for which higher may be better."""
    winners = {}
    if ending.reason is Reason.TARGET_REACHED and ending.round == 0:
        winners = dict.fromkeys(course.settings.target, "the untrained model meets the target")
    elif ending.reason.status == "finished" and ending.round > 0 and best.round == 0:
        winners = {best.metric: "the untrained model is the best"}
    return [
        f"{what}, because lower values of {name} count as better: if higher is better, name it in Task(maximize=...)"
        for name, what in winners.items()
        if name in end.last_row and name not in (*METRICS, *course.metrics.maximized)
    ]


def _training_losses_if_test_stays(course: Course, end: End) -> list[float]:
    """Return the first and the last training loss of a network whose test loss has not fallen, and otherwise []."""
    first = end.first_row.get("test_loss", math.nan)
    last = end.last_row.get("test_loss", math.nan)
    if course.settings.kind.seeks_exact_optimum or "loss" in end.last_row or not is_untrained(first, last):
        return []
    assert end.x is not None
    metrics = course.metrics
    at_end = metrics.objective.training_loss(metrics.shared.mean_of_end(end.x, end.round))
    at_start = metrics.objective.training_loss(metrics.shared.mean_model(course.setup.start))
    if not np.isfinite([at_start, at_end]).all():
        return []
    return [at_start, at_end]


def losses_if_unlearned(setup: Setup, metrics: Metrics, first_row: Row, last_row: Row, index: int) -> list[float]:
    """Return the agents' first and last loss if the metrics of the mean hide their failure, and otherwise [].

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
    """Return the loss at the start, that of the mean model, and the mean loss of some agents' models."""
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
