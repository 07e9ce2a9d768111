"""The configuration of a stored run, for code that needs only its model."""

from pathlib import Path

from decentral.experiment.parsing import Override, load
from decentral.experiment.schema import Experiment
from decentral.registry import objects
from decentral.storage.records import read_configured, read_settings


def stored_experiment(folder: Path) -> Experiment:
    """Return the configuration with the settings that the run used."""
    settings, configured = read_settings(folder), read_configured(folder)
    overrides: list[Override] = [("out", ".")]  # Its own `out` may name a variable that is not set here.
    overrides += [(key, value) for key, value in settings.items() if value != configured.get(key)]
    method = [value for key, value in settings.items() if key.startswith("algorithm")]
    if objects.PREFIX.search(str(method)):  # It may be of another process, and any method will do.
        overrides.append(("algorithm", {"name": "lt-admm-cc"}))
    return load(folder / "config.toml", overrides)
