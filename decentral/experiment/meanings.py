"""What a configuration meant to the release that began its stored work, which keeps its folder, samples and length.

`MEANINGS` has a change of the experiment for each `Former` behavior. The functions below it decide which of them apply to the
config.toml of a run folder, to a run that is resumed, and to the runs of a study.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from glob import escape
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.data.dataset import PENALIZED
from decentral.data.table_migration import FLAT_READER
from decentral.errors import ConfigError
from decentral.experiment import default_length, defaults, own_data
from decentral.experiment.digest import BENCHMARK, BY_FORMAT, OBJECTIVE, once_implied
from decentral.experiment.schema import Experiment
from decentral.networks import task_loading
from decentral.problems import AUTO, PRECONDITION
from decentral.releases import Former
from decentral.roles import flat
from decentral.storage.records import folder_to_resume, read_configured, read_run_record
from decentral.storage.run_record import RunRecord

FILE_SUFFIXES = {*defaults.TABLE_SUFFIXES, ".npz", ".npy", ".table"}


def _with_reader_of_folders(e: Experiment, release: str) -> Experiment:
    """Only the path may tell whether it names folders, since a rank looks at no other site's files."""
    if "path" not in e.data or "reader" in e.data or Path(str(e.data["path"])).suffix.lower() in FILE_SUFFIXES:
        return e
    return with_reader(e, release)


def with_reader(e: Experiment, release: str) -> Experiment:
    """Return the experiment that reads its tables as this release did."""
    return replace(e, data=e.data | {"reader": release})


def _with_short_task_name(e: Experiment) -> Experiment:
    if not task_loading.is_object(name := str(e.problem.get("task"))):
        return e
    return replace(e, problem=e.problem | {"task": task_loading.former_name(name)})


def _with_benchmark_objective(e: Experiment) -> Experiment:
    if e.objective != AUTO:
        return e
    return own_data.as_benchmark(e)


def _with_objective_by_format(e: Experiment) -> Experiment:
    """Such a run has the folder that a new one with "auto" would have. Only its set-up looks at the format."""
    if e.objective != AUTO:
        return e
    if e.published:
        return own_data.as_benchmark(e)
    e = _in_plain_coordinates(e)
    return replace(e, objective=BY_FORMAT, problem=own_data.without_automatic_scaling(e.problem))


def _in_plain_coordinates(e: Experiment) -> Experiment:
    name = e.problem["name"]
    if not e.has_own_data or not problems.is_linear(name):
        return e
    problem = e.problem | {PRECONDITION: False}
    if name in problems.LINEAR:
        has_changed = e.published and e.problem.get(PRECONDITION) == AUTO
        return replace(e, problem=problem) if has_changed else e
    if problem["l2"] == AUTO:
        problem["l2"] = defaults.BENCHMARK_L2
    data = dict(e.data)
    if data.setdefault("intercept", False) is True:
        data["intercept"] = PENALIZED
    return replace(e, problem=problem, data=data)


MEANINGS: dict[Former, Callable[[Experiment], Experiment]] = {
    Former.NO_DEFAULT_TARGET: default_length.undone,
    Former.NO_NEWTON_FINISH: default_length.without_finish,
    Former.FLAT_LISTING: partial(_with_reader_of_folders, release=FLAT_READER),
    Former.PARTS_BY_NAME: partial(_with_reader_of_folders, release=Former.PARTS_BY_NAME.release),
    Former.SHORT_TASK_NAMES: _with_short_task_name,
    Former.PLAIN_COORDINATES: _in_plain_coordinates,
    Former.OBJECTIVE_BY_FORMAT: _with_objective_by_format,
    Former.BENCHMARK_OBJECTIVE: _with_benchmark_objective,
}
"""Each function returns the experiment itself if the behavior makes no difference to it."""
OF_OBJECTIVE = (Former.PLAIN_COORDINATES, Former.OBJECTIVE_BY_FORMAT, Former.BENCHMARK_OBJECTIVE)
"""These exclude each other. A stored configuration tells its objective, whichever release has written it."""
OF_RELEASE = [former for former in MEANINGS if former not in OF_OBJECTIVE]
"""For these, only the release that began a run tells."""


def as_meant(e: Experiment, formers: Collection[Former]) -> Experiment:
    """Return what a release with these behaviors made of a configuration, which is `e` itself if that is the same."""
    for former, change in MEANINGS.items():
        if former in formers:
            e = change(e)
    return e


def _formers_of(record: RunRecord, among: Sequence[Former]) -> list[Former]:
    """Return the behaviors of the release that began a run."""
    return [former for former in among if record and former.holds_in(record.begun_by or record.version)]


def of_stored_file(e: Experiment, table: Mapping[str, Any], record: RunRecord) -> Experiment:
    """Return the meaning of `e`, which is parsed from the `table` in a run folder. That states all other defaults."""
    formers = []
    if PRECONDITION not in table.get("problem", {}):
        formers.append(Former.PLAIN_COORDINATES)
    if e.data.get("path") == flat(table).get("data.path"):
        formers += _formers_of(record, [Former.FLAT_LISTING, Former.PARTS_BY_NAME])
    return as_meant(e, formers)


