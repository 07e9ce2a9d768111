"""Decide whether a run returns its stored result. `checkpoint_choice` decides where one that does not starts."""

import os
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.errors import ConfigError, FolderError, Notice, Topic, several
from decentral.experiment.named_run import NamedRun
from decentral.experiment.parsing import read
from decentral.experiment.schema import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import communication, inputs
from decentral.releases import Former
from decentral.runner.outcome import Outcome
from decentral.runner.resuming.checkpoint_choice import Request, next_restart
from decentral.runner.resuming.relabel import relabel
from decentral.storage import events, final
from decentral.storage.folder import LOCK_TIMEOUT, Lock
from decentral.storage.record_migration import upgrade
from decentral.storage.recorder import unwritable
from decentral.storage.records import (
    DONE,
    final_rows,
    read_last,
    read_rows,
    read_run_record,
    read_settings,
    read_trace,
    read_with_mean,
)
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)
OUTDATED = ".outdated"
RERUN = "--force, or force=True, runs it again"


@dataclass(frozen=True)
class Outdated:
    """Why the result in a run's folder cannot be reused. `why` is empty if there is none."""

    why: str = ""
    voids_checkpoints: bool = False
    is_of_other_version: bool = False


def stored_result(run: NamedRun, ranks: Ranks, lock: Lock, request: Request) -> Outcome | Outdated:
    """Return the stored result if it can be reused. Otherwise rank 0 holds the lock afterwards. COLLECTIVE."""
    e = run.experiment
    stored = RunRecord()
    if not request.force:
        stored = upgrade(ranks.share(lambda: _ended(run).content), run.folder)
    doubt = ""
    if stored and not request.resume:
        doubt = doubt_about(e, stored) or _doubt_about_sites(stored, ranks)
    outdated = doubt or _why_outdated(e, stored, ranks)

    def decide() -> dict[str, Any]:
        if e.record.tensorboard:
            events.import_writer()
        if stored and not outdated:  # Any other run writes its label, unless it is refused.
            relabel(run)
        if request.force and request.resume:
            log.warning("--force overrides --resume: the run starts at round 0")
        if outdated or not stored:
            take(lock)
            record = RunRecord() if request.force else done(run)
            if not record or record == stored:  # Otherwise another process has held the lock, and finished.
                return {}
            lock.release()
            return {"finished_meanwhile": True}
        _warn_if_outdated(run, stored, ranks)
        _add_missing_events(run, stored)
        return {"record": stored.content, "row": read_last(run.folder / "trace.csv")}

    plan = ranks.share(decide)
    if plan.get("finished_meanwhile"):  # The other process may have had other inputs.
        return stored_result(run, ranks, lock, request)
    record = upgrade(plan.get("record", {}), run.folder)
    if not record:
        if not outdated:
            return Outdated()
        return Outdated(outdated, bool(doubt or e.kind.unverifiable(e)), bool(stored.other_version))
    x = ranks.together(lambda: _models(run, record) if ranks.rank == 0 else None)
    if e.record.final == "mean":
        record.final = "mean"
    return Outcome(run.folder, record.status, record.why, record.rounds_run, plan["row"], x, record.content, again=True)


def _why_outdated(e: Experiment, stored: RunRecord, ranks: Ranks) -> str:
    """Return why a stored result is not the one that is asked for, or "". COLLECTIVE."""
    if stored and (what := changed_since(e, stored, ranks)):
        return f"{what} changed since the stored run"
    if stored and _lacks_models(e, stored):
        return "the stored run has only the mean model"
    return ""


def _models(run: NamedRun, record: RunRecord) -> Any:
    """Return the value for `Outcome.x` of a stored run."""
    path = run.folder / "final.npz"
    if run.experiment.record.final == "agents" or record.final == "mean" or not path.exists():
        return final.stored_models(run.folder)
    return read_with_mean(path)["x"].astype(next(final_rows(path, "x")).dtype)


def earlier_restarts(run: NamedRun) -> tuple[int, list[dict[str, Any]]]:
    """Return the number and the history of the restarts of a run that was stopped without a usable checkpoint."""
    record = read_run_record(run.folder)
    restart = next_restart(record)
    if not restart or record.other_version or inputs.changed_code(run.experiment, record):
        return 0, []
    return restart, [entry.content for entry in record.attempts if entry.restart < restart]


def take(lock: Lock) -> None:
    """Lock the run folder, or raise ConfigError."""
    try:
        # `decentral launch` restarts as soon as mpirun has ended, and ranks may outlive it by some seconds.
        lock.take(30.0 if "DECENTRAL_RESTARTS" in os.environ else LOCK_TIMEOUT)
    except OSError as error:
        raise FolderError(f"{unwritable(lock.folder, error)}. Set out to a writable folder") from None
    if lock.trouble:
        log.warning(Notice.of(Topic.FOLDER, lock.trouble))


def doubt_about(e: Experiment, record: RunRecord) -> str:
    """Return why stored work is not known to be what `e` computes now, or "". Only --resume keeps such work."""
    if other := record.other_version:
        return f"the stored run was computed by {other}"
    if record.status in DONE and (name := inputs.unverifiable_code(e)):
        return f"what {name} reads may have changed since the stored run"
    return lack_of_rows(e, record)


