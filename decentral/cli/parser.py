"""The argument parser of `decentral`, and the dispatch to `commands`.

Exit status: 0 success; 1 the run failed or diverged; 2 invalid input; 130 or 143 stopped by Ctrl-C or SIGTERM (resumable).
"""

import argparse
import functools
import io
import os
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from decentral._version import __version__
from decentral.cli import commands, comparing, help_text, reporting
from decentral.cli.arguments import Parser
from decentral.errors import DecentralError, LaunchError
from decentral.launcher import launched_rank, refuse_torchrun
from decentral.launcher.exits import end_job_of_hydra

NAMESPACES = ("topologies", "weights", "algorithms", "compressors", "estimators", "problems", "data", "metrics")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8":  # an ASCII or Latin-1 locale
            stream.reconfigure(errors="backslashreplace")
    try:
        if list(arguments[:1]) == ["bench"]:  # it has its own parser and --help
            options = argparse.Namespace(command=commands.bench, arguments=arguments[1:])
        elif list(arguments[:1]) == ["launch"] and {"-h", "--help"}.isdisjoint(arguments[1:2]):
            # argparse cannot tell the options of mpirun from the command
            options = argparse.Namespace(command=commands.launch, arguments=arguments[1:])
        else:
            options = build_parser(arguments).parse_args(arguments)
        if arguments and arguments[0] in ("run", "study", "tune", "prune", "check", "demo"):
            refuse_torchrun()
        status: int = options.command(options) or 0
        sys.stdout.flush()
        return status
    except DecentralError as error:
        if error.reports if isinstance(error, LaunchError) else launched_rank() == 0:  # all ranks raise it
            print(f"decentral: {error}", file=sys.stderr, flush=True)
        else:
            time.sleep(1)  # let rank 0 print: the launcher kills all ranks when one exits with an error
        if isinstance(error, LaunchError):
            end_job_of_hydra(2)
        return 2
    except MemoryError as error:  # the estimate was too low
        print(f"decentral: out of memory: {str(error) or 'cannot allocate an array'}", file=sys.stderr, flush=True)
        return 2
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # `decentral list | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0


class _MainParser(Parser):
    def format_help(self) -> str:
        return help_text.overview({name: summary for name, (_, summary) in COMMANDS.items()})


def build_parser(arguments: Sequence[str] = ()) -> argparse.ArgumentParser:
    """Build the parser. If `arguments` start with a command, it has only that one, which shortens the start of each rank."""
    # without a given width, argparse imports 5 ms of modules to measure the terminal
    prints_help = not arguments or not {"-h", "--help"}.isdisjoint(arguments)
    formatter = functools.partial(argparse.HelpFormatter, width=None if prints_help else 100)
    parser = _MainParser(prog="decentral", formatter_class=formatter)
    parser.add_argument("--version", action="version", version=f"decentral {__version__}")
    parser.set_defaults(command=_help, topic=None)
    first = next(iter(arguments), "")
    subparsers = parser.add_subparsers(metavar="command", parser_class=Parser)
    for name in [first] if first in COMMANDS else COMMANDS:
        function, summary = COMMANDS[name]
        subparser = subparsers.add_parser(name, help=summary, description=summary, formatter_class=formatter)
        subparser.set_defaults(command=function)
        subparser.examples = help_text.examples(name)
        if name in OWN_ARGUMENTS:
            OWN_ARGUMENTS[name](subparser)
        else:
            _add_arguments(name, subparser)
        _add_shared_arguments(name, subparser)
    parser.selected = subparsers.choices.get(first)
    return parser


def _help(options: argparse.Namespace) -> int:
    if options.topic:
        return main([options.topic, "--help"])
    return main(["--help"])


def _completion(options: argparse.Namespace) -> None:
    from decentral.cli.completion import script

    print(script(build_parser(), options.shell))


