"""A result of another version may be impossible to compute again, so it stays in place until its replacement is complete."""

import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from decentral import logs
from decentral._version import __version__
from decentral.errors import ConfigError
from decentral.experiment.named_run import NamedRun
from decentral.experiment.schema import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.runner.resuming.resume import changed_since, done, doubt_about, move_away, move_outdated, take
from decentral.storage.folder import LOCK, Lock, now, sync
from decentral.storage.formats import FORMATS
from decentral.storage.recorder import Recorder
from decentral.storage.records import DONE, REPLACING, read_run_record, replacement_folder
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


def replacement(run: NamedRun) -> NamedRun:
    """Return the run in its `replacement_folder`."""
    return replace(run, out=run.folder.parent / REPLACING)


def folder_in_use(folder: Path) -> Path:
    """Return the folder that tells how a run is going: that of a replacement, if there is one."""
    new = replacement_folder(folder)
    return new if (new / "run.json").exists() else folder


def complete_replacement(folder: Path) -> None:
    """Move the stored result into `OUTDATED`, and a replacement that has ended into its place. Raises ConfigError."""
    new = replacement_folder(folder)
    if read_run_record(new).status not in DONE:  # This disk has had its turn before a kill.
        return
    try:
        if (folder / "run.json").exists():
            log.info(f"the earlier result is now in {move_away(folder)}")
        elif folder.exists():  # A kill has come between the two moves, and only the lock is left.
            (folder / LOCK).unlink(missing_ok=True)
        new.rename(folder)
    except OSError as error:
        raise ConfigError(f"the new result is in {new}, and cannot be moved to {folder}: {error}") from None
    with suppress(OSError):
        sync(folder.parent)
        new.parent.rmdir()


def set_aside_if_outdated(run: NamedRun, resume: bool) -> str:
    """Prepare a study to repeat stored work, and return the reason, or "".

    The work moves into `OUTDATED`, but a result of another version only gets the record of a replacement that has begun.
    """
    e = run.experiment
    new = replacement_folder(run.folder)
    if read_run_record(new).refused:  # Nothing was computed, so --resume may keep the result.
        shutil.rmtree(new, ignore_errors=True)
    record = read_run_record(run.folder)
    why = ""
    if record and not resume:
        why = doubt_about(e, record)
    if not why and done(run) and (what := changed_since(e, record, Ranks())):
        why = f"{what} changed since the stored run"
    if not why or read_run_record(new):
        return why
    lock = Lock(run.folder)
    try:
        take(lock)
        if read_run_record(run.folder) != record:  # Another process was first.
            return why
        if record.other_version and record.status in DONE:
            Recorder(new).note(e.toml(), _identity(e), RunRecord(status="interrupted"))
        else:
            move_outdated(run.folder, lock, why)
    finally:
        lock.release()
    return why


def record_failure(run: NamedRun, why: str, refused: bool = False) -> None:
    """Record that a run of a study has failed outside its rounds, unless another process holds its lock."""
    with suppress(ConfigError):
        ending = RunRecord(status="failed", why=why, refused=refused, end=now())
        Recorder(folder_in_use(run.folder)).note(run.experiment.toml(), _identity(run.experiment), ending)


def _identity(e: Experiment) -> RunRecord:
    label = e.method()[0].label
    return RunRecord(
        format=FORMATS["run folder"], name=e.name, label=label, start=now(), versions={"decentral": __version__}
    )
