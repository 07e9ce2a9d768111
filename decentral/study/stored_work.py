"""What a study or a tuning does with the work that its folder already has.

A result is repeated if another version computed it, or if its samples cannot be compared. With --resume it stays.
"""

import math
from collections.abc import Sequence
from pathlib import Path

from decentral import logs
from decentral._version import __version__
from decentral.experiment import Experiment
from decentral.runner.resuming.resume import OUTDATED, doubt_about, free_place, move_to_outdated
from decentral.storage.folder import Lock, replaced
from decentral.storage.records import read_run_record, read_settings

log = logs.Logger(__name__)
WRITTEN_BY = f"# written by decentral {__version__}\n"
"""A line of the configuration files that a tuning writes."""


def set_aside_trials(e: Experiment, folder: Path, is_helper: bool) -> None:
    """Move the folder of a tuning into `OUTDATED` if it has a trial that `e` must not reuse.

    That holds for any trial of another version, even one with other defaults: its winner's file would be overwritten.

    A process that only helps finds the first trials of its own tuning there, so it looks only at versions.
    """

    def doubt() -> str:
        for path in sorted(folder.glob("*/run.json")):
            record = read_run_record(path.parent)
            is_other_method = read_settings(path.parent).get("algorithm.name") != e.method_keys.name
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
