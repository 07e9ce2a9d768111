"""A run is a loop over attempts. Each attempt has an `Ending`, which decides what follows:

    the `Judge` asks for smaller steps    restart at round 0 with the next of `autotune.restarts.candidates`
    agents were lost                      continue with the remaining agents, see `recovery`
    anything else                         the run ends

Under MPI every rank runs the same code, and rank 0 writes the run folder. An error that all ranks see is raised on all of them.
A rank that fails alone prints its error, notes it in run.json and aborts the job.
"""

from __future__ import annotations

import dataclasses
import signal
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from msgspec.structs import replace

from decentral import host, kernels, logs
from decentral.data.rank_samples import is_per_rank
from decentral.errors import ConfigError, DecentralError, DivergedError, Notice, Topic, several
from decentral.experiment import Experiment
from decentral.experiment.from_python import as_experiment
from decentral.experiment.schema import with_essence
from decentral.experiment.site_files import SiteTable
from decentral.launcher import launched
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks
from decentral.networks import tensors
from decentral.preparation import sites
from decentral.preparation.prepare import Loaded, closed_on_error, complete, load_problem
from decentral.preparation.reading import Reading
from decentral.preparation.trace import metrics_of
from decentral.problems.sparse_coordinates import AnyCoordinates
from decentral.runner.judging import advice
from decentral.runner.judging.judge import Judge
from decentral.runner.models.own_model import own_model
from decentral.runner.outcome import Ending, Outcome, Reason
from decentral.runner.progress import Silent, Watch
from decentral.runner.resuming import defaults_migration, recovery, site_tables
from decentral.runner.resuming.checkpoint_choice import Choice, Request
from decentral.runner.resuming.copies import Copies
from decentral.runner.resuming.newest_copy import follow_newest
from decentral.runner.resuming.recovery import Left
from decentral.runner.resuming.resume import RERUN, earlier_restarts, move_outdated, stored_result, take
from decentral.runner.running import termination
from decentral.runner.running.attempt import Attempt
from decentral.runner.running.output import Output, data_name, note_failure
from decentral.runner.running.signals import Interrupts
from decentral.runner.running.user_log import UserLog
from decentral.storage import wrong_start
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.disks import Disks
from decentral.storage.folder import Lock
from decentral.storage.recorder import write_record
from decentral.storage.run_record import AttemptEntry
from decentral.transport import watchdog
from decentral.transport.exclusive import exclusively
from decentral.transport.overhead import SETUP, Overhead

if TYPE_CHECKING:
    from decentral.transport.mpi import Comm

log = logs.Logger(__name__)


def run(
    experiment: Experiment | str | Path | dict[str, Any],
    *,
    force: bool = False,
    resume: bool = False,
    watch: Watch | None = None,
    ranks: Ranks | Comm | None = None,
    try_remedies: bool = True,
    accept_changes: bool = False,
) -> Outcome:
    """Run an experiment, or return the result that its folder already holds. Under MPI, all of `ranks` must call it.

    If step sizes on "auto" diverge or stall, the run restarts with others; ``outcome.record["attempts"]`` lists each attempt.

    Args:
        experiment: An `Experiment`, the path of a configuration file, or a dictionary of the keyword arguments of `configure`.
        force: Whether to run again although the folder holds a result.
        resume: Whether to continue from the latest checkpoint, and to keep a result that another version has computed.
        watch: An object that receives progress and messages. Without it, warnings are issued as `RunWarning`.
        ranks: An mpi4py communicator whose ranks make the run, such as ``MPI.COMM_SELF`` or the result of ``Split``.
            Only they call this function. The run's messages use a duplicate, so they never meet the script's own.
            By default, all ranks that the launcher started.
        try_remedies: Whether a run that diverges, stalls or does not learn tests its `Outcome.advice` by further runs.
            It does so only in one process on the CPU, and for at most DECENTRAL_ADVICE_SECONDS (default: 20).
        accept_changes: Whether to continue a stopped or finished run although its schedule, code or data have changed.

    Returns:
        The `Outcome`, also of a run that has diverged or was interrupted.

    Raises:
        DecentralError: If the configuration, the data or the run folder cannot be used. All ranks raise the same error.
            Under MPI, a rank that fails alone ends all ranks with exit status 1, including those of other groups.
        SystemExit: With status 143, if SIGTERM has stopped the previous run of this process, and this is another run.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> outcome = decentral.run(experiment)
        >>> outcome.status, len(outcome.x)  # a model for each agent
        ('target', 4)
    """
    with exclusively(ranks):
        if ranks is not None:
            ranks = Ranks.of(ranks)  # From here on, an uncaught error of one group leaves no other waiting.
        experiment = as_experiment(experiment)
        termination.exit_unless_continued(experiment, resume, accept_changes)
        resume = resume or accept_changes
        request = Request(force, resume, accept_changes, may_keep_defaults=resume and not force)
        return run_as_requested(experiment, request, watch, ranks, try_remedies)


