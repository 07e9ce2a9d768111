"""Parameters of a user's method that have the name of a member of `Algorithm`, and would be read as that member."""

from dataclasses import fields
from typing import Any

from decentral.algorithms.base import Algorithm
from decentral.errors import ConfigError

METHODS = ("init", "round", "tuned", "check", "check_mixing", "optimizer_rule")
"""The members that runs need, and that no parameter can stand for."""
OPTIONAL = (
    "rescale", "ceilings", "dual_step_excess", "dual_speed", "needs_slow_reference", "over_relaxed_values",
    "restart_fallback", "check_chosen_values", "unused_keys", "for_failing_edges", "safe_mixing_step", "overruled_keys",
)  # fmt: skip
"""The other methods of `Algorithm`."""
NO_NUMBERS = ("name", "cite", "auto_choices", "search_ranges")
"""The members for which a number breaks a run. Other clashes get only a warning, since programs have run with them."""


def refuse_clashes(kind: Any) -> None:
    """Raise ConfigError if a parameter of this dataclass replaces a member with something that cannot work."""
    for field in fields(kind):
        if field.name not in (*METHODS, *NO_NUMBERS):
            continue
        has_number_type = field.type in (int, float, "int", "float")
        is_number = has_number_type or type(field.default) in (int, float) or field.default == "auto"
        if field.name in METHODS or is_number:
            raise ConfigError(_message(kind, field.name))


def warn_of_clashes(method: Any) -> list[str]:
    """Return a warning for each parameter that replaces a member, except for a `name` or `label` that is meant as one."""
    members = {*Algorithm.__annotations__, *OPTIONAL} - {"name", "label"}
    return [_message(type(method), field.name) for field in fields(method) if field.name in members]


def _message(kind: type, name: str) -> str:
    return (
        f'the parameter "{name}" of {kind.__name__} is also read as Algorithm.{name}, which describes the method: '
        f'rename the parameter, for example to "own_{name}". To set Algorithm.{name}, leave out the type annotation'
    )
