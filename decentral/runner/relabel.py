"""Update the `algorithm.label` of a stored run. The label is not in the digest, so changing it does not repeat the run."""

from __future__ import annotations

import json
import tomllib
from typing import Any

import tomli_w

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment.schema import Experiment
from decentral.storage.folder import Lock, write_text
from decentral.storage.recorder import write_record
from decentral.storage.records import read_record

log = logs.Logger(__name__)


def relabel(e: Experiment) -> None:
    """Write the label of `e` to config.toml and run.json, if the stored run has another label. Warn if that fails."""
    if "label" in e.algorithm and e.label is None:  # a parameter of a user's method
        return
    try:
        config = tomllib.loads((e.folder / "config.toml").read_text(encoding="utf-8"))
    except (OSError, ValueError, RecursionError):
        return
    if "algorithm" not in config or config["algorithm"].get("label") == e.label or read_record(e.folder) is None:
        return
    lock = Lock(e.folder)
    try:
        lock.take(patience=0)
        record = json.loads((e.folder / "run.json").read_text(encoding="utf-8"))
        _set_label(record.get("parameters", {}), e.label)
        write_record(e.folder, record)
        _set_label(config["algorithm"], e.label)
        write_text(e.folder / "config.toml", tomli_w.dumps(config))  # last, so that an interrupted update is repeated
    except (ConfigError, OSError) as error:
        log.warning(f"cannot update algorithm.label in {e.folder}, so the run keeps its earlier label: {error}")
    finally:
        lock.release()


def _set_label(table: dict[str, Any], label: str | None) -> None:
    table.pop("label", None)
    if label is not None:
        table["label"] = label