def run_for_fit(experiment: Experiment, ranks: Ranks, coordinates: AnyCoordinates) -> Outcome:
    """Run silently, in the coordinates that an estimator has found, for the final mean model alone.

    The run may end a few rounds after its target, which saves checks.
    """
    termination.exit_unless_continued(experiment, False, False)
    return run_as_requested(experiment, Request(), Silent(), ranks, try_remedies=False, coordinates_of_fit=coordinates)


def run_as_requested(
    experiment: Experiment,
    request: Request,
    watch: Watch | None,
    ranks: Ranks | None,
    try_remedies: bool,
    coordinates_of_fit: AnyCoordinates | None = None,
) -> Outcome:
    """Do what `run` does."""
    listener = logs.to_callback(watch.say if watch else None) or logs.to_warnings
    # Each attempt repeats the set-up, and so its messages.
    with logs.listening(logs.without_repeats(listener)), tensors.restoring_stream():
        if launched() > 1:
            watchdog.watch.limit = experiment.transport.timeout
        if ranks is None:
            ranks = Ranks.of(None)
        elif ranks.comm is not None:
            ranks.comm.watch.limit = experiment.transport.timeout
        ranks.meet()
        hashed = None
        overhead = Overhead({})
        with overhead.counting(SETUP):
            while hashed is None:  # ranks can die here too
                hashed = ranks.surviving(
                    partial(sites.agreed, experiment, ranks), experiment.transport.on_loss == "continue"
                )
            if request.may_keep_defaults:
                hashed = defaults_migration.to_resume(hashed, ranks, request.accept_changes)
        termination.exit_for_other_samples(hashed, request.accept_changes)
        seconds = advice.allowed_seconds() if try_remedies else 0.0
        driver = Driver(hashed, ranks, watch or Silent(), request, seconds)
        driver.overhead = overhead
        if coordinates_of_fit is not None:
            driver.is_fit = True
            driver.reading = Reading(coordinates=coordinates_of_fit)
        outcome = driver.run()
        if isinstance(hashed.data, SiteTable) and is_per_rank(hashed.data):
            outcome.own_x = own_model(outcome, hashed.data, ranks)
        if driver.interrupts.signal == signal.SIGTERM:  # A signal in the last round counts too.
            termination.note(hashed, others_have_saved=ranks.is_part and driver.interrupts.is_announced)
        if watch is None and outcome.advice and ranks.rank == 0:
            log.warning(outcome.advice)
        return outcome


def _trial(experiment: Experiment, watch: Watch) -> Outcome:
    experiment = replace(experiment, record=replace(experiment.record, log=""))
    return run_as_requested(experiment, Request(), watch, Ranks(), try_remedies=False)


