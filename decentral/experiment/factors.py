"""The key `algorithm.factors`, which multiplies values of the method after "auto" has chosen them, and the key `sweep`."""

import json
import math
from dataclasses import fields
from typing import Any

from decentral.errors import ConfigError, nearest, unknown

FACTORS = "factors"
STEP_SIZES = ("step_size", "dual_step", "mixing_step", "reference_step", "relaxation", "penalty")
"""The keys of a method on which its stability depends. A study that varies one is a sweep."""


def is_sweepable(key: str) -> bool:
    """Whether a dotted key of [algorithm] is a step size or a factor."""
    table, _, name = key.rpartition(".")
    if table in ("", "estimator"):
        return name in STEP_SIZES
    return table == FACTORS


def check_sweep(keys: list[str]) -> None:
    for key in keys:
        if not is_sweepable(key):
            raise ConfigError(unknown("step size in sweep", key, STEP_SIZES))


def scalable_keys(method: Any) -> list[str]:
    """Return the keys of a method that hold a real number, and that its form uses."""
    unused = method.unused_keys()
    keys = []
    for field in fields(method):
        value = getattr(method, field.name)
        is_open_number = value == "auto" and field.name not in method.auto_choices and not _is_choice(field.type)
        if field.init and field.name not in unused and (isinstance(value, float) or is_open_number):
            keys.append(field.name)
    return keys


def _is_choice(annotation: Any) -> bool:
    """Whether a field's type has no real numbers. An annotation may still be a string."""
    return not any(word in str(annotation) for word in ("Number", "float"))


def checked(factors: Any, method: Any) -> dict[str, float]:
    """Return the table of factors with floats as values. Raises ConfigError unless each scales a key of the method."""
    if not isinstance(factors, dict):
        raise ConfigError(
            f"algorithm.factors = {json.dumps(factors)}: give a table, e.g. factors = {{ step_size = 0.5 }}"
        )
    keys = scalable_keys(method)
    for key, factor in factors.items():
        if key not in keys:
            raise ConfigError(
                f"algorithm.factors.{key}: {method.label} has no such real number to scale{nearest(key, keys)}; "
                f"it has {', '.join(keys) or 'none'}"
            )
        if isinstance(factor, bool) or not isinstance(factor, int | float) or not 0 < factor < math.inf:
            raise ConfigError(f"algorithm.factors.{key} = {json.dumps(factor)}: give a positive finite number")
    return {key: float(factor) for key, factor in factors.items()}
