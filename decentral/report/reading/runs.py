"""Reading run folders: config.toml, run.json and trace.csv, finished or not."""

import glob
import json
import os
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decentral import algorithms, estimators
from decentral.algorithms import abilities
from decentral.algorithms.base import UNRELAXED
from decentral.errors import ConfigError, listed, nearest, unknown
from decentral.experiment import marks, shell
from decentral.experiment.meanings import for_comparison
from decentral.experiment.samples import freedoms_of
from decentral.metrics import own_metrics
from decentral.metrics.names import METRICS
from decentral.report.reading.gap_migration import with_current_gap
from decentral.report.reading.own_names import plain_name
from decentral.roles import flat
from decentral.storage import formats, wrong_start
from decentral.storage.record_migration import upgrade
from decentral.storage.records import DONE, load_record, read_trace
from decentral.storage.run_record import Cause, RunRecord

FloatArray = NDArray[np.float64]
Networks = tuple[str, ...]

BITS = ("ideal_bits", "bits")
"""The bits that an agent has sent: as papers count them, and on the wire."""
COSTS = ("rounds", "gradients", "bytes_per_agent", "bytes_per_arc", *BITS, "modelled", "seconds")
COST_WORDS = {
    "rounds": "communication rounds",
    "epochs": "epochs",
    "gradients": "sample gradients per agent",
    "ideal_bits": "bits sent per agent without headers",
    "bits": "bits sent per agent with headers",
    "bytes_per_agent": "bytes sent per agent",
    "bytes_per_arc": "bytes sent per directed link",
    "modelled": "time in arbitrary units",
    "seconds": "measured seconds",
}
SEARCH_DEPTH = 4  # folders below the one asked for in which runs are looked for
COMPRESSOR = "algorithm.compressor.name"
SIZES = tuple(f"algorithm.compressor.{key}" for key in ("bits", "levels", "k", "fraction"))
"""The keys that set how strongly a compressor compresses."""
TUNED = "-tuned"
"""The suffix of the name of a run whose step sizes come from `decentral tune`."""
LISTED = "runs.txt"  # lists the current runs of a study in order; its folder may also hold runs of an earlier version
STUDY = "study.json"  # beside it: the format of the study, the version that last ran it, and its dropped keys
NAME_AND_SEED = re.compile(r'name = "[^"\n]*"\nseed = \d+\n')
"""The first lines of config.toml."""
_shared_tables = lru_cache(maxsize=256)(tomllib.loads)
"""Parses the other lines once for all seeds of a run. Its results must not be changed."""