class Driver:
    """The state of a run between its attempts, on one rank.

    Attributes:
        trial_seconds: The processor time for testing remedies if the run fails.
        restart: How often the step sizes have failed.
        history: The entries of run.json for the attempts that have ended.
        reading: How the first attempt has read the files. Later attempts do the same.
        left: The remaining agents with their models, if agents were lost since the last start.
        output: The run folder as the current attempt has opened it, or None during the set-up.
        attempt: The current attempt, or None during the set-up.
        overhead: What this rank has sent to prepare the next attempt, whose `Output` then takes it over.
        is_fit: Whether the run is that of an estimator.
    """

    def __init__(
        self, experiment: Experiment, ranks: Ranks, watch: Watch, request: Request, trial_seconds: float = 0.0
    ):
        self.experiment, self.ranks, self.watch, self.request = experiment, ranks, watch, request
        self.trial_seconds = trial_seconds
        self.survives = experiment.transport.on_loss == "continue"
        self.lock = Lock(experiment.folder)
        self.interrupts = Interrupts()
        self.user_log = UserLog(experiment)
        self.restart = 0
        self.history: list[AttemptEntry] = []
        self.reading = Reading()
        self.left: Left | None = None
        self.output: Output | None = None
        self.attempt: Attempt | None = None
        self.overhead = Overhead({})
        self.is_fit = False
        self._searches: dict[str, Any] = {}
        self._has_warned = False  # that the run takes far longer than expected

    def run(self) -> Outcome:
        """Make attempts until one ends the run. COLLECTIVE."""
        ranks = self.ranks
        if self.survives and ranks.rank == 0 and not ranks.survive:
            log.warning(
                'transport.on_loss = "continue" needs Open MPI 5 and `mpirun --with-ft ulfm`, which `decentral launch` '
                "calls: this run ends when a rank dies"
            )
        status = "failed"
        try:
            while True:
                self.output = self.attempt = None
                result = ranks.surviving(self._guarded_attempt, self.survives, lambda: self.attempt is not None)
                if isinstance(result, Outcome):
                    status = result.status
                    self.output = self.attempt = None  # trials need the memory
                    if self.experiment.kind.has_module:
                        host.release_freed_memory()  # So does an export, or the script's next run.
                    if ranks.rank == 0:
                        self._advise(result)
                    return result
                if result is None or result.reason is Reason.AGENTS_LOST:  # None: ranks have died
                    self._continue_without_lost(result)
                else:
                    self._restart(result)
        finally:
            self.lock.release()
            self.user_log.close(status, self.experiment.transport.timeout)

    def _advise(self, outcome: Outcome) -> None:
        """Add advice to the record of a failed run. A guess is stored first, since the trials may be interrupted."""
        e = self.experiment
        if notice := wrong_start.notice(e.table(), outcome.run_record):
            log.warning(f"{notice}: {RERUN}")
            return
        if outcome.again:
            return
        with suppress(OSError, ConfigError):  # the result stands, even if its folder has become unusable
            guess = advice.untried(e, outcome)
            if guess is None:
                return
            record = outcome.run_record
            record.advice = guess
            write_record(outcome.folder, record)
            if self.ranks.size == 1 and e.device == "cpu":
                record.advice = advice.tried(e, outcome, _trial, self.trial_seconds) or guess
                write_record(outcome.folder, record)

    def _guarded_attempt(self) -> Outcome | Ending:
        """`_attempt`, and the handling of errors that only this rank may see."""
        ranks, threads = self.ranks, kernels.threads
        with (
            logs.listening(mute=ranks.rank > 0),
            host.single_threaded(),
            host.torch_threads(),
            np.errstate(over="ignore", invalid="ignore"),
            ExitStack() as cleanup,
        ):
            try:
                return self._attempt(cleanup)
            except BaseException as error:
                ours = isinstance(error, DecentralError)
                if ranks.lost(error) or (self.output is None and (ours or ranks.size == 1)):
                    raise
                why = str(error) if ours else f"{type(error).__name__}: {error}"
                if self.output is not None:
                    self.output.close()
                    reason = Reason.NON_FINITE if isinstance(error, DivergedError) else Reason.FAILED
                    ending = Ending(reason, self.attempt.k if self.attempt else 0, why)
                    # If a message was not finite, the error is only a consequence of that.
                    if cause := self.output.setup.hood.deferred_error:
                        k, why = cause
                        ending = Ending(Reason.NON_FINITE, k, why)
                    note_failure(self.experiment.folder, ending)
                if ranks.size == 1:
                    raise
                if not ours:
                    sys.excepthook(type(error), error, error.__traceback__)
                watchdog.watch.end(f"decentral: rank {ranks.names[ranks.rank]}: {why}")
                raise SystemExit(1) from None
            finally:
                kernels.use_threads(threads)  # the set-up changes them

    def _attempt(self, cleanup: ExitStack) -> Outcome | Ending:
        """Make one attempt. Return the outcome of the run, or the ending that calls for another attempt. COLLECTIVE."""
        with self.overhead.counting(SETUP):
            attempt = self._prepare(cleanup)
        if isinstance(attempt, Outcome):
            return attempt
        attempt.output.overhead.sent[SETUP] += self.overhead.sent[SETUP]
        self.overhead = Overhead({})
        with self.interrupts:  # during the set-up, a signal ends the process at once
            ending = attempt.run()
            self._has_warned = attempt.judge.has_warned
            ending.note_in(attempt.output.attempts[-1])
            result: Outcome | Ending = ending
            if ending.reason is not Reason.AGENTS_LOST:
                result = self._finish(attempt, ending)
                self.interrupts.wait_for_announced()
        attempt.setup.close()
        return result

    def _prepare(self, cleanup: ExitStack) -> Outcome | Attempt:
        """Set the next attempt up, unless the folder already holds the outcome. COLLECTIVE."""
        e, ranks, left = self.experiment, self.ranks, self.left
        if e.record.log:
            ranks.share(self.user_log.load)  # After a loss of ranks, another process may be rank 0.
        if left is None:
            stored = stored_result(e, ranks, self.lock, self.request)
            if isinstance(stored, Outcome):
                return stored
            copies = self._lock_copies(cleanup)
            loaded, start = self._choose_start(copies, outdated=stored)
        else:
            start = left.checkpoint(ranks, e.folder)
            ranks.share(lambda: take(self.lock))  # another process may be rank 0 now
            copies = self._lock_copies(cleanup)
            loss = recovery.describe(start.lost[-1], len(left.ids))
            Ending(Reason.AGENTS_LOST, start.round, loss).note_in(self.history[-1])
            log.info(loss)
            loaded = load_problem(left.experiment, ranks, start, self.reading)
        with closed_on_error(loaded.setup):
            return self._begin(loaded, start, copies)

    def _lock_copies(self, cleanup: ExitStack) -> Copies:
        """Lock the run folder on the other disks for one attempt, since the next may have other ranks. COLLECTIVE."""
        copies = Copies(self.experiment, Disks.find(self.ranks, self.experiment.folder))
        cleanup.callback(copies.release)
        copies.lock()
        return copies

    def _choose_start(self, copies: Copies, outdated: str) -> tuple[Loaded, Checkpoint | None]:
        """Load the problem, and choose the checkpoint to continue from. COLLECTIVE.

        `outdated` says why the result in the run's folder cannot be reused, if there is one.
        """
        e, ranks = self.experiment, self.ranks
        if not self.request.force:
            follow_newest(e, copies.disks, self.request)
        choice = Choice(e, copies.disks, self.request, has_result=bool(outdated))
        start = loaded = loaded_for = None
        try:
            while True:
                start = choice.propose()
                reading = self.reading
                if start is not None:
                    reading = Reading.of(e, start)
                remaining = recovery.remaining(e, start, ranks)
                if loaded is None or (reading, remaining.gone) != loaded_for:
                    if loaded is not None:
                        loaded.setup.close()
                        loaded = None
                    if remaining is not e:
                        remaining = sites.staying(remaining, ranks)
                    loaded = load_problem(remaining, ranks, start, reading)
                    loaded_for = reading, remaining.gone
                if start is None or choice.takes(start, loaded):
                    break
        except DecentralError:
            if start is not None:
                start.arrays = {}  # closes its file
            if loaded is not None:
                loaded.setup.close()
            raise

        is_replaced = start is None or start.folder != e.folder
        if is_replaced and not self.request.force:
            copies.move_results()
        if is_replaced and outdated:
            ranks.share(lambda: move_outdated(e, self.lock, outdated))
        self.reading = dataclasses.replace(reading, coordinates=loaded.setup.coordinates)
        if start is not None:
            self.restart, self.history = start.restart, start.attempts
        elif self.request.resume and not self.request.force:
            self.restart, history = ranks.share(lambda: earlier_restarts(e))
            self.history = [AttemptEntry.of(entry) for entry in history]
        return loaded, start

    def _begin(self, loaded: Loaded, start: Checkpoint | None, copies: Copies) -> Attempt:
        """Complete the set-up of an attempt, and open the run folder for it. COLLECTIVE."""
        setup = self._setup(loaded, start)
        entry = AttemptEntry(restart=self.restart, reason=None, round=None, detail=None, parameters=setup.parameters)
        metrics = metrics_of(loaded.experiment, setup, self.ranks)
        self.output = Output(self.experiment, setup, metrics, copies, self.lock, start, [*self.history, entry])
        if start is not None:
            copies.disks.connect(start, self.output.overhead)
        judge = Judge(loaded.experiment, self.output, self._has_warned, self.is_fit)
        self.attempt = Attempt(judge, self.watch, self.interrupts, self.user_log)
        return self.attempt

    def _setup(self, loaded: Loaded, start: Checkpoint | None) -> Setup:
        """The set-up of the remaining agents, with the step sizes of the checkpoint or of this restart. COLLECTIVE."""
        setup = complete(
            loaded, start, restart=self.restart, searches=self._searches, history=self.history, saves_time=self.is_fit
        )
        if start is not None:
            setup = setup.amended(first=start.first)
            if self.left is not None:
                setup = setup.amended(start=self.left.common(setup))
                setup.oracle.statistics = self.left.statistics
            elif start.data != data_name(setup):
                raise start.unusable(f'was computed on "{start.data}", and the data are "{data_name(setup)}" now')
            elif setup.data and setup.data.shares:
                self.ranks.together(lambda: site_tables.restore(start, setup))
        return setup

    def _finish(self, attempt: Attempt, ending: Ending) -> Outcome | Ending:
        """Write the end of an attempt to the run folder. Return the ending if the run restarts. COLLECTIVE."""
        expected, output = attempt.setup.expected, attempt.output
        status = ending.reason.status
        if ending.restarts:  # A run that is killed before its next attempt must not look finished.
            status = "interrupted"
        why = ending.detail
        seconds = attempt.last_row.get("seconds", attempt.seconds)
        error = output.finish(status, ending, attempt.x, attempt.k, seconds)
        if not error:
            attempt.save_later_state()
        output.close()
        number = self.interrupts.agree(attempt.hood.max)
        if status != "interrupted":
            number = 0
        if error:
            status, why = "failed", error
        elif ending.restarts and not number:
            return ending
        if output.kept_row and not error:
            self._count_later_attempts(output)
        record = output.recorder.record.content if output.recorder else {}
        folder = Path(self.ranks.share(lambda: str(self.experiment.folder)))
        row = output.kept_row or attempt.last_row
        rounds = int(output.kept_row.get("round", ending.round))
        outcome = Outcome(folder, status, why, rounds, row, output.x, record, False, number, expected)
        outcome.own_folder = self.experiment.folder.absolute()
        return outcome

    def _count_later_attempts(self, output: Output) -> None:
        """Add what the later attempts have sent to the set-up of an earlier one that gives the result. COLLECTIVE."""
        traffic = output.traffic()
        if self.ranks.rank > 0 or self.ranks.size == 1:
            return
        record = output.record
        sent = traffic.transport_bytes + sum(traffic.overhead_bytes.values())
        recorded = record.transport_bytes + sum(record.overhead_bytes.values())
        setup_bytes = record.overhead_bytes.get(SETUP, 0) + max(sent - recorded, 0)
        record.overhead_bytes = record.overhead_bytes | {SETUP: setup_bytes}
        with suppress(OSError, ConfigError):  # the result stands, even if its folder has become unusable
            write_record(self.experiment.folder, record)

    def _restart(self, ending: Ending) -> None:
        """Prepare an attempt from round 0, with all agents and the next step sizes."""
        assert self.attempt is not None and ending.detail is not None
        if self.ranks.rank == 0:
            log.warning(Notice.of(Topic.RESTART, ending.detail))
        if self.left is not None or self.attempt.experiment.gone != self.experiment.gone:
            self._searches = {}
        self.restart, self.history = self.restart + 1, self.attempt.output.attempts
        self.left, self.request = None, Request(force=True)
        # The costs begin again at zero. The failed attempt has served to choose the step sizes.
        self.overhead.sent[SETUP] += self.attempt.setup.hood.sent + sum(self.attempt.output.overhead.sent.values())

    def _continue_without_lost(self, ending: Ending | None) -> None:
        """Prepare an attempt of the remaining agents; `ending` is None if ranks died, and else caused by [[faults]]."""
        e, ranks, attempt, agents = self.experiment, self.ranks, self.attempt, []
        self._searches = {}
        if attempt is not None:
            attempt.output.close()
            if ranks.all_begun:  # else some survivors were still in the set-up, and all repeat it
                self.left, self.history = attempt.remains(), attempt.output.attempts
            if ending is not None:
                agents = [a for fault in attempt.experiment.faults if fault.round == ending.round for a in fault.agents]
        if self.left is not None:
            self.left = self.left.without(agents, *ranks.before)
            return
        if ranks.rank == 0:
            lost = several("rank", ranks.before[2], "was", "were")
            log.info(f"{lost} lost in set-up; {ranks.size} continue, and no agent is lost")
        self.experiment = with_essence(replace(e, transport=replace(e.transport, placement="block")), e.essence)
