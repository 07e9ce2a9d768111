"""Advice after a run that diverged, stalled or did not learn: the cause, and settings that cure it.

The run is repeated in a temporary folder with all suspected keys changed (see `remedies`). If that works, the changes
are taken back one by one. Those that cannot be taken back are the remedy, and name the cause.

A run that learned, but whose agents end far worse than their mean model, has one remedy: `remedies.against_drift`.
"""

from __future__ import annotations

import math
import os
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from decentral import logs
from decentral.algorithms.abilities import evaluates_common, is_isolated
from decentral.algorithms.base import whose_step_sizes
from decentral.errors import ConfigError
from decentral.experiment import Experiment, auto_rounds, parse
from decentral.experiment.remedy import as_options
from decentral.runner.health import UNCHANGED
from decentral.runner.learning import ROUNDS_TO_LEARN
from decentral.runner.outcome import Outcome
from decentral.runner.progress import Silent, Watch
from decentral.runner.remedies import Change, against_drift, first_guess, remedies
from decentral.storage.records import Row
from decentral.storage.run_record import DID_NOT_LEARN, Advice, FinalLosses, RunRecord

log = logs.Logger(__name__)
SECONDS = "DECENTRAL_ADVICE_SECONDS"
"""The environment variable that limits the processor time of the trials after one run."""
DEFAULT_SECONDS = 20.0
ERRORS = ("grad_norm_sq_worst", "gap_worst", "grad_norm_sq", "gap", "distance_sq")
"""The metrics that an exact method takes to zero."""
LOSSES = ("loss", "test_loss")
OTHER_SIGNS = ("test_loss_agents", "test_error_agents", "test_error", "error_rate", "test_perplexity", "loss_agents")
"""The metrics that show progress if a run records none of the above."""
EARLY_GROWTH = 2.0
"""The factor by which a metric may grow in fewer than `ROUNDS_TO_LEARN` rounds."""
ROUNDS_TO_STALL = 100
AVERAGE_FAR_WORSE, WORST_FAR_WORSE = 0.4, 1.0
"""The shares of the mean model's test loss by which the agents' average loss, and the worst agent's, may exceed it."""
SUSPECT = 0.5
"""If a run did not learn, this part of those shares suggests that its agents drifted apart."""
NEGLIGIBLE = 0.05
"""A difference of losses below this share of the first loss does not count."""

Runner = Callable[[Experiment, Watch], Outcome]


def allowed_seconds() -> float:
    """Return the processor time for the trials after one run. Raise ConfigError if its variable is invalid."""
    text = os.environ.get(SECONDS) or DEFAULT_SECONDS
    with suppress(ValueError):
        if float(text) >= 0:
            return float(text)
    raise ConfigError(f"{SECONDS}={text}: give a number of seconds, at least 0")


