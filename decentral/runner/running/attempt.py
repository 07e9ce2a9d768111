"""One attempt: the rounds of one set of agents with one set of step sizes, until its `Judge` ends it."""

import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np

from decentral import logs
from decentral._version import __version__
from decentral.autotune import prices
from decentral.autotune.work import current_work
from decentral.errors import ConfigError, DivergedError
from decentral.experiment import Experiment
from decentral.experiment.schema import RecordTable
from decentral.loop import Setup, rounds
from decentral.metrics import of_state
from decentral.metrics.mean_model import Travel
from decentral.metrics.names import COMPRESSION_ERROR
from decentral.metrics.rows import largest
from decentral.metrics.running_statistics import statistics_of
from decentral.neighborhood.error_tally import ErrorTally
from decentral.neighborhood.stragglers import Patience
from decentral.preparation.prepare import closed_on_error
from decentral.problems.neural import masked_entries, restore_masked
from decentral.problems.sides import on_side_of
from decentral.runner.judging import coefficient_error, newton_finish
from decentral.runner.judging.final_checks import End
from decentral.runner.judging.health import finite
from decentral.runner.judging.judge import Judge
from decentral.runner.outcome import Ending, Reason
from decentral.runner.progress import Silent, Watch
from decentral.runner.resuming.recovery import Left, OwnTraffic, Progress
from decentral.runner.running.clock import Clock
from decentral.runner.running.heartbeat import Heartbeat, News
from decentral.runner.running.result import Result, add_models, add_totals
from decentral.runner.running.signals import Interrupts
from decentral.runner.running.sink import Sink
from decentral.runner.running.training_log import TrainingLog
from decentral.state import Array, rows
from decentral.storage.records import Row
from decentral.storage.run_record import Cause, Rest
from decentral.transport.overhead import SETUP

log = logs.Logger(__name__)
HEARTBEAT = 0.1
"""Seconds between two collective checks for signals, on a network with little latency."""
FLUSH = 2.0
"""Approximate seconds between two writes of the trace."""
CHECKPOINT_INTERVAL = 60.0
"""Least seconds between checkpoints, and until the first, unless the configuration sets an interval."""
CHECKPOINT_SHARE = 0.01
"""The share of the time that these checkpoints may take."""


class Sent(NamedTuple):
    """What the method has sent."""

    wire_bytes: float = 0.0
    ideal_bits: float = 0.0


class Moment(NamedTuple):
    """A round, and the seconds that the rounds up to it have taken."""

    round: int
    seconds: float


def train(
    setup: Setup,
    judge: Judge,
    sinks: Sequence[Sink] = (),
    watch: Watch | None = None,
    interrupts: Interrupts | None = None,
    on_begin: Callable[[Attempt], object] | None = None,
) -> Result:
    """Run rounds until the judge ends them, and return the result. Only the sinks write files. COLLECTIVE.

    Args:
        interrupts: It defers signals from the first round until the sinks have the result.
        on_begin: It gets the attempt before its first round, for a caller that needs its `remains` if ranks die.
    """
    ledger = judge.ledger
    interrupts = interrupts or Interrupts()
    with closed_on_error(setup), ledger.overhead.counting(SETUP):
        attempt = Attempt(setup, judge, sinks, watch or Silent(), interrupts)
    if on_begin is not None:
        on_begin(attempt)
    with interrupts:
        ending = attempt.run()
        ending.note_in(ledger.attempts[-1])
        result = Result(ending, ledger.attempts, attempt.last_row)
        if ending.reason is Reason.AGENTS_LOST:
            return result
        with ledger.overhead.counting("storage"):
            add_models(result, ledger, attempt.x, any(sink.needs_mean for sink in sinks))
            add_totals(result, ledger, attempt.x, attempt.k, attempt.last_row.get("seconds", attempt.seconds))
        is_unfinished = result.status == "interrupted"
        for sink in sinks:
            sink.end(result)
        if not result.trouble:
            attempt.save_later_state()
        number = interrupts.agree(setup.hood.max)
        if is_unfinished:
            result.signal = number
        interrupts.wait_for_announced()
    return result


