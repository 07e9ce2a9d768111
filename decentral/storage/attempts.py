"""The folder attempts/ of a run, which keeps the best attempt so far while later ones run.

    attempts/N/    trace.csv, final.npz, best.npz and record.json of the attempt after N restarts

If that attempt is still the best at the end, its files become those of the run. The last attempt's trace then moves to
its own N, where its checkpoints find it. Every function here raises OSError.
"""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

from decentral.storage.folder import replaced
from decentral.storage.records import BEST, read_run_record
from decentral.storage.run_record import AttemptEntry, RunRecord

RESULTS = ("trace.csv", "final.npz", BEST)
RECORD = "record.json"
"""An attempt's run.json has another name, so that no search for run folders finds it."""
OF_THE_RUN = (
    "name", "digest", "files", "inputs", "command", "start", "status", "why", "attempts", "cause", "finding",
)  # fmt: skip
"""The keys of run.json that describe the whole run, whichever attempt gives its result."""


def best_of(attempts: Sequence[AttemptEntry]) -> AttemptEntry | None:
    """Return the attempt whose models came nearest to the target, if any has kept its models. A tie goes to the last."""
    with_models = [entry for entry in reversed(attempts) if entry.miss is not None]
    return min(with_models, key=lambda entry: entry.miss or 0.0, default=None)


def is_kept(folder: Path, restart: int) -> bool:
    return (_place(folder, restart) / RECORD).exists()


def keep(folder: Path, restart: int, source: Path) -> None:
    """Copy an attempt from the run folder `source`, where it has just ended or was kept before."""
    if is_kept(folder, restart):
        return
    record = source / "run.json"
    if is_kept(source, restart):
        source = _place(source, restart)
        record = source / RECORD
    elif [entry.restart for entry in read_run_record(source).attempts[-1:]] != [restart]:
        return  # It ran on a host whose disk this job lacks.
    if (source / "final.npz").exists():
        _copy_results(source, _place(folder, restart))
        _copy(record, _place(folder, restart) / RECORD)


def remove_others(folder: Path, kept: AttemptEntry | None) -> None:
    for place in folder.glob("attempts/*"):
        if place.name.isdigit() and (kept is None or place != _place(folder, kept.restart)):
            shutil.rmtree(place)


def restore(folder: Path, restart: int, record: RunRecord) -> None:
    """Make a kept attempt the result of the run, in the files and in `record`, which the caller must write."""
    _copy(folder / "trace.csv", _place(folder, record.attempts[-1].restart) / "trace.csv")
    place = _place(folder, restart)
    content = json.loads((place / RECORD).read_text(encoding="utf-8"))
    _copy_results(place, folder)
    content |= {key: record.content[key] for key in OF_THE_RUN if key in record.content}
    record.content.clear()
    record.content.update(content)
    record.kept_restart = restart


def trace_of(folder: Path, restart: int) -> Path:
    """Return the path of the trace of the attempt after so many restarts."""
    moved = _place(folder, restart) / "trace.csv"
    if moved.exists() or read_run_record(folder).kept_restart is not None:
        return moved
    return folder / "trace.csv"


def _place(folder: Path, restart: int) -> Path:
    return folder / "attempts" / str(restart)


def _copy_results(source: Path, target: Path) -> None:
    for name in RESULTS:
        if (source / name).exists():
            _copy(source / name, target / name)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as original, replaced(target) as copy:
        shutil.copyfileobj(original, copy)
