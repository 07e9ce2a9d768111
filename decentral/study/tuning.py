"""Tune step sizes by trials on the real problem, with the same number of trials for each method.

    tunings = decentral.tune(experiment, ["lead", "lt-admm-cc", "my_method.py:Mine"], trials=30, goal="bytes")
    decentral.run(tunings[0].tuned)

`trials` runs the trials of one method.
"""

import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import tomli_w
from msgspec import Struct

from decentral import logs
from decentral.errors import ConfigError, DecentralError, unknown
from decentral.experiment import Experiment, default_length, meanings
from decentral.experiment.python_values import plain
from decentral.launcher import launched
from decentral.logs import byte_text, number
from decentral.metrics.names import METRICS, TEST_GROUPS
from decentral.neighborhood.ranks import Ranks, kernel_threads
from decentral.report.reading.runs import TUNED, Run, cost_in_words, is_of_task
from decentral.report.reading.targets import direction_notes
from decentral.report.reading.tuned import COST_GOALS
from decentral.storage.folder import write_text
from decentral.study import same_problem, stored_work
from decentral.study.complete_runs import CompleteRuns
from decentral.study.grid import MOST_RUNS, TUNED_KEYS, tuned_case
from decentral.study.trials import (
    DIVERGED,
    OTHER_SEEDS,
    VALIDATION_RUNS,
    Prices,
    Trial,
    Tuning,
    is_running,
    ran,
    trials_folder,
)
from decentral.study.workers import holding_signals, refuse_inherited_cuda, take_turn, worker

log = logs.Logger(__name__)


class Search(Struct, frozen=True):
    """The arguments of `tune` that define its trials."""

    trials: int
    goal: str
    vary: Sequence[str] = ()
    samples_per_round: int = 0
    prices: Prices = (None, None)
    resume: bool = False


class Progress(Protocol):
    """Shows how many trials and validation runs are done."""

    def say(self, sentence: str) -> None: ...
    def count(self, first: int, total: int, unit: str) -> None: ...
    def at(self, k: int, what: str) -> None: ...
    def stop(self) -> None: ...


def tune(
    experiment: Experiment,
    methods: Sequence[str | type] = (),
    *,
    trials: int = 30,
    goal: str = "rounds",
    vary: Sequence[str] = (),
    workers: int = 0,
    join: bool = False,
    printer: Progress | None = None,
    samples_per_round: int = 0,
    network: str | None = None,
    t_g: float | None = None,
    resume: bool = False,
) -> list[Tuning]:
    """Run the unfinished trials of each method, to find the step sizes that are best for the goal.

    With rounds = "auto", the trials also vary the batch and the local steps, and the goal must be a cost.

    Args:
        experiment: The configuration that all trials start from.
        methods: Names of methods, classes, or "file.py:Class". The default is the method of the experiment.
        trials: The number of trials per method. The first uses the configured step sizes.
        goal: What to minimize: "rounds", "gradients", "bytes", "modelled" or "seconds" to the target, or the final
            value of a metric. A metric in a task's `maximize` is maximized. On a network, the wall-clock time is "measured".
        vary: Other keys to tune, such as "algorithm.local_steps=1,2,5" or "algorithm.estimator.batch=8..128".
        workers: The number of processes on this machine. 0 uses one per core (at most 16), or a single one under a
            launcher, on a GPU, or if the goal depends on measured times.
        join: Whether this process only helps with a tuning that another process runs in the same folder. It then returns
            once no trial is left to start, without waiting for those of other processes.
        printer: Receives progress and messages. Without one, warnings are issued as `RunWarning`.
        samples_per_round: If not 0, each trial's batch size is set so that a round uses this many samples.
        network: The network of the goal "seconds", by default the configured one. It and `t_g` are given as in `results`.
        resume: Whether to keep the trials of another version, and those whose samples cannot be compared.

    Returns:
        One `Tuning` per method. Its attribute `tuned` is the best configuration.

    Raises:
        ConfigError: If an argument is invalid, or a method has nothing to tune.
        DecentralError: If every trial raises an error. Otherwise, such a trial only counts as a miss.
        KeyboardInterrupt: After Ctrl-C, once the trials have written their checkpoints.
        SystemExit: With status 143 after SIGTERM, in the same way.

    Examples:
        >>> experiment = decentral.configure(algorithm="nids", graph="ring:4", problem="quadratic", target={"gap": 1e-8})
        >>> nids, extra = decentral.tune(experiment, ["nids", "extra"], trials=3, workers=1)
        >>> decentral.run(extra.tuned).status
        'target'
    """
    names = dict.fromkeys(plain(list(methods), "algorithm") or [experiment.method_keys.name])
    cases = [(experiment, name) for name in names]
    search = Search(trials, goal, vary, samples_per_round, (network, t_g), resume)
    tunings, workers = prepare(cases, search, workers, join)
    same_problem.check_functions([experiment])
    for tuning in tunings:
        tuning.open()
    run_trials(tunings, workers, join, printer)
    if printer is None and not join:  # The command prints these notes below its table.
        with logs.listening(logs.to_warnings):
            for tuning in tunings:
                for note in _failures(tuning):
                    log.warning(f"{tuning.name}: {note}")
    return tunings


