"""Find the run, and the model of that run, that a user asks for."""

import os
from pathlib import Path

from decentral import logs
from decentral.errors import ConfigError, nearest
from decentral.storage.models import Models, best_model, latest_models
from decentral.storage.records import read_run_record, read_settings
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


def folder_of(run: str | os.PathLike[str]) -> Path:
    """Return the folder on this host, given an `Outcome` of any rank or a path. Raises ConfigError."""
    if require_own_copy := getattr(run, "_require_own_copy", None):
        require_own_copy()
    folder = Path(getattr(run, "folder", run))
    if folder.is_dir():
        return folder
    return getattr(run, "own_folder", None) or folder


def record_of(folder: Path) -> RunRecord:
    """Return the record of a run, and log the changes that it has accepted. Raises ConfigError."""
    record = read_run_record(folder)
    if not record:
        raise ConfigError(f"{folder} has no final model and no run.json: give the folder of a run")
    if notice := record.change_notice:
        log.warning(f"{notice} of this run")
    return record


def chosen_models(folder: Path, record: RunRecord, best: bool, agent: int | str | None) -> tuple[Models, int | None]:
    """Return the stored models, and the row of the agent, or None for their mean."""
    if best:
        models = best_model(folder)
    else:
        models = latest_models(folder, record)
    if agent is None:
        return models, None
    if models.agents:
        return models, models.agents.index(_agent_id(models.agents, record, agent))
    if not best and read_settings(folder).get("record.final") != "mean" and record.hosts:
        raise ConfigError(f"this copy has only the mean model: leave out --agent, or export on {record.hosts[0]}")
    raise ConfigError('record.best and record.final = "mean" keep only the mean model: leave out --agent')


def _agent_id(ids: list[int], record: RunRecord, agent: int | str) -> int:
    """Return the number of an agent. In a string, the name of a node takes precedence over a number."""
    known = {str(number): number for number in ids}
    if isinstance(agent, str) and (names := record.graph.names):
        known |= {names[number]: number for number in ids}
    if str(agent) not in known:
        raise ConfigError(
            f"the run has no final model of agent {agent}{nearest(str(agent), known)}: give one of its "
            f"{len(ids)} agents, from {ids[0]} to {ids[-1]}"
        )
    return known[str(agent)]