@dataclass(frozen=True, eq=False)
class Run:
    """The contents of one run folder, as `Run.read` returns them.

    Attributes:
        folder: The path of the run folder.
        config: The text of config.toml, or "" if the folder has none.
        record: The content of run.json.
        trace: The columns of trace.csv by name. Each is a float64 array with one entry per recorded round.
    """

    folder: Path
    config: str
    record: dict[str, Any]
    trace: dict[str, FloatArray]

    @classmethod
    def read(cls, folder: str | os.PathLike[str]) -> Run:
        """Read a run folder. The run need not have ended.

        Raises:
            ConfigError: If the folder is not a run folder, or one of its files is damaged.
        """
        path = Path(folder)
        if not (path / "run.json").is_file():
            raise ConfigError(_no_run_folder(path))
        try:
            record = load_record(path)
            config = (path / "config.toml").read_text(encoding="utf-8") if (path / "config.toml").is_file() else ""
            return cls(path, config, record, read_trace(path / "trace.csv"))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path} cannot be read as a run folder: {error}") from error

    @cached_property
    def run_record(self) -> RunRecord:
        """`record` with typed fields, and with today's meaning if an older release wrote it."""
        return with_current_gap(upgrade(self.record, self.folder))

    @cached_property
    def real_folder(self) -> Path:
        """The absolute path of the folder, without symbolic links."""
        return self.folder.resolve()

    def fact(self, *keys: str, default: Any = None) -> Any:
        """Return the entry of run.json under these nested keys, or the default if it is missing or null."""
        value: Any = self.record
        for key in keys:
            value = value.get(key) if isinstance(value, Mapping) else None
        return default if value is None else value

    @cached_property
    def _tables(self) -> dict[str, Any] | None:
        """The content of config.toml, or None if it cannot be parsed."""
        try:
            if head := NAME_AND_SEED.match(self.config):
                return tomllib.loads(head[0]) | _shared_tables(self.config[head.end() :])
            return tomllib.loads(self.config)
        except ValueError, RecursionError:
            return None

    @cached_property
    def configured(self) -> dict[str, Any]:
        """`settings` as config.toml has them, without the values that the data have settled."""
        if self._tables is None:
            return {}
        try:
            return for_comparison(flat(self._tables))
        except ValueError, RecursionError:
            return {}

    @cached_property
    def settings(self) -> dict[str, Any]:
        """The configuration with dotted keys, such as "graph.agents", or {} if it cannot be parsed.

        For a method from a user's file, "algorithm.file" is the digest that the file had at the time of the run.
        """
        files = {f"{table}.file": digest for table, digest in self.run_record.files.items()}
        if self.config and not self.configured:
            return {}
        return self.configured | files | self.run_record.problem.settled

    @property
    def name(self) -> str:
        return self.run_record.name or self.folder.name

    @cached_property
    def label(self) -> str:
        """The name of the method: `algorithm.label` if it is set, and otherwise as its paper writes it."""
        if chosen := self.settings.get("algorithm.label"):
            return str(chosen)
        return self.run_record.label or self.run_record.algorithm or self.name

    @property
    def is_tuned(self) -> bool:
        """Whether its step sizes come from `decentral tune`."""
        return self.name.endswith(TUNED)

    @property
    def graph_name(self) -> str:
        """The name of the graph: `graph.label`, the stem of its file, or its family and size. All seeds have the same."""
        if label := self.settings.get("graph.label"):
            return str(label)
        topology = str(self.settings.get("graph.topology"))
        if topology.startswith("file:"):
            return Path(re.sub(r"^file:|\.(gz|bz2|xz|zip)$", "", topology)).stem
        return plain_name(re.sub(r",seed=\d+", "", self.run_record.graph.name))

    @property
    def data_name(self) -> str:
        """The name of the data set, or of the function that has made it."""
        return plain_name(self.run_record.data.name)

    @property
    def family(self) -> str:
        """The name of the built-in method that ran, or from which the user's class derives. Otherwise it is ""."""
        name = next(iter(self.run_record.lineage or [self.settings.get("algorithm.name", self.run_record.algorithm)]))
        return name if name in algorithms.NAMES else ""

    @cached_property
    def built_in_method(self) -> Any:
        """The method of the `family` with the recorded parameters, or None. It supplies what run.json does not record."""
        table = (self._tables or {}).get("algorithm", {})
        return marks.rebuilt(table | self.run_record.parameters | {"name": self.family})

    @cached_property
    def described(self) -> dict[str, str]:
        """The origin and the variant of the method, see `marks.KEYS`."""
        if self.run_record.origin is None and self.built_in_method is not None:
            return marks.of_record(RunRecord.of(marks.described(self.built_in_method)))
        return marks.of_record(self.run_record)

    @property
    def origin(self) -> str:
        """The origin of the method: "paper", "reading" (reconstructed) or "ours". It is "" for a user-defined method."""
        return self.described["origin"]

    @property
    def variant(self) -> str:
        """Where the run departs from the published method, e.g. "5 local steps"; "" if it does not."""
        return self.described["variant"]

    @property
    def title(self) -> str:
        """The label with its mark, e.g. "LEAD (variant: 5 local steps)" or "COLD (reconstructed)"."""
        return title_of([self])

    @cached_property
    def freedoms(self) -> list[str] | None:
        """Which of "local steps", "momentum" and "over-relaxation" the run used; None if that is not known."""
        record = self.run_record
        if record.freedoms is not None:
            return list(record.freedoms)
        table = record.parameters.get("estimator") or {}
        if self.built_in_method is not None and table.get("name", "full") in estimators.NAMES:
            with suppress(ConfigError):
                return freedoms_of(self.built_in_method, estimators.build(table))
        return None

    @property
    def uses_server(self) -> bool:
        """Whether the method is a built-in one whose agents exchange messages only with a server."""
        return getattr(self.built_in_method, "common", False) and not getattr(self.built_in_method, "gossip", False)

    @property
    def uses_weights(self) -> bool:
        """Whether the method mixes with the weights of the graph. A subclass is taken to do as its parent does."""
        method = self.built_in_method
        if getattr(method, "gossip", False):
            return True
        return self.run_record.uses_weights is not False and (method is None or abilities.uses_weights(method))

    @property
    def searched(self) -> set[str]:
        """The `freedoms` that the configuration leaves to a search, whatever became of that search and of the run."""
        found = set(self.run_record.open_freedoms or ())
        if "algorithm.dual_step" in self.settings and (self.is_tuned or self.settings["algorithm.dual_step"] == "auto"):
            found.add("a longer dual step")
        if self.search_failed or self.began_again or self.run_record.open_freedoms is None:
            auto = {key.removeprefix("algorithm.") for key, value in self.settings.items() if value == "auto"}
            if "local_steps" in auto:
                found.add("local steps")
            may_relax = getattr(self.built_in_method, "relaxed", True) and not self.settings.get("published")
            if may_relax and auto & UNRELAXED.keys():
                found.add("over-relaxation")
        return found

    @property
    def compressor(self) -> str:
        """The name and size of the compressor, such as "top-k, k=3", or "" without compression."""
        settings = self.settings
        sizes = [f"{key.rpartition('.')[2]}={settings[key]}" for key in SIZES if settings.get(key)]
        return (
            ""
            if settings.get(COMPRESSOR, "identity") == "identity"
            else ", ".join([plain_name(settings[COMPRESSOR]), *sizes])
        )

    @property
    def began_again(self) -> bool:
        """Whether the run restarted with other values. Its trace is that of the last start."""
        return self.run_record.began_again

    @property
    def restart(self) -> str:
        """A text such as "restarted with edge_update=plain", or "" if the run has not restarted."""
        if not self.began_again:
            return ""
        first = self.run_record.attempts[0].parameters if self.run_record.attempts else {}
        changed = {key: value for key, value in self.run_record.parameters.items() if first.get(key, value) != value}
        if changed and all(isinstance(value, str) for value in changed.values()):
            return "restarted with " + ", ".join(f"{key}={value}" for key, value in changed.items())
        return "restarted with other step sizes"

    @property
    def is_unstable(self) -> bool:
        """Whether the run diverged or oscillated with its first values."""
        return self.status == "diverged" or self.began_again or self.run_record.cause == Cause.OSCILLATION

    @property
    def is_isolated(self) -> bool:
        """Whether it is the baseline without communication."""
        return self.built_in_method is not None and abilities.is_isolated(self.built_in_method)

    @property
    def search_failed(self) -> bool:
        """Whether the step-size search found nothing."""
        return self.run_record.search_failed

    @property
    def advice(self) -> str:
        """What went wrong and a remedy if the run failed, and otherwise ""."""
        return self.run_record.advice.text

    @property
    def has_fault(self) -> bool:
        """Whether its `advice` names a cause other than too few rounds."""
        return (
            bool(self.advice)
            and list(self.run_record.advice.set) != ["rounds=auto"]
            and self.run_record.cause != Cause.ROUND_LIMIT
        )

    @cached_property
    def spoiled(self) -> str:
        """How the initialization of an earlier release has harmed this result, or "" if it has not."""
        return wrong_start.notice(self._tables or {}, self.run_record) if self.settings and self.rows else ""

    @property
    def changed(self) -> str:
        """What was changed in the course of the run with --accept-changes, or ""."""
        return self.run_record.change_notice

    @property
    def status(self) -> str:
        return self.run_record.status or "running"

    @property
    def refused(self) -> bool:
        """Whether the run never started, because its configuration was not accepted."""
        return self.status == "failed" and not self.rows and self.run_record.refused

    @property
    def has_outcome(self) -> bool:
        """Whether the run has started and come to an end. Only then does a missed target count against it."""
        return not self.refused and self.status not in ("interrupted", "running")

    @property
    def own_metrics(self) -> list[str]:
        """The columns of the trace that a user's functions computed."""
        of_task = filter(is_of_task, self.trace)
        return list(dict.fromkeys([*own_metrics.by_column(self.settings.get("record.metrics", ())), *of_task]))

    @property
    def maximize(self) -> list[str]:
        """The columns of the trace for which higher is better."""
        return list(self.run_record.maximize)

    def sign(self, metric: str) -> int:
        """Return the factor, 1 or -1, with which lower values of a metric are better."""
        if metric in self.maximize:
            return -1
        return 1

    @property
    def schedule(self) -> dict[str, Any]:
        """The `settings` of the table [schedule]."""
        return {key: value for key, value in self.settings.items() if key.startswith("schedule.")}

    @property
    def rows(self) -> int:
        """How many rounds are recorded."""
        return len(self.trace.get("round", ()))

    @property
    def rounds(self) -> int:
        """The last recorded round."""
        return int(self.trace["round"][-1]) if self.rows else 0

    def column(self, name: str) -> FloatArray:
        """Return a column of the trace. Raise ConfigError if there is none of that name."""
        if name not in self.trace:
            raise ConfigError(unknown("trace column", name, self.trace, f"{self.folder / 'trace.csv'}"))
        return self.trace[name]

    def along(self, axis: str) -> FloatArray:
        """Return a cumulative cost at each recorded round.

        Args:
            axis: "rounds", "gradients" (component gradients per agent), "bytes_per_agent" or "bytes_per_arc" (wire bytes),
                "bits" (wire bits per agent), "ideal_bits" (per agent, without headers and padding), "modelled" (the
                modelled time), or "seconds" (wall-clock time). Traffic is NaN if run.json does not describe the graph.
        """
        match axis:
            case "rounds":
                return self.column("round")
            case "bytes_per_agent" | "bytes_per_arc":
                return self._shared(self.column("wire_bytes"), among_arcs=axis == "bytes_per_arc")
            case "bits":
                return 8 * self.along("bytes_per_agent")
            case "ideal_bits":
                return self._shared(self.trace.get("ideal_bits", np.full(self.rows, np.nan)), among_arcs=False)
            case "modelled":
                return self.column("modelled_seconds")
            case "gradients" | "seconds":
                return self.column(axis)
        raise ConfigError(unknown("axis", axis, COSTS))

    def _shared(self, traffic: FloatArray, among_arcs: bool) -> FloatArray:
        """Divide the cumulative traffic of all agents among the agents or the arcs that existed at each time."""
        graph = self.run_record.graph
        agents = graph.agents or np.nan
        divisor = agents
        if among_arcs:  # on a time-varying graph, the messages of one round
            arcs = np.nan if graph.edges is None else 2 * graph.edges
            divisor = arcs if graph.messages is None else graph.messages
        rounds = self.column("round")
        found = np.zeros(len(rounds))
        for loss in reversed(self.run_record.lost):  # before it there were more agents, and other arcs
            before = np.interp(np.minimum(rounds, loss.round), rounds, traffic)
            found, traffic = found + (traffic - before) / (divisor or 1), before
            agents += len(loss.agents)
            divisor = 2 * loss.edges if among_arcs else agents
        return found + traffic / (divisor or 1)


