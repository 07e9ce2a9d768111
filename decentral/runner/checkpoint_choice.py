"""Which checkpoint a run continues from, and what happens to the others."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from glob import escape
from itertools import chain, count
from pathlib import Path
from typing import Any

from decentral import formats, logs
from decentral.errors import ConfigError, FormatError
from decentral.estimators import LOCAL
from decentral.experiment import Experiment
from decentral.experiment.epochs import rounds_for
from decentral.experiment.shell import command
from decentral.runner.outcome import Reason
from decentral.storage.checkpoint import Checkpoint, Verify, checkpoints, intact, kept, round_of
from decentral.storage.records import DONE, reached, read_record, read_rows

log = logs.Logger(__name__)
UNSEARCHED = ("torch", "task")
"""The problems whose stored `origin` never covers the target."""


def origin(e: Experiment) -> str:
    """Return a digest of the settings that a state and its trace depend on.

    It omits rounds, device and record.every. It covers the target only if a step-size search may use it, because
    another target would then lead to other step sizes.
    """
    table, (_, estimator) = json.loads(e.essence), e.method()
    searched = (
        "auto" in table["algorithm"].values()
        and e.problem["name"] not in UNSEARCHED
        and estimator.name not in ("sgd", *LOCAL)
    )
    table["record"].pop("every", None)
    for key in ("rounds", "epochs", "target", "device"):
        if key != "target" or not searched:
            table.pop(key, None)
    from hashlib import sha256  # 4 ms, before the first round

    return sha256(json.dumps(table, sort_keys=True).encode()).hexdigest()[:16]


def latest(e: Experiment, verify: Verify = intact) -> Checkpoint | None:
    """Return the latest checkpoint of this run, or else of another run in `out` with the same name and origin, or None.

    The other run must not have lost ranks, unless this run tolerates that too. A checkpoint is skipped if this run
    would have reached its target earlier, or if the trace lacks a metric that is needed to tell.

    Raises:
        ConfigError: If the run has checkpoints and none can be used.
    """
    wanted, refused = origin(e), []
    name = escape(e.folder.name.rpartition("-")[0])
    for path in chain(checkpoints(e.folder), checkpoints(Path(e.out), f"{name}-*/")):
        beside = path.parents[1] != e.folder
        record = {}
        with suppress(FormatError):
            record = read_record(path.parents[1]) or {}
        last = _last_round(e, record)
        if round_of(path) > last and beside and not e.faults:  # after a fault, the rounds are counted anew
            continue
        try:
            found = _verified(path, wanted, verify)
            if beside and not found.origin:  # only the name of its folder says what it is a checkpoint of
                if (other := path.parents[1]).name.rpartition("-")[0] == e.name:
                    log.warning(
                        f"{path} is from a development version and has another digest, so it is kept but not used. "
                        f"If only a default has changed, this continues it: {command('run', other / 'config.toml', '--resume')}"
                    )
                continue
            died = any(loss["ranks"] for loss in found.lost)  # [[faults]] are the same in both runs
            if found.round - found.first > last or (died and beside and e.transport.on_loss == "stop"):
                continue
        except ConfigError as error:
            if not beside and isinstance(error, FormatError):
                raise
            if not beside and str(error) not in refused:
                refused.append(str(error))
            continue
        if found.restart < next_restart(record) or _has_met_target(e, found, record):
            continue
        for message in refused:
            log.warning(message)
        return found
    if refused:
        raise ConfigError(f"{refused[0]}, so there is nothing to resume from. {kept(e.folder / 'checkpoint')}")
    return None


def next_restart(record: dict[str, Any]) -> int:
    """Return the restart with which a stopped run goes on. Earlier ones have failed, and their checkpoints are void."""
    if record.get("status") in DONE or not record.get("attempts"):
        return 0
    last = record["attempts"][-1]
    has_failed = record["status"] == "interrupted" and last["reason"] and Reason(last["reason"]).blames_step_sizes
    return int(last["restart"]) + bool(has_failed)


def _has_met_target(e: Experiment, checkpoint: Checkpoint, record: dict[str, Any]) -> bool:
    """Whether the run may have ended before the round of the checkpoint. It evaluates that round again."""
    if not e.target:
        return False
    rows = [*read_rows(checkpoint.path.parents[1] / "trace.csv", checkpoint.round), *checkpoint.rows]
    earlier = [row for row in rows if row["round"] < checkpoint.round]
    has_gaps = any(not e.target.keys() <= row.keys() for row in earlier)
    if has_gaps and record.get("target") != e.target:  # With the same target, the run has checked these rows.
        return True
    return any(reached(row, e.target, record.get("maximize", ())) for row in earlier)


def _last_round(e: Experiment, record: dict[str, Any]) -> float:
    """Return the rounds of a run. Those that its epochs take follow from the record of a run with the same origin."""
    if not e.epochs:
        return e.rounds
    if "rounds_per_epoch" not in record:
        return math.inf
    return rounds_for(e, record["rounds_per_epoch"])


def set_aside(e: Experiment, begun: Path | None, verify: Verify = intact) -> None:
    """Move the checkpoints that this run does not supersede to FOLDER/unused/, where no run deletes them. Raises OSError.

    These are the files that cannot be loaded, and at a start from round 0 also those of other versions. `begun` is the
    checkpoint that the run continues from.
    """
    for path in checkpoints(e.folder):
        with suppress(ConfigError):
            if path == begun:
                continue
            version = _verified(path, origin(e), verify).version
            if begun is not None or not formats.other_version({"version": version}):
                continue
        place = next(place for n in count(1) if not (place := e.folder / "unused" / str(n)).exists())
        place.mkdir(parents=True)
        for file in path.parent.glob(f"{escape(path.stem)}.*"):  # with the files of other ranks
            file.rename(place / file.name)
        log.warning(f"{path} is not used by this run; it was moved to {place}")


def _verified(path: Path, origin: str, verify: Verify) -> Checkpoint:
    found = Checkpoint.load(path, origin, check=False)
    if not verify([path, *map(path.with_name, found.parts)], list(found.kinds)):
        raise ConfigError(f"{path} is damaged")
    return found
