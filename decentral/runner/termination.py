"""SIGTERM asks the process to end. The run that defers it returns its outcome, and no other run starts."""

from __future__ import annotations

import signal
from typing import Any

from decentral import logs
from decentral.data.rank_samples import is_per_rank
from decentral.experiment import Experiment

log = logs.Logger(__name__, stderr=True)
LENGTH = ("rounds", "max_rounds", "epochs", "target")
stopped: Experiment | None = None
"""The run that has deferred SIGTERM, until the script asks for its next run."""


def exit_unless_continued(experiment: Experiment, resume: bool, accept_changes: bool) -> None:
    """Raise SystemExit if SIGTERM has stopped the previous run, unless the script returns to that run."""
    global stopped
    previous, stopped = stopped, None
    if previous is None or accept_changes or _is_same(experiment, previous):
        return
    if resume and _without_length(experiment) == _without_length(previous):
        return
    log.warning("the previous run got SIGTERM, so the process exits instead of starting another")
    raise SystemExit(128 + signal.SIGTERM)


def _is_same(experiment: Experiment, previous: Experiment) -> bool:
    if is_per_rank(experiment.data):  # It has no digest until the ranks have met.
        return experiment.settings == previous.settings
    return experiment.digest == previous.digest


def _without_length(experiment: Experiment) -> dict[str, Any]:
    return {key: value for key, value in experiment.settings.items() if key.partition(".")[0] not in LENGTH}
