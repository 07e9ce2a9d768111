"""Continue a stopped run whose script or other inputs have changed, if the user accepts that."""

from __future__ import annotations

import json
from contextlib import suppress
from glob import escape
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.errors import ConfigError, InputsChangedError
from decentral.experiment import Experiment
from decentral.experiment.parsing import read
from decentral.experiment.schema import RECORD_OUTSIDE_DIGEST
from decentral.networks.task_loading import OBJECT
from decentral.runner.checkpoint_choice import origin
from decentral.storage.checkpoint import Checkpoint, Verify, checkpoints
from decentral.storage.layout import Layout
from decentral.storage.records import read_record

log = logs.Logger(__name__)
ACCEPT = "continue with --accept-changes (accept_changes=True)"
FREE_KEYS = {
    "": ("rounds", "epochs", "target", "device", "transport", "out"),
    "record": ("every", *RECORD_OUTSIDE_DIGEST),
    "problem": ("workers", "micro_batch", "eval_batch"),
}
"""The keys, by table, in which the stopped run may differ."""


def stopped_twin(e: Experiment, verify: Verify) -> Checkpoint | None:
    """Return the latest checkpoint of a stopped run with the settings of `e`, whose files had another content."""
    settings = _settings(e.table())
    found = []
    for folder in Path(e.out).glob(f"{escape(e.name)}-????????"):
        with suppress(ConfigError):
            record = read_record(folder) or {}
            is_stopped = record.get("status") in ("interrupted", "failed") and folder != e.folder
            if is_stopped and _settings(read(folder / "config.toml")) == settings:
                found += checkpoints(folder)
    for path in sorted(found, key=lambda path: path.stat().st_mtime, reverse=True):
        with suppress(ConfigError):
            checkpoint = Checkpoint.load(path, check=False)
            is_intact = verify([path, *map(path.with_name, checkpoint.parts)], list(checkpoint.kinds))
            if is_intact and checkpoint.origin not in ("", origin(e)):
                return checkpoint
    return None


def _settings(table: dict[str, Any]) -> dict[str, Any]:
    settings: dict[str, Any] = json.loads(json.dumps(table))
    for name, keys in FREE_KEYS.items():
        for key in keys:
            settings.get(name, settings).pop(key, None)
    if settings.get("problem", {}).get("task", "").startswith(OBJECT):  # The name has a digest of the code.
        settings["problem"]["task"] = OBJECT
    return settings


def changes(e: Experiment, start: Checkpoint, record: dict[str, Any], layout: Layout | None) -> list[dict[str, Any]]:
    """Return the entry "changes" for the new `record` of a run that continues from a checkpoint.

    Raises:
        ConfigError: If an input has changed and the user has not accepted that, or if the state no longer fits.
    """
    folder = start.path.parents[1]
    stored = read_record(folder) or {}
    earlier: list[dict[str, Any]] = stored.get("changes", [])
    if not start.kinds:  # after a loss of agents
        return earlier
    before = stored.get("inputs", {}).get("digests", {})
    now = record.get("inputs", {}).get("digests", {})
    changed = [what for what in now if before.get(what, now[what]) != now[what]]
    if start.origin not in ("", origin(e)) and not changed:
        changed = ["the configuration or a file that it names"]
    if not changed:
        return earlier
    if not start.accepts_changes:
        raise InputsChangedError(f"{changed[0]} changed")

    stored_layout = Layout.read(folder)
    if layout is not None and stored_layout is not None and (difference := layout.difference(stored_layout)):
        raise start.unusable(f"has the weights of another model: {difference}")
    if stored and (stored["problem"]["d"] != record["problem"]["d"] or "the graph" in changed):
        raise start.unusable("has a model of another size, or another graph")
    log.info(f"continuing from round {start.round} of {folder}, with changes to {' and '.join(changed)}")
    return [*earlier, {"round": start.round, "from": folder.name, "what": changed}]
