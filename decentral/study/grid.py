"""Studies: grids of runs that one TOML file describes.

    [study]
    base  = "ring-a9a.toml"                       # a configuration, beside this file; other tables of this file override it
    seeds = 5                                     # consecutive seeds from that of the base, or a list
    samples_per_round = 40                        # optional: sets each run's batch so that local steps x batch = 40
    [study.vary]                                  # every combination
    graph.topology = ["ring", "torus"]
    algorithm.name = ["lead", "lt-admm-cc"]
    [[study.cases]]                               # each with every combination above
    algorithm.compressor = { name = "quantize", bits = 4 }

A run that changes the method, graph or data of the base starts from the defaults of the new one, as with `--set`.
The runs have ordinary run folders below OUT/NAME of the study. Finished runs are not repeated.
"""

import hashlib
import itertools
import json
import math
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, fields
from dataclasses import field as dataclass_field
from dataclasses import replace as with_fields
from pathlib import Path
from typing import Any

from msgspec import Struct, field, to_builtins
from msgspec.structs import replace

from decentral import algorithms, compressors, data, logs
from decentral.algorithms.base import open_choices
from decentral.autotune.plan import make_plan
from decentral.errors import ConfigError, DecentralError, import_failure, nearest_key, unknown
from decentral.experiment import Experiment, default_length, meanings, parse, shell
from decentral.experiment.factors import FACTORS
from decentral.experiment.graphs import topologies
from decentral.experiment.named_run import NamedRun
from decentral.experiment.parsing import SHORT, Override, override, read, written_table
from decentral.experiment.paths import expanded, with_expanded_paths
from decentral.experiment.python_values import plain
from decentral.experiment.remedy import short_name
from decentral.experiment.samples import with_samples
from decentral.experiment.written import COMPUTED, as_tuned, dotted, origin_of
from decentral.loop import rounds
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup
from decentral.registry import construct
from decentral.report.reading.runs import LISTED, STUDY, check_study, listed_runs, read_runs, unlisted_runs
from decentral.report.reading.tuned import StoredTuning
from decentral.report.tables.comparison import Comparison, compared
from decentral.report.tables.tidy import by_run, to_csv
from decentral.runner.resuming.relabel import relabel
from decentral.storage import formats
from decentral.storage.folder import Lock, write_text
from decentral.storage.records import read_run_record
from decentral.study import sweeps
from decentral.study.dropped import Dropped, dropped_keys, notes_on

MOST_RUNS = 100_000
LABELS = {"algorithm.label": "algorithm.name", "graph.label": "graph.topology"}
"""A list of labels in study.vary adds no runs, but names the values of this other key."""
TUNED_KEYS = "tuned"
"""In a case that `tune` has written, the list of the keys of [algorithm] whose values the user did not give."""


class StudyTable(Struct, frozen=True):
    """The table [study].

    name, base : name of the study's folder below `out`; a configuration file, relative to the study file
    seeds : number of consecutive seeds from the top-level seed, or a list of seeds
    vary, cases : keys with lists of values; tables of keys, each run with every combination of `vary`
    methods : keys for the runs of one method, by its name; they override `vary` and `cases`
    samples_per_round : if not 0, each run gets the batch that makes so many samples per round with its local steps
    tuned_for, tuned_keys : written by `tune`: its goal, and the keys that it chose for each method
    tuned_trials, tuned_seeds : written by `tune`: the trials of each method in each setting, and the seeds that they may use
    """

    name: str = ""
    base: str = ""
    seeds: int | list[int] = 1
    vary: dict[str, Any] = field(default_factory=dict)
    cases: list[dict[str, Any]] = field(default_factory=list)
    samples_per_round: int = 0
    tuned_for: str = ""
    tuned_keys: dict[str, list[str]] = field(default_factory=dict)
    tuned_trials: int = 0
    tuned_seeds: list[int] = field(default_factory=list)
    methods: dict[str, dict[str, Any]] = field(default_factory=dict)


@dataclass(frozen=True)
class Planned:
    """A run of a study, with the values of its varied keys, its configuration, and its position in the file."""

    varied: dict[str, Any]
    experiment: Experiment
    position: int = 0