def symptom(e: Experiment, outcome: Outcome) -> str:
    """Return "diverged", "did not learn" or "stalled", or "" if nothing is wrong with the run."""
    if outcome.status == "diverged":
        return "diverged"
    if outcome.run_record.agents_losses:
        return DID_NOT_LEARN
    if outcome.status != "finished" or is_isolated(e.method()[0]):
        return ""
    if e.has_auto_rounds and not outcome.run_record.best:  # It has no other reason to finish.
        return "stalled"
    metric = _metric(e, outcome)
    if not metric:
        return ""
    values = outcome.trace[metric]
    allowed = UNCHANGED if outcome.rounds >= ROUNDS_TO_LEARN else EARLY_GROWTH
    if values[-1] > allowed * values[0] and not _has_fitted(outcome):
        return DID_NOT_LEARN
    should_vanish = metric in ERRORS and outcome.run_record.exact and not outcome.run_record.lost
    if not should_vanish or outcome.rounds < ROUNDS_TO_STALL or len(values) < 4:
        return ""
    enough = e.target.get(metric, 100 * np.finfo(outcome.run_record.dtype).eps * max(values[0], 1.0))
    _, second, _, last = (np.median(quarter) for quarter in np.array_split(values, 4))
    # An error that fluctuates around a floor may fall by chance, but then it also rises.
    fluctuates = np.mean(np.diff(values[len(values) // 2 :]) > 0) > 1 / 3
    share = 0.5 if fluctuates else UNCHANGED
    return "stalled" if last > max(share * second, enough) else ""


def _has_fitted(outcome: Outcome) -> bool:
    """Whether the training loss has clearly fallen, although the test loss has not."""
    first, last = outcome.run_record.training_losses or (0.0, 0.0)
    return bool(last < first - NEGLIGIBLE * abs(first))


def _overfits(outcome: Outcome) -> bool:
    """Whether the training loss has clearly fallen, while the test loss has given back half of its gain or more."""
    if not _has_fitted(outcome):
        return False
    losses = outcome.trace["test_loss"]
    return bool(losses[-1] >= (losses[0] + np.nanmin(losses)) / 2)


def _overfitting_advice(outcome: Outcome) -> Advice:
    first, last = outcome.run_record.training_losses
    lowest = int(outcome.trace["round"][np.nanargmin(outcome.trace["test_loss"])])
    text = (
        f"overfits, or its test data differ from the training data: the training loss fell from {first:.3g} to "
        f"{last:.3g}, but test_loss was lowest in round {lowest}"
    )
    if outcome.run_record.best:
        return _entry(f"{text}. decentral export --best writes the best model", [], tried=False)
    return _entry(
        f"{text}. To keep the best model, use", [Change("record.best", "test_loss", "overfitting")], tried=False
    )


def _out_of_rounds_advice(e: Experiment, outcome: Outcome) -> Advice | None:
    """Advise rounds = "auto" if the run has ended on its way to the target, and that value applies."""
    record = outcome.run_record
    if outcome.status != "finished" or record.stopped_early or e.epochs or not record.problem.L:
        return None
    if record.search_failed or auto_rounds.why_not(e) or not e.target.keys() <= {*ERRORS, "consensus"}:
        return None
    text = "ran out of rounds on its way to the target. To run until it is reached, use"
    return _entry(text, [Change("rounds", "auto", "too few rounds")], tried=False)


def _metric(e: Experiment, outcome: Outcome) -> str:
    """The recorded metric that shows progress best, or "". The gradient of a network may grow while it learns."""
    names: tuple[str, ...] = LOSSES
    if e.kind.seeks_exact_optimum:
        targeted = [name for name in ERRORS if name in e.target]
        names = (*targeted, *ERRORS, *LOSSES)
    names += OTHER_SIGNS
    if e.problem["name"] == "consensus":
        names = ("consensus",)
    return next((name for name in names if name in outcome.trace and outcome.trace[name][0] > 1e-12), "")


def _final_losses(outcome: Outcome) -> FinalLosses | None:
    """Return the test losses at the end of the run, or None unless all were measured and are finite."""
    losses = outcome.run_record.final_losses
    if not losses or None in losses.content.values():
        return None
    return losses


def _drift(e: Experiment, outcome: Outcome, tolerance: float = 1.0) -> str:
    """Return how much worse than their mean model the agents ended, or "" if they are close to it or meant to differ."""
    losses = _final_losses(outcome)
    method, _ = e.method()
    if losses is None or getattr(method, "personalized", False) or evaluates_common(method):
        return ""
    metric = _metric(e, outcome)
    negligible = NEGLIGIBLE * outcome.trace[metric][0] if metric in LOSSES else 0.0
    mean = losses.mean_model
    limits = [(losses.agents, AVERAGE_FAR_WORSE), (losses.worst, WORST_FAR_WORSE)]
    if not any(loss - mean > max(tolerance * share * abs(mean), negligible) for loss, share in limits):
        return ""
    return (
        f"left its agents far worse than their mean model (test loss {losses.agents:.3g} on average "
        f"and up to {losses.worst:.3g}, against {mean:.3g})"
    )


def _drift_advice(e: Experiment, outcome: Outcome, trials: Trials | None = None) -> Advice | None:
    """Return the entry "advice" if the agents have drifted apart. Its remedy is tested if there are `trials`."""
    what = _drift(e, outcome)
    if not what:
        return None
    changes = against_drift(e, outcome.run_record)
    if not changes:
        return _entry(f"{what}: use the mean model", [], tried=False)
    cure = trials.test(changes) if trials else None
    before = outcome.run_record.final_losses.agents
    if cure and cure.agents_loss < before:
        result = f"A trial lowered the average to {cure.agents_loss:.3g} with"
        return _entry(f"{what} because of {changes[0].cause}. {result}", changes, tried=True)
    if trials and not trials.expired:
        return _entry(f"{what}, and more exchanges did not help: use the mean model", [], tried=True)
    return _guess(what, changes)


def _diagnosis(e: Experiment, outcome: Outcome, what: str) -> tuple[str, list[list[Change]]]:
    """Return the symptom `what` with any drift that may explain it, and the remedies, the most promising first."""
    record = outcome.run_record
    options = remedies(e, record)
    if what != DID_NOT_LEARN:
        if _search_failed(e, record):
            what += " (the search for step sizes failed; others may work)"
        return what, options
    what += f" (with {whose_step_sizes(e.algorithm, e.method()[0])})"
    drift = _drift(e, outcome, SUSPECT)
    if not drift and record.agents_losses:
        first, last = record.agents_losses
        what += f", as the loss of the agents' own models went from {first:.3g} to {last:.3g}"
    if drift and (changes := against_drift(e, record)):
        return f"{what} and {drift}", [changes, *options]
    return what, options


def _search_failed(e: Experiment, record: RunRecord) -> bool:
    """Whether the search for step sizes gave up, and no value that the user gave is suspected instead."""
    if not record.search_failed and not any(attempt.restart for attempt in record.attempts):
        return False
    return all(change.key == "algorithm.compressor" for change in first_guess(e, record))


def untried(e: Experiment, outcome: Outcome) -> Advice | None:
    """Return the entry "advice" of run.json with the most promising remedy, or None if the run needs or has none."""
    what = symptom(e, outcome)
    if not what and _overfits(outcome):
        return _overfitting_advice(outcome)
    if not what:
        return _out_of_rounds_advice(e, outcome) or _drift_advice(e, outcome)
    what, options = _diagnosis(e, outcome, what)
    if not options and outcome.status == "diverged":
        return None
    if not options:
        return _entry(what, [], tried=False)
    return _untested(e, outcome, what, options[0])


def tried(e: Experiment, outcome: Outcome, run: Runner, seconds: float) -> Advice | None:
    """Return the entry "advice" of run.json as trials establish it, or None if one would exceed `seconds`."""
    pace = outcome.run_record.seconds / max(outcome.rounds, 1)
    least_rounds = outcome.run_record.rounds
    if e.target:
        least_rounds = min(least_rounds, ROUNDS_TO_STALL)
    if pace * least_rounds >= seconds or _overfits(outcome):
        return None
    what = symptom(e, outcome)
    if not what and not _drift(e, outcome):
        return None
    if not what:
        log.info(f"the agents drifted apart: testing a remedy for up to {seconds:g} s ({SECONDS})")
        return _drift_advice(e, outcome, Trials(e, run, time.process_time() + seconds, math.inf))
    log.info(f"the run {what}: testing remedies for up to {seconds:g} s ({SECONDS})")
    # A smaller step size must not count as a cure because it only postpones a stall.
    level = outcome.trace[_metric(e, outcome)][-1] / 10 if what == "stalled" else math.inf
    trials = Trials(e, run, time.process_time() + seconds, level)
    what, options = _diagnosis(e, outcome, what)
    cures = []
    can_reach_target = e.target and outcome.run_record.exact
    while options and not trials.expired:
        if cure := trials.test(options[0]):
            cures.append(cure)
            if cure.digits == math.inf or not can_reach_target:
                break
        if not trials.expired:
            options.pop(0)
    if cures:
        cure = trials.smallest(max(cures, key=lambda cure: cure.digits))
        causes = " and ".join(dict.fromkeys(change.cause for change in cure.changes))
        return _entry(f"{what} because of {causes}. A trial {cure.result} with", cure.changes, tried=True)
    if options:
        return _untested(e, outcome, what, options[0])
    text = "neither the defaults nor other step sizes helped: check the data and the target, or change the method"
    return _entry(f"{what}, and {text}", [], tried=True)


def _untested(e: Experiment, outcome: Outcome, what: str, changes: list[Change]) -> Advice:
    """Advise these changes without a trial if the configuration speaks for them, and otherwise nothing."""
    if changes in (first_guess(e, outcome.run_record), against_drift(e, outcome.run_record)):
        return _guess(what, changes)
    return _entry(f"{what}, and no trial has found the cause", [], tried=False)


def _guess(what: str, changes: list[Change]) -> Advice:
    causes = " or ".join(dict.fromkeys(change.cause for change in changes))
    return _entry(f"{what}, probably because of {causes}. Untested remedy:", changes, tried=False)


def _entry(text: str, changes: list[Change], tried: bool) -> Advice:
    remedy = [change.remedy for change in changes]
    if remedy:
        text = f"{text} {as_options(remedy)}"
    return Advice(text=text, set=[one.override for one in remedy], tried=tried)


@dataclass(frozen=True)
class Cure:
    """Changes with which a trial succeeded.

    Attributes:
        result: What the trial achieved, in words.
        digits: The orders of magnitude by which its metric fell. It is infinite if the trial reached the target.
        agents_loss: The mean test loss of the agents' own models at its end, if that was measured.
    """

    changes: list[Change]
    result: str
    digits: float
    agents_loss: float = math.inf


@dataclass
class Trials(Silent):
    """Repeats a run with changes. As the watch of these runs, it ends them at the deadline.

    Attributes:
        deadline: A value of `time.process_time`.
        level: The value below which the metric of a trial must end.
    """

    experiment: Experiment
    run: Runner
    deadline: float
    level: float

    @property
    def expired(self) -> bool:
        return time.process_time() > self.deadline

    def progress(self, k: int, row: Row) -> None:
        if self.expired:
            raise TimeoutError

    def test(self, changes: list[Change]) -> Cure | None:
        """Run with these changes. Return None if that fails, or if the time is up."""
        if not changes or self.expired:
            return None
        overrides = [change.remedy.override for change in changes]
        try:
            with tempfile.TemporaryDirectory(prefix="decentral-") as folder, logs.listening(mute=True):
                e = parse(self.experiment.table() | {"out": folder}, overrides)
                outcome = self.run(e, self)
                cure = _cure(e, outcome, changes, self.level)
        except Exception:  # whatever a trial raises, also in the user's code, must not cost the result of the run
            return None
        if outcome.signal:  # it was meant for the program
            signal.raise_signal(outcome.signal)
        losses = _final_losses(outcome)
        if cure and losses is not None:
            return replace(cure, agents_loss=losses.agents)
        return cure

    def smallest(self, cure: Cure) -> Cure:
        """Drop each change that is not needed, and then give the others their preferred values where those work."""
        enough = 0.7 * cure.digits
        for change in cure.changes:
            fewer = self.test([other for other in cure.changes if other != change])
            if fewer and fewer.digits >= enough:
                cure = fewer
        for change in cure.changes:
            for value in change.preferred:
                better = self.test([replace(one, value=value) if one == change else one for one in cure.changes])
                if better and better.digits >= enough:
                    cure = better
                    break
        return cure


def _cure(e: Experiment, outcome: Outcome, changes: list[Change], level: float) -> Cure | None:
    """Return the cure if a trial reached the target, or has no symptom and ends below `level`."""
    if outcome.status == "target" and not symptom(e, outcome):
        return Cure(changes, f"reached the target in {outcome.rounds:,} rounds", math.inf)
    if outcome.status != "finished" or symptom(e, outcome):
        return None
    metric = _metric(e, outcome)
    if not metric:
        return Cure(changes, "ran all rounds", 0.0)
    first, last = outcome.trace[metric][[0, -1]]
    if last >= min(first, level):
        return None
    result = f"lowered {metric} from {first:.2g} to {last:.2g}"
    if e.target:
        result += ", short of the target,"
    return Cure(changes, result, -math.log10(max(last / first, np.finfo(outcome.run_record.dtype).eps)))