def prepare(cases: list[tuple[Experiment, str]], search: Search, workers: int, join: bool) -> tuple[list[Tuning], int]:
    """Check the arguments of `tune`. Return a `Tuning` for each pair of a configuration and a method, and the workers."""
    cases = [(default_length.without_finish(e), method) for e, method in cases]
    if search.goal not in COST_GOALS:  # It is a value after the last round.
        cases = [(default_length.undone(e), method) for e, method in cases]
    experiment, trials, goal, samples = cases[0][0], search.trials, search.goal, search.samples_per_round
    if any(e.factors for e, _ in cases):
        raise ConfigError("tune chooses the values that algorithm.factors would scale: leave the factors out")
    if any(case.schedule.a for case, _ in cases):
        raise ConfigError("schedule.a fixes the step size: leave it out, and step_size is tuned in place of a/b")
    if trials > MOST_RUNS:
        raise ConfigError(f"--trials {trials}: give at most {MOST_RUNS:,}")
    # A task's own metrics are known only once it is built, so the first trial checks their names.
    is_of_task = experiment.kind.has_own_test_metrics and goal.startswith("test_") and goal not in TEST_GROUPS
    if goal not in (*COST_GOALS, *METRICS) and not is_of_task:
        raise ConfigError(unknown("goal", goal, (*COST_GOALS, *METRICS)))
    for name, given, least in (("trials", trials, 1), ("workers", workers, 0), ("samples_per_round", samples, 0)):
        if given < least:
            raise ConfigError(f"{name} = {given}: give an integer, at least {least}")
    workers = workers or _default_workers(_tuning(*cases[0], trials, goal, True, search.prices))
    alone = workers == 1 and not join and launched() <= 1
    if search.resume:
        cases = [(meanings.of_study([case], trials_folder(case))[0], method) for case, method in cases]
    tunings = [_tuning(case, method, trials, goal, alone, search.prices) for case, method in cases]
    _set_search_space(tunings, search.vary, samples)
    if not search.resume:
        with logs.listening(logs.current_listener() or logs.to_warnings):
            for tuning in {(tuning.folder, tuning.base.method_keys.name): tuning for tuning in tunings}.values():
                stored_work.set_aside_trials(tuning.base, tuning.folder, is_helper=join)
    return tunings, workers


def _tuning(e: Experiment, method: str, trials: int, goal: str, alone: bool, prices: Prices) -> Tuning:
    if e.has_auto_rounds:
        return CompleteRuns(e, method, trials, goal, alone, prices)
    return Tuning(e, method, trials, goal, alone, prices)


def run_trials(tunings: list[Tuning], workers: int, join: bool, printer: Progress | None) -> None:
    """Run the unfinished trials of tunings that are open, and confirm the best. See `tune` for the arguments."""
    experiment, trials, goal = tunings[0].given, tunings[0].trials, tunings[0].goal
    listener = logs.to_callback(printer.say) if printer else logs.to_warnings
    for tuning in tunings:
        if tuning.other_version and not join:
            with logs.listening(listener):
                log.warning(tuning.other_version)
    failed_before = [(tuning, n) for tuning in tunings for n in tuning.failures]
    processes = min(workers, trials * len(tunings))
    if processes > 1:
        refuse_inherited_cuda([experiment], "Pass workers=1, or tune in a new process")
    helpers = []
    try:
        for w in range(1, processes):
            with holding_signals():
                helpers.append(worker(_work, tunings, trials, True, None, place=(w, workers)))
        with take_turn(0, workers):
            if not join:
                for tuning, n in failed_before:  # as in a study, because the cause may be gone
                    tuning.run(n)
            _work(tunings, trials, join, printer)
            if join:
                return
            if all(len(tuning.failures) == trials for tuning in tunings):
                raise DecentralError(f"all trials failed, the first with: {tunings[0].failures[0]}")
            if goal in COST_GOALS:
                runs = [e for tuning in tunings for e in tuning.validation_runs()]
                if experiment.device == "cpu":  # else this process has used CUDA, which then fails in a fork
                    for w in range(1, min(workers, len(runs))):
                        with holding_signals():
                            helpers.append(worker(_validate, tunings[::-1][w - 1 :], runs, None))
                if printer:
                    printer.stop()
                    with logs.listening(listener):
                        log.info(
                            "confirming the best trial of each method: beyond the target, and with five other seeds"
                        )
                _validate(tunings, runs, printer)
    finally:
        for helper in helpers:
            helper.terminate()  # an interrupted run writes a checkpoint
            helper.join()
    with logs.listening(listener):
        _warn_of_direction(tunings)