Source = Run | str | os.PathLike[str]
"""A run, the outcome of `decentral.run`, or a place for `read_runs`."""


def as_runs(given: Source | Iterable[Source]) -> list[Run]:
    """Return the runs of one source or of several, in their order."""
    sources = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    runs = []
    for source in sources:
        if not isinstance(source, Run | str | os.PathLike):
            raise ConfigError(f"got {type(source).__name__} as a run: give results of decentral.run, or run folders")
        runs += [source] if isinstance(source, Run) else read_runs(source)
    return _with_common_directions(runs)


def is_of_task(metric: str) -> bool:
    """Whether this is the name of a task's own metric, which may have any sign."""
    return metric.startswith("test_") and metric not in METRICS


def maximized(runs: Iterable[Run]) -> set[str]:
    """Return the metrics for which higher is better."""
    return {metric for run in runs for metric in run.maximize}


def networks_of(runs: Iterable[Run]) -> Networks:
    """Return the networks on which the runs' times are modelled. "" stands for a time in arbitrary units."""
    return tuple(sorted({run.run_record.cost.network for run in runs if run.rows})) or ("",)


def cost_named(name: str, networks: Networks) -> str:
    """Return the key of the cost that a user names. On a network, "seconds" are the modelled ones, and not the "measured"."""
    if name == "seconds" and all(networks):
        return "modelled"
    return {"bytes": "bytes_per_agent", "measured": "seconds"}.get(name, name)