def lack_of_rows(e: Experiment, record: RunRecord) -> str:
    """Return that the stored run has left out rows that `e` asks for, or ""."""
    if e.record.adaptive or not 0 < e.record.every < (record.every or 0):
        return ""
    return f"the stored trace has fewer rows than record.every = {e.record.every} gives"


def _doubt_about_sites(record: RunRecord, ranks: Ranks) -> str:
    if ranks.size not in (1, record.ranks) and inputs.sites_of(record):
        return "on other ranks, the agents' own Datasets are not compared with a stored run"
    return ""


def changed_since(e: Experiment, record: RunRecord, ranks: Ranks) -> str:
    """Return the subject of the verb "changed", or "". COLLECTIVE."""
    if unverifiable := e.kind.unverifiable(e):
        return f"{unverifiable} may have"
    if e.kind.has_module:
        with suppress(ConfigError):  # A stored result opens without a GPU.
            communication.choose_device(e, ranks, for_problem=True)
    return inputs.changed(e, record, ranks)


def move_outdated(folder: Path, lock: Lock, why: str) -> None:
    """Move the run's locked folder into `OUTDATED`, and lock a new one."""
    move_to_outdated(folder, why)
    take(lock)


def move_to_outdated(folder: Path, why: str) -> None:
    """Move a folder whole into `OUTDATED`, and say why."""
    try:
        place = move_away(folder)
    except OSError as error:
        raise ConfigError(f"{why}, and {folder} cannot be moved ({error}): {RERUN}") from None
    log.warning(f"{why}, so it runs again. The earlier result is now in {place}")


def move_away(folder: Path) -> Path:
    """Move a folder to the next free number in `OUTDATED`, and return that place. Raises OSError."""
    return folder.rename(free_place(folder))


def free_place(folder: Path) -> Path:
    """Return the path with the next free number for a folder in `OUTDATED`. Raises OSError."""
    place = folder.parent / OUTDATED / folder.name
    place.mkdir(parents=True, exist_ok=True)
    return place / next(str(n) for n in count(1) if not (place / str(n)).exists())


def done(run: NamedRun) -> RunRecord:
    """The record of a run that has ended, would end in the same way again, and has the wanted models; else an empty one."""
    record = _ended(run)
    if record and _lacks_models(run.experiment, record):
        return RunRecord()
    return record


def _lacks_models(e: Experiment, record: RunRecord) -> bool:
    return record.final == "mean" and e.record.final == "agents"


def _ended(run: NamedRun) -> RunRecord:
    record = read_run_record(run.folder)
    if record.status not in DONE:
        return RunRecord()
    # If a fallback replaced the data set, the real one may be available now.
    if run.experiment.data_keys.name not in ("", record.data.name):
        return RunRecord()
    try:
        read(run.folder / "config.toml")
        last = read_last(run.folder / "trace.csv").get("round", -1)
    except ConfigError, ValueError, OSError:
        return RunRecord()
    return record if record.status == "diverged" or last >= record.rounds_run else RunRecord()


def _add_missing_events(run: NamedRun, record: RunRecord) -> None:
    """Write the events of a stored run that was computed without record.tensorboard."""
    if not run.experiment.record.tensorboard:
        return
    if not (run.folder / events.FOLDER).exists() or not read_settings(run.folder).get("record.tensorboard"):
        try:
            events.Events(run.folder, read_rows(run.folder / "trace.csv", record.rounds_run)).close()
        except OSError as error:
            log.warning(str(unwritable(run.folder, error)))


def _warn_if_outdated(run: NamedRun, record: RunRecord, ranks: Ranks) -> None:
    e = run.experiment
    if notice := record.change_notice:
        log.warning(f"{notice} of this stored run: {RERUN}")
    if not e.record.adaptive and record.status != "diverged":
        rows = len(read_trace(run.folder / "trace.csv")["round"])
        every = e.record.every or record.every
        if every and rows <= record.rounds_run // every:
            log.warning(f"the stored trace has fewer rows than record.every = {every} gives: {RERUN}")
    if doubt := _doubt_about_sites(record, ranks):
        log.warning(f"{doubt}. If they changed, {RERUN}")
    if died := [agent for loss in record.lost if loss.ranks for agent in loss.agents]:
        log.warning(f"{several('agent', died, 'was', 'were')} lost in this stored run: {RERUN} with all agents")
    if record.has_models and not (run.folder / "final.npz").exists():
        log.warning(f"{run.folder / 'final.npz'} is missing, so this result has no models: {RERUN}")
    if other := record.other_version:
        log.warning(f"this result was computed by {other}, and may differ now: {RERUN}")
        if e.data_keys.has_group and Former.FIRST_READERS.holds_in(record.version):
            log.warning(
                "that version did not match data.group to the names of nodes, so a node may have been trained on the rows of another"
            )
    if e.kind.is_task and not record.inputs.has_all_samples:
        log.warning(f"only a few samples of the task were compared with this stored run. If others changed, {RERUN}")
    if not record.inputs:
        for name in inputs.references(e).values():
            log.warning(f"what {name} reads may have changed since this run: {RERUN}")
