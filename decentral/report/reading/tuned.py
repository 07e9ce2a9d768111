"""Which values of a run `decentral tune` chose, and for which goal."""

import json
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import msgspec

from decentral.report.reading.runs import STUDY, TUNED, Run

COST_GOALS = ("rounds", "gradients", "bytes", "modelled", "seconds", "measured")
"""The goals that are a cost of reaching a target. Any other goal is the final value of a metric."""


class StoredTuning(msgspec.Struct, frozen=True, omit_defaults=True):
    """The entries of study.json in the folder of a tuned study. The table [study] describes them."""

    tuned_for: str = ""
    tuned_keys: dict[str, list[str]] = {}
    tuned_trials: int = 0
    tuned_seeds: list[int] = []


@dataclass(frozen=True)
class Tuned:
    """How a run was tuned.

    Attributes:
        goal: The cost or the metric of `tune --for`, or "" if the run is not part of a tuned study.
        keys: The dotted keys whose values the trials chose. There are none for an untuned run of such a study.
        trials: The number of trials of each method in each setting, or 0 if an earlier release did not record it.
        seeds: The seeds with which trials may have run or been validated, if they are recorded.
    """

    goal: str = ""
    keys: tuple[str, ...] = ()
    trials: int = 0
    seeds: tuple[int, ...] = ()

    @property
    def metric(self) -> str:
        """The metric whose final value was tuned, or "" if the goal is a cost."""
        if self.goal in COST_GOALS:
            return ""
        return self.goal


def how_tuned(run: Run) -> Tuned:
    """Return what the study of a run says about its tuning."""
    stored = _stored_tuning(run.folder.parent / STUDY)
    if not stored.tuned_for:
        return _from_folder_name(run)
    if not run.is_tuned:
        return Tuned(stored.tuned_for)
    keys = stored.tuned_keys.get(run.settings.get("algorithm.name", ""), [])
    return Tuned(stored.tuned_for, tuple(keys), stored.tuned_trials, tuple(stored.tuned_seeds))


def _stored_tuning(file: Path) -> StoredTuning:
    try:
        status = file.stat()
        return _read_tuning(file, (status.st_ino, status.st_mtime_ns, status.st_size))
    except OSError, ValueError, msgspec.ValidationError:
        return StoredTuning()


@lru_cache(maxsize=16)
def _read_tuning(file: Path, version: tuple[int, int, int]) -> StoredTuning:
    """Read one `version` of a study.json once. Each run asks for it, and it may list the names of all runs."""
    return msgspec.convert(json.loads(file.read_text(encoding="utf-8")), StoredTuning)


def _from_folder_name(run: Run) -> Tuned:
    """Earlier releases recorded the goal and the keys of --vary only in the name of the study: NAME-tuned-GOAL-KEY-KEY."""
    _, separator, suffix = run.real_folder.parent.name.rpartition(f"{TUNED}-")
    goal, *varied = suffix.split("-")
    if not separator or goal not in (*COST_GOALS, *run.trace):
        return Tuned()
    # Tuning for a metric removes the target.
    if goal not in COST_GOALS and any(key.startswith("target.") for key in run.settings):
        return Tuned()
    if not run.is_tuned:
        return Tuned(goal)
    names = ["step_size", *varied]
    return Tuned(goal, tuple(key for key in run.settings if "." in key and key.rpartition(".")[2] in names))
