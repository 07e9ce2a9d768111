"""SIGTERM asks the process to end. The run that defers it returns its outcome, and no other run starts."""

from __future__ import annotations

import signal
from typing import Any, NoReturn

from decentral import logs
from decentral.data.rank_samples import is_per_rank
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.site_files import SiteTable
from decentral.transport import finalization

log = logs.Logger(__name__, stderr=True)
LENGTH = ("rounds", "max_rounds", "epochs", "target")
stopped: Experiment | None = None
"""The run that has deferred SIGTERM, until the script starts its next run."""


def note(experiment: Experiment, others_have_saved: bool) -> None:
    """Remember that SIGTERM has stopped a run. Unless `others_have_saved`, the exit of this rank leaves them time."""
    global stopped
    stopped = experiment
    if not others_have_saved:
        finalization.patience = experiment.transport.timeout


def exit_unless_continued(experiment: Experiment, resume: bool, accept_changes: bool) -> None:
    """Raise SystemExit if SIGTERM has stopped the previous run, unless the keys of this one return to that run."""
    if stopped is None or accept_changes or _is_same(experiment, stopped):
        return
    if resume and _without_length(experiment) == _without_length(stopped):
        return
    _exit()


def exit_for_other_samples(hashed: Experiment, accept_changes: bool) -> None:
    """Complete `exit_unless_continued`. The samples of `per_rank` have a digest only once the ranks have met."""
    global stopped
    if stopped is not None and not accept_changes and _samples(hashed) != _samples(stopped):
        _exit()
    stopped = finalization.patience = None


def _exit() -> NoReturn:
    global stopped
    stopped = None
    log.warning("the previous run got SIGTERM, so the process exits instead of starting another")
    raise SystemExit(128 + signal.SIGTERM)


def _samples(experiment: Experiment) -> str:
    if isinstance(experiment.data, SiteTable) and is_per_rank(experiment.data):
        return experiment.data.digest
    return ""


def _is_same(experiment: Experiment, previous: Experiment) -> bool:
    try:
        return experiment.digest == previous.digest
    except ConfigError:  # The digest needs the data of other ranks.
        return experiment.settings == previous.settings


def _without_length(experiment: Experiment) -> dict[str, Any]:
    return {key: value for key, value in experiment.settings.items() if key.partition(".")[0] not in LENGTH}