class Attempt:
    """An attempt on one rank.

    Attributes:
        k: The number of completed rounds.
        state: The method's state after these rounds. Until `_settle`, only its models and its memory are up to date.
        x: The final models of this rank's agents, once the attempt has finished or reached its target.
    """

    def __init__(self, setup: Setup, judge: Judge, sinks: Sequence[Sink], watch: Watch, interrupts: Interrupts):
        self.setup = setup
        self.hood = setup.hood
        self.judge = judge
        self.course = judge.course
        self.settings = settings = judge.settings
        self.ledger = ledger = judge.ledger
        self.ranks = ledger.ranks
        self.metrics = ledger.metrics
        self.sinks = sinks
        self.watch = watch if self.ranks.rank == 0 else Silent()
        self.interrupts = interrupts
        start = ledger.start

        self.end = ledger.end
        self.until = min([self.end, *(fault.round for fault in settings.faults if fault.round)])
        self.k = 0
        self.seconds = 0.0
        if start:
            self.k = start.round
            self.seconds = start.seconds
        self.state: Any = None
        self.x: Array | None = None
        self.first_row: Row = ledger.past.first_row
        self.last_row: Row = {}
        self.training = TrainingLog(setup, self.ranks, settings.log_every)

        self.clock: Clock | None = None
        if self.hood.meter is not None:
            self.clock = Clock(settings, setup, self.ranks)
            if start:
                self.clock.restore(start)
        self._times: dict[float, float] = {}  # the time of the clock in each pending row, by round

        self._beats = Heartbeat(self.ranks)
        self._last_beat = Moment(self.k, self.seconds)
        self._next_beat = self.k + 1
        self._awaited = self.k  # the last round that the device is known to have finished
        self._stragglers = Patience(settings.transport.patience, self.ranks.rank, self.ranks.size, self.k)
        self._later_rows: list[Row] = []
        self._final_index: int | None = None  # of the row that has ended the attempt, in the last flush
        self._first_peak = 0.0  # the largest entry of the starting points
        self._flushed_at = 0.0  # by `perf_counter`, like the next
        self._save_at = np.inf
        self._counting = ledger.overhead.counting
        self._sent_by_all = Sent()  # at the last evaluated row, like the next
        self._sent_by_this = Sent()

        assert setup.facts is not None
        self._prices = prices.of_run(setup, setup.facts)
        self._work = current_work()
        self._work.count(prices.SET_UP + prices.SET_UP_PASSES * self._prices.gradient)

    def run(self) -> Ending:
        """Run the remaining rounds, and return how the attempt ended. COLLECTIVE."""
        self.watch.start(self.ledger.record.content, self.k, self.setup.first + self.settings.length.rounds)
        # A rank cannot leave a round alone, as its neighbors wait for its messages. It sends zeros until the next flush.
        self.hood.defer_errors = self.ranks.size > 1
        try:
            ending = self._rounds() or self._flush() or self._conclude()
        except DivergedError as error:
            if self.ranks.size > 1:  # raised by a device or by the user's code, on this rank alone
                raise
            self.hood.deferred_error = self.k, str(error)
            failure = self._flush()
            assert failure is not None
            ending = failure
        finally:
            self.watch.stop()
        if ending.reason.status in ("finished", "target"):
            with self._counting("metrics"):
                self.training.end()
        self.ledger.warnings += self.training.warnings
        if self.x is not None and not self.judge.is_fit and coefficient_error.can_test(self.settings, self.setup):
            with self._counting("metrics"):
                ending = self._with_tested_coefficients(ending, self.x)
        return self.judge.review(ending, self._end())

    def _with_tested_coefficients(self, ending: Ending, x: Array) -> Ending:
        """Finish a linear model if the run asks for that, and record whether it is accurate. COLLECTIVE."""
        ledger = self.ledger
        if self.settings.newton_finish and ending.reason is not Reason.TARGET_REACHED:
            ending, self.x = newton_finish.finished(ledger, ending, x)
        elif not ledger.has_accurate_coefficients:  # An earlier test may have had other models.
            ledger.has_accurate_coefficients = coefficient_error.is_accurate(self.settings, self.judge.setup, x)
        ledger.record.accurate = bool(ledger.has_accurate_coefficients)
        if ledger.record.accurate and ending.cause is Cause.INACCURATE:
            return Ending(Reason.TARGET_REACHED, ending.round)
        return ending

    def _end(self) -> End:
        index = self._final_index
        if index is None:
            index = self.metrics.snapshots.last_index
        return End(self.k, self.first_row, self.last_row, index, self.x, self.ledger.statistics)

    def _rounds(self) -> Ending | None:
        """The loop over rounds. Between heartbeats and recorded rounds it does nothing but call the method."""
        every = self.settings.record.checkpoint
        states = rounds(self.setup, self.until, self.ledger.start, complete=False)
        self.k, self.state = next(states)
        self.training.begin(self.k, self.ledger.start)
        self._first_peak = largest(self._take_first_state())
        if self._rows_are_due() and (ending := self._flush()):
            return ending
        since = self._flushed_at = time.perf_counter()
        if not every:
            self._save_at = since + CHECKPOINT_INTERVAL
        if COMPRESSION_ERROR in self.metrics.names:
            states = self._with_compression_errors(states)

        for k, state in states:
            self.k, self.state = k, state
            self._work.count(self._prices.round)
            self.training.after_round(k)
            is_recorded = self._takes_snapshot(k)
            if self.hood.will_send and (is_recorded or self.clock):
                self.hood.settle()
            if self.clock:
                with self._counting("metrics"):
                    self.clock.advance()
            must_save = every > 0 and k % every == 0 and k < self.until
            if not (is_recorded or must_save or k >= self._next_beat):
                continue
            has_common_model = self.metrics.shared.travel is Travel.COMMON  # A delayed mean changes it.
            if is_recorded and (has_common_model or self.metrics.reads_state):
                self.hood.settle()
            if is_recorded:
                x = self._models_for_row()  # A wait for a device belongs to the time of the rounds.
            self.seconds += time.perf_counter() - since
            if is_recorded:
                self._take_row(x)
            if ending := self._between_rounds(must_save):
                return ending
            since = time.perf_counter()
        return None

    def _models_for_row(self) -> Array:
        """Return the models on the side on which the metrics evaluate them."""
        if not self.metrics.objective.uses_device:
            return self.setup.of_honest(self.hood.take(self.state.x))
        if not self.metrics.reads_only_models:
            self.hood.fetch()
        return self.state.x  # type: ignore[no-any-return]

    def _await_rounds(self) -> None:
        """Wait for the rounds that the device has queued, and share that time among the pending rows by their rounds."""
        if not self.metrics.objective.uses_device:
            return
        began = time.perf_counter()
        self.hood.fetch()
        waited = time.perf_counter() - began
        self.seconds += waited
        for snapshot in self.metrics.snapshots.pending:
            snapshot.seconds += waited * max(snapshot.round - self._awaited, 0) / max(self.k - self._awaited, 1)
        self._awaited = self.k

    def _with_compression_errors(self, states: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
        """Yield the `states`, and measure the compressions of each round that ends with a snapshot."""
        hood = self.hood
        while self.k < self.until:
            if not self._takes_snapshot(self.k + 1):
                yield next(states)
                continue
            hood.settle()  # Deferred work may compress too, and belongs to its own round.
            tally = hood.tally = ErrorTally(np.zeros(hood.n), aside=self._aside)
            try:
                result = next(states)
                hood.settle()
            finally:
                hood.tally = None
            with self._aside():
                self.metrics.compression_error = of_state.compression_error(tally, hood)
            yield result

    @contextmanager
    def _aside(self) -> Iterator[None]:
        """Take the time and the traffic of a measurement out of those of the round in which it is made."""
        began, seconds, waited = time.perf_counter(), self.seconds, self.hood.waited
        with self._counting("metrics"):
            yield
        self.seconds = seconds - (time.perf_counter() - began)
        self.hood.waited = waited

    def _takes_snapshot(self, k: int) -> bool:
        return self.ledger.records(k) or self.judge.checks.is_due(k)

    def _between_rounds(self, must_save: bool) -> Ending | None:
        """Hear from the other ranks if that is due, and then write the trace or a checkpoint if needed. COLLECTIVE."""
        is_last = self.k == self.until
        is_meeting = self._rows_are_due() or must_save or is_last
        if not is_meeting and self.k < self._next_beat:
            return None
        if is_meeting:
            self._settle()  # The news then tell whether any message has failed.
        with self._counting("control"):
            news = self._heartbeat(is_meeting)
        if news.signal or (news.save and not is_last):
            must_save = True
        if is_meeting or news.flush or must_save:
            self._settle()
            if ending := self._flush(may_have_failed=news.failed or not is_meeting):
                return ending
            self._flushed_at = time.perf_counter()
        if must_save:
            self._save_periodically()
        if news.signal:
            return self._interrupted(news.signal)
        return None

    def _rows_are_due(self) -> bool:
        """Whether the pending rows must be evaluated before the next round."""
        snapshots = self.metrics.snapshots
        if not snapshots.pending:
            return False
        next_row = self.ledger.row_rounds.after(self.k)
        is_past_batches = self.settings.has_auto_rounds or self.k >= self.ledger.row_rounds.whole_until
        if self.ledger.row_rounds.thins_out and is_past_batches:
            if not self.judge.checks.may_wait(self.k):
                return True
            next_row = self.k + 1
        return snapshots.full or self.judge.stopping.is_due(snapshots.pending[0].round, next_row)

    def _settle(self) -> None:
        """Finish the exchange that is in flight. Its time belongs to the rounds, and must not hide behind an evaluation."""
        began = time.perf_counter()
        self.hood.settle()
        self.seconds += time.perf_counter() - began

    def _take_first_state(self) -> Array:
        """Check and record the state from which the rounds start, and return its models."""
        hood, start = self.hood, self.ledger.start
        list(rows(self.state))  # refuses now what could not be saved later
        self._check_lacking_metrics()
        if self.clock and not (start and start.kinds):  # A checkpoint with a state has paid for the initialization.
            self.clock.advance()
        if start is not None:
            start.arrays = {}  # closes its file
            self._sent_by_all = Sent(start.wire_bytes, start.ideal_bits)
            self._sent_by_this = Sent(hood.wire_bytes, hood.ideal_bits)
        x = self._models_for_row()
        if self.k == 0 and getattr(self.setup.method, "warm_start", False):
            x = on_side_of(self.setup.of_honest(self.setup.start), x)  # The curves of all methods begin at x0.
        if self._takes_snapshot(self.k):
            self._take_row(x)
        return x

    def _check_lacking_metrics(self) -> None:
        """Warn of each metric that cannot be recorded. Raise ConfigError if the result would depend on it."""
        settings = self.settings
        lacking = self.metrics.lacking(self.state)
        if set(RecordTable().metrics) <= set(settings.record.metrics) and settings.record.best != "gap":
            lacking.pop("gap", None)  # It is a default, which applies where it can.
        for name, reason in lacking.items():
            text = f'this run of {self.setup.method.label} has no metric "{name}": {reason}'
            if name in settings.target or name == settings.record.best:
                raise ConfigError(text)
            log.warning(text)
            self.ledger.warnings.append(text)

    def _take_row(self, x: Array) -> None:
        self._work.count(self._prices.gradient)
        with self._counting("metrics"):
            self.metrics.take(self.k, x, self.setup.of_honest(self.setup.oracle.evaluations), self.seconds, self.state)
        if self.clock:
            self._times[self.k] = self.clock.now

    def _save_periodically(self) -> None:
        """Write a checkpoint, and decide when the next is due unless they go by rounds. COLLECTIVE."""
        began = time.perf_counter()
        self._save(keep=2)
        ended = time.perf_counter()
        if not self.settings.record.checkpoint:
            self._save_at = ended + max(CHECKPOINT_INTERVAL, (ended - began) / CHECKPOINT_SHARE)

    def _own_news(self) -> News:
        now = time.perf_counter()
        has_rows = bool(self.metrics.snapshots.pending) or any(sink.is_behind for sink in self.sinks)
        rows_are_due = has_rows and now - self._flushed_at > FLUSH
        peak = 0.0
        if self.k == self.setup.first + 1:
            self._await_rounds()
            peak = max(self._first_peak, largest(self._models_for_row()))
        return News(
            signal=self.interrupts.signal,
            flush=rows_are_due or self.hood.deferred_error is not None,
            save=now > self._save_at,
            pace=(self.seconds - self._last_beat.seconds) / max(self.k - self._last_beat.round, 1),
            peak=peak,
            failed=self.hood.deferred_error is not None,
        )

    def _heartbeat(self, is_meeting: bool) -> News:
        """Agree with the other ranks on their news, on stragglers and on the round of the next heartbeat. COLLECTIVE.

        Unless the ranks meet after this round anyway, a request takes effect at the next heartbeat.
        """
        k, hood, stragglers = self.k, self.hood, self._stragglers
        own = self._own_news()
        worked = self.seconds - hood.waited
        began = time.perf_counter()
        news = News()
        paces = np.zeros(0)
        if self._beats.must_meet(own, anyway=is_meeting or bool(stragglers.limit)):
            purpose = "control"
            if self.training.has_unsent:
                purpose = "metrics"
            with self._counting(purpose):
                news, paces = self._beats.meet(own, stragglers.measured(k, worked), self.training.exchange_with)
        else:
            with self._counting("metrics"):
                self.training.exchange(at_once=False)
        waited = time.perf_counter() - began  # for slower ranks to finish these rounds
        self.seconds += waited
        hood.waited += waited

        if stragglers.decide(k, worked, paces):
            hood.rest(stragglers.every[hood.placement])
            log.info(f"from round {k} on {stragglers}")
            record = self.ledger.record
            record.rests = [*record.rests, Rest(round=k, every=stragglers.every.tolist())]
        if k == self.setup.first + 1:
            self.course.set_scale(news.peak)
        rounds_per_beat = HEARTBEAT * self._beats.stretch / max(self._beats.pace or 0.0, 1e-9)
        self._next_beat = k + int(min(max(rounds_per_beat, stragglers.rounds), 10_000))
        self._last_beat = Moment(k, self.seconds)
        # A pending row may end the run at its round, and then no later row counts.
        if not self.metrics.snapshots.pending and (training := self.training.take_rows(k)):
            self._write([], training)
        self.watch.progress(k, self.last_row)
        return news

    def _flush(self, may_have_failed: bool = True) -> Ending | None:
        """Evaluate and check the pending rows, and write those up to the ending, if there is one. COLLECTIVE."""
        if self.metrics.snapshots.pending:
            self._await_rounds()
        failure = None
        if may_have_failed:
            with self._counting("control"):
                failure = self._non_finite_message()
        with self._counting("metrics"):
            self.training.exchange(at_once=True)
            self._sift_checks()
            pending = self.metrics.flush(self.course.limit)
        if self.clock:
            for row in pending:
                row["modelled_seconds"] = self._times[row["round"]]
            self._times.clear()
        if pending:
            latest = self.metrics.snapshots.flushed[-1]
            self._sent_by_all = Sent(pending[-1]["wire_bytes"], pending[-1]["ideal_bits"])
            self._sent_by_this = Sent(latest.sums["wire_bytes"], latest.sums["ideal_bits"])
        valid = [row for row in pending if failure is None or row["round"] <= failure.round]
        for index, row in enumerate(valid):
            ending = self.judge.examine(index, row)
            if self.ledger.new_best is not None:
                for sink in self.sinks:
                    sink.best(self.ledger.new_best)
                self.ledger.new_best = None
            if ending is None:
                continue
            written = self._of_trace(valid[:index])
            if finite(row):
                written.append(row)
            self._write(written, self.training.take_rows(int(row["round"])))
            if self.judge.leaves_models(ending):
                self._end_at_row(ending, index, valid[index:], is_sound=failure is None)
            return ending
        last = self.k
        if failure:
            last = failure.round
        self._write(self._of_trace(valid), self.training.take_rows(last))
        if valid and self.k < self.end:
            self.metrics.shared.forget_mean()
        return failure

    def _sift_checks(self) -> None:
        """Drop the pending checks that are known to miss the target. COLLECTIVE."""
        snapshots = self.metrics.snapshots
        pending = [snapshot.round for snapshot in snapshots.pending]
        needless = self.judge.checks.sift(pending, snapshots.pending_models())
        snapshots.drop({k for k in needless if not self.ledger.records(k)})

    def _of_trace(self, rows: list[Row]) -> list[Row]:
        """Leave out the checks."""
        return [row for row in rows if self.ledger.records(int(row["round"]))]

    def _end_at_row(self, ending: Ending, index: int, rest: list[Row], is_sound: bool) -> None:
        """Take the models behind row `index` as the final ones. `rest` has that row and the later ones. COLLECTIVE."""
        self._final_index = index
        self.x = self.metrics.snapshots.final_models(index)
        # A run with a lower target or more patience can continue from here. After a failure, it would fail here too.
        may_go_on = ending.cause is None and is_sound and not any(self.metrics.beyond) and all(map(finite, rest))
        if may_go_on and self._is_last_state_wanted(ending):
            if self.k > ending.round:
                self._later_rows = rest
            else:
                self._save(keep=1)
        self.ledger.statistics = self.metrics.statistics.snapshot(index)

    def save_later_state(self) -> None:
        """Write the checkpoint of a state beyond the ending, once that is stored: no resume could go back. COLLECTIVE."""
        if self._later_rows:
            self._save(keep=1, later=self._later_rows)

    def _non_finite_message(self) -> Ending | None:
        """The first round in which any agent would have sent NaN or infinity. COLLECTIVE."""
        error = self.hood.deferred_error
        if self.ranks.size > 1 and self.hood.max(np.array([float(error is not None)]))[0]:
            error = min(filter(None, self.ranks.comm.allgather(error)))
        if error is None:
            return None
        return Ending(Reason.NON_FINITE, *error, Cause.DIVERGENCE)

    def _write(self, rows: list[Row], training: list[Row]) -> None:
        if rows:
            self.first_row, self.last_row = self.first_row or rows[0], rows[-1]
        if self.ranks.rank > 0:
            return
        new = self.ledger.trace.add(rows)
        for sink in self.sinks:
            sink.rows(new, training)
        if hasattr(self.watch, "training"):
            for row in training:
                self.watch.training(row)
        if rows and hasattr(self.watch, "forecast"):
            self.watch.forecast(rows[-1]["round"] + self.judge.forecast(rows[-1]))
        for row in rows:
            self.watch.progress(self.k, row)

    def _is_last_state_wanted(self, ending: Ending) -> bool:
        return any(sink.wants_last_state(ending, self.seconds) for sink in self.sinks)

    def _save(self, keep: int, later: list[Row] | None = None) -> None:
        """Write a checkpoint; `later` has the rows from the ending up to this state. COLLECTIVE."""
        facts: dict[str, Any] = {"seconds": self.seconds, "rows": later or [], "scale": self.course.scale}
        facts["errors"] = self.course.errors.stored()
        facts["misses"] = self.course.misses.stored()
        facts |= self.judge.checks.stored()
        if self.clock:
            facts["times"] = self.clock.timeline.done.tolist()
            facts["send_times"] = self.clock.timeline.sent.tolist()
            facts["earlier_times"] = self.clock.timeline.earlier.tolist()
        with self._counting("storage"):
            facts["training"] = self.training.unwritten()
            for sink in self.sinks:
                sink.checkpoint(self.k, self.state, keep, facts)

    def _conclude(self) -> Ending:
        """The ending after the last round. COLLECTIVE."""
        if self.until < self.end:
            return Ending(Reason.AGENTS_LOST, self.k)
        ending = self.judge.after_last_round(self._end())
        if ending.reason is not Reason.FINISHED:
            return ending
        if self._is_last_state_wanted(ending):
            self._save(keep=1)
        self.x = self.setup.of_honest(self.state.x)
        if self.metrics.shared.last_cycle is not None:
            self.x = self.metrics.snapshots.final_models(-1)
        elif self.metrics.shared.travel is Travel.COMMON:
            self.x = self.state.common
            restore_masked(self.x, masked_entries(self.setup.problem, self.state.x))
        self.ledger.statistics = self.metrics.statistics.snapshot(-1)
        return ending

    def _interrupted(self, number: int) -> Ending:
        return Ending(Reason.INTERRUPTED, self.k, f"stopped by {signal.Signals(number).name} after round {self.k}")

    def remains(self, remaining: Experiment) -> Left:
        """The models and costs of this rank's agents, from which the next attempt starts when agents are lost."""
        setup, hood, start = self.setup, self.hood, self.ledger.start
        models = setup.start
        statistics = setup.oracle.statistics
        if self.state is not None:
            models = hood.take(self.state.x)
            statistics = statistics_of(self.state, hood)
        progress = Progress(
            round=self.k,
            seconds=self.seconds,
            vectors=hood.vectors,
            wire_bytes=self._sent_by_all.wire_bytes,
            ideal_bits=self._sent_by_all.ideal_bits,
            modelled_seconds=self.clock.now if self.clock else 0.0,
        )
        traffic = OwnTraffic(
            wire_bytes=hood.wire_bytes - self._sent_by_this.wire_bytes,
            ideal_bits=hood.ideal_bits - self._sent_by_this.ideal_bits,
            transport_bytes=hood.sent,
            saturated=hood.saturated,
            down_bytes=hood.down_bytes,
        )
        return Left(
            experiment=remaining,
            ids=setup.graph.ids,
            placement=hood.placement,
            start=models,
            evaluations=setup.oracle.evaluations,
            graph=setup.graph,
            progress=progress,
            traffic=traffic,
            overhead_bytes=dict(self.ledger.overhead.sent),
            scale=self.course.scale,
            lost=start.lost if start else [],
            statistics=statistics,
            changes=self.ledger.past.changes,
            first_version=start.first_version if start else __version__,
        )
