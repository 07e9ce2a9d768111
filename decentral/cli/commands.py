"""The commands. Each takes the parsed options, and returns its exit status or None for 0.

Each imports what it needs, so that `decentral --help` is quick and `study` can set the BLAS variables before NumPy loads.
"""

import gc
import os
import shlex
import sys
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from decentral import logs
from decentral.cli.arguments import split_list
from decentral.errors import ConfigError, DecentralError
from decentral.launcher import launched, launched_rank

if TYPE_CHECKING:
    from decentral.experiment import Experiment

log = logs.Logger(__name__)


def _logging_to_stderr() -> AbstractContextManager[None]:
    """Print the log messages of rank 0."""
    return logs.listening(logs.to_stderr, mute=launched_rank() > 0)


def _load(path: str | Path, overrides: list[str]) -> Experiment:
    from decentral.experiment import load

    with _logging_to_stderr():
        return load(path, overrides)


@contextmanager
def _without_gc() -> Iterator[None]:
    """Exempt the objects created here, mostly modules, from garbage collection, which takes a tenth of the start-up time."""
    gc.disable()
    try:
        yield
    finally:
        if "triton" not in sys.modules:  # PyTorch may import it. At exit, it would report its frozen objects as leaks.
            gc.freeze()
        gc.enable()


def run(options: Namespace) -> int:
    began = time.monotonic()
    with _without_gc():
        from decentral import host
        from decentral.cli.printing import Printer, outcome_text, print_outcome
        from decentral.neighborhood.ranks import Ranks, interruptible
        from decentral.runner.driver import run_as_requested
        from decentral.runner.resuming.checkpoint_choice import Request
        from decentral.transport import status, watchdog

        host.keep_freed_memory()
        early = experiment = None
        if launched() > 1:
            with suppress(DecentralError):  # reported below, once for all ranks
                early = _load(options.config, options.set)
                watchdog.watch.limit = early.transport.timeout
        watchdog.watch.barrier_at_exit = True
        ranks = Ranks.start()
        while experiment is None:  # ranks can die here too
            experiment = ranks.surviving(lambda: ranks.together(lambda: early or _load(options.config, options.set)))
    printer = Printer(options.quiet, experiment)  # on every rank, because any may become rank 0
    request = Request.of_user(options.force, options.resume, options.accept_changes)
    try:
        with interruptible():
            outcome = run_as_requested(experiment, request, printer, ranks, try_remedies=True)
    finally:
        printer.stop()
    if ranks.rank == 0:
        summary = outcome_text(outcome, experiment)
        status.report(
            status.Status(
                status.Event.ENDED, str(outcome.folder), summary, kept=outcome.again, exit_status=outcome.exit_status
            )
        )
        print_outcome(outcome, experiment, time.monotonic() - began)
    return outcome.exit_status


def _use_one_blas_thread() -> None:
    """Call this before NumPy loads."""
    from decentral.cli.launch.mpirun import ONE_THREAD

    os.environ |= ONE_THREAD


def study(options: Namespace) -> int:
    _use_one_blas_thread()
    from decentral.cli import studies, tables
    from decentral.study import grid

    workers = studies.count_workers(options.workers)
    plan = grid.load(options.file, options.set)
    if options.resume:
        plan = grid.with_stored_defaults(plan)
    runs = grid.part(plan.runs, options.only)
    studies.print_dropped(plan)
    if not options.list:
        return studies.execute(plan, runs, workers, options.quiet, options.resume)
    if launched_rank() == 0:
        tables.print_plan(runs, workers * max(1, launched()))
    return 0


