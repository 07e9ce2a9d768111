"""What a run did to the user's rows before its network saw them. Whoever takes the weights must do the same."""

import json
from pathlib import Path
from typing import Any

from decentral import logs
from decentral.storage import layout
from decentral.storage.records import read_arrays
from decentral.storage.run_record import DataFacts

log = logs.Logger(__name__, stderr=True)


def described(folder: Path, data: DataFacts) -> dict[str, str]:
    """Return the formula as "input" and its values as JSON, or {} if the network takes the rows as they are."""
    arrays = read_arrays(folder / "final.npz", without=("x", "statistics")) or read_arrays(folder / layout.FILE)
    values: dict[str, Any] = {name: arrays[name].tolist() for name in ("shift", "size") if name in arrays}
    steps = []
    if any("values" in column for column in data.inputs):
        steps.append("x = one_hot(x, columns)")
    if values or data.scale in ("standard", "maxabs"):
        steps.append("x = (x - shift) / size")
    if data.scale == "unit":
        steps.append("x = x / norm(x)")
    if data.intercept:
        steps.append("x = append(x, 1)")
    if not steps:
        return {}
    if data.inputs:
        values["columns"] = data.inputs
    return {"input": "; ".join(steps)} | {name: json.dumps(value) for name, value in values.items()}


def announce(transform: dict[str, str], file: Path | None = None) -> None:
    """Tell the user of a transform. `file` is the one that has it as its metadata."""
    if not transform:
        return
    place = f'The metadata of "{file}" has this formula and its values'
    if file is None:
        place = "A safetensors file from `export` has this formula and its values as its metadata"
    if "shift" in transform["input"] and "shift" not in transform:
        place = "The version that began the run stored these values only at its end: finish it, and export again"
    log.warning(f"the network takes each row x only after {transform['input']}. {place}")