def of_runs_to_resume(e: Experiment, folder: Path) -> list[list[Former]]:
    """Return the behaviors for each other meaning of `e` that a stored run may have, given the folder of a new run.

    Most runs have none, which spares them a second digest of their files.
    """
    formers: list[Former] = []
    if as_meant(e, OF_RELEASE) is not e and not read_run_record(folder):
        formers = _formers_of_namesakes(e)
    last = as_meant(e, formers)
    found = [] if last is e else [formers]
    if e.objective == BENCHMARK:
        return found
    folders = [folder_to_resume(folder)]
    if not read_run_record(folders[0]):
        folders = namesakes(e)
    stored = set(map(objective_in, folders))
    for former in OF_OBJECTIVE:
        earlier = as_meant(last, [former])
        if earlier is not last and earlier.objective in stored:
            found.append([*formers, former])
    return found


def namesakes(e: Experiment) -> list[Path]:
    """Return the run folders that have the name of `e`, with any digest."""
    return sorted(Path(e.out).glob(f"{escape(e.name)}-????????"))


def _formers_of_namesakes(e: Experiment) -> list[Former]:
    formers: list[Former] = []
    for folder in namesakes(e):
        with suppress(ConfigError):  # It is damaged, or of a later release.
            record = read_run_record(folder)
            if _had_other_constants(e, record):
                return []
            formers += _formers_of(record, OF_RELEASE)
    return list(dict.fromkeys(formers))


def _had_other_constants(e: Experiment, record: RunRecord) -> bool:
    """Whether a run has continued the short name of this Task object with other code, which that name cannot show."""
    name = str(e.problem.get("task"))
    stored = record.inputs.digests.get(task_loading.TASK_OBJECT, name)
    return stored != name and stored.rpartition("-")[0] == name.rpartition("-")[0]


def of_study(runs: Sequence[Experiment], folder: Path) -> list[Experiment]:
    """Return the runs of a study as the release meant them that began the work in its folder."""
    folders = [path.parent for path in folder.glob("*/run.json")]
    records = list(map(read_run_record, folders))
    formers = {former for record in records for former in _formers_of(record, OF_RELEASE)}
    earlier = [as_meant(e, formers) for e in runs]
    has_begun_anew = any(read_run_record(e.folder) for e, meant in zip(runs, earlier, strict=True) if meant is not e)
    if not has_begun_anew:
        runs = earlier

    stored = {objective_in(folder_to_resume(one)) for one in folders}
    if stored == {BENCHMARK}:
        return [as_meant(e, [Former.BENCHMARK_OBJECTIVE]) for e in runs]
    if any(_formers_of(record, OF_OBJECTIVE) == [Former.PLAIN_COORDINATES] for record in records):
        runs = [as_meant(e, [Former.PLAIN_COORDINATES]) for e in runs]

    def is_by_format(e: Experiment) -> bool:
        return stored <= {BENCHMARK, BY_FORMAT} or objective_in(folder_to_resume(e.folder)) == BY_FORMAT

    return [as_meant(e, [Former.OBJECTIVE_BY_FORMAT]) if BY_FORMAT in stored and is_by_format(e) else e for e in runs]


def objective_of(settings: Mapping[str, Any]) -> str:
    """Return the objective of a stored configuration with dotted keys. Before data.objective, `defaults` named a release."""
    if OBJECTIVE in settings:
        return str(settings[OBJECTIVE])
    if settings.get("defaults") == BY_FORMAT and not settings.get("published"):
        return BY_FORMAT
    return BENCHMARK


def objective_in(folder: Path) -> str:
    """Return the objective of the run in a folder."""
    return objective_of(read_configured(folder))


def with_objective(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored configuration with dotted keys, and with data.objective in place of `defaults`."""
    others = {key: value for key, value in settings.items() if key != "defaults"}
    others = {key: value for key, value in (others | once_implied(settings)).items() if value is not None}
    return others | {OBJECTIVE: objective_of(settings)}


def for_comparison(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Like `with_objective`, for a report. It has what the objective has settled, so `BY_FORMAT` makes no difference."""
    upgraded = with_objective(settings)
    if upgraded[OBJECTIVE] == BENCHMARK:
        del upgraded[OBJECTIVE]
    elif upgraded[OBJECTIVE] == BY_FORMAT:
        upgraded[OBJECTIVE] = AUTO
    return upgraded


def state_objective(table: dict[str, Any]) -> None:
    """Add data.objective to the config.toml of a run folder."""
    objective = objective_of(flat(table))
    if isinstance(table.setdefault("data", {}), dict):
        table["data"]["objective"] = objective


def replace_defaults(table: dict[str, Any]) -> None:
    """Put data.objective in place of `defaults`, which is also in the files that a study or a tuning has written."""
    if "defaults" not in table:
        return
    if table["defaults"] not in (Former.BENCHMARK_OBJECTIVE.release, BY_FORMAT):
        raise ConfigError(f'{OBJECTIVE} has replaced the key defaults: give "pooled" or "benchmark" there')
    state_objective(table)
    del table["defaults"]
