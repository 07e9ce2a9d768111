"""Changes to the gradients and messages of any method, such as attacks, defenses, delays and noise."""

from typing import Any

from decentral.errors import ConfigError
from decentral.interventions.base import HOOKS, Context, Intervention, hooks_of
from decentral.registry import Registry, construct, named

__all__ = ["Context", "Intervention"]

KEY = "network.intervention"
_registry = Registry("intervention", KEY, {}, Intervention)


def build(given: str | dict[str, Any]) -> Intervention:
    """Return the intervention of the key network.intervention. Raises ConfigError."""
    table = named(given, KEY)
    name = table.pop("name", "")
    if ":" not in name:
        raise ConfigError(f'{KEY} has the name "{name}": give a class of your own, as "file.py:Class"')
    intervention: Intervention = construct(_registry.load(name), table, KEY)
    if not hooks_of(intervention):
        raise ConfigError(f"{KEY}: {type(intervention).__name__} changes nothing: define any of {', '.join(HOOKS)}")
    return intervention
