"""Resume a run that began when its configuration meant something else; see `experiment.meanings`.

The stored run keeps its own defaults, which may name another folder.
"""

from contextlib import suppress
from functools import partial

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment import meanings
from decentral.experiment.named_run import NamedRun
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import sites
from decentral.releases import Former
from decentral.runner.resuming.changed_inputs import StoredRun
from decentral.storage.checkpoint import Checkpoint, checkpoints
from decentral.storage.records import DONE, read_run_record

log = logs.Logger(__name__)


def to_resume(run: NamedRun, ranks: Ranks, accept_changes: bool = False) -> NamedRun:
    """Return the run, or that with the defaults of an earlier release if only that has stored work to continue. COLLECTIVE."""
    e = run.experiment

    def candidates() -> list[list[str]]:
        return [[former.name for former in formers] for formers in meanings.of_runs_to_resume(e, run.folder)]

    for names in ranks.share(candidates):
        try:
            earlier = sites.agreed(meanings.as_meant(e, [Former[name] for name in names]), ranks)
        except ConfigError:  # That release refused these files, so it has stored no run on them.
            continue
        if ranks.share(partial(_is_only_one_with_work, earlier, run, accept_changes)):
            if ranks.rank == 0:
                log.info("the stored run keeps the defaults with which it began. Without --resume, a new run starts")
            return earlier
    return run


def _is_only_one_with_work(earlier: NamedRun, run: NamedRun, accept_changes: bool) -> bool:
    if earlier.folder == run.folder and read_run_record(run.folder):
        return True
    return _has_work(earlier, accept_changes) and not _has_work(run, accept_changes)


def _has_work(run: NamedRun, accept_changes: bool) -> bool:
    """Whether a folder has the result of this run, or a checkpoint of it or of the same run with another length."""
    if read_run_record(run.folder).status in DONE or checkpoints(run.folder):
        return True
    for folder in meanings.namesakes(run.experiment):
        stored = StoredRun(folder, run)
        if not stored.settings or stored.is_other_run:
            continue
        for path in checkpoints(folder):
            with suppress(ConfigError):
                checkpoint = Checkpoint.load(path, check=False)
                checkpoint.arrays = {}  # closes its file
                if accept_changes or stored.has_same_files(checkpoint):
                    return True
    return False