@dataclass(frozen=True)
class Study:
    """The runs that a study file describes.

    Attributes:
        folder: The folder that contains the run folders.
        runs: The runs. Those that share graph, data and problem are consecutive.
        dropped: Notes on the keys that some runs do not get, each with the names of these runs' folders.
        samples_per_round: The value of that key, or 0.
        tuning: What `decentral tune` says about a study that it wrote.
        options: Those with which `compare` shows the runs as they were tuned.
        adds_seeds: Whether an override chose the seeds. The runs then join those of the same study with other seeds.
    """

    folder: Path
    runs: list[Planned]
    dropped: dict[str, list[str]] = dataclass_field(default_factory=dict)
    samples_per_round: int = 0
    tuning: StoredTuning = StoredTuning()
    options: Sequence[str] = ()
    adds_seeds: bool = False

    @property
    def digest(self) -> str:
        """A hash of the runs that does not depend on the seeds."""
        experiments = [run.experiment for run in self.runs]
        names = {replace(e, seed=0).folder.name for e in experiments if e.seed == experiments[0].seed}
        return hashlib.sha256(json.dumps(sorted(names)).encode()).hexdigest()[:16]

    @property
    def folders(self) -> list[Path]:
        """The run folders in the order of the study's file, which tables and figures keep."""
        return [run.experiment.folder for run in sorted(self.runs, key=lambda run: run.position)]


def load(path: str | Path, overrides: Sequence[Override] = ()) -> Study:
    """Read a study file.

    Args:
        path: The TOML file, which has a table [study].
        overrides: Overrides as for `--set`. Keys that start with "study." change that table, and others the base configuration.

    Raises:
        ConfigError: If the table [study] or the configuration of a run is invalid.
    """
    path = expanded(str(path), "study file")
    return from_tables(read(path), overrides, Path(path))


def from_tables(tables: dict[str, Any], overrides: Sequence[Override], path: Path) -> Study:
    """Do what `load` does with the content of a file. `path` gives the default name, and the folder of `study.base`."""
    with logs.listening(logs.without_repeats(logs.current_listener() or logs.to_warnings)):
        return _planned(tables, overrides, path)


def _planned(tables: dict[str, Any], overrides: Sequence[Override], path: Path) -> Study:
    overridden = set(map(_key_of, overrides))
    of_study = [one for one in overrides if _key_of(one).startswith("study.")]
    overrides = [one for one in overrides if one not in of_study]
    list(override(tables, of_study))
    table = tables.pop("study", None)
    if not isinstance(table, dict):
        single = shell.command("run", path)
        raise ConfigError(f'{path} has no table [study]; to run a single configuration, use "{single}"')
    study = construct(StudyTable, table, "study")
    _check_size(study)
    base = read(_base_file(path.parent, study.base)) if study.base else tables
    file_overrides = list(_leaves(tables)) if study.base else []
    given = {key: values[0] for key, values in _leaves(study.vary) if isinstance(values, list) and values}
    given |= dict(_leaves(study.cases[0])) if study.cases else {}
    missing = given.keys() - dict(_leaves(base)).keys()
    needed = [(key, given[key]) for key in ("rounds", "epochs", "algorithm", "algorithm.name") if key in missing]
    study_name = study.name or tables.get("name") or path.stem
    first = _draft(base, [*needed, *file_overrides, ("name", study_name), *overrides])
    if isinstance(study.seeds, int) and study.seeds < 1 or not study.seeds:
        raise ConfigError(f"study.seeds = {study.seeds}: give a count of at least 1, or a list of seeds")
    seeds = list(range(first.seed, first.seed + study.seeds)) if isinstance(study.seeds, int) else study.seeds
    runs: dict[str, Planned] = {}
    combinations = _combinations(study, first)
    _check_samples(study.samples_per_round, [taken for _, taken in combinations])
    shared = _shared_tables(base, [*file_overrides, *overrides])
    swept = sweeps.swept_keys(taken for _, taken in combinations)
    changes = [*file_overrides, *overrides, ("seed", seeds[0])]
    examples = []
    for written, taken in combinations:
        example = _run_of(study, base, [*changes, *sweeps.override(swept, shared, taken)], taken, first)
        examples.append((example, list(dropped_keys(shared, written, taken, example.experiment))))
    has_common_target = all(example.experiment.target for example, _ in examples)
    dropped: dict[Dropped, list[str]] = {}
    for seed, (example, lacking) in itertools.product(seeds, examples):
        experiment = example.experiment
        if not has_common_target:  # The runs are then compared after the same number of rounds.
            experiment = default_length.undone(experiment)
        if "seed" not in example.varied:
            experiment = replace(experiment, seed=seed)
        # an uncompressed method is the same for all bits
        run = runs.setdefault(experiment.digest, Planned({"seed": seed} | example.varied, experiment, len(runs)))
        for key in lacking:
            dropped.setdefault(key, []).append(run.experiment.folder.name)
    for run in runs.values():  # report a misspelled name before any run starts
        topologies.refuse_unknown(run.experiment.graph.topology)
        if name := run.experiment.data_keys.name:
            data.refuse_unknown(name)
    _check_labels([run.experiment for run in runs.values()])
    _check_methods(study, [run.experiment for run in runs.values()])
    ordered = sorted(runs.values(), key=lambda run: run.experiment.setting)
    tuning = StoredTuning(study.tuned_for, study.tuned_keys, study.tuned_trials, study.tuned_seeds)
    adds_seeds = "seed" in overridden or ("study.seeds" in overridden and isinstance(study.seeds, list))
    folder = first.folder.parent / first.name
    return Study(folder, ordered, notes_on(dropped), study.samples_per_round, tuning, adds_seeds=adds_seeds)


