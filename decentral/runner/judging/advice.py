"""The remedy for the cause that the judge has found.

Some causes have one remedy. For the others, the run is repeated in a temporary folder with all suspected keys changed
(see `remedies`). If that works, the changes are taken back one by one. Those that cannot be taken back are the remedy.
"""

import math
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from decentral import logs
from decentral.algorithms.choice import Source
from decentral.autotune.work import Work, counted_in
from decentral.experiment import Experiment, parse
from decentral.experiment.remedy import as_options
from decentral.metrics.names import ERRORS
from decentral.runner.judging import findings
from decentral.runner.judging.remedies import Change, against_drift, first_guess, remedies
from decentral.runner.outcome import Outcome, Reason
from decentral.storage.records import Row
from decentral.storage.run_record import Advice, Cause, RunRecord

log = logs.Logger(__name__)
LEAST_SECONDS = 1.0
"""The trials may take so much work, in the counted seconds of `autotune.prices`, even if the run has taken less."""
COSTLY_SECONDS = 20.0
"""A run that has taken more gets no trials, because each would take about as long again."""
ADVISED_FALL = 1e6
"""In place of a target that was too loose, the advice is the first error divided by this."""
SEARCHED = (
    Cause.DIVERGENCE, Cause.OSCILLATION, Cause.SLOW, Cause.STALL, Cause.NOT_LEARNED, Cause.NOT_LEARNED_APART,
)  # fmt: skip
"""The causes for which trials find the keys to change."""

Runner = Callable[[Experiment], Outcome]


def allowed_seconds(of_run: float) -> float:
    """Return the counted seconds of all trials after a run that has taken so many."""
    if of_run > COSTLY_SECONDS:
        return 0.0
    return max(LEAST_SECONDS, of_run)


def untried(e: Experiment, outcome: Outcome) -> Advice | None:
    """Return the entry "advice" of run.json with the most promising remedy, or None if the run needs or has none."""
    record = outcome.run_record
    if not record.cause:
        return None
    if record.cause not in SEARCHED:
        return _direct(e, outcome)
    if e.sweep:  # The study asks which step sizes fail, so a failure needs no remedy.
        return None
    options = _options(e, record)
    if not options and outcome.status == "diverged":
        return None
    return _untested(e, record, options)


def _direct(e: Experiment, outcome: Outcome) -> Advice:
    """Return the advice for a cause that has one remedy."""
    record = outcome.run_record
    what = record.finding
    match Cause(record.cause):
        case Cause.ROUND_LIMIT:
            if record.sources.get("step_size", [""])[0] == Source.GIVEN:
                what += f". The given step_size = {record.parameters['step_size']} may be too short: try without it"
            return _setting(
                f"{what}. To continue it (decentral run needs --resume), use", {"max_rounds": 10 * e.max_rounds}
            )
        case Cause.OUT_OF_ROUNDS:
            return _setting(f"{what}. To let it decide when to stop, use", {"rounds": "auto"})
        case Cause.INACCURATE:
            return _setting(f"{what}: {_against_inaccuracy(record)}, or raise problem.l2", {})
        case Cause.NEWTON_FAILED:
            return _setting(f"{what}: replace extreme values in the data, or raise problem.l2", {})
        case Cause.NO_OPTIMUM:
            return _setting(f"{what}. For a model with a penalty, use", {"problem.l2": "auto"})
        case Cause.SOLVED:
            return _setting(f"{what}. Change the model or the data, or use", _met_levels(e, outcome.row, 1.001))
        case Cause.ROUNDING if record.dtype != "float64":
            return _setting(f"{what}. Loosen the target, or use", {"dtype": "float64"})
        case Cause.ROUNDING | Cause.FLOOR:
            return _setting(f"{what}. Loosen the target:", _met_levels(e, outcome.row, 10))
        case Cause.LOOSE_TARGET:
            return _stricter_target(e, outcome)
        case Cause.OVERFITTING if record.best:
            return _setting(f"{what}. decentral export --best writes the best model", {})
        case Cause.OVERFITTING:
            return _setting(f"{what}. To keep the best model, use", {"record.best": "test_loss"})
        case _:
            return _against_drift(e, record, None)


def _against_inaccuracy(record: RunRecord) -> str:
    if record.floor_reason:
        return f"avoid the error floor ({record.floor_reason})"
    if record.attempts[-1].reason == Reason.FINISHED:
        return "allow more rounds"
    if record.dtype != "float64":
        return 'set dtype = "float64"'
    return "choose another method"


def _met_levels(e: Experiment, row: Row, margin: float) -> dict[str, object]:
    """Return levels that this row meets, for the metrics of the target that it misses."""
    missed = [name for name, level in e.target.items() if row.get(name, level) > level]
    return {f"target.{name}": float(f"{margin * row[name]:.4g}") for name in missed}


def _stricter_target(e: Experiment, outcome: Outcome) -> Advice:
    what = outcome.run_record.finding
    errors = [name for name in ERRORS if name in e.target]
    if not errors:
        return _setting(f"{what}: set a stricter target, or add one for grad_norm_sq_worst", {})
    level = float(f"{findings.first_value(outcome.trace, errors[0]) / ADVISED_FALL:.0e}")
    text = (
        f"{what}. Targets are absolute, and small labels or features make the error small. If the features are small, "
        "scale them with data.scale. Otherwise use"
    )
    return _setting(text, {f"target.{errors[0]}": level})