def traffic_named(traffic: str | None, costs: Iterable[str | None] = ()) -> str:
    """Return the cost that counts traffic: the named one, or else the first of `BITS` among `costs`, or else the bytes."""
    if traffic is None:
        return next((cost for cost in costs if cost in BITS), "bytes_per_agent")
    if traffic not in ("bytes", "bytes_per_agent", *BITS):
        raise ConfigError(unknown("unit of traffic", traffic, ("bytes", *BITS)))
    return cost_named(traffic, ("",))


def cost_in_words(cost: str, networks: Networks) -> str:
    if cost == "modelled" and any(networks):
        return "modelled seconds" if all(networks) else "time in mixed units"
    return COST_WORDS[cost]


def _with_common_directions(runs: Sequence[Run]) -> list[Run]:
    """Return the runs, so that all maximize a metric if one does. The others may be older than `Task(maximize=...)`."""
    metrics = maximized(runs)
    found = []
    for run in runs:
        if metrics != set(run.maximize):
            record = run.run_record.copy()
            record.maximize = sorted(metrics)
            run = replace(run, record=record.content)
        found.append(run)
    return found


def title_of(runs: Sequence[Run]) -> str:
    """One `Run.title` for runs of a method, such as seeds for which "auto" chose different numbers."""
    return marks.title(runs[0].label, marks.mark(run.described for run in runs))