def _run_of(
    study: StudyTable, base: dict[str, Any], shared: Sequence[Override], taken: Mapping[str, Any], first: Experiment
) -> Planned:
    """Return the run of one combination of varied keys. `first` has the name and the place of the study."""
    varied = dict(taken)
    tuned_keys = _checked_keys(varied.pop(TUNED_KEYS, []))
    changes = [*shared, *varied.items()]
    own = {}
    if study.methods:
        method = short_name(_draft(base, changes).method_keys.name)
        own = _own_keys(study.methods.get(method, {}))
    experiment = default_length.without_finish(parse(base, [*changes, *own.items()], first.name))
    experiment = as_tuned(experiment, tuned_keys)
    varied |= own
    if study.samples_per_round:
        experiment = with_samples(experiment, study.samples_per_round, "study.samples_per_round")
    name = varied.pop("name", short_name(experiment.method_keys.name))
    return Planned(varied, replace(experiment, name=name, out=str(first.folder.parent / first.name)))


def with_stored_defaults(study: Study) -> Study:
    """Return the study with the defaults with which its stored runs began."""
    experiments = meanings.of_study([run.experiment for run in study.runs], study.folder)
    experiments = sweeps.as_stored(experiments)
    runs = [with_fields(run, experiment=e) for run, e in zip(study.runs, experiments, strict=True)]
    return with_fields(study, runs=runs)


def tuned_case(e: Experiment) -> dict[str, Any]:
    """Return a configuration from `tune` as a case of a study, whose runs then know which values the user gave."""
    case = written_table(e)
    if keys := [key for key in dotted(e.algorithm) if origin_of(e, key).source in COMPUTED]:
        case[TUNED_KEYS] = keys
    return case


def _checked_keys(keys: Any) -> list[str]:
    if not isinstance(keys, list) or not all(isinstance(key, str) for key in keys):
        given = json.dumps(keys, default=str)
        raise ConfigError(f'{TUNED_KEYS} = {given}: give a list of keys of [algorithm], e.g. ["step_size"]')
    return keys


def _draft(base: dict[str, Any], overrides: Sequence[Override]) -> Experiment:
    """Parse a configuration that later keys may still change. Whether rounds = "auto" applies to it is left open."""
    if _shared_tables(base, overrides).get("rounds") == "auto":
        overrides = [*overrides, ("rounds", 1), ("record.every", 1)]
    return parse(base, overrides)


def _base_file(folder: Path, base: str) -> Path:
    """Return the file of `study.base`, which is relative to the folder of the study file."""
    if (folder / base).exists():
        return folder / base
    return folder / expanded(base, "study.base")


