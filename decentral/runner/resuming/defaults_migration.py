"""Resume a run that began when its configuration meant something else; see `objective_migration` and `inputs_migration`.

The stored run keeps its own defaults, which may name another folder.
"""

from contextlib import suppress
from functools import partial
from glob import escape
from pathlib import Path

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment, inputs_migration, objective_migration
from decentral.experiment.schema import BENCHMARK
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import inputs, sites
from decentral.runner.resuming.changed_inputs import StoredRun
from decentral.runner.resuming.replacement import folder_to_resume
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.records import DONE, read_run_record
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


def to_resume(e: Experiment, ranks: Ranks, accept_changes: bool = False) -> Experiment:
    """Return `e`, or `e` with the defaults of an earlier release if only that has stored work to continue. COLLECTIVE."""
    for earlier in _earlier_meanings(e, ranks):
        try:
            earlier = sites.agreed(earlier, ranks)
        except ConfigError:  # That release refused these files, so it has stored no run on them.
            continue
        if ranks.share(partial(_is_only_one_with_work, earlier, e, accept_changes)):
            if ranks.rank == 0:
                log.info("the stored run keeps the defaults with which it began. Without --resume, a new run starts")
            return earlier
    return e


def _earlier_meanings(e: Experiment, ranks: Ranks) -> list[Experiment]:
    """Return those that a stored run may have. This spares most runs a second digest of their files. COLLECTIVE."""
    last = inputs_migration.as_in_0_19(e)
    if last is not e and not ranks.share(lambda: _may_be_of_0_19(e)):
        last = e
    meanings = [] if last is e else [last]
    if e.objective == BENCHMARK:
        return meanings
    stored = ranks.share(lambda: _stored_objectives(e))
    for migrate in (objective_migration.as_in_0_18, objective_migration.as_in_0_17, objective_migration.as_in_0_16):
        earlier = migrate(last)
        if earlier is not last and earlier.objective in stored:
            meanings.append(earlier)
    return meanings


def _may_be_of_0_19(e: Experiment) -> bool:
    """Whether `e` has no folder yet, and that release or an earlier one began a run of its name."""
    if read_run_record(e.folder):
        return False
    is_found = False
    for folder in _namesakes(e):
        with suppress(ConfigError):  # It is damaged, or of a later release.
            record = read_run_record(folder)
            if _had_other_constants(e, record):
                return False
            is_found |= inputs_migration.is_of_0_19(record)
    return is_found


def _had_other_constants(e: Experiment, record: RunRecord) -> bool:
    """Whether a run has continued the former name of this Task object with other code, which that name cannot show."""
    name = str(e.problem.get("task"))
    stored = record.inputs.digests.get(inputs.TASK_OBJECT, name)
    return stored != name and stored.rpartition("-")[0] == name.rpartition("-")[0]


def _namesakes(e: Experiment) -> list[Path]:
    return sorted(Path(e.out).glob(f"{escape(e.name)}-????????"))


def _stored_objectives(e: Experiment) -> list[str]:
    """Return the objectives of the runs that `e` may continue."""
    folders = [folder_to_resume(e.folder)]
    if not read_run_record(folders[0]):
        folders = _namesakes(e)
    return [objective_migration.objective_in(folder) for folder in folders]


def _is_only_one_with_work(earlier: Experiment, e: Experiment, accept_changes: bool) -> bool:
    if earlier.folder == e.folder and read_run_record(e.folder):
        return True
    return _has_work(earlier, accept_changes) and not _has_work(e, accept_changes)


def _has_work(e: Experiment, accept_changes: bool) -> bool:
    """Whether a folder has the result of `e`, or a checkpoint of it or of the same run with another length."""
    if read_run_record(e.folder).status in DONE or checkpoints(e.folder):
        return True
    for folder in _namesakes(e):
        stored = StoredRun(folder, e)
        if not stored.settings or stored.is_other_run:
            continue
        for path in checkpoints(folder):
            with suppress(ConfigError):
                checkpoint = Checkpoint.load(path, check=False)
                checkpoint.arrays = {}  # closes its file
                if accept_changes or stored.has_same_files(checkpoint):
                    return True
    return False
