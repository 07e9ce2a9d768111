"""Resume a run that began before its data had the defaults of `experiment.own_data`.

The same configuration now describes another objective, and so names another folder. The stored run keeps its own.
"""

from __future__ import annotations

from contextlib import suppress
from glob import escape
from pathlib import Path

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment, own_data
from decentral.experiment.schema import FORMER
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import sites
from decentral.runner.resuming.changed_inputs import StoredRun
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.records import DONE, read_run_record, read_settings

log = logs.Logger(__name__)


def to_resume(e: Experiment, ranks: Ranks, accept_changes: bool = False) -> Experiment:
    """Return `e`, or `e` with the former defaults if only that has stored work to continue. COLLECTIVE."""
    if e.defaults == FORMER or not ranks.share(lambda: _may_have_former_run(e)):
        return e
    former = sites.agreed(own_data.with_former_defaults(e), ranks)
    if not ranks.share(lambda: _has_work(former, accept_changes) and not _has_work(e, accept_changes)):
        return e
    if ranks.rank == 0:
        log.info(f"the stored run keeps the defaults of {FORMER}. Without --resume, a new run starts with today's")
    return former


def _namesakes(e: Experiment) -> list[Path]:
    return sorted(Path(e.out).glob(f"{escape(e.name)}-????????"))


def _may_have_former_run(e: Experiment) -> bool:
    """This spares most runs a second digest of their files."""
    if read_run_record(e.folder):
        return False
    return any(read_settings(folder).get("defaults", FORMER) == FORMER for folder in _namesakes(e))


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
