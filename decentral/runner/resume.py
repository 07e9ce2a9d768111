"""Decide whether a run returns its stored result, continues from a checkpoint, or starts at round 0."""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from decentral import formats, logs
from decentral.errors import ConfigError
from decentral.experiment.parsing import read
from decentral.experiment.schema import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import inputs, network
from decentral.runner.changed_inputs import ACCEPT, stopped_twin
from decentral.runner.checkpoint_choice import latest, next_restart
from decentral.runner.outcome import Outcome
from decentral.runner.recovery import several
from decentral.runner.relabel import relabel
from decentral.storage import events, final
from decentral.storage.checkpoint import Checkpoint, Verify, checkpoints
from decentral.storage.folder import LOCK_TIMEOUT, Lock
from decentral.storage.recorder import unwritable
from decentral.storage.records import DONE, read_last, read_record, read_rows, without_old_advice
from decentral.storage.verification import share_verifying

log = logs.Logger(__name__)
OUTDATED = ".outdated"
RERUN = "--force, or force=True, runs it again"


def starting_point(
    e: Experiment, ranks: Ranks, lock: Lock, force: bool, resume: bool, accept_changes: bool = False
) -> Outcome | Checkpoint | None:
    """The stored result, or the checkpoint to continue from, or None for round 0. COLLECTIVE.

    Unless there is a stored result, rank 0 holds the lock afterwards.
    """
    checkpoint: Checkpoint | None = None
    what = None
    if not force and (stored := ranks.share(lambda: {"record": done(e)})["record"]):
        what = _changed_since(e, stored, ranks)

    def decide(verify: Verify) -> dict[str, Any]:
        nonlocal checkpoint
        if e.record.tensorboard:
            events.import_writer()
        relabel(e)
        if what:
            _set_aside(e, what)
        if not force and (record := done(e)):
            _warn_if_outdated(e, record, ranks)
            _add_missing_events(e, record)
        else:
            take(lock)
            record = None if force else done(e)  # another process may have held the lock, and finished
        if record:
            return {"record": record, "row": read_last(e.folder / "trace.csv")}
        checkpoint = _checkpoint(e, force, resume, accept_changes, verify)
        return {"path": str(checkpoint.path), "accepts": checkpoint.accepts_changes} if checkpoint else {}

    plan = share_verifying(ranks, decide)
    if record := plan.get("record"):
        x = ranks.together(lambda: final.stored_models(e.folder) if ranks.rank == 0 else None)
        status, rounds = record["status"], record.get("rounds_run", 0)
        why = without_old_advice(record["why"]) if record.get("why") else None
        return Outcome(e.folder, status, why, rounds, plan["row"], x, record, again=True)
    if "path" in plan:
        path, content = Path(plan["path"]), None
        if ranks.sum(np.array([float(not path.exists())]))[0]:  # the hosts do not share the run folder
            content = ranks.share(lambda: {"file": np.fromfile(path, np.uint8)})["file"].tobytes()
        start = ranks.together(lambda: checkpoint or Checkpoint.load(path, check=False, content=content))
        start.accepts_changes = plan["accepts"]
        return start
    return None


def earlier_restarts(e: Experiment) -> dict[str, Any]:
    """Return the number and the history of the restarts of a run that was stopped without a usable checkpoint."""
    record = read_record(e.folder) or {}
    restart = next_restart(record)
    if not restart or formats.other_version(record) or inputs.changed_code(e, record):
        return {"restart": 0, "history": []}
    return {"restart": restart, "history": [entry for entry in record["attempts"] if entry["restart"] < restart]}


def take(lock: Lock) -> dict[str, Any]:
    """Lock the run folder, or raise ConfigError. The result is empty; it suits `Ranks.share`."""
    try:
        # `decentral launch` restarts as soon as mpirun has ended, and ranks may outlive it by some seconds.
        lock.take(30.0 if "DECENTRAL_RESTARTS" in os.environ else LOCK_TIMEOUT)
    except OSError as error:
        raise ConfigError(f"{unwritable(lock.folder, error)}. Set out to a writable folder") from None
    if lock.trouble:
        log.warning(lock.trouble)
    return {}


def set_aside_if_changed(e: Experiment) -> None:
    """Move a finished run whose inputs have changed into the folder `OUTDATED` beside it."""
    if (record := done(e)) and (what := _changed_since(e, record, Ranks())):
        _set_aside(e, what)


def _changed_since(e: Experiment, record: dict[str, Any], ranks: Ranks) -> str:
    """Return the subject of the verb "changed", or "". COLLECTIVE."""
    if unverifiable := e.kind.unverifiable(e):
        return f"{unverifiable} may have"
    if e.kind.has_module:
        with suppress(ConfigError):  # A stored result opens without a GPU.
            network.choose_device(e, ranks, for_problem=True)
    return inputs.changed(e, record, ranks)


def _set_aside(e: Experiment, what: str) -> None:
    record = done(e)
    lock = Lock(e.folder)
    take(lock)
    try:
        if record and done(e) == record:  # else another process was first
            place = e.folder.parent / OUTDATED / e.folder.name
            place.mkdir(parents=True, exist_ok=True)
            place /= next(str(n) for n in count(1) if not (place / str(n)).exists())
            e.folder.rename(place)
            log.warning(f"{what} changed since the stored run, so it runs again. The earlier result is now in {place}")
    except OSError as error:
        raise ConfigError(f"{what} changed since {e.folder} ran, and it cannot be moved ({error}): {RERUN}") from None
    finally:
        lock.release()


