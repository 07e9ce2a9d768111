"""Execute many runs in parallel worker processes.

There is no central queue. Each worker goes through all runs from its own starting point, and skips those that are finished or
whose folder is locked. Workers on other machines and in other jobs can therefore share the same runs.
"""

import ctypes
import gc
import multiprocessing
import os
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from threadpoolctl import threadpool_limits

from decentral import host, logs, runner
from decentral.errors import ConfigError, DecentralError, counted, import_failure
from decentral.experiment import Experiment
from decentral.experiment.named_run import NamedRun
from decentral.kernels import devices
from decentral.launcher import RANK, SIZE, local_rank
from decentral.neighborhood.ranks import Ranks
from decentral.runner.driver import run_as_requested
from decentral.runner.resuming.checkpoint_choice import Request
from decentral.runner.resuming.replacement import folder_in_use, record_failure, set_aside_if_outdated
from decentral.runner.resuming.resume import OUTDATED, done, lack_of_rows
from decentral.runner.running.signals import raise_for
from decentral.storage.folder import busy, now
from decentral.storage.records import DONE, read_run_record

log = logs.Logger(__name__, stderr=True)
LOOK = 0.25
"""The least seconds between two checks for finished runs."""
LOOK_SHARE = 0.02
"""The share of the time that these checks may take. Each reads the records of all open runs."""
LEFT = -1
"""Replaces the index of a worker's current run when the worker exits in an orderly way."""
QUICK = 60.0
"""A run shorter than this many seconds loses its checkpoint to save space, unless it missed its target and may be extended."""
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def work_off(
    runs: Sequence[Experiment],
    workers: int,
    part: tuple[int, int],
    told: Callable[[Counter[str], int], None],
    resume: bool = False,
) -> tuple[int, Counter[str]]:
    """Execute the unfinished runs, and wait until all have ended, including those that other processes execute.

    A run that fails records its reason in run.json, and does not stop the others.

    Args:
        runs: The configurations.
        workers: The number of processes to start.
        part: (k, n) if this is call k, counted from 0, of n calls that share the runs. Each starts at another run.
        told: Called periodically with the counts of ended runs by status, and the total number of runs.
        resume: Whether to keep the work of other versions, and results whose samples cannot be compared.

    Returns:
        The signal that stopped the work, or 0, and the final counts by status.
    """
    refuse_inherited_cuda([e for e in runs if not done(NamedRun(e))], "Start the study in a new process")
    with logs.listening(mute=part[0] > 0):
        _set_aside_outdated(runs, resume)
    begun = now()
    workers = min(workers, len(runs))
    current_run = multiprocessing.get_context("fork").Array("i", workers, lock=False)
    stopped: list[int] = []
    left = dict(enumerate(runs))
    processes: dict[int, Any] = {}

    def start_all() -> None:
        for w in range(workers):
            start(w)

    def start(w: int) -> None:
        first = len(runs) * (part[0] * workers + w) // (part[1] * workers)
        order = [*range(first, len(runs)), *range(first)]
        # A worker that dies while it starts fails an open run. Otherwise it would be replaced without end.
        current_run[w] = next((i for i in order if i in left), LEFT)
        with holding_signals():
            if not stopped:
                processes[w] = worker(_work, order, runs, current_run, w, begun, place=(w, workers))

    def stop(number: int, frame: Any) -> None:
        stopped.append(number)
        for process in processes.values():
            if process.is_alive():
                process.terminate()  # an interrupted run writes a checkpoint

    before_pass = len(runs) + 1
    ended: Counter[str] = Counter()
    with _handling_signals(stop):
        start_all()
        while True:
            for w, process in processes.items():
                if process.exitcode is not None and current_run[w] != LEFT and not stopped:
                    if not final_status(runs[current_run[w]], begun):
                        record_failure(NamedRun(runs[current_run[w]]), _death(process.exitcode))
                    if final_status(runs[current_run[w]], begun):  # else a new worker would die of the same run
                        start(w)
            alive = [process.sentinel for process in processes.values() if process.is_alive()]
            looked_at = time.monotonic()
            ended += _remove_ended(left, begun)
            told(ended, len(runs))
            if not alive and (stopped or not any(busy(e.folder) for e in left.values())):
                if stopped or not left or len(left) >= before_pass:
                    return stopped[0] if stopped else 0, ended
                before_pass = len(left)  # another process started these runs and was stopped
                start_all()
                continue
            # A worker that exits ends the pause.
            wait(alive, max(LOOK, (time.monotonic() - looked_at) / LOOK_SHARE) if alive else LOOK)