def failure_notes(tuning: Tuning) -> Iterator[str]:
    """Yield the summary's notes on the trials that failed or were cut off."""
    yield from _failures(tuning)
    yield from tuning.remarks


def _failures(tuning: Tuning) -> Iterator[str]:
    """Yield notes on the trials that raised an error, and on a search in which no trial was stable."""
    errors = list(tuning.failures.values())
    if errors:
        yield f"{len(errors)} of {tuning.trials} trials failed, the first with: {errors[0]}"
    if tuning.best["cost"] >= DIVERGED:
        yield "every trial diverged or failed, so nothing was tuned"


def _warn_of_direction(tunings: Sequence[Tuning]) -> None:
    """Warn if the trials minimized a metric for which higher seems to be better."""
    metrics = list(filter(is_of_task, [tunings[0].goal, *tunings[0].base.target]))
    folders = [Path(trial["folder"]) for tuning in tunings for trial in tuning.done().values()]
    runs = [Run.read(folder) for folder in folders if metrics and folder.is_dir()]
    for note in direction_notes(runs, metrics):
        log.warning(note)


def _default_workers(tuning: Tuning) -> int:
    """Return one per core, or 1 where processes would compete for ranks or a GPU, or distort measured times."""
    network, t_g = tuning.prices
    if launched() > 1 or tuning.cost == "seconds" or (network and t_g is None) or tuning.given.device != "cpu":
        return 1
    return kernel_threads(0, Ranks())


def _set_search_space(tunings: list[Tuning], vary: Sequence[str], samples_per_round: int) -> None:
    """Apply `vary` and `samples_per_round` to each method. At least one method must have each varied key."""
    for text in vary:
        errors = [tuning.vary(text) for tuning in tunings]
        if all(errors):
            raise ConfigError(f'--vary "{text}": {errors[0]}')
    if samples_per_round:
        for tuning in tunings:
            tuning.hold_samples(samples_per_round)


def _total_runs(tunings: Sequence[Tuning]) -> int:
    """Return the number of trials and validation runs. Winners that the validation rejects need some more."""
    each = tunings[0].trials
    if tunings[0].goal in COST_GOALS:
        each += VALIDATION_RUNS
    return each * len(tunings)


def _work(tunings: list[Tuning], trials: int, join: bool, printer: Progress | None) -> None:
    """Run the trials that no other process is running, until all have ended."""
    parent = os.getppid()

    def done() -> int:
        return sum(len(tuning.done()) for tuning in tunings)

    if printer:
        printer.count(done(), _total_runs(tunings), "run")
    while done() < trials * len(tunings):
        has_run = False
        may_leave = join and all(tuning.is_parallel or len(tuning.done()) == trials for tuning in tunings)
        for n in range(trials):
            for tuning in tunings:
                if join and os.getppid() != parent:  # the parent was killed
                    return
                if n not in tuning.done() and tuning.run(n):
                    has_run = True
                    if printer:
                        printer.at(done(), f"{tuning.name}: {spent(tuning, tuning.best)}")
        if not has_run and may_leave:
            return
        time.sleep(0 if has_run else 0.2)


def _validate(tunings: list[Tuning], runs: list[Experiment], printer: Progress | None) -> None:
    """Execute those validation runs that no other process is executing, and then confirm the best trials."""
    first = 0
    if printer:
        first = _total_runs(tunings) - len(runs)
        printer.count(first, first + len(runs), "run")
    for k, e in enumerate(runs, first + 1):
        if not is_running(e):
            ran(e)
        if printer:
            printer.at(k, "validation")
    if printer:  # This takes time only if a winner is rejected.
        printer.stop()
        printer.count(0, len(tunings), "method")
    for k, tuning in enumerate(tunings, 1):
        tuning.confirm()
        if printer:
            printer.at(k, "confirmed")