def done(e: Experiment) -> dict[str, Any] | None:
    """The content of run.json, if the run has ended and would end in the same way again."""
    record = read_record(e.folder)
    if not record or record.get("status") not in DONE:
        return None
    # If a fallback replaced the data set, the real one may be available now.
    if e.data.get("name") not in (None, (record.get("data") or {}).get("name")):
        return None
    try:
        read(e.folder / "config.toml")
        last = read_last(e.folder / "trace.csv").get("round", -1)
    except (ConfigError, ValueError, OSError):
        return None
    return record if record["status"] == "diverged" or last >= record.get("rounds_run", 0) else None


def _add_missing_events(e: Experiment, record: dict[str, Any]) -> None:
    """Write the events of a stored run that was computed without record.tensorboard."""
    if e.record.tensorboard and not (e.folder / events.FOLDER).exists():
        try:
            events.Events(e.folder, read_rows(e.folder / "trace.csv", record.get("rounds_run", 0))).close()
        except OSError as error:
            log.warning(str(unwritable(e.folder, error)))


def _warn_if_outdated(e: Experiment, record: dict[str, Any], ranks: Ranks) -> None:
    for change in record.get("changes", []):
        log.warning(f"{change['what'][0]} changed at round {change['round']} of this stored run: {RERUN}")
    if ranks.size not in (1, record.get("ranks")) and inputs.sites_of(record):
        log.warning(
            f"on other ranks, the agents' own Datasets are not compared with a stored run. If they changed, {RERUN}"
        )
    if died := [agent for loss in record.get("lost", []) if loss["ranks"] for agent in loss["agents"]]:
        log.warning(f"{several('agent', died, 'was', 'were')} lost in this stored run: {RERUN} with all agents")
    if record["status"] != "diverged" and not (e.folder / "final.npz").exists():
        log.warning(f"{e.folder / 'final.npz'} is missing, so this result has no models: {RERUN}")
    if other := formats.other_version(record):
        log.warning(f"this result was computed by {other}, and may differ now: {RERUN}")
        if "group" in e.data and (record.get("versions") or {}).get("decentral") == "0.1.0":
            log.warning(
                "that version did not match data.group to the names of nodes, so a node may have been trained on the rows of another"
            )
    if e.kind.reuse_warning:
        log.warning(f"{e.kind.reuse_warning}. If others changed, {RERUN}")
    if "inputs" not in record:
        for name in inputs.references(e).values():
            log.warning(f"what {name} reads may have changed since this run: {RERUN}")


def _checkpoint(e: Experiment, force: bool, resume: bool, accept_changes: bool, verify: Verify) -> Checkpoint | None:
    """Return the checkpoint to continue from, or None. Raise ConfigError if one exists and no option says what to do."""
    if force and resume:
        log.warning("--force overrides --resume: the run starts at round 0")
        return None
    record = read_record(e.folder) or {}
    if force or record.get("status") in DONE:  # The latter ended on fallback data.
        return None
    if checkpoints(e.folder) and not resume:
        raise ConfigError(f"{e.folder} was stopped before its end: continue with --resume, or start over with --force")
    checkpoint = None
    if resume:
        checkpoint = latest(e, verify)
    if checkpoint is not None:
        checkpoint.accepts_changes = accept_changes
        return _if_unchanged(e, checkpoint)

    has_accepted = accept_changes or "changes" in record
    if (has_accepted or not record) and (twin := stopped_twin(e, verify)):
        stopped = (
            f"{twin.path.parents[1]} was stopped after round {twin.round}, and a file or task that it names has changed"
        )
        if resume and has_accepted:
            twin.accepts_changes = True
            return twin
        if resume:
            raise ConfigError(f"{stopped}: undo that, {ACCEPT}, or start at round 0 with --force")
        log.warning(f"{stopped}. This run starts at round 0; to {ACCEPT}, stop it and remove {e.folder}")
    elif resume:
        log.info(f"nothing to resume in {e.folder}: starting at round 0")
    elif record.get("status") in ("running", "interrupted"):
        log.info(f"{e.folder} was stopped before its first checkpoint: starting over")
    return None


def refuse_or_warn(e: Experiment, checkpoint: Checkpoint, change: str) -> None:
    """React to a change of the inputs: refuse the run's own checkpoint, and say that another run's is not used."""
    folder = checkpoint.path.parents[1]
    if folder == e.folder:
        raise ConfigError(f"{change} since {folder} was stopped: undo that, {ACCEPT}, or start over with --force")
    log.warning(f"{change} since {folder} ran, so it is not continued: starting at round 0")


def _if_unchanged(e: Experiment, checkpoint: Checkpoint) -> Checkpoint | None:
    """Return the checkpoint unless the user's code has changed. The data and the model are compared after the set-up."""
    folder = checkpoint.path.parents[1]
    if not checkpoint.accepts_changes and (what := inputs.changed_code(e, read_record(folder) or {})):
        refuse_or_warn(e, checkpoint, f"{what} changed")
        return None
    if folder != e.folder:
        log.info(f"continuing from round {checkpoint.round} of {folder}")
    if other := formats.other_version({"version": checkpoint.version}):
        log.info(f"the checkpoint was written by {other}; the run keeps its step sizes")
    return checkpoint