def _key_of(one: Override) -> str:
    if isinstance(one, str):
        return one.partition("=")[0].strip()
    return one[0]


def _shared_tables(base: Mapping[str, Any], overrides: Sequence[Override]) -> dict[str, Any]:
    """Return the tables that are meant for all runs, as they were written, without defaults."""
    tables = plain(base)
    for section, key in SHORT.items():
        if isinstance(tables.get(section), str):
            tables[section] = {key: tables[section]}
    list(override(tables, overrides))
    return dict(with_expanded_paths(tables))


def _check_size(study: StudyTable) -> None:
    """Refuse a study with too many runs, without listing them."""
    factors = {"seeds": study.seeds if isinstance(study.seeds, int) else len(study.seeds)}
    factors["cases"] = max(len(study.cases), 1)
    for key, values in _leaves(study.vary):
        if isinstance(values, list) and key not in LABELS:
            factors[f"values of {key}"] = len(values)
    runs = math.prod(factors.values())
    if runs > MOST_RUNS:
        product = " x ".join(f"{count:,} {what}" for what, count in factors.items() if count > 1)
        raise ConfigError(
            f"the study has {runs:,} runs ({product}), and at most {MOST_RUNS:,} are allowed: vary less, or split it. "
            "study.seeds is a number of seeds, and study.seeds = [7] chooses one"
        )


