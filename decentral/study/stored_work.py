"""What a study or a tuning does with the work that its folder already has.

A result is repeated if another version computed it, or if its samples cannot be compared. With --resume it stays.
"""

import math
from collections.abc import Sequence
from pathlib import Path

from decentral import logs
from decentral._version import __version__
from decentral.experiment import Experiment
from decentral.experiment.inputs_migration import as_in_0_19, is_of_0_19
from decentral.experiment.objective_migration import as_in_0_16, as_in_0_17, as_in_0_18, objective_in
from decentral.experiment.schema import BENCHMARK, BY_FORMAT
from decentral.runner.resuming.replacement import folder_to_resume
from decentral.runner.resuming.resume import OUTDATED, doubt_about, free_place, move_to_outdated
from decentral.storage.folder import Lock, replaced
from decentral.storage.records import read_run_record, read_settings

log = logs.Logger(__name__)
WRITTEN_BY = f"# written by decentral {__version__}\n"
"""A line of the configuration files that a tuning writes."""


def with_stored_defaults(runs: Sequence[Experiment], folder: Path) -> list[Experiment]:
    """Return the runs with the objectives of the release that began the stored runs in the folder."""
    runs = _with_stored_inputs(runs, folder)
    stored = {objective_in(folder_to_resume(path.parent)) for path in folder.glob("*/run.json")}
    if stored == {BENCHMARK}:
        return [as_in_0_16(e) for e in runs]
    if any(read_run_record(path.parent).version == "0.18.0" for path in folder.glob("*/run.json")):
        runs = [as_in_0_18(e) for e in runs]
    if BY_FORMAT not in stored:
        return list(runs)
    if stored <= {BENCHMARK, BY_FORMAT}:
        return [as_in_0_17(e) for e in runs]
    return [as_in_0_17(e) if objective_in(folder_to_resume(e.folder)) == BY_FORMAT else e for e in runs]


def _with_stored_inputs(runs: Sequence[Experiment], folder: Path) -> Sequence[Experiment]:
    """Return the runs as 0.19.0 meant them, if that began work in the folder and this release has not begun it anew."""
    if not any(is_of_0_19(read_run_record(path.parent)) for path in folder.glob("*/run.json")):
        return runs
    if any(read_run_record(e.folder) for e in runs if as_in_0_19(e) is not e):
        return runs
    return [as_in_0_19(e) for e in runs]


def set_aside_trials(e: Experiment, folder: Path, is_helper: bool) -> None:
    """Move the folder of a tuning into `OUTDATED` if it has a trial that `e` must not reuse.

    That holds for any trial of another version, even one with other defaults: its winner's file would be overwritten.

    A process that only helps finds the first trials of its own tuning there, so it looks only at versions.
    """

    def doubt() -> str:
        for path in sorted(folder.glob("*/run.json")):
            record = read_run_record(path.parent)
            is_other_method = read_settings(path.parent).get("algorithm.name") != e.algorithm["name"]
            if (is_helper or is_other_method) and not record.other_version:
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


def keep_former_winners(files: Sequence[Path]) -> None:
    """Copy those of a tuning's files that another version has written into `OUTDATED`, before they are replaced.

    They are still in place if the tuning was resumed, or if the folders of its trials were deleted.
    """
    contents = {file: file.read_bytes() for file in files if file.is_file()}
    former = {file: content for file, content in contents.items() if WRITTEN_BY.encode() not in content}
    if not former:
        return
    place = free_place(files[0].parent)
    place.mkdir(exist_ok=True)
    for file, content in former.items():
        with replaced(place / file.name) as copy:
            copy.write(content)
    log.info(f"the best configurations of another version are now in {place}")
