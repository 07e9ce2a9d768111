"""Checks that methods share: `check_*` raise ConfigError, and `warn_*` return warnings for `Algorithm.check`."""

import json
from typing import Any

from decentral.algorithms.family import own_annotations
from decentral.algorithms.stability import typical_variance
from decentral.errors import ConfigError

ABILITIES = (
    "asynchronous", "step_units", "takes_masses", "affine_state", "proximal", "ignores_mixing", "overlaps",
)  # fmt: skip
"""The attributes by which a method says what its `round` can do."""


def declared(method: Any, name: str) -> Any:
    """Return a class attribute that describes a method's `round`, or None. A class with a new `round` must repeat it."""
    for kind in (method if isinstance(method, type) else type(method)).__mro__:
        if name in vars(kind):
            return getattr(method, name)
        if "round" in vars(kind):
            break
    return None


def lost_abilities(method: Any) -> dict[str, Any]:
    """Return the `ABILITIES` of a base class that do not hold for a new `round`, with their values there."""
    inherited = {name: getattr(type(method), name, None) for name in ABILITIES if declared(method, name) is None}
    return {name: getattr(method, name) for name, value in inherited.items() if value or value == ()}


def is_asynchronous(method: Any) -> bool:
    """Whether the method keeps its edge variables through lost messages, by `Neighborhood.unless_lost`.

    It says so by the attribute ``asynchronous``. A subclass that replaces `round` must say so again.
    """
    return bool(declared(method, "asynchronous"))


def tolerates_failures(method: Any) -> bool:
    """Whether the method can continue without the messages of some edges."""
    return bool(method.changing) or is_asynchronous(method)


def is_edgewise(method: Any) -> bool:
    """Whether the method runs on failing edges only as a variant, with a reference for each arc."""
    return getattr(method, "edgewise", False) is True and not tolerates_failures(method)


def check_positive(method: Any, *names: str) -> None:
    """Raise ConfigError unless the named numbers are positive and finite (or still "auto")."""
    for name in names:
        value = getattr(method, name)
        if value != value:
            raise ConfigError(
                f"algorithm.{name} = nan of {method.name}: give a positive finite number, e.g. {name} = 0.1. "
                '"auto" cannot choose a value if the smoothness constant of the loss is unknown'
            )
        if value != "auto" and not 0 < value < float("inf"):
            kinds = [own_annotations(base).get(name) for base in type(method).__mro__]
            or_auto = "" if next(filter(None, kinds), None) in (float, "float") else ' or "auto"'
            raise ConfigError(f"algorithm.{name} = {value} of {method.name}: give a positive finite number{or_auto}")


def check_local_steps(method: Any) -> None:
    """Raise ConfigError unless local_steps is at least 1 and below 2²⁴, the number of steps that random keys can distinguish."""
    if method.local_steps != "auto" and not 1 <= method.local_steps < 1 << 24:
        raise ConfigError(f"algorithm.local_steps = {method.local_steps}: give an integer from 1 to {(1 << 24) - 1}")


def check_momentum(method: Any) -> None:
    """Raise ConfigError unless momentum is from 0 to below 1 (or still "auto")."""
    if method.momentum != "auto" and not 0 <= method.momentum < 1:
        raise ConfigError(f'algorithm.momentum = {method.momentum}: give a number from 0 to below 1, or "auto"')


def check_clients(method: Any) -> None:
    """Raise ConfigError unless clients is a probability, or an integer."""
    if method.clients < 0 or (method.clients > 1 and method.clients % 1) or method.clients != method.clients:
        raise ConfigError(
            f"algorithm.clients = {method.clients}: give the number of agents that take part in a round, "
            "a probability below 1, or 0 for all"
        )


def check_non_negative(method: Any, *names: str) -> None:
    """Raise ConfigError unless the named numbers are at least 0 and finite."""
    for name in names:
        if not 0 <= (value := getattr(method, name)) < float("inf"):
            raise ConfigError(f"algorithm.{name} = {value}: give a finite number, at least 0")


def check_scale(method: Any) -> None:
    """Raise ConfigError unless scale is positive and scale_decay between 0 and 1."""
    check_positive(method, "scale")
    if not 0 < method.scale_decay < 1:
        raise ConfigError(f"algorithm.scale_decay = {method.scale_decay}: give a number between 0 and 1")


def refusal_of_overruled(method: Any, key: str, reason: str) -> ConfigError:
    """Return the error for a given value of one of the method's `overruled_keys`."""
    return ConfigError(
        f"algorithm.{key} = {json.dumps(getattr(method, key))} of {method.label} cannot hold, because {reason}: "
        f"leave {key} out"
    )


def warn_mixing_step(method: Any, limit: float) -> list[str]:
    """Return a warning if mixing_step has reached the limit from which the method is unstable with every step size."""
    if method.mixing_step < limit:
        return []
    return [
        f"{method.label}: mixing_step {method.mixing_step:.3g} is not below the stability limit {limit:.3g} for this "
        "mixing matrix, so the run may diverge: reduce mixing_step"
    ]


def warn_unbiased(method: Any, d: int) -> list[str]:
    """Return a warning if the method's compressor is biased on vectors of d entries, or is an absolute quantizer."""
    c = method.compressor
    if not c.relative:
        return warn_absolute(method)
    if c.omega(d) is None:
        instead = "ef21" if getattr(method, "common", False) else "beer"
        return [
            f"{method.label} assumes an unbiased compressor, but {c.name} is biased, so its convergence proof does not apply: "
            f'for a guarantee, use an unbiased compressor, or algorithm.name = "{instead}", which supports biased ones'
        ]
    return []


def warn_contractive(method: Any, d: int) -> list[str]:
    """Return a warning if the method's compressor is not contractive on vectors of d entries."""
    c = method.compressor
    if not c.relative:
        return warn_absolute(method)
    omega, delta = c.omega(d), c.delta(d)
    if omega is not None:
        omega = typical_variance(c, d)
    if delta is None and (omega is None or omega >= 1):
        reason = "no contraction constant" if omega is None else f"a relative variance of omega = {omega:.3g} >= 1"
        return [
            f"{method.label} needs a contractive compressor, whose error is smaller than its input, but {c.name} has {reason}, "
            "so the run may diverge: compress less, or set contracted = true if the compressor has that key"
        ]
    return []


def warn_absolute(method: Any) -> list[str]:
    """Return a warning if the method's compressor is an absolute quantizer, whose error does not shrink with its input."""
    c = method.compressor
    if c.relative:
        return []
    instead = '"top-k", or the algorithm "ef"' if c.varying else '"quantize", or the algorithm "dyna-cold" or "dpdc3"'
    return [
        f"{method.label} does not scale its messages, and the error of the compressor {c.name} does not shrink with them, "
        f"so the run stalls at an error floor: use the compressor {instead}"
    ]


def warn_relative(method: Any, d: int) -> list[str]:
    """Return a warning if a method that rescales its messages for an absolute quantizer has another lossy compressor."""
    c = method.compressor
    if not c.relative or c.omega(d) == 0:
        return []
    return [
        f"{method.label} scales its messages for a quantizer with a fixed grid, but {c.name} adapts to the size of each "
        'message, so algorithm.scale and algorithm.scale_decay have no effect: use the compressor "absolute"'
    ]
