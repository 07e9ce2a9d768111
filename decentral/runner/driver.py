"""A run is a loop over attempts. Each attempt has an `Ending`, which decides what follows:

    the `Judge` asks for smaller steps    restart at round 0 with the next step of `autotune.safer`
    agents were lost                      continue with the remaining agents, see `recovery`
    anything else                         the run ends

Under MPI every rank runs the same code, and rank 0 writes the run folder. An error that all ranks see is raised on all of them.
A rank that fails alone prints its error, notes it in run.json and aborts the job.
"""

import dataclasses
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from decentral import host, kernels, logs
from decentral.autotune.work import counted_in, current_work
from decentral.data.rank_samples import is_per_rank
from decentral.errors import ConfigError, DecentralError, DivergedError, Notice, Topic, several
from decentral.experiment import Experiment
from decentral.experiment.from_python import as_experiment
from decentral.experiment.named_run import NamedRun
from decentral.kernels import cupy_settings
from decentral.launcher import exits, launched
from decentral.loop import Setup
from decentral.neighborhood.ranks import Comm, Ranks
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
from decentral.runner.resuming.checkpoint_choice import Request
from decentral.runner.resuming.recovery import Left
from decentral.runner.resuming.resume import RERUN, earlier_restarts
from decentral.runner.run_folder import RunFolder, data_name
from decentral.runner.running.attempt import Attempt, train
from decentral.runner.running.ledger import Ledger
from decentral.runner.running.result import Result
from decentral.runner.running.signals import Interrupts, raise_for
from decentral.runner.running.user_log import UserLog
from decentral.state import Array
from decentral.storage import wrong_start
from decentral.storage.attempts import best_of
from decentral.storage.checkpoint import Checkpoint
from decentral.storage.run_record import AttemptEntry
from decentral.transport import finalization, watchdog
from decentral.transport.exclusive import exclusively
from decentral.transport.overhead import SETUP, Overhead

log = logs.Logger(__name__)


