"""The rules that name the cause of a poor result, from the whole trace of a run that has ended. Only rank 0 applies them.

They change no status. The first finding goes into run.json, and `advice` adds a remedy for its cause.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from decentral.algorithms.abilities import evaluates_common, is_isolated
from decentral.experiment import Experiment
from decentral.metrics.names import ERRORS, METRICS, VANISHING, WORST, tests_mean
from decentral.metrics.trend import is_untrained
from decentral.preparation.settings import Settings
from decentral.runner.judging.final_checks import ROUNDS_TO_LEARN
from decentral.runner.outcome import Ending, Reason
from decentral.state import Array
from decentral.storage.run_record import Cause, FinalLosses, RunRecord

LOSSES = ("loss", "test_loss")
OTHER_SIGNS = ("test_loss_agents", "test_error_agents", "test_error", "error_rate", "test_perplexity", "loss_agents")
"""The metrics that show progress if a run records no error and no loss."""
EARLY_GROWTH = 2.0
"""The factor by which a metric may grow in fewer than `ROUNDS_TO_LEARN` rounds."""
AVERAGE_FAR_WORSE, WORST_FAR_WORSE = 0.4, 1.0
"""The shares of the mean model's test loss by which the agents' average loss, and the worst agent's, may exceed it."""
SUSPECT = 0.5
"""If a run did not learn, this part of those shares suggests that its agents drifted apart."""
NEGLIGIBLE = 0.05
"""A difference of losses below this share of the first loss does not count."""
SMALL_FALL = 100.0
"""A model is hardly trained if its error has fallen by less than this factor."""
SMALL_ERROR = 1e-3
"""If the error begins above this, such a target is loose on purpose."""


class Finding(NamedTuple):
    """`text` continues the words "the run"."""

    cause: Cause
    text: str


@dataclass
class Result:
    """A run that has ended. `guesses` is the result of `final_checks.guesses`."""

    settings: Settings
    record: RunRecord
    ending: Ending
    began_untrained: bool
    trace: Mapping[str, Array]
    guesses: bool | None = False

    @cached_property
    def metric(self) -> str:
        return progress_metric(self.settings, self.trace)

    @property
    def should_have_converged(self) -> bool:
        """Whether an exact method has made a number of rounds with all its agents."""
        if self.ending.reason is not Reason.FINISHED or self.ending.cause or not self.record.exact or self.record.lost:
            return False
        return self.settings.kind.seeks_exact_optimum and not is_isolated(self.settings.method)


def enter(result: Result) -> None:
    """Enter the first finding in the record."""
    for rule in _rules_for(result):
        if finding := rule(result):
            result.record.cause = finding.cause
            result.record.finding = finding.text
            return


def _rules_for(result: Result) -> list[Callable[[Result], Finding | None]]:
    if result.ending.reason.status == "failed" or result.ending.reason is Reason.NEWTON_STEPS:
        return []
    if result.ending.cause or result.ending.reason.status == "diverged":
        return [cause_of_ending]
    if result.ending.reason is Reason.TARGET_REACHED:
        return [agents_unlearned, loose_target, drift]
    if is_isolated(result.settings.method):
        return [agents_unlearned, overfitting, drift]
    return [agents_unlearned, mean_unlearned, overfitting, out_of_rounds, drift]


def progress_metric(settings: Settings | Experiment, trace: Mapping[str, Array]) -> str:
    """Return the recorded metric that shows progress best, or "". The gradient of a network may grow while it learns."""
    names: tuple[str, ...] = LOSSES
    if settings.kind.seeks_exact_optimum:
        targeted = [name for name in ERRORS if name in settings.target]
        names = (*targeted, *ERRORS, *LOSSES)
    names += OTHER_SIGNS
    if settings.problem_keys.name == "consensus":
        names = ("consensus",)
    return next((name for name in names if name in trace and trace[name][0] > 1e-12), "")


def first_value(trace: Mapping[str, Array], name: str) -> float:
    """Return a metric in round 0. If the worst agent was not evaluated there, the mean model stands for it."""
    for column in (name, *(mean for mean, worst in WORST.items() if worst == name)):
        if column in trace and np.isfinite(trace[column][0]):
            return float(trace[column][0])
    return 0.0


def cause_of_ending(result: Result) -> Finding:
    """A rule of `health` or `final_checks` has already found the cause."""
    cause = result.ending.cause or Cause.DIVERGENCE
    if result.ending.reason.status == "diverged":
        return Finding(cause, "diverged")
    texts = {
        Cause.DIVERGENCE: "became unstable",
        Cause.OSCILLATION: "stalled",
        Cause.STALL: "stalled",
        Cause.SLOW: "converged too slowly",
        Cause.ROUNDING: f"came as near to the optimum as {result.record.dtype} allows",
        Cause.FLOOR: f"reached its error floor ({result.record.floor_reason})",
        Cause.SOLVED: "solved its problem, but the optimum does not meet the target",
        Cause.INACCURATE: "met its target, but its coefficients are not yet accurate",
        Cause.NEWTON_FAILED: "has no accurate coefficients, even after Newton steps",
        Cause.NO_OPTIMUM: "has a loss without a minimum, as on separable classes",
        Cause.ROUND_LIMIT: "used up max_rounds before it reached the target",
    }
    return Finding(cause, texts[cause])


