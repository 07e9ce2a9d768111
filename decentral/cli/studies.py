"""Run a study with its progress and outcome printed, from the command line or from Python."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral import host
from decentral.cli import tables
from decentral.cli.printing import Printer
from decentral.errors import ConfigError, need
from decentral.experiment.from_python import graph_table, tables_of
from decentral.experiment.python_values import plain
from decentral.experiment.schema import Top
from decentral.launcher import launched, launched_rank
from decentral.report.reading.budget import Budget
from decentral.report.tables.comparison import compared, priced
from decentral.report.tables.tidy import frame_of
from decentral.runner.running.signals import raise_for
from decentral.storage.recorder import unwritable
from decentral.study import grid, same_problem
from decentral.study.tuned_study import Search, tune_study
from decentral.study.workers import work_off
from decentral.transport import status

if TYPE_CHECKING:
    import pandas

type DataFrame = pandas.DataFrame


def run_study(
    study: str | os.PathLike[str] | Mapping[str, Any],
    *,
    workers: int = 0,
    trials: int = 0,
    goal: str = "rounds",
    quiet: bool = False,
    at: str | None = None,
    network: str | None = None,
    t_g: float | None = None,
    resume: bool = False,
) -> DataFrame:
    """Run the unfinished runs of a study, as `decentral study` does, and return their results.

    Args:
        study: A study file, or its content as a dictionary. That takes the arguments of `configure` and the key "study".
            It may vary classes, functions, networkx graphs and arrays of data.
        workers: The number of processes. 0 uses one per core.
        trials: If it is not 0, each method first gets this many trials in each setting, as with `decentral tune`.
        goal: What the trials minimize, as in `tune`, which also gets `network` and `t_g`.
        quiet: Whether to print only the outcome, and no progress.
        at: The budget at which the frame has the metrics, such as "rounds=500" or "end"; see `results`.
        resume: Whether to keep the runs of another version, and those whose samples or objects cannot be compared in full.

    Returns:
        The frame of `results` for `network` and `t_g`, with one row per run. Its `attrs["folder"]` is the folder of the study.

    Raises:
        ConfigError: If the study is invalid, or pandas is not installed. A run that fails has a row with the reason.
        KeyboardInterrupt: After Ctrl-C, once the runs have written their checkpoints.
        SystemExit: With status 143 after SIGTERM, in the same way.

    Examples:
        >>> frame = decentral.run_study({
        ...     "problem": "quadratic",
        ...     "target": {"grad_norm_sq": 1e-8},
        ...     "study": {"vary": {"algorithm": ["nids", "extra"], "graph": ["ring:6", "star:6"]}},
        ... }, quiet=True)
        outcome   4 runs: 4 reached the target
        ...
        >>> frame["reached"].all().item()
        True
    """
    need("pandas", "decentral.run_study")
    if launched() > 1:
        raise ConfigError("run_study starts its own processes: on MPI ranks, use decentral launch study FILE")
    if at is not None:
        Budget.parse(at)  # refuses a mistake before any run
    if isinstance(study, Mapping):
        plan = _from_mapping(study)
    elif isinstance(study, str | os.PathLike):
        plan = grid.load(Path(study))
    else:
        raise ConfigError(f"study is of type {type(study).__name__}: give the path of a study file, or a dictionary")
    print_dropped(plan)
    if trials:
        plan = tune(plan, Search(trials, goal, prices=(network, t_g), resume=resume), workers, Printer(quiet))
    if resume:
        plan = grid.with_stored_defaults(plan)
    exit_status, summary = _execute(plan, plan.runs, count_workers(workers), quiet, resume)
    if exit_status > 128:
        raise_for(exit_status - 128)
    if summary.comparison is None or (at, network, t_g) != (None, None, None):
        frame = frame_of(compared(priced(plan.folder, network, t_g), at=at), network)
    else:
        frame = frame_of(summary.comparison, network, summary.columns)
    frame.attrs["folder"] = str(plan.folder)
    return frame


def _from_mapping(content: Mapping[str, Any]) -> grid.Study:
    """Build a study from Python values. Graph objects and arrays are saved to files."""
    keys = plain(content, keeps_objects=True)
    study = keys.pop("study", None)
    if not isinstance(study, Mapping):
        raise ConfigError('the dictionary needs a key "study", e.g. {"vary": {"graph": ["ring:8", "star:8"]}}')

    study = dict(study)
    if isinstance(study.get("vary"), dict):
        study["vary"] = _with_files(study["vary"], keys, is_varied=True)
    if isinstance(study.get("cases"), list) and all(isinstance(case, dict) for case in study["cases"]):
        study["cases"] = [_with_files(case, keys, is_varied=False) for case in study["cases"]]
    base, overrides = tables_of(keys)
    return grid.from_tables(plain(base | {"study": study}), overrides, Path("study"))


def _with_files(table: dict[str, Any], keys: dict[str, Any], is_varied: bool) -> dict[str, Any]:
    """Return `study.vary` or a case, with files in place of its graphs and data. `keys` are those of all runs."""
    converted = {}
    for key, given in table.items():
        if not is_varied:
            converted[key] = _as_file(key, given, keys)
        elif key == "graph" and isinstance(given, dict):
            converted |= _with_files({f"graph.{inner}": values for inner, values in given.items()}, keys, is_varied)
        elif isinstance(given, list | tuple):
            converted[key] = [_as_file(key, value, keys) for value in given]
        else:
            converted[key] = given
    return converted


def _as_file(key: str, value: Any, keys: dict[str, Any]) -> Any:
    """Save a graph or data as `configure` does, and return the value that names the file. Other values are unchanged."""
    if isinstance(value, str):
        return value
    if key == "graph":
        return graph_table(value, keys)
    if key == "graph.topology":
        graph = graph_table(value, keys)
        if "weights" in graph or graph.get("params", {}).get("order", "natural") != "natural":
            raise ConfigError(
                'a graph under "graph.topology" has weights or an order of its own: give it under "graph"'
            )
        return graph["topology"]
    if key == "graph.weights" and not isinstance(value, dict):
        return graph_table({"weights": value}, keys)["weights"]
    if key in ("data", "x0"):
        return tables_of({key: value, "out": keys.get("out", Top().out)})[0][key]
    return value


def count_workers(workers: int) -> int:
    """Return the number of processes of this rank, for the option --workers."""
    if workers < 0:
        raise ConfigError(f"--workers {workers}: give an integer, at least 1")
    return workers or (1 if launched() > 1 else host.count())


def print_dropped(plan: grid.Study) -> None:
    if launched_rank() == 0:
        for note in plan.dropped:
            print(f"note      {note}")


def tune(plan: grid.Study, search: Search, workers: int, printer: Printer) -> grid.Study:
    """Tune a study, print the result, and return the study with new seeds."""
    same_problem.check_functions([run.experiment for run in plan.runs])
    try:
        tuned = tune_study(plan, search, workers, join=False, printer=printer)
    finally:
        printer.stop()
    file = tuned.write()
    tables.print_tuned_study(tuned, file)
    return replace(grid.load(file), options=tuned.tunings[0].options)


def execute(plan: grid.Study, runs: Sequence[grid.Planned], workers: int, quiet: bool, resume: bool = False) -> int:
    """Execute these runs of a study together with the other ranks, and print the outcome. Returns the exit status."""
    exit_status, _ = _execute(plan, runs, workers, quiet, resume)
    return exit_status


def _execute(
    plan: grid.Study, runs: Sequence[grid.Planned], workers: int, quiet: bool, resume: bool
) -> tuple[int, grid.Summary]:
    """Do what `execute` does. On rank 0, also return the summary of the stored runs."""
    rank, size = launched_rank(), max(1, launched())
    same_problem.check_functions([run.experiment for run in plan.runs])
    experiments = [run.experiment for run in runs]
    printer = Printer(quiet or rank > 0)
    try:
        plan.folder.mkdir(parents=True, exist_ok=True)
        stale = grid.begin(plan) if rank == 0 else 0
    except OSError as error:
        raise ConfigError(f"{unwritable(plan.folder, error)}. Set out to a writable folder") from None
    try:
        signal, ended = work_off(experiments, workers, (rank, size), printer.runs, resume)
    finally:
        printer.stop()
    summary = grid.Summary()
    if rank == 0:
        same_problem.check_records(experiments)  # Those of other jobs may yet be repeated.
        try:
            summary = grid.summary(plan)
        except OSError as error:
            raise unwritable(plan.folder, error) from None
        status.report(status.Status(status.Event.ENDED, str(plan.folder)))
        tables.print_study(plan, ended, len(runs), summary.comparison, stale)
    if signal:
        return 128 + signal, summary
    has_failed = rank == 0 and (ended["failed"] + ended["refused"] > 0 or ended.total() < len(runs))
    return int(has_failed), summary
