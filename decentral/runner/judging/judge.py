"""The judge decides how an attempt ends, for which cause, and whether the run restarts.

It applies rules at three times. They are chosen once, for the kind of run:

    at each row of the trace       `stopping` for the target, and `health` for a failure
    between the rows               `target_checks`, if the rows thin out
    after the last round           `final_checks`, which may still fail the attempt
    once the ending is certain     `hindsight` and `findings`, which name the cause of a poor result

All ranks reach the same ending. Only rank 0 has the whole trace, so only it applies the last two.
"""

import math

from decentral import logs
from decentral.errors import Notice, Topic
from decentral.loop import Setup
from decentral.problems.sides import on_host
from decentral.runner.judging import (
    coefficient_error,
    final_checks,
    findings,
    health,
    hindsight,
    newton_finish,
    task_faults,
)
from decentral.runner.judging.course import STALL_WARM_UP, Course
from decentral.runner.judging.final_checks import WORSE, End
from decentral.runner.judging.stopping import Stopping
from decentral.runner.judging.target_checks import TargetChecks
from decentral.runner.outcome import Ending, Reason
from decentral.runner.running.ledger import Ledger
from decentral.storage import final
from decentral.storage.records import Row
from decentral.storage.run_record import Cause

log = logs.Logger(__name__)
FAR_LONGER = 10
"""A run warns if its forecast is this multiple of the rounds that it expected."""
FUTILE_RESTARTS = 2
"""With rounds = "auto", a run ends after so many restarts in a row that stall without halving the least error."""
FURTHER_FALL = 100.0
"""The factor by which the error is taken to need to fall if the coefficients are inaccurate at the target."""
STALLS = (Reason.STALLED, Reason.ERROR_REGREW)