def _own_keys(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the dotted keys of one method's table. An empty table, as in network = {}, restores its defaults."""
    emptied = {key: value for key, value in table.items() if value == {}}
    return dict(_leaves(table)) | emptied


def _check_methods(study: StudyTable, experiments: Sequence[Experiment]) -> None:
    """Refuse a name in study.methods that no run has."""
    names = {short_name(e.method_keys.name) for e in experiments}
    for name in study.methods:
        if name not in names:
            raise ConfigError(unknown("method in study.methods", name, sorted(names)))


def _check_labels(experiments: Sequence[Experiment]) -> None:
    """Refuse a label that several methods share, as when it is set outside the table [study]."""
    owners: dict[str, str] = {}
    for e in experiments:
        if e.label is not None and owners.setdefault(e.label, e.method_keys.name) != e.method_keys.name:
            raise ConfigError(
                f'algorithm.label = "{e.label}" would name both {owners[e.label]} and {e.method_keys.name}: '
                "give each method its own, in study.cases or as a list in study.vary"
            )


def _labeled_key(vary: Mapping[str, list[Any]], label: str) -> str:
    """The key of study.vary whose values a list of `LABELS` names, in order. Raises ConfigError if there is none."""
    table = label.partition(".")[0]
    keys = [key for key in vary if key.partition(".")[0] == table and key != label]
    if LABELS[label] in keys:
        keys = [LABELS[label]]
    if len(keys) != 1 or len(vary[keys[0]]) != len(vary[label]):
        raise ConfigError(
            f"study.vary.{label} = {json.dumps(vary[label], ensure_ascii=False)}: give one label for each value of "
            f"study.vary.{LABELS[label]}, or of the only key of [{table}] that varies; or use study.cases"
        )
    return keys[0]


def _products(vary: Mapping[str, list[Any]], base: Experiment) -> Iterator[dict[str, Any]]:
    """Yield every combination of the values. Labels are not combined: each goes with the value at its index in another list."""
    labels = [label for label in LABELS if label in vary]
    if base.method_keys.label is not None and base.label is None:  # a user-defined method has a field named label
        labels = [label for label in labels if label != "algorithm.label"]
    labeled = {label: _labeled_key(vary, label) for label in labels}
    factors = [key for key in vary if key not in labeled]
    for indices in itertools.product(*(range(len(vary[key])) for key in factors)):
        places = dict(zip(factors, indices, strict=True))
        places |= {label: places[key] for label, key in labeled.items()}
        yield {key: vary[key][place] for key, place in places.items()}


def _check_samples(samples: int, combinations: Sequence[Mapping[str, Any]]) -> None:
    if samples < 0:
        raise ConfigError(f"study.samples_per_round = {samples}: give an integer, at least 1, or leave it out")
    for varied in combinations if samples else ():
        estimator = varied.get("algorithm.estimator")
        if "algorithm.estimator.batch" in varied or isinstance(estimator, dict) and "batch" in estimator:
            raise ConfigError(
                f"study.samples_per_round = {samples} sets the batch of each run: "
                "remove algorithm.estimator.batch from study.vary and study.cases"
            )


def _combinations(study: StudyTable, base: Experiment) -> list[tuple[dict[str, Any], dict[str, Any]]]:
    """Return for each run of one seed its varied keys with their values, and those that its method and compressor have."""
    vary = dict(_leaves(study.vary))
    combinations = []
    used: set[str] = set()
    for key, values in vary.items():
        if not isinstance(values, list) or not values:
            raise ConfigError(f"study.vary.{key} = {json.dumps(values)}: give a list of values")
    cases = [dict(_leaves(case)) for case in study.cases] or [{}]
    for case in cases:
        for key in case.keys() & vary.keys():
            raise ConfigError(f"{key} is in both study.vary and study.cases: remove it from one of them")
        for values in _products(vary, base):
            varied = with_expanded_paths(case | values)
            taken = {key: value for key, value in varied.items() if _applies(key, varied, base)}
            used |= taken.keys()
            combinations.append((varied, taken))
    for key in set(vary).union(*cases) - used:
        known = {"name", "estimator", "label", FACTORS}
        known |= {f.name for f in fields(algorithms.load(base.method_keys.name))}
        name = key.removeprefix(f"algorithm.{FACTORS}.").removeprefix("algorithm.").partition(".")[0]
        raise ConfigError(f"{key}: no method of this study has such a key{nearest_key(name, known)}")
    return combinations


def _applies(key: str, varied: Mapping[str, Any], base: Experiment) -> bool:
    """Whether a key applies to a run. It does not if the run's method or compressor lacks that field."""
    parts = key.split(".")
    if parts[0] != "algorithm" or len(parts) < 2 or parts[1] in ("name", "estimator", "label"):
        return True
    method = algorithms.load(str(varied.get("algorithm.name", base.method_keys.name)))
    if parts[1] not in {f.name for f in fields(method) if f.init}:
        return parts[1] == FACTORS and (len(parts) == 2 or parts[2] in {f.name for f in fields(method)})
    given = varied.get("algorithm.compressor", base.method_keys.compressor)
    name = varied.get("algorithm.compressor.name", given.get("name") if isinstance(given, dict) else given)
    if parts[1] != "compressor" or len(parts) < 3 or parts[2] == "name" or not isinstance(name, str) or ":" in name:
        return True
    return parts[2] in {f.name for f in fields(compressors.load(name))}


def _leaves(table: Mapping[str, Any], above: str = "") -> Iterator[tuple[str, Any]]:
    """Flatten a table into dotted keys and values. A short form such as algorithm = "lead" becomes algorithm.name."""
    for key, value in table.items():
        values = value if isinstance(value, list) else [value]
        if not above and key in SHORT and all(isinstance(one, str) for one in values):
            yield f"{key}.{SHORT[key]}", value
        elif not above and key in SHORT and isinstance(value, list):  # names among tables
            yield key, [{SHORT[key]: one} if isinstance(one, str) else one for one in value]
        elif isinstance(value, dict):
            yield from _leaves(value, f"{above}{key}.")
        else:
            yield above + key, value


def part(runs: Sequence[Planned], only: str) -> list[Planned]:
    """Return part K of N for `only` = "K/N": every N-th run from the K-th on, so that the parts take about equally long."""
    k, _, n = only.partition("/")
    if not (k.isdecimal() and n.isdecimal() and 1 <= int(k) <= int(n)):
        raise ConfigError(f"--only {only}: give K/N, the K-th of N parts, e.g. 3/16")
    return list(runs[int(k) - 1 :: int(n)])


def begin(study: Study) -> int:
    """Write the list of runs into the study's folder, and update the display labels of runs that are already stored.

    Return the number of runs in that folder that are not part of the study.
    """
    check_study(study.folder)
    for run in study.runs:
        read_run_record(run.experiment.folder)  # refuses a newer format before any worker meets it
        relabel(NamedRun(run.experiment))
    names = [folder.name for folder in study.folders]
    dropped = dict(study.dropped)
    with _turn(study):
        if stored := _joined(study):
            names = list(dict.fromkeys([*listed_runs(study.folder), *names]))
            for note, concerned in stored.get("dropped", {}).items():
                dropped[note] = sorted({*concerned, *dropped.get(note, ())})
        content = formats.stamp("study") | {"dropped": dropped, "digest": study.digest} | to_builtins(study.tuning)
        write_text(study.folder / LISTED, "\n".join(names) + "\n")
        write_text(study.folder / STUDY, json.dumps(content) + "\n")
        return len(unlisted_runs(study.folder))


def _joined(study: Study) -> dict[str, Any]:
    """Return the content of study.json if this study adds seeds to the stored one, and otherwise {}."""
    with suppress(OSError, ValueError, AttributeError):
        stored: dict[str, Any] = json.loads((study.folder / STUDY).read_text(encoding="utf-8"))
        if study.adds_seeds and stored.get("digest") == study.digest:
            return stored
    return {}


@contextmanager
def _turn(study: Study) -> Iterator[None]:
    """Let one job of an array at a time update the files of a study."""
    lock = Lock(study.folder / ".turn")
    lock.take(math.inf)
    try:
        yield
    finally:
        lock.release()


@dataclass(frozen=True)
class Summary:
    """The comparison of a study's stored runs, or None if there are none, and the columns of its study.csv."""

    comparison: Comparison | None = None
    columns: dict[str, list[Any]] | None = None


def summary(study: Study) -> Summary:
    """Write study.csv, with a row per existing run."""
    with _turn(study):
        folders = study.folders
        if _joined(study):
            folders = [study.folder / name for name in listed_runs(study.folder)]
        folders = [folder for folder in folders if (folder / "run.json").exists()]
        if not folders:
            return Summary()
        comparison = compared(read_runs(*folders))
        columns = by_run(comparison)
        write_text(study.folder / "study.csv", to_csv(columns))
    return Summary(comparison, columns)


@dataclass(frozen=True)
class Estimate:
    """The estimated cost of a run that uses all of its rounds.

    Attributes:
        seconds: The time, including the step-size search.
        bytes: The bytes that all agents send.
        why: The error message if the run cannot start, or "".
    """

    seconds: float
    bytes: float
    why: str = ""


def estimates(runs: Iterable[Planned], tried: float = 0.05) -> Iterator[tuple[Planned, Estimate]]:
    """Estimate the cost of each run from its first rounds, timed for `tried` seconds. Seeds share one estimate."""
    known: dict[str, Estimate] = {}
    for run in runs:
        key = json.dumps({**run.varied, "seed": 0}, default=str)
        if key not in known:
            known[key] = _estimate(run.experiment, tried)
        yield run, known[key]


def _estimate(e: Experiment, tried: float) -> Estimate:
    begin = time.process_time()  # CPU time, which other processes do not distort
    try:
        prepared = setup(e, ranks=Ranks(), formulas=not e.has_auto_rounds)
        last = prepared.planned_rounds
        start, sent = time.process_time(), [0, 0]  # bytes after each round
        for ran, _ in rounds(prepared, last):
            if ran == 1:  # the first round includes one-time costs
                start = time.process_time()
            sent.append(prepared.hood.wire_bytes)
            if ran == last or ran > 1 and time.process_time() > start + tried:
                break
    except Exception as error:  # including errors in a user's method
        return Estimate(0, 0, str(error) if isinstance(error, DecentralError) else import_failure(error, ""))
    pace = (time.process_time() - start) / max(ran - 1, 1)
    seconds = start - begin + pace * (last - 1)
    if prepared.facts and not e.has_auto_rounds:  # Otherwise the set-up has included the search.
        method, _ = e.method()
        choices = open_choices(method)
        plan = make_plan(prepared.amended(method=with_fields(method, **choices)), prepared.facts, e.target)
        seconds += (plan.seconds / 2 + pace * plan.trials * plan.rounds) * (1 + 2 * len(choices))
    # the first message of some methods is longer than the others
    return Estimate(seconds, sent[-1] + (sent[-1] - sent[-2]) * (last - ran))
