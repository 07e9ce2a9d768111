"""Update `algorithm.label` and `graph.label` of a stored run. They are not in the digest, so changing them does not repeat the run."""

import json
import tomllib
from typing import Any

import tomli_w

from decentral import logs
from decentral.errors import ConfigError
from decentral.experiment.named_run import NamedRun
from decentral.storage.folder import write_text
from decentral.storage.recorder import Recorder
from decentral.storage.records import read_run_record
from decentral.storage.run_record import RunRecord

log = logs.Logger(__name__)


def relabel(run: NamedRun) -> None:
    """Write the labels of the configuration to config.toml and run.json, if the stored run has others. Warn if that fails."""
    labels = {"algorithm": run.experiment.method_keys.label, "graph": run.experiment.graph.label or None}
    try:
        config = tomllib.loads((run.folder / "config.toml").read_text(encoding="utf-8"))
    except OSError, ValueError, RecursionError:
        return
    changed = [table for table, label in labels.items() if table in config and config[table].get("label") != label]
    if not changed or not read_run_record(run.folder):
        return
    recorder = Recorder(run.folder)
    try:
        recorder.lock.take(patience=0)
        record = RunRecord.of(json.loads((run.folder / "run.json").read_text(encoding="utf-8")))
        _set_label(record.parameters, labels["algorithm"])
        recorder.write(record)
        for table in changed:
            _set_label(config[table], labels[table])
        write_text(run.folder / "config.toml", tomli_w.dumps(config))  # last, so that an interrupted update is repeated
    except (ConfigError, OSError) as error:
        log.warning(f"cannot update {changed[0]}.label in {run.folder}, so the run keeps its earlier label: {error}")
    finally:
        recorder.lock.release()


def _set_label(table: dict[str, Any], label: str | None) -> None:
    table.pop("label", None)
    if label is not None:
        table["label"] = label