def _against_drift(e: Experiment, record: RunRecord, trials: Trials | None) -> Advice:
    """Return the advice for agents that have drifted apart. Its remedy is tested if there are `trials`."""
    what = record.finding
    changes = against_drift(e, record)
    if not changes:
        return _entry(f"{what}: use the mean model", [], tried=False)
    if trials is None:
        return _guess(what, changes)
    cure = trials.test(changes)
    if cure and cure.agents_loss < record.final_losses.agents:
        result = f"A trial lowered the average to {cure.agents_loss:.3g} with"
        return _entry(f"{what}. {result}", changes, tried=True)
    if trials.expired:
        return _guess(what, changes)
    return _entry(f"{what}, and more exchanges did not help: use the mean model", [], tried=True)


def _options(e: Experiment, record: RunRecord) -> list[list[Change]]:
    """Return the sets of changes for a cause in `SEARCHED`, the most promising first."""
    options = remedies(e, record)
    if record.cause == Cause.NOT_LEARNED_APART and (changes := against_drift(e, record)):
        return [changes, *options]
    return options


def tried(e: Experiment, outcome: Outcome, run: Runner, seconds: float) -> Advice | None:
    """Return the entry "advice" of run.json as trials establish it, or None if none apply. `seconds` are counted."""
    record = outcome.run_record
    trials = Trials(e, run, Work(limit=seconds), math.inf)
    if record.cause == Cause.DRIFT:
        log.info("the agents drifted apart: testing a remedy")
        return _against_drift(e, record, trials)
    if record.cause not in SEARCHED:
        return None
    log.info(f"the run {record.finding}: testing remedies")
    metric = findings.progress_metric(e, outcome.trace)
    if metric and outcome.status == "finished" and not record.did_not_learn:
        trials.level = outcome.trace[metric][-1] / 10  # A smaller step size may only postpone a stall.
    options = _options(e, record)
    cures = []
    can_reach_target = e.target and record.exact
    while options and not trials.expired:
        if cure := trials.test(options[0]):
            cures.append(cure)
            if cure.digits == math.inf or not can_reach_target:
                break
        if not trials.expired:
            options.pop(0)
    what = record.finding
    if cures:
        cure = trials.smallest(max(cures, key=lambda cure: cure.digits))
        return _entry(f"{what}. A trial {cure.result} with", cure.changes, tried=True)
    if options:
        return _untested(e, record, options)
    text = "neither the defaults nor other step sizes helped: check the data and the target, or change the method"
    return _entry(f"{what}, and {text}", [], tried=True)


def _untested(e: Experiment, record: RunRecord, options: list[list[Change]]) -> Advice:
    """Advise the first of these sets that the configuration speaks for without a trial, if there is one."""
    what = record.finding
    for changes in options:
        if changes in (first_guess(e, record), against_drift(e, record)):
            return _guess(what, changes)
    if record.cause == Cause.SLOW:
        return _setting(f"{what}: loosen the target, or raise problem.l2", {})
    return _setting(what, {})


def _setting(text: str, values: dict[str, object]) -> Advice:
    return _entry(text, [Change(key, value) for key, value in values.items()], tried=False)


def _guess(what: str, changes: list[Change]) -> Advice:
    return _entry(f"{what}. Untested remedy:", changes, tried=False)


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
class Trials:
    """Repeats a run with changes.

    Attributes:
        work: That of all trials, with their step-size searches. The trial that reaches its limit ends there.
        level: The value below which the metric of a trial must end.
    """

    experiment: Experiment
    run: Runner
    work: Work
    level: float

    @property
    def expired(self) -> bool:
        return self.work.is_exhausted

    def test(self, changes: list[Change]) -> Cure | None:
        """Run with these changes. Return None if that fails, or if the work is used up."""
        if not changes or self.expired:
            return None
        overrides = [change.remedy.override for change in changes]
        try:
            with tempfile.TemporaryDirectory(prefix="decentral-") as folder, logs.listening(mute=True):
                e = parse(self.experiment.table() | {"out": folder}, overrides)
                with counted_in(self.work):
                    outcome = self.run(e)
                cure = _cure(e, outcome, changes, self.level)
        except Exception:  # whatever a trial raises, also in the user's code, must not cost the result of the run
            return None
        losses = findings.measured_losses(outcome.run_record)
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
    """Return the cure if a trial reached the target, or has not failed and ends below `level`."""
    if outcome.run_record.cause in (*SEARCHED, Cause.ROUNDING, Cause.FLOOR, Cause.SOLVED):
        return None
    if outcome.status == "target":
        return Cure(changes, f"reached the target in {outcome.rounds:,} rounds", math.inf)
    if outcome.status != "finished":
        return None
    metric = findings.progress_metric(e, outcome.trace)
    if not metric:
        return Cure(changes, "ran all rounds", 0.0)
    first, last = outcome.trace[metric][[0, -1]]
    if last >= min(first, level):
        return None
    result = f"lowered {metric} from {first:.2g} to {last:.2g}"
    if e.target:
        result += ", short of the target,"
    return Cure(changes, result, -math.log10(max(last / first, np.finfo(outcome.run_record.dtype).eps)))
