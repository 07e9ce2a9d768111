"""What a study or a tuning does with the work that its folder already has.

A result is repeated if another version computed it, or if its samples cannot be compared. With --resume it stays.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

from decentral.experiment import Experiment, own_data
from decentral.experiment.schema import FORMER
from decentral.runner.resuming.resume import OUTDATED, doubt_about, move_to_outdated
from decentral.storage.folder import Lock
from decentral.storage.records import read_run_record, read_settings


def with_stored_defaults(runs: Sequence[Experiment], folder: Path) -> list[Experiment]:
    """Return the runs with the former defaults if all stored runs in the folder have these."""
    stored = {_defaults_of(path.parent) for path in folder.glob("*/run.json")}
    if stored != {FORMER}:
        return list(runs)
    return [own_data.with_former_defaults(e) for e in runs]


def set_aside_trials(e: Experiment, folder: Path, is_helper: bool) -> None:
    """Move the folder of a tuning into `OUTDATED` if it has a trial that `e` must not reuse.

    A process that only helps finds the first trials of its own tuning there, so it looks only at versions.
    """

    def doubt() -> str:
        for path in sorted(folder.glob("*/run.json")):
            record = read_run_record(path.parent)
            if _defaults_of(path.parent) != e.defaults or (is_helper and not record.other_version):
                continue
            if why := doubt_about(e, record):
                return why
        return ""

    if not doubt():
        return
    lock = Lock(folder.parent / OUTDATED / ".turn")
    lock.take(math.inf)
    try:
        if why := doubt():  # Otherwise another process was first.
            move_to_outdated(folder, why)
    finally:
        lock.release()


def _defaults_of(folder: Path) -> str:
    return str(read_settings(folder).get("defaults", FORMER))
