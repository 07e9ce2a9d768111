"""The configuration of a stored run, for code that needs only its model."""

from __future__ import annotations

from pathlib import Path

from decentral.experiment.parsing import Override, load, read
from decentral.experiment.schema import Experiment
from decentral.registry import objects


def stored_experiment(folder: Path) -> Experiment:
    file = folder / "config.toml"
    overrides: list[Override] = [("out", ".")]  # Its own `out` may name a variable that is not set here.
    if objects.PREFIX.search(str(read(file).get("algorithm"))):  # It may be of another process, and any method will do.
        overrides.append(("algorithm", {"name": "lt-admm-cc"}))
    return load(file, overrides)