COMMANDS: dict[str, tuple[Callable[[argparse.Namespace], int | None], str]] = {
    "demo": (commands.demo, "compare LT-ADMM-CC with its rivals on eight MPI ranks, with a table and a report"),
    "init": (commands.init, "write a commented configuration, or a job script for Slurm, to start from"),
    "run": (commands.run, "run a configuration, in one process or on the ranks of an MPI launcher"),
    "launch": (commands.launch, "start a configuration, a script or a command on MPI ranks"),
    "study": (commands.study, "run the unfinished runs of a grid of configurations, and tabulate the results"),
    "tune": (commands.tune, "tune step sizes, with the same number of trials for each method"),
    "export": (commands.export, "write the coefficients of a linear model as CSV, or the weights of a network"),
    "prune": (commands.prune, "prune a trained network and evaluate each pruning method"),
    "show": (commands.show, "describe a configuration or a graph without running it"),
    "list": (commands.list_names, "list the components that a configuration can name"),
    "compare": (comparing.compare, "print the cost of each run to reach a target"),
    "report": (reporting.report, "write figures and a self-contained HTML report of runs"),
    "data": (commands.data, "list the data sets, or download one with `data fetch NAME`"),
    "check": (commands.check, "check the installation; on MPI ranks, the hosts, folders and network of a cluster"),
    "cite": (commands.cite, "print the BibTeX entries of methods, runs or studies"),
    "bench": (commands.bench, "run a benchmark on this machine"),
    "completion": (_completion, "print the script that sets up tab completion in bash or zsh"),
    "help": (_help, "show the options and examples of a command"),
}
OWN_ARGUMENTS = {"compare": comparing.add_arguments, "report": reporting.add_arguments}
"""The commands whose modules add their arguments."""