def run(
    experiment: Experiment | str | Path | Mapping[str, Any],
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
        experiment: An `Experiment`, the path of a configuration file, or a mapping with the keyword arguments of `configure`.
        force: Whether to run again although the folder holds a result.
        resume: Whether to continue from the latest checkpoint, and to keep a result that another version has computed.
        watch: An object that receives progress and messages. Without it, warnings are issued as `RunWarning`.
        ranks: An mpi4py communicator whose ranks make the run, such as ``MPI.COMM_SELF`` or the result of ``Split``.
            Only they call this function. The run's messages use a duplicate, so they never meet the script's own.
            By default, all ranks that the launcher started.
        try_remedies: Whether a run that diverges, stalls or does not learn tests its `Outcome.advice` by further runs.
            It does so only in one process on the CPU, and with at most the run's own work or that of a second.
        accept_changes: Whether to continue a stopped or finished run although its schedule, code or data have changed.

    Returns:
        The `Outcome`, also of a run that has diverged.

    Raises:
        DecentralError: If the configuration, the data or the run folder cannot be used. All ranks raise the same error.
            Under MPI, a rank that fails alone ends all ranks with exit status 1, including those of other groups.
        KeyboardInterrupt: After Ctrl-C, on all ranks, once the checkpoint is written. `resume` continues from it.
        SystemExit: With status 143 after SIGTERM, in the same way.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> outcome = decentral.run(experiment)
        >>> outcome.status, len(outcome.x)  # a model for each agent
        ('target', 4)
    """
    with exclusively(ranks):
        if ranks is not None:
            ranks = Ranks.of(ranks)  # From here on, an uncaught error of one group leaves no other waiting.
        request = Request.of_user(force, resume, accept_changes)
        outcome = run_as_requested(as_experiment(experiment), request, watch, ranks, try_remedies)
    raise_for(outcome.signal)
    return outcome


def run_for_fit(experiment: Experiment, ranks: Ranks, coordinates: AnyCoordinates) -> Result:
    """Run silently and without a folder, in the coordinates that an estimator has found, for the final mean model alone.

    The run may end a few rounds after its target, which saves checks. A signal raises as it does in `run`.
    """
    with _driver(experiment, Request(), Silent(), ranks) as driver:
        driver.is_fit = True
        driver.reading = Reading(coordinates=coordinates)
        result = driver.run()
    raise_for(driver.interrupts.signal)
    assert isinstance(result, Result)
    return result


def run_as_requested(
    experiment: Experiment, request: Request, watch: Watch | None, ranks: Ranks | None, try_remedies: bool
) -> Outcome:
    """Do what `run` does, but leave a signal to the caller, who finds it in the outcome."""
    with _driver(experiment, request, watch, ranks) as driver:
        e, ranks = driver.experiment, driver.ranks
        folder = driver.folder = RunFolder(driver.named, ranks, request.quick_seconds)
        status = "failed"
        try:
            with counted_in(current_work()) as work:
                outcome = driver.run()
            assert isinstance(outcome, Outcome)
            status = outcome.status
            outcome.signal = driver.interrupts.signal  # One in the last round counts too.
            seconds = 0.0
            if try_remedies and not outcome.signal and ranks.size == 1 and e.device == "cpu":
                seconds = advice.allowed_seconds(work.seconds)
            if ranks.rank == 0:
                _advise(driver.experiment, outcome, folder, seconds)
        finally:
            folder.release()
            driver.user_log.close(status, e.transport.timeout)
        if driver.named.sites and is_per_rank(e.data):
            outcome.own_x = own_model(outcome, driver.named.sites, ranks)
        if watch is None and outcome.advice and ranks.rank == 0:
            log.warning(outcome.advice)
    return outcome


@contextmanager
def _driver(experiment: Experiment, request: Request, watch: Watch | None, ranks: Ranks | None) -> Iterator[Driver]:
    """Yield the driver of a run, once the ranks have met and agree on its digest. COLLECTIVE."""
    listener = logs.to_callback(watch.say if watch else None) or logs.to_warnings
    # Each attempt repeats the set-up, and so its messages.
    with logs.listening(logs.without_repeats(listener)), cupy_settings.held(), ExitStack() as held:
        if launched() > 1:
            watchdog.watch.limit = experiment.transport.timeout
        if ranks is None:
            ranks = Ranks.of(None)
        elif ranks.comm is not None:
            ranks.comm.watch.limit = experiment.transport.timeout
        if ranks.size == 1:  # Otherwise two ranks might wait for each other's threads.
            held.enter_context(host.one_thread_at_a_time())
        held.enter_context(host.allowing_children())  # such as the workers of a DataLoader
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
        exits.stopped_by, finalization.patience = 0, None  # The script has caught an earlier signal.
        driver = Driver(hashed, ranks, watch or Silent(), request, overhead)
        yield driver
        exits.stopped_by = driver.interrupts.signal
        others_have_saved = ranks.is_part and driver.interrupts.is_announced
        if exits.stopped_by and not others_have_saved:
            finalization.patience = experiment.transport.timeout


def _advise(e: Experiment, outcome: Outcome, folder: RunFolder, trial_seconds: float) -> None:
    """Add advice to the record of a failed run. A guess is stored first, since the trials may be interrupted."""
    record = outcome.run_record
    is_from_earlier = outcome.again or record.begun_by
    if is_from_earlier and (notice := wrong_start.notice(e.table(), record)):
        log.warning(f"{notice}: {RERUN}")
        return
    if outcome.again:
        return
    with suppress(OSError, ConfigError):  # the result stands, even if its folder has become unusable
        guess = advice.untried(e, outcome)
        if guess is None:
            return
        record.advice = guess
        folder.amend(record)
        if trial_seconds:
            record.advice = advice.tried(e, outcome, _trial, trial_seconds) or guess
            folder.amend(record)


def _trial(experiment: Experiment) -> Outcome:
    experiment = replace(experiment, record=replace(experiment.record, log=""))
    outcome = run_as_requested(experiment, Request(), Silent(), Ranks(), try_remedies=False)
    raise_for(outcome.signal)
    return outcome


class Driver:
    """The state of a run between its attempts, on one rank.

    Attributes:
        named: The run that was asked for, with all its agents.
        remaining: The configuration of the agents of the current attempt.
        folder: The run folder, or None if the run stores nothing.
        restart: How often the step sizes have failed.
        history: The entries of run.json for the attempts that have ended.
        reading: How the first attempt has read the files. Later attempts do the same.
        left: The remaining agents with their models, if agents were lost since the last start.
        ledger: That of the current attempt, or None until the folder is open for it.
        attempt: The current attempt, or None during the set-up.
        overhead: What this rank has sent to prepare the next attempt, whose `Ledger` then takes it over.
        is_fit: Whether the run is that of an estimator.
    """

    def __init__(self, named: NamedRun, ranks: Ranks, watch: Watch, request: Request, overhead: Overhead):
        self.named, self.ranks, self.watch, self.request = named, ranks, watch, request
        self.remaining = named.experiment
        self.overhead = overhead
        self.survives = named.experiment.transport.on_loss == "continue"
        self.folder: RunFolder | None = None
        self.interrupts = Interrupts()
        self.user_log = UserLog(named)
        self.restart = 0
        self.history: list[AttemptEntry] = []
        self.reading = Reading()
        self.left: Left | None = None
        self.ledger: Ledger | None = None
        self.attempt: Attempt | None = None
        self.is_fit = False
        self._searches: dict[str, Any] = {}
        self._has_warned = False  # that the run takes far longer than expected
        self._means: dict[
            int, Array | None
        ] = {}  # without a folder, the final mean model after each number of restarts

    @property
    def experiment(self) -> Experiment:
        return self.named.experiment

    def run(self) -> Outcome | Result:
        """Make attempts until one ends the run. Return the folder's outcome, or without a folder the result. COLLECTIVE."""
        ranks = self.ranks
        if self.survives and ranks.rank == 0 and not ranks.survive:
            log.warning(
                'transport.on_loss = "continue" needs Open MPI 5 and `mpirun --with-ft ulfm`, which `decentral launch` '
                "calls: this run ends when a rank dies"
            )
        while True:
            self.ledger = self.attempt = None
            result = ranks.surviving(self._guarded_attempt, self.survives, lambda: self.attempt is not None)
            if isinstance(result, Outcome | Result):
                self.ledger = self.attempt = None  # trials need the memory
                if self.experiment.kind.has_module:
                    host.release_freed_memory()  # So does an export, or the script's next run.
                return result
            if result is None or result.reason is Reason.AGENTS_LOST:  # None: ranks have died
                self._continue_without_lost(result)
            else:
                self._restart(result)

    def _guarded_attempt(self) -> Outcome | Result | Ending:
        """`_attempt`, and the handling of errors that only this rank may see."""
        ranks, threads = self.ranks, kernels.threads
        with (
            logs.listening(mute=ranks.rank > 0),
            host.single_threaded(),
            host.torch_threads(),
            tensors.restoring_precision(),
            np.errstate(over="ignore", invalid="ignore"),
        ):
            try:
                return self._attempt()
            except BaseException as error:
                ours = isinstance(error, DecentralError)
                if ranks.lost(error) or (self.ledger is None and (ours or ranks.size == 1)):
                    raise
                why = str(error) if ours else f"{type(error).__name__}: {error}"
                if self.ledger is not None:
                    reason = Reason.NON_FINITE if isinstance(error, DivergedError) else Reason.FAILED
                    ending = Ending(reason, self.attempt.k if self.attempt else 0, why)
                    # If a message was not finite, the error is only a consequence of that.
                    if cause := self.ledger.setup.hood.deferred_error:
                        k, why = cause
                        ending = Ending(Reason.NON_FINITE, k, why)
                    if self.folder is not None:
                        self.folder.note_failure(ending)
                if ranks.size == 1:
                    raise
                if not ours:
                    sys.excepthook(type(error), error, error.__traceback__)
                watchdog.watch.end(f"decentral: rank {ranks.names[ranks.rank]}: {why}")
                raise SystemExit(1) from None
            finally:
                kernels.use_threads(threads)  # the set-up changes them
                if self.folder is not None:
                    self.folder.close()

    def _attempt(self) -> Outcome | Result | Ending:
        """Make one attempt. Return what `run` does, or the ending that calls for another attempt. COLLECTIVE."""
        with self.overhead.counting(SETUP):
            judge = self._prepare()
        if isinstance(judge, Outcome):
            return judge
        judge.ledger.overhead.sent[SETUP] += self.overhead.sent[SETUP]
        self.overhead = Overhead({})
        sinks = [] if self.folder is None else [self.folder, self.user_log]
        result = train(judge.ledger.setup, judge, sinks, self.watch, self.interrupts, on_begin=self._note_attempt)
        self._has_warned = judge.has_warned
        ended: Outcome | Result | Ending = result.ending
        if self.folder is None:
            self._means[self.restart] = result.mean
        if result.ending.reason is not Reason.AGENTS_LOST and not result.restarts:
            ended = self._with_best_mean(result) if self.folder is None else self.folder.outcome(result)
        judge.ledger.setup.close()
        return ended

    def _note_attempt(self, attempt: Attempt) -> None:
        self.attempt = attempt

    def _with_best_mean(self, result: Result) -> Result:
        """A run that has missed its target gives the model of its best attempt, as a folder does."""
        if result.status == "finished" and (best := best_of(result.attempts)):
            result.mean = self._means[best.restart]
        return result

    def _prepare(self) -> Outcome | Judge:
        """Set the next attempt up, unless the folder already holds the outcome. COLLECTIVE."""
        e, ranks, left, folder = self.experiment, self.ranks, self.left, self.folder
        if e.record.log:
            ranks.share(self.user_log.load)  # After a loss of ranks, another process may be rank 0.
        start = None
        if folder is None:
            loaded = load_problem(self.named, ranks, None, self.reading)
        elif left is None:
            if stored := folder.stored(self.request):
                return stored
            loaded, start = self._choose_start(folder)
        else:
            start = left.checkpoint(ranks, folder.run.folder)
            folder.lock()
            loss = recovery.describe(start.lost[-1], len(left.ids))
            Ending(Reason.AGENTS_LOST, start.round, loss).note_in(self.history[-1])
            log.info(loss)
            loaded = load_problem(self.named, ranks, start, self.reading, remaining=left.experiment)
        with closed_on_error(loaded.setup):
            return self._begin(loaded, start)

    def _choose_start(self, folder: RunFolder) -> tuple[Loaded, Checkpoint | None]:
        """Load the problem, and choose the checkpoint to continue from. COLLECTIVE."""
        e, ranks = self.experiment, self.ranks
        choice = folder.choice(self.request)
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
                        remaining = sites.staying(remaining, self.named.sites, ranks)
                    loaded = load_problem(self.named, ranks, start, reading, remaining=remaining)
                    loaded_for = reading, remaining.gone
                if start is None or choice.takes(start, loaded):
                    break
        except DecentralError:
            if start is not None:
                start.arrays = {}  # closes its file
            if loaded is not None:
                loaded.setup.close()
            raise

        folder.make_room(start, self.request)
        l2 = loaded.setup.data.l2 if loaded.setup.data else None
        self.reading = dataclasses.replace(reading, coordinates=loaded.setup.coordinates, l2=l2)
        if start is not None:
            self.restart, self.history = start.restart, start.attempts
        elif self.request.resume and not self.request.force:
            self.restart, history = ranks.share(lambda: earlier_restarts(folder.run))
            self.history = [AttemptEntry.of(entry) for entry in history]
        return loaded, start

    def _begin(self, loaded: Loaded, start: Checkpoint | None) -> Judge:
        """Complete the set-up of an attempt, and open the run folder for it. COLLECTIVE."""
        setup = self._setup(loaded, start)
        entry = AttemptEntry(restart=self.restart, reason=None, round=None, detail=None, parameters=setup.parameters)
        metrics = metrics_of(loaded.experiment, setup, self.ranks)
        settings = loaded.settings(setup, start, self.is_fit, metrics.other_bytes())
        self.remaining = loaded.experiment
        ledger = Ledger(settings, setup, metrics, self.ranks, start, [*self.history, entry])
        if self.folder is not None:
            self.folder.open(ledger)
        self.ledger = ledger
        self.user_log.continue_from(start)
        return Judge(setup.measured, ledger, self._has_warned, self.is_fit)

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

    def _restart(self, ending: Ending) -> None:
        """Prepare an attempt from round 0, with all agents and the next step sizes."""
        assert self.attempt is not None and ending.detail is not None
        if self.ranks.rank == 0:
            log.warning(Notice.of(Topic.RESTART, ending.detail))
        if self.left is not None or self.attempt.settings.gone != self.experiment.gone:
            self._searches = {}
        self.restart, self.history = self.restart + 1, self.attempt.ledger.attempts
        self.left, self.request = None, Request(force=True)
        # The costs begin again at zero. The failed attempt has served to choose the step sizes.
        self.overhead.sent[SETUP] += self.attempt.setup.hood.sent + sum(self.attempt.ledger.overhead.sent.values())

    def _continue_without_lost(self, ending: Ending | None) -> None:
        """Prepare an attempt of the remaining agents; `ending` is None if ranks died, and else caused by [[faults]]."""
        e, ranks, attempt, agents = self.experiment, self.ranks, self.attempt, []
        self._searches = {}
        if attempt is not None:
            if ranks.all_begun:  # else some survivors were still in the set-up, and all repeat it
                self.left, self.history = attempt.remains(self.remaining), attempt.ledger.attempts
            if ending is not None:
                agents = [a for fault in attempt.settings.faults if fault.round == ending.round for a in fault.agents]
        if self.left is not None:
            self.left = self.left.without(agents, *ranks.before)
            return
        if ranks.rank == 0:
            lost = several("rank", ranks.before[2], "was", "were")
            log.info(f"{lost} lost in set-up; {ranks.size} continue, and no agent is lost")
        in_blocks = replace(e, transport=replace(e.transport, placement="block"))
        self.named = dataclasses.replace(self.named, experiment=in_blocks, agreed=self.named.canonical)