def tune(options: Namespace) -> int | None:
    os.environ["VECLIB_MAXIMUM_THREADS"] = "1"  # The threads of Apple's Accelerate would crash forked workers.
    from decentral.experiment.parsing import read
    from decentral.neighborhood.ranks import interruptible

    with logs.listening(mute=True):  # its warnings come when it is read again
        is_study = options.config.is_dir() or ("study" in read(options.config) and "study=" not in options.set)
    if options.folders and not options.config.is_dir():
        raise ConfigError(f"{options.config} is not a folder: give one file, or folders of runs")
    try:
        if is_study:
            return _tune_study(options)
        with interruptible():
            _tune_configuration(options)
    except KeyboardInterrupt, SystemExit:
        if launched_rank() == 0:
            print("interrupted: continue with the same command and --resume")
        raise
    return None


def _tune_configuration(options: Namespace) -> None:
    from decentral.cli.printing import Printer
    from decentral.cli.tables import print_tuned
    from decentral.experiment import shell
    from decentral.study import tuning

    join = launched_rank() > 0
    printer = None if join else Printer(False)
    experiment = _load(options.config, options.set)
    methods = [name for name in split_list(options.methods or "") if name]
    search = {"trials": options.trials, "goal": options.goal, "vary": options.vary, "workers": options.workers}
    search |= {"network": options.network, "t_g": options.t_g, "resume": options.resume}
    try:
        tunings = tuning.tune(
            experiment, methods, **search, samples_per_round=options.samples_per_round, join=join, printer=printer
        )
    finally:
        if printer:
            printer.stop()
    if printer:
        print_tuned(tunings, shell.command(*sys.argv[1:]))


def _tune_study(options: Namespace) -> int:
    """Under a launcher, all ranks share the trials, and rank 0 runs the final study."""
    from decentral.cli import studies
    from decentral.cli.printing import Printer
    from decentral.neighborhood.ranks import interruptible
    from decentral.report.reading.retuning import study_of
    from decentral.report.reading.runs import read_runs
    from decentral.study import grid
    from decentral.study.tuned_study import Search, tune_study, tuned_keys_of

    if options.methods:
        raise ConfigError(f"{options.config} is a study, which names its methods: leave out --methods")
    if options.config.is_dir():
        runs = read_runs(options.config, *options.folders)
        tables = study_of(runs, options.set)
        tables["study"]["tuned_keys"] = tuned_keys_of(runs)
        plan = grid.from_tables(tables, (), options.config)
    else:
        plan = grid.load(options.config, options.set)
    studies.print_dropped(plan)
    prices = (options.network, options.t_g)
    search = Search(options.trials, options.goal, options.vary, options.samples_per_round, prices, options.resume)
    with interruptible():
        if launched_rank() > 0:
            tune_study(plan, search, options.workers, join=True, printer=None)
            return 0
        final = studies.tune(plan, search, options.workers, Printer(False))
    return studies.execute(final, final.runs, studies.count_workers(options.workers), False, options.resume)


def _one_run(folders: list[Path]) -> Path:
    if len(folders) > 1:
        raise ConfigError(f"give the folder of one run, not these {len(folders)}: {', '.join(map(str, folders))}")
    return folders[0]


def export(options: Namespace) -> None:
    from decentral.runner.models import model_export

    folder = _one_run(options.folder)
    if launched_rank() == 0:
        with _logging_to_stderr():
            print(
                model_export.export(
                    folder,
                    options.out,
                    agent=options.agent,
                    best=options.best,
                    trained_only=options.trained_only,
                    pretrained=options.pretrained,
                )
            )


def prune(options: Namespace) -> None:
    from decentral.cli.tables import print_pruned
    from decentral.torch.pruning import prune_run

    with _logging_to_stderr():
        models = prune_run(_one_run(options.folder), split_list(options.method), split_list(options.sparsity))
    if launched_rank() == 0:
        print_pruned(models)