class Judge:
    """The judge of one attempt on one rank. All methods but `forecast` are COLLECTIVE.

    Attributes:
        has_warned: Whether this or an earlier attempt has warned that the run takes far longer than expected.
    """

    def __init__(self, setup: Setup, ledger: Ledger, has_warned: bool = False, is_fit: bool = False):
        self.settings = settings = ledger.settings
        self.setup = setup
        self.ledger = ledger
        self.has_warned = has_warned
        self.is_fit = is_fit
        self.course = Course(settings, setup, ledger.metrics, ledger.start)
        self.stopping = Stopping(settings.target, ledger.metrics.maximized, ledger.metrics.objective)
        self.checks = TargetChecks(self.course, ledger.row_rounds, ledger.start, may_end_late=is_fit)
        self._divergence_rules: list[health.Rule] = [health.BlowUp(self.course), health.NonFinite()]
        self._progress_rules = self._choose_progress_rules()
        self._final_rules = final_checks.rules_for(settings, setup)
        self._needs_accuracy = not is_fit and coefficient_error.goes_on(settings, setup)

    def _choose_progress_rules(self) -> list[health.Rule]:
        course = self.course
        setup = course.setup
        if self.settings.has_auto_rounds:
            return health.out_of_reach_rules(course, self.forecast, self._norm_of_mean)
        is_searched = setup.expected is not None or setup.may_restart
        if is_searched and setup.problem.convex and setup.schedule is None and not course.floor:
            return [health.Regrowth(course), health.Cycle(course)]
        return []

    def _norm_of_mean(self, index: int) -> float:
        return final.norm_of_mean(self.ledger.metrics.snapshots.models(index), self.setup.hood)

    def examine(self, index: int, row: Row) -> Ending | None:
        """Return the ending at row `index` of the last evaluation, if any. The row may gain its worst agent."""
        with self.ledger.overhead.counting("metrics"):
            if ending := health.first_ending(self._divergence_rules, index, row):
                return ending
            if self.ledger.overtime is not None:
                return self._examine_in_overtime(index, row, self.ledger.overtime)
            if self.stopping.lacking(row):
                row |= self._worst_at_target(index, row)
            if self.stopping.is_reached(row):
                self._follow_best(row)
                return self._ending_at_target(index, row)
            self.checks.note_miss(row)
            if not self.ledger.records(int(row["round"])):
                return None
            ending = self._check_progress(index, row) or self._hand_over(row)
            is_at_limit = self.settings.has_auto_rounds and row["round"] == self.ledger.end
            if is_at_limit or (ending and self.leaves_models(ending)):
                row |= self.stopping.worst(row, self.ledger.metrics.models_of(index))
        return ending or self._follow_best(row)

    def _ending_at_target(self, index: int, row: Row) -> Ending | None:
        """End the attempt at a row that meets the target, unless its coefficients must become more accurate."""
        ledger = self.ledger
        k = int(row["round"])
        if not self._needs_accuracy:
            return Ending(Reason.TARGET_REACHED, k)
        models = ledger.metrics.models_of(index)
        ledger.has_accurate_coefficients = coefficient_error.is_accurate(self.settings, self.setup, models)
        if ledger.has_accurate_coefficients:
            return Ending(Reason.TARGET_REACHED, k)
        if ledger.overtime is None:
            if coefficient_error.lacks_optimum(self.settings, self.setup, models):
                why = f"round {k} meets the target, but the coefficients would keep growing"
                return Ending(Reason.OUT_OF_REACH, k, why, Cause.NO_OPTIMUM)
            log.info(f"round {k} meets the target. The run goes on until its coefficients are accurate")
            ledger.overtime = coefficient_error.Overtime(dict(self.settings.target), k)
            self.checks.end()
        ledger.overtime.note_miss(k)
        return None

    def _examine_in_overtime(self, index: int, row: Row, overtime: coefficient_error.Overtime) -> Ending | None:
        """A stall now ends the run, since a restart would lose the first round at the target."""
        k = int(row["round"])
        if not self.ledger.records(k):
            return None
        is_tested = k >= overtime.next_test or k == self.ledger.end
        if is_tested or k == overtime.first:
            row |= self.stopping.worst(row, self.ledger.metrics.models_of(index))
        early_ending = self._follow_best(row)
        if is_tested and self.stopping.is_reached(row) and (ending := self._ending_at_target(index, row)):
            return ending
        if k != overtime.first and (stall := self._check_progress(index, row) or self._hand_over(row)):
            return Ending(Reason.OUT_OF_REACH, k, stall.detail, Cause.INACCURATE)
        return early_ending

    def _worst_at_target(self, index: int, row: Row) -> Row:
        """Return the metrics of the worst agent that a row lacks, or nothing if they miss the target."""
        found = self.checks.worst.get(int(row["round"]))
        if found is None:
            return self.stopping.confirm(row, self.ledger.metrics.models_of(index))
        worst = dict.fromkeys(self.settings.target, found)
        if self.stopping.is_reached(worst):
            return worst
        self.stopping.suspected = worst
        return {}

    def _check_progress(self, index: int, row: Row) -> Ending | None:
        if self.settings.has_auto_rounds and int(row["round"]) not in self.ledger.row_rounds:
            return None  # Only max_rounds has made this row, and a run with a higher limit must end alike.
        if not self._progress_rules or not self.course.note(row):
            return None
        ending = health.first_ending(self._progress_rules, index, row)
        may_be_late = self.settings.has_auto_rounds and not self.settings.newton_finish
        if ending is None and may_be_late and self.ledger.overtime is None:
            self._warn_if_late(row)
        return ending

    def _hand_over(self, row: Row) -> Ending | None:
        """End the rounds if Newton steps should finish the run."""
        k = int(row["round"])
        lacks_curve = k == 0 and not self.is_fit  # Nobody reads the trace of a fit.
        if not self.settings.newton_finish or lacks_curve:
            return None
        if not newton_finish.is_due(self.setup, k - self.setup.first, self.forecast(row)):
            return None
        return Ending(Reason.FINISHED, k, "Newton steps will finish the fit", Cause.ROUND_LIMIT)

    def _follow_best(self, row: Row) -> Ending | None:
        """Keep the mean model if this row is the best so far, and return the ending of early stopping if it is due."""
        best = self.ledger.best
        metrics = self.ledger.metrics
        if not metrics.keeps_mean or metrics.shared.mean is None:
            return None
        if best.update(row):
            self.ledger.new_best = on_host(metrics.shared.mean.models)
        if not best.ends_run:
            return None
        why = f"stopped early: {best.metric} has not improved since round {best.round}"
        return Ending(Reason.STOPPED_EARLY, int(row["round"]), why)

    def forecast(self, row: Row) -> float:
        """Return the rounds from the latest row to the target, at the measured rate, or infinity if they are unknown."""
        if not self.settings.has_auto_rounds or not row:
            return math.inf
        if self.ledger.overtime is not None:
            return self.course.rounds_to_fall(FURTHER_FALL)
        return self.course.forecast(row, self.stopping.suspected)

    def _warn_if_late(self, row: Row) -> None:
        course = self.course
        setup = course.setup
        if self.has_warned or setup.expected is None or not course.begins_span:
            return
        if course.age < max(STALL_WARM_UP, setup.expected / 2):  # The early rate says little.
            return
        total = course.age + self.forecast(row)
        needs = f"needs about {total:,.0f} rounds at its present rate"
        if total == math.inf:
            total = course.age
            needs = f"is not approaching its target after {total:,} rounds"
        if total <= FAR_LONGER * setup.expected:
            return
        self.has_warned = True
        warning = f"the run expected about {setup.expected:,.0f} rounds, but {needs}"
        if not self.settings.max_rounds:
            warning += ". max_rounds sets a limit"
        log.warning(Notice.of(Topic.SPEED, warning))

    def leaves_models(self, ending: Ending) -> bool:
        """Whether the models at the row of this ending are worth keeping."""
        if not ending.reason.blames_step_sizes:
            return True
        if ending.reason not in STALLS or not self.settings.target:
            return False
        allowed = self.course.errors.first
        if self.settings.has_auto_rounds:  # Its error counts the disagreement, which is zero at first.
            allowed *= WORSE
        return self.course.error <= allowed

    def after_last_round(self, end: End) -> Ending:
        """Return the ending of an attempt that has made all its rounds."""
        if self.ledger.overtime is not None:
            why = f"round {end.round}: the coefficients are not accurate, though round {self.ledger.overtime.first} met the target"
            return Ending(Reason.FINISHED, end.round, why, Cause.INACCURATE)
        with self.ledger.overhead.counting("metrics"):
            for rule in self._final_rules:
                if ending := rule(self.course, end):
                    return ending
        if self.settings.has_auto_rounds:
            why = f"round {end.round}: the run has used up max_rounds = {self.settings.max_rounds}"
            return Ending(Reason.FINISHED, end.round, why, Cause.ROUND_LIMIT)
        return Ending(Reason.FINISHED, end.round)

    def review(self, ending: Ending, end: End) -> Ending:
        """Return the final form of an ending, and enter its cause and the warnings in the run's record."""
        ledger = self.ledger
        if self.settings.kind.is_task:
            with ledger.overhead.counting("control"):
                ending = task_faults.with_true_cause(ending, self.setup)
        if ending.reason in (Reason.AGENTS_LOST, Reason.INTERRUPTED):
            return ending
        if self.settings.target and ledger.row_rounds.thins_out:
            ledger.record.last_miss = self.checks.approach.last_miss
        entry = ledger.attempts[-1]
        if ending.reason in STALLS and self.course.errors:
            entry.least_error = self.course.errors.least
        if end.x is not None and self.settings.target:
            entry.miss = min(self.course.miss(end.last_row, self.settings.target), 1e300)
        if ending.reason.blames_step_sizes:
            ending = self._with_consequence(ending, end)
        with ledger.overhead.counting("metrics"):
            if not self.is_fit:  # Nobody reads the record of a fit.
                final_checks.measure(self.course, ending, end, ledger.record)
            ledger.warnings += final_checks.warnings(self.course, ending, end, ledger.best)
            guesses = final_checks.guesses(self.course, ending, end)
        if ledger.ranks.rank == 0 and not ending.restarts and not self.is_fit:
            trace = ledger.trace.columns()
            result = findings.Result(ledger.settings, ledger.record, ending, self._began_untrained(), trace, guesses)
            if result.should_have_converged:
                result.ending = ending._replace(cause=hindsight.cause(self.course, end, trace))
            findings.enter(result)
        return ending

    def _with_consequence(self, ending: Ending, end: End) -> Ending:
        """Decide what follows an instability. Only that is answered by a restart, which takes smaller steps."""
        settings = self.settings
        may_restart = self.setup.may_restart
        if not settings.has_auto_rounds:
            return ending._replace(restarts=may_restart)
        if may_restart and ending.round >= self.ledger.end:
            ending = ending._replace(
                detail=f"{ending.detail}. max_rounds = {settings.max_rounds} leaves no round for a restart"
            )
        elif may_restart and self._restarts_were_futile():
            ending = ending._replace(detail=f"{ending.detail}. Restarts with smaller steps have not helped")
        elif may_restart:
            return ending._replace(restarts=True)
        if end.x is not None:
            return ending._replace(reason=Reason.OUT_OF_REACH)
        return ending

    def _restarts_were_futile(self) -> bool:
        errors = [entry.least_error for entry in self.ledger.attempts if entry.reason != Reason.AGENTS_LOST]
        earlier = [error for error in errors[:-FUTILE_RESTARTS] if error is not None]
        if not earlier:
            return False
        return all(error is not None and error > min(earlier) / 2 for error in errors[-FUTILE_RESTARTS:])

    def _began_untrained(self) -> bool:
        """A checkpoint, a PyTorch module and given weights other than zero may all be fitted already."""
        x0 = self.settings.x0
        if self.ledger.start is not None or x0 == "model":
            return False
        return x0 == "random" or isinstance(x0, float) or not self.setup.start.any()