def _remove_ended(left: dict[int, Experiment], begun: str) -> Counter[str]:
    """Remove the runs that have a `final_status`, and count them by it."""
    ended: Counter[str] = Counter()
    for i, e in list(left.items()):
        if status := final_status(e, begun):
            ended[status] += 1
            del left[i]
    return ended


@contextmanager
def _handling_signals(handler: Callable[[int, Any], None]) -> Iterator[None]:
    previous = {}
    with suppress(ValueError):  # only the main thread can handle signals
        previous = {number: signal.signal(number, handler) for number in STOP_SIGNALS}
    try:
        yield
    finally:
        for number, restored in previous.items():
            signal.signal(number, restored)


def refuse_inherited_cuda(runs: Sequence[Experiment], advice: str) -> None:
    """Raise ConfigError if these runs need a GPU, and a forked worker could not use it."""
    on_gpu = [e for e in runs if e.device != "cpu"]
    may_have_used_cuda = "cupy" in sys.modules or "torch" in sys.modules
    if on_gpu and may_have_used_cuda and any(in_child(_has_inherited_cuda, on_gpu[:1])):
        raise ConfigError(
            f'device = "{on_gpu[0].device}": this process has used CUDA, which then fails in its workers. {advice}'
        )


def _has_inherited_cuda(run: Experiment) -> bool:
    return devices.is_inherited()


def _set_aside_outdated(runs: Sequence[Experiment], resume: bool) -> None:
    """Set aside the stored runs that must be repeated."""
    stored = [e for e in runs if done(NamedRun(e)) or _may_not_continue(e)]
    if not stored:
        return
    reasons = Counter(filter(None, in_child(partial(_set_aside, resume=resume), stored)))
    for why, count in reasons.items():
        place = Path(runs[0].out) / OUTDATED
        log.warning(f"{why}, so the study repeats {counted(count, 'run')}. Earlier results move to {place}")


def in_child[T](function: Callable[[Experiment], T], runs: Sequence[Experiment]) -> list[T]:
    """Apply a function silently in another process. This one forks the workers, which a user's code may not survive."""
    context = multiprocessing.get_context("fork")
    with logs.listening(mute=True), host.allowing_children():
        child = ProcessPoolExecutor(1, context, initializer=_accept_signals)
        try:
            with holding_signals():
                results = child.map(function, runs)
            return list(results)
        finally:
            child.shutdown(cancel_futures=True)


def _set_aside(e: Experiment, resume: bool) -> str:
    return set_aside_if_outdated(NamedRun(e), resume)


def _may_not_continue(e: Experiment) -> bool:
    record = read_run_record(e.folder)
    return bool(record and (record.other_version or lack_of_rows(e, record)))


def _death(status: int) -> str:
    """Describe why a worker with this exit status died."""
    if status >= 0:  # compiled libraries exit where Python would raise
        return f"its process exited with status {status}"
    hint = ", possibly for lack of memory" if status == -signal.SIGKILL else ""
    return f"its process was killed by {signal.Signals(-status).name}{hint}"


def final_status(e: Experiment, begun: str) -> str:
    """Return the final status of a run, "refused", "stopped early", or "" if it must be executed.

    A run must be executed if it has not ended, or if it ended before the time `begun` and had failed, used fallback data, or
    has damaged files.
    """
    folder = folder_in_use(e.folder)
    if not os.path.exists(folder):  # The parent keeps asking about all runs that have not begun.
        return ""
    record = read_run_record(folder)
    ended_since = (record.end or "") >= begun
    if record.status == "failed" and ended_since:
        return "refused" if record.refused else "failed"
    if record.status not in DONE or folder != e.folder or not (ended_since or done(NamedRun(e))):
        return ""
    if record.stopped_early:
        return "stopped early"
    return record.status