def spent(tuning: Tuning, trial: Trial) -> str:
    """The cost of a trial as text, in the unit of the goal."""
    if "failure" in trial:
        return "failed"
    if trial["cost"] >= DIVERGED:
        return "diverged"
    if not trial["reached"]:
        return f"not reached: {trial['value']:.3g}"
    if tuning.goal not in COST_GOALS:
        return f"{number(trial['value'])} {tuning.goal}"
    if tuning.cost in ("modelled", "seconds"):
        return f"{number(trial['cost'])} {cost_in_words(tuning.cost, tuning.networks).removeprefix('time ')}"
    return byte_text(trial["cost"]) if tuning.goal == "bytes" else f"{number(trial['cost'])} {tuning.goal}"


def write_results(tunings: Sequence[Tuning], command: str) -> tuple[Path, Path]:
    """Write the best configuration of each method, and a study that compares tuned and untuned runs on five other seeds.

    A method that no trial improved is in that study once, as it is configured.
    Returns the file of that study and the folder of its results.
    """
    given, folder = tunings[0].given, tunings[0].folder
    header = "".join(f"# {line}\n" for line in command.splitlines()) + stored_work.WRITTEN_BY
    winners = [tuning.winner for tuning in tunings]
    texts = {}
    cases = []
    for tuning, winner in zip(tunings, winners, strict=True):
        first, best = tuning.done()[0], tuning.best
        namesakes = [other for other in tunings if other.name == tuning.name]
        index = f"-{namesakes.index(tuning) + 1}" if len(namesakes) > 1 else ""
        comment = f"the best of {tuning.trials} trials: {spent(tuning, best)}; untuned: {spent(tuning, first)}"
        text = f"{header}# {comment}\n\n{tuning.tuned.toml()}"
        texts[folder / f"best-{tuning.name}{index}-{_suffix([tuning])}.toml"] = text
        # even if unchanged: `compare` ranks the tuned runs
        cases.append({"name": tuning.name + TUNED, **_case(tuning, winner)})
        # a study stops at the target, and would not show that the untuned run leaves it again
        if tuning.untuned != winner and (best.get("lucky") or not first.get("lucky")):
            cases.append(_case(tuning, tuning.untuned))
    file = folder / f"other-seeds-{_suffix(tunings)}.toml"
    study: dict[str, Any] = study_table(tunings) | {"seeds": [given.seed + k for k in range(1, 6)], "cases": cases}
    shared = {key: value for key, value in winners[0].table().items() if key != "algorithm"}  # each case has its own
    text = tomli_w.dumps(shared | {"out": given.out, "study": study})
    texts[file] = f"{header}# the best trial of each method, on seeds that were not used for tuning\n\n{text}"
    stored_work.keep_former_winners(list(texts))
    for path, text in texts.items():
        write_text(path, text)
    return file, given.folder.parent / study["name"]


def _case(tuning: Tuning, e: Experiment) -> dict[str, Any]:
    """Return the tables of a configuration that the trials may have changed."""
    keys = {"algorithm", TUNED_KEYS, *(path.partition(".")[0] for path in tuning.varied)}
    return {key: value for key, value in tuned_case(e).items() if key in keys}


def study_table(tunings: Sequence[Tuning]) -> dict[str, Any]:
    """Return the keys of [study] that name the study of the winners, and tell reports how they were tuned."""
    keys: dict[str, list[str]] = {}
    for tuning in tunings:
        method = tuning.base.method_keys.name
        keys[method] = list(dict.fromkeys([*keys.get(method, []), *tuning.values]))
    name = f"{tunings[0].given.name}{TUNED}-{_suffix(tunings)}"
    first = tunings[0]
    seeds = [first.base.seed + offset for offset in (0, *OTHER_SEEDS)]
    return {
        "name": name,
        "tuned_for": first.goal,
        "tuned_keys": keys,
        "tuned_trials": first.trials,
        "tuned_seeds": seeds,
    }


def _suffix(tunings: Sequence[Tuning]) -> str:
    """The goal and the varied keys as a part of a file's name."""
    varied = dict.fromkeys(path.rpartition(".")[2] for tuning in tunings for path in tuning.varied)
    return "-".join([tunings[0].goal, *varied])