def _add_arguments(command: str, parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    config = "TOML configuration file"
    match command:
        case "demo":
            add("-n", dest="ranks", type=int, default=8, help="number of MPI ranks; 1 needs no MPI (default: 8)")
            text = "data set (default: the first of these that is available)"
            add("--data", choices=["a9a", "breast-cancer", "synthetic"], help=text)
            add(
                "--methods", metavar="A,B,...", help="run only these, e.g. lt-admm-cc,lead (default: all but lead-dual)"
            )
            add("--out", type=Path, help="output folder (default: results/demo for a9a, otherwise results/demo-DATA)")
            add("--force", action="store_true", help="repeat runs that have already finished")
            add("--resume", action="store_true", help=argparse.SUPPRESS)  # launch/demo.sh accepts these two of `run`
            add("--quiet", action="store_true", help=argparse.SUPPRESS)
        case "init":
            text = "the file to write; a name such as job.sh gives a job script (default: config.toml)"
            add("file", type=Path, nargs="?", default=Path("config.toml"), help=text)
            add("--force", action="store_true", help="overwrite the file if it exists")
        case "launch":  # for --help; `launch.request` reads the arguments
            add("-n", dest="ranks", help="number of MPI ranks (default in a Slurm job: its tasks)")
            add(
                "--restarts",
                metavar="TIMES",
                help="restart a script, `run` or `study` that has lost a host or a rank, up to this many times",
            )
            add(
                "--min-hosts",
                metavar="HOSTS",
                help="let a script go on while this many hosts answer, and take the others back later",
            )
            add(
                "--wait",
                metavar="SECONDS",
                help="how long a restart waits for a lost host (default: 600, or no limit with --min-hosts)",
            )
            add("--dry-run", action="store_true", help="print the mpirun or srun command and exit, as DRY_RUN=1 does")
            text = "options of mpirun such as `--hostfile FILE`, then `config.toml`, `train.py`, a command such as `tune config.toml`, "
            add("program", nargs="+", metavar="COMMAND", help=text + "or any program, with its arguments")
        case "run":
            add("config", type=Path, help=config)
            add("--force", action="store_true", help="start at round 0, and replace the result or the checkpoints")
            add("--resume", action="store_true", help="continue from the last checkpoint, also of another version")
            add(
                "--accept-changes",
                action="store_true",
                help="continue although the schedule, your code or data have changed",
            )
        case "study":
            add("file", type=Path, help="TOML file with a table [study]")
            add("--list", action="store_true", help="list the runs with estimates of time and bytes, and exit")
            add("--only", default="1/1", metavar="K/N", help="run only the K-th of N parts, as in a job array")
        case "tune":
            add(
                "config", type=Path, help=f"{config}, or a study, whose runs are tuned and then repeated with new seeds"
            )
            add("folders", type=Path, nargs="*", help="if config is a folder of stored runs: further such folders")
            add("--methods", metavar="A,B,...", help='names or "file.py:Class" (default: the configured method)')
            add("--trials", type=int, default=30, help="trials per method; the first is untuned (default: 30)")
            text = "minimize rounds (default), gradients, bytes, seconds, measured or modelled time to the target, or a final metric"
            add("--for", dest="goal", default="rounds", metavar="GOAL", help=text)
            text = "also tune this key, e.g. algorithm.local_steps=1,2,5 or algorithm.estimator.batch=8..128"
            add("--vary", action="append", default=[], metavar="PATH=VALUES", help=text)
            text = "set the batch of each trial so that local steps x batch is this number"
            add("--samples-per-round", type=int, default=0, metavar="S", help=text)
        case "export" | "prune":
            _add_model_arguments(command, parser)
        case "show":
            add("what", help='configuration file, or a graph such as "ring:16"')
            add("--ranks", type=int, default=1, help="with a configuration: show the placement on this many ranks")
            add("--method", help="with a graph: estimate the step size and the rounds of this method")
        case "list":
            add("what", nargs="?", choices=NAMESPACES, metavar="|".join(NAMESPACES), help="what to list (default: all)")
        case "data":
            add("action", nargs="?", choices=["fetch"], help="download a data set into the cache")
            add("name", nargs="?", help="the data set to fetch")
            text = "files that you downloaded, their folder, or a mirror's URL"
            add("--from", dest="source", nargs="+", action="extend", metavar="FILE", help=text)
        case "check":
            text = "on ranks: set this configuration up, measure its links, and suggest its compressor"
            add("config", type=Path, nargs="?", help=text)
            add("--graph", help="on ranks: measure the links of this graph, such as complete (default: a ring)")
            add("--gpu", action="store_true", help="check only the GPU: run its kernels against the CPU, and time them")
            text = "on ranks: seconds to wait for MPI to start, or for a rank that is missing (default: 60)"
            add("--timeout", type=float, default=60.0, metavar="S", help=text)
        case "cite":
            add("names", nargs="+", help="method names, configuration or study files, or folders of runs or studies")
        case "completion":
            text = (
                'add eval "$(decentral completion bash)" to ~/.bashrc, or the same with zsh to ~/.zshrc after compinit'
            )
            add("shell", choices=["bash", "zsh"], help=text)
        case "help":
            add("topic", nargs="?", choices=list(COMMANDS), metavar="COMMAND", help="a command (default: list them)")


def _add_model_arguments(command: str, parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    if command == "export":
        add("folder", type=Path, nargs="+", help="folder of one run of a linear model or a PyTorch module")
        add("--out", type=Path, help="the file to write (default: model.csv or model.safetensors in that folder)")
        add("--agent", help="the number or name of an agent, for its own model (default: the mean model)")
        add("--best", action="store_true", help="the mean model that record.best has kept")
        add("--trained-only", action="store_true", help="leave out frozen weights, which need your code")
        add("--pretrained", type=Path, metavar="FOLDER", help="write a Hugging Face folder, for from_pretrained")
        return
    add("folder", type=Path, nargs="+", help="folder of one finished run of a PyTorch module")
    text = 'pruning methods; a suffix as in "ria+dsnot" refines the mask (default: %(default)s)'
    add("--method", default="magnitude,wanda,ria,symwanda", metavar="A,B,...", help=text)
    text = "fraction of weights to remove, or a pattern such as 2:4 (default: %(default)s)"
    add("--sparsity", default="0.5", metavar="S,...", help=text)


def _add_shared_arguments(command: str, parser: argparse.ArgumentParser) -> None:
    """Add the options that several commands have."""
    add = parser.add_argument
    if command in ("run", "study", "tune", "show", "demo", "check"):
        text = "override a key, e.g. --set rounds=200 or --set algorithm.step_size=0.1; PATH= removes it"
        add("--set", action="append", default=[], metavar="PATH=VALUE", help=text)
    if command in ("study", "tune"):
        text = "also keep the runs of another version, and those of a task whose samples cannot be compared"
        add("--resume", action="store_true", help=text)
        add("--workers", type=int, default=0, metavar="W", help="number of parallel runs (default: one per core)")
    if command in ("compare", "report", "tune", "show"):
        text = "model the seconds on a switch (1gbit,0.1ms), a cluster (25Gbps,per_node=4,inside=600Gbps) or the links "
        text += "of a file (map.csv,latency:ms,1gbit), each with an optional jitter=10%%"
        add("--network", help=text + '; "seconds" then means these, and "measured" the wall-clock time')
        add("--t-g", type=float, help="time of a sample's gradient: in seconds on a network, else in arbitrary units")
    if command in ("run", "study"):
        add("--quiet", action="store_true", help="print only the outcome")