def record_error(e: Experiment, error: BaseException, begun: str) -> None:
    """Record that a run has raised this error, unless it has ended since the time `begun`, or another process has it."""
    if final_status(e, begun) or busy(e.folder):
        return
    if isinstance(error, DecentralError):
        record_failure(NamedRun(e), str(error), refused=not (folder_in_use(e.folder) / "trace.csv").exists())
    else:
        record_failure(NamedRun(e), import_failure(error, ""))


def continued(e: Experiment, try_remedies: bool = True, quick_seconds: float = 0.0) -> runner.Outcome:
    """Run an experiment in this process, from its own last checkpoint if it has one.

    That of another run may have other automatic values, so the result would depend on what the folder holds.

    Raises ConfigError if the run has checkpoints and none of them can be used.
    """
    request = Request(resume=True, continues_others=False, quick_seconds=quick_seconds)
    return run_as_requested(e, request, runner.Silent(), Ranks(), try_remedies)


@contextmanager
def take_turn(number: int, count: int) -> Iterator[None]:
    """Make runs in this context use the GPU of worker `number`, where each rank on this machine has `count` workers."""
    before, devices.worker = devices.worker, local_rank() * count + number
    try:
        yield
    finally:
        devices.worker = before


@contextmanager
def holding_signals() -> Iterator[None]:
    """Deliver SIGINT and SIGTERM only after this context, in which a process is forked.

    Python ignores an exception in a hook of `fork`, and so would lose Ctrl-C. The child gets its signals once it has called
    `_accept_signals`.
    """
    held = []
    with _handling_signals(lambda number, frame: held.append(number)):
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)  # The child inherits it.
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    for number in held:
        signal.raise_signal(number)


def _accept_signals() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def worker(work: Callable[..., None], *arguments: Any, place: tuple[int, int] = (0, 1)) -> Any:
    """Fork a single-threaded process that calls `work`, and return it. Call this and keep the result in `holding_signals`.

    `place` has the arguments of `take_turn`. CUDA does not work in the fork of a process that has used it.
    """
    with take_turn(*place), host.allowing_children():
        process = multiprocessing.get_context("fork").Process(target=_worker_main, args=(work, arguments))
        process.start()
    return process


def _worker_main(work: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    os.setpgrp()  # Ctrl-C is for the parent, which tells the workers
    with suppress(AttributeError):  # not Linux
        ctypes.CDLL(None).prctl(1, signal.SIGTERM)  # PR_SET_PDEATHSIG: stop if the parent is killed
    gc.freeze()  # A collection of the parent's objects would copy all their pages.
    os.environ["DECENTRAL_THREADS"] = "1"
    _use_one_thread()
    for name in (*SIZE, *RANK):  # a run of a worker is a run in one process, whatever started the worker
        os.environ.pop(name, None)
    try:
        _accept_signals()
        work(*arguments)
    except KeyboardInterrupt:
        os._exit(130)
    except ConfigError:  # The parent meets the same error, and reports it.
        os._exit(2)


def _use_one_thread() -> None:
    """A notebook has loaded NumPy with a thread for each core."""
    threadpool_limits(1)
    os.environ.update(dict.fromkeys(host.THREADS, "1"))  # for libraries that load later
    # Setting the limit restarts all threads of OpenBLAS, and each would spin for 0.1 s. It ends them before a fork.
    child = os.fork()
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)


def _work(order: Sequence[int], runs: Sequence[Experiment], current_run: Any, w: int, begun: str) -> None:
    """Execute the unfinished runs in this order while the parent lives. `current_run[w]` tells it which run is active."""
    parent = os.getppid()
    try:
        for i in order:
            if os.getppid() != parent:
                return
            current_run[w] = i
            if not final_status(runs[i], begun) and not busy(runs[i].folder):
                _execute(runs[i], begun)
    finally:
        current_run[w] = LEFT


def _execute(e: Experiment, begun: str) -> None:
    try:
        if NamedRun(e).contents and replace(e).digest != e.digest:
            raise ConfigError("a file in its configuration has changed since the study started: start the study again")
        outcome = continued(e, quick_seconds=QUICK)
    except (Exception, SystemExit) as error:
        record_error(e, error, begun)
        return
    raise_for(outcome.signal)
    missed = bool(e.target) and outcome.status == "finished"
    if outcome.run_record.seconds < QUICK and not missed and not outcome.again:
        for part in ("checkpoint", "tables"):
            shutil.rmtree(outcome.folder / part, ignore_errors=True)
