"""What `published = true` means: the values that a paper fixes, and the limits of those that it leaves free.

It applies to the built-in methods that have a paper, and to a user's own. A value that the configuration sets is kept,
and `marks` reports any deviation from the paper as a variant.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from decentral.algorithms.base import UNRELAXED, is_auto
from decentral.algorithms.family import is_own_key


def is_bound(method: Any) -> bool:
    """Whether `published` limits a method. A user's method must not get freedoms that its baselines are denied."""
    return bool(method.origin != "ours")


def paper_values(method: Any, given: Mapping[str, Any], reliable: bool) -> dict[str, Any]:
    """The values that the paper of a method fixes, for those keys that are not given or are "auto".

    Args:
        method: The method with its ordinary defaults.
        given: The table [algorithm] as the user wrote it.
        reliable: Whether every message arrives. If not, LT-ADMM-CC needs a form with one message per arc.
    """
    if not is_bound(method):
        return {}
    fixed = dict(method.published_values)
    if getattr(type(method), "mixing_step", None) == 1:  # the paper mixes with W itself
        fixed["mixing_step"] = 1.0
    if not reliable:
        fixed.pop("form", None)
    # The default of a field that a user's class declares is its author's choice.
    fixed = {key: value for key, value in fixed.items() if is_auto(method, key) or not is_own_key(method, key)}
    return {key: value for key, value in fixed.items() if given.get(key, "auto") == "auto"}


def ceilings(method: Any) -> dict[str, float]:
    """Return the upper limits of the "auto" fields whose larger values lie outside the range of the paper."""
    limits = UNRELAXED | {"reference_step": 1.0}
    return {name: most for name, most in limits.items() if is_bound(method) and is_auto(method, name)}


def capped(method: Any, limits: Mapping[str, float]) -> Any:
    """The method with its fields lowered to their `ceilings`."""
    lowered = {name: most for name, most in limits.items() if getattr(method, name) > most}
    return replace(method, **lowered) if lowered else method