def loose_target(result: Result) -> Finding | None:
    """The target has asked for little or no progress. A start whose error is 0 needs none."""
    target = result.settings.target
    rounds = result.ending.round
    errors = [name for name in ERRORS if name in target]
    if not result.began_untrained or (rounds and not errors) or not target.keys() <= METRICS.keys():
        return None
    last = {name: result.trace[name][-1] for name in target}
    if not errors:
        values = ", ".join(f"{name} = {value:.2g}" for name, value in last.items())
        return Finding(Cause.LOOSE_TARGET, f"met its target with the untrained model, which has {values}")
    first = {name: first_value(result.trace, name) for name in errors}
    if not all(0 < first[name] < SMALL_FALL * last[name] for name in errors):
        return None
    name = errors[0]
    if rounds == 0:
        text = f"met its target with the untrained model: {name} begins at {first[name]:.2g}"
    elif first[name] < SMALL_ERROR:
        text = (
            f"met its target with a hardly trained model: {name} went only from {first[name]:.2g} to {last[name]:.2g}"
        )
    else:
        return None
    return Finding(Cause.LOOSE_TARGET, text)


def agents_unlearned(result: Result) -> Finding | None:
    """The metrics of the mean model hide that the agents have not learned."""
    if not result.record.agents_losses:
        return None
    first, last = result.record.agents_losses
    return _not_learned(result, f", as the loss of the agents' own models went from {first:.3g} to {last:.3g}")


def mean_unlearned(result: Result) -> Finding | None:
    """The mean model is no better than at the start, or than a guess."""
    if result.guesses:
        return _not_learned(result, ", as its network does no better than guessing")
    if not result.metric or _has_fitted(result.record):
        return None
    values = result.trace[result.metric]
    has_grown = values[-1] > EARLY_GROWTH * values[0]
    if has_grown or (result.ending.round >= ROUNDS_TO_LEARN and is_untrained(values[0], values[-1])):
        return _not_learned(result, "")
    if result.guesses is None and (names := _unimproved_scores(result)):
        return _not_learned(result, f", as {' and '.join(names)} did not improve")
    return None


def _unimproved_scores(result: Result) -> list[str]:
    """Return the mean model's test error and its metrics in `maximize`, unless one of them has improved."""
    trace = result.trace
    maximized = [name for name in result.record.maximize if name in trace and tests_mean(name)]
    if any(not trace[name][-1] <= trace[name][0] for name in maximized):  # NaN leaves it open.
        return []
    if result.settings.kind.is_task or "test_error" not in trace:
        return maximized
    if is_untrained(trace["test_error"][0], trace["test_error"][-1]):
        return ["test_error"]
    return []


def _not_learned(result: Result, evidence: str) -> Finding:
    text = f"did not learn (with {result.settings.step_sizes})"
    if apart := _how_far_apart(result, SUSPECT):
        return Finding(Cause.NOT_LEARNED_APART, f"{text} and {apart}")
    return Finding(Cause.NOT_LEARNED, text + evidence)


def overfitting(result: Result) -> Finding | None:
    """The training loss has clearly fallen, while the test loss has given back half of its gain or more."""
    if not _has_fitted(result.record):
        return None
    losses = result.trace["test_loss"]
    if not losses[-1] >= (losses[0] + np.nanmin(losses)) / 2:
        return None
    first, last = result.record.training_losses
    lowest = int(result.trace["round"][np.nanargmin(losses)])
    text = (
        f"overfits, or its test data differ from the training data: the training loss fell from {first:.3g} to "
        f"{last:.3g}, but test_loss was lowest in round {lowest}"
    )
    return Finding(Cause.OVERFITTING, text)


def _has_fitted(record: RunRecord) -> bool:
    """Whether the training loss has clearly fallen, although the test loss has not."""
    first, last = record.training_losses or (0.0, 0.0)
    return bool(last < first - NEGLIGIBLE * abs(first))


def out_of_rounds(result: Result) -> Finding | None:
    """The run has ended before its target, and rounds = "auto" applies to it."""
    settings = result.settings
    if result.ending.reason is not Reason.FINISHED or settings.epochs or not result.record.problem.L:
        return None
    if result.record.floor_reason:  # More rounds may not help.
        return None
    if result.record.search_failed or not settings.suits_auto_rounds or not settings.target.keys() <= set(VANISHING):
        return None
    return Finding(Cause.OUT_OF_ROUNDS, "ran out of rounds before it reached the target")


def drift(result: Result) -> Finding | None:
    """The run has learned, but its agents end far worse than their mean model."""
    if apart := _how_far_apart(result, 1.0):
        return Finding(Cause.DRIFT, apart)
    return None


def measured_losses(record: RunRecord) -> FinalLosses | None:
    """Return the test losses at the end of the run, or None unless all were measured and are finite."""
    losses = record.final_losses
    if not losses or None in losses.content.values():
        return None
    return losses


def _how_far_apart(result: Result, tolerance: float) -> str:
    """Say how much worse than their mean model the agents ended, or return "" if they are close or meant to differ."""
    losses = measured_losses(result.record)
    method = result.settings.method
    if losses is None or getattr(method, "personalized", False) or evaluates_common(method):
        return ""
    negligible = 0.0
    if result.metric in LOSSES:
        negligible = NEGLIGIBLE * result.trace[result.metric][0]
    mean = losses.mean_model
    limits = [(losses.agents, AVERAGE_FAR_WORSE), (losses.worst, WORST_FAR_WORSE)]
    if not any(loss - mean > max(tolerance * share * abs(mean), negligible) for loss, share in limits):
        return ""
    return (
        f"left its agents far worse than their mean model (test loss {losses.agents:.3g} on average "
        f"and up to {losses.worst:.3g}, against {mean:.3g})"
    )