def read_runs(*places: str | os.PathLike[str]) -> list[Run]:
    """Read the runs in the given folders. Reports and other files among them are ignored.

    Args:
        *places: Run folders, folders that contain runs, or glob patterns of either.

    Returns:
        Each run once, in the order of `places`. Within a folder, runs are ordered as in the study's file, or else by
        their start time.

    Raises:
        ConfigError: If a place contains no run.
    """
    runs: dict[Path, Run] = {}
    for place in places:
        path = Path(place)
        if path.exists() or not glob.has_magic(str(place)):
            candidates = [path]
        else:
            candidates = [Path(match) for match in glob.glob(str(place), recursive=True)]
        found = [Run.read(folder) for candidate in candidates for folder in find_runs(candidate)]
        is_listed = all((run.folder.parent / LISTED).is_file() and run.folder not in candidates for run in found)
        beside = path.is_file() and not (path.parent / "run.json").is_file()  # a figure that matches results/demo/*
        if not found and not beside and not (path / "report.html").is_file():
            raise ConfigError(_no_run_folder(path))
        if not is_listed:
            found.sort(key=lambda run: (run.run_record.start or "~", run.folder))
        for run in found:
            runs.setdefault(run.real_folder, run)
    if places and not runs:
        raise ConfigError(_no_run_folder(Path(places[0])))
    return _with_common_directions(_without_duplicates(runs))