def show(options: Namespace) -> None:
    from decentral.cli.preview import expectation, preview
    from decentral.experiment import memory
    from decentral.experiment.graphs import topologies
    from decentral.graph.summary import card

    what = options.what
    if topologies.from_file.is_graph_file(what) or not Path(what).exists() and not what.endswith(".toml"):
        if options.set or options.ranks != 1 or options.network is not None or options.t_g is not None:
            raise ConfigError(
                f'--set, --ranks, --network and --t-g require a configuration file, but "{what}" is read as a graph'
            )
        if size := topologies.size(what):
            memory.check_graph(*size)
        graph = topologies.build(what)
        warning, graph.note = graph.note, ""  # It would be easy to miss in the card.
        print(card(graph), flush=True)
        if warning:
            with _logging_to_stderr():
                log.warning(warning)
        if options.method:
            print(f"\n{expectation(what, options.method)}")
    elif options.method:
        raise ConfigError(f'--method requires a graph such as ring:16; for "{what}" use --set algorithm.name=...')
    elif options.ranks < 1:
        raise ConfigError(f"--ranks {options.ranks}: give an integer, at least 1")
    else:
        print(preview(_load(what, options.set), options.ranks, options.network, options.t_g))


def list_names(options: Namespace) -> None:
    from decentral.cli.listing import print_components

    print_components(options.what)


def data(options: Namespace) -> None:
    from decentral.cli.listing import print_data_sets
    from decentral.data import fetch

    if options.source and options.action != "fetch":
        raise ConfigError("--from belongs to data fetch, e.g. decentral data fetch a9a --from ~/Downloads")
    if options.action != "fetch":
        print_data_sets()
    elif not options.name:
        raise ConfigError("data fetch requires the name of a data set, e.g. decentral data fetch a9a")
    else:
        with _logging_to_stderr():
            print(fetch(options.name, source=options.source))


def cite(options: Namespace) -> None:
    from decentral.cli.citing import entries_of

    entries = [entry for name in options.names for entry in entries_of(name)]
    print("\n\n".join(dict.fromkeys(entries)))


def init(options: Namespace) -> None:
    from decentral.cli.starter import write_starter

    write_starter(options.file, options.force)


def demo(options: Namespace) -> int:
    from decentral.cli.demo import demo

    return demo(options)


def launch(options: Namespace) -> int:
    from decentral.cli.launch import launch

    return launch(options.arguments)


def check(options: Namespace) -> int:
    if not 0 < options.timeout < float("inf"):
        raise ConfigError(f"--timeout {options.timeout:g}: give a positive number of seconds")
    if options.set and not options.config:
        raise ConfigError("--set requires a configuration file, e.g. decentral check config.toml --set graph.agents=64")
    if options.gpu and (options.config or options.graph):
        raise ConfigError("--gpu checks only the GPU: leave out the configuration and --graph, or --gpu")
    if launched() > 1:
        from decentral.cli import cluster

        if (ranks := cluster.start(options.timeout)).size > 1:
            if options.gpu:
                return int(not cluster.check_gpus(ranks))
            return int(not cluster.check(ranks, options.config, options.set, options.graph))
    if options.gpu:
        from decentral.cli.gpu_check import check_gpu

        return int(not check_gpu())
    from decentral.cli import installation
    from decentral.experiment import shell
    from decentral.experiment.graphs import topologies

    if options.config:
        _load(options.config, options.set)
    if options.graph and not topologies.family_of(options.graph):
        topologies.build(options.graph)  # refuses a wrong one before a job waits in a queue
    words = [str(options.config)] if options.config else []
    words += [f"--set={text}" for text in options.set]
    if options.graph:
        words += ["--graph", options.graph]
    on_ranks = shell.command("launch", "-n", "4", "check", *words)
    job = shlex.join(["sbatch", "--nodes=2", "job.sh", "check", *words])
    next_steps = f"on ranks      to check hosts, folders and network: {on_ranks}\n"
    next_steps += f"with Slurm    {shell.command('init', 'job.sh')}; {job}"
    return int(not installation.check(next_steps))


def bench(options: Namespace) -> int:
    from decentral.cli.bench import main

    return main(options.arguments)
