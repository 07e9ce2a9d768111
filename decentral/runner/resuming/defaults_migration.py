"""Resume a run that began when its configuration described another objective; see `experiment.objective_migration`.

The stored run keeps its own objective, which may name another folder.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from glob import escape
from pathlib import Path

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment, objective_migration
from decentral.experiment.schema import BENCHMARK
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import sites
from decentral.runner.resuming.changed_inputs import StoredRun
from decentral.runner.resuming.replacement import folder_to_resume
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.records import DONE, read_run_record

log = logs.Logger(__name__)


def to_resume(e: Experiment, ranks: Ranks, accept_changes: bool = False) -> Experiment:
    """Return `e`, or `e` with the objective of an earlier release if only that has stored work to continue. COLLECTIVE."""
    if e.objective == BENCHMARK:
        return e
    stored = ranks.share(lambda: _stored_objectives(e))
    for migrate in (objective_migration.as_in_0_18, objective_migration.as_in_0_17, objective_migration.as_in_0_16):
        earlier = migrate(e)
        if earlier is e or earlier.objective not in stored:  # This spares most runs a second digest of their files.
            continue
        earlier = sites.agreed(earlier, ranks)
        if ranks.share(partial(_is_only_one_with_work, earlier, e, accept_changes)):
            if ranks.rank == 0:
                log.info("the stored run keeps the defaults with which it began. Without --resume, a new run starts")
            return earlier
    return e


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