def _without_duplicates(runs: Mapping[Path, Run]) -> list[Run]:
    """Keep one copy of each run that several studies share, preferring a finished one.

    All runs are kept if any two copies ended with different values, as may happen with different releases.
    """
    twins: dict[Any, list[Run]] = {}
    for folder, run in runs.items():
        twins.setdefault(folder.name if (folder.parent / LISTED).is_file() else folder, []).append(run)
    kept = [[run for run in same if run.status in DONE] or same[:1] for same in twins.values()]

    def end(run: Run) -> list[bytes]:
        return [values[-1:].tobytes() for name, values in run.trace.items() if name != "seconds"]

    differ = any(end(run) != end(same[0]) for same in kept for run in same[1:])
    return list(runs.values()) if differ else [same[0] for same in kept]


def check_study(folder: Path) -> None:
    """Raise FormatError if this is the folder of a study in a newer format."""
    with suppress(OSError, ValueError, AttributeError):  # without a readable number it has format 1
        formats.check("study", json.loads((folder / STUDY).read_text(encoding="utf-8")), folder)


def other_versions(runs: Sequence[Run]) -> list[str]:
    """A note for each other version of decentral that computed some of the runs."""
    counts = Counter(run.run_record.other_version for run in runs if run.run_record.versions)
    return [
        f"{count} of {len(runs)} runs {'was' if count == 1 else 'were'} computed by {by}"
        for by, count in counts.items()
        if by
    ]


def listed_runs(study: Path) -> list[str]:
    """Return the names of the run folders of a study, or [] if the folder is not a study's."""
    if not (study / LISTED).is_file():
        return []
    return [name for name in (study / LISTED).read_text(encoding="utf-8").split("\n") if name]


def unlisted_runs(study: Path) -> set[str]:
    """Return the names of the runs in a study's folder that are not part of the study."""
    names = listed_runs(study)
    if not names:
        return set()
    return {path.parent.name for path in study.glob("*/run.json")}.difference(names)


def progress_of(study: Path) -> tuple[int, int]:
    """Return the numbers of started and of planned runs of a study. Both are 0 if the folder is not a study's."""
    names = listed_runs(study)
    return sum((study / name / "run.json").is_file() for name in names), len(names)


def find_runs(path: Path) -> list[Path]:
    """The run folders at or below a path, not deeper than SEARCH_DEPTH."""
    found = []
    for place, below, files in os.walk(path):
        here = Path(place)
        if STUDY in files:
            check_study(here)
        if "run.json" in files:
            found.append(here)
            below.clear()
        elif len(here.relative_to(path).parts) >= SEARCH_DEPTH:
            below.clear()
        elif LISTED in files:
            below[:] = [name for name in listed_runs(here) if name in below]
            continue
        below[:] = sorted(name for name in below if not name.startswith("."))
    return found


def _no_run_folder(path: Path) -> str:
    """The error message for a path without a run, with the run folders at the nearest existing place."""
    asked = f'"{path}" ' + ("does not exist" if not path.exists() else "is not a run folder (it has no run.json)")
    place = next((p for p in (path, path.parent) if p.is_dir()), Path("."))
    names = [str(folder.relative_to(place)) for folder in find_runs(place)]
    if not names:
        return f'{asked}, and there is no run below "{place}"; create one with: decentral run config.toml'
    shown = listed(names)
    return f"{asked}; runs below {place}: {shown}{nearest(path.name, names)}. See: {shell.command('compare', place)}"
