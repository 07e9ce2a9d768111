"""Checks that methods share: `check_*` raise ConfigError, and `warn_*` return warnings for `Algorithm.check`."""

from __future__ import annotations

from typing import Any

from decentral.errors import ConfigError


def is_asynchronous(method: Any) -> bool:
    """Whether the method keeps its edge variables through lost messages, by `Neighborhood.unless_lost`.

    It says so by the attribute ``asynchronous``. A subclass that replaces `round` must say so again.
    """
    for kind in type(method).__mro__:
        if "asynchronous" in vars(kind):
            return bool(method.asynchronous)
        if "round" in vars(kind):
            break
    return False


def check_positive(method: Any, *names: str) -> None:
    """Raise ConfigError unless the named numbers are positive and finite (or still "auto")."""
    for name in names:
        value = getattr(method, name)
        if value != value:
            raise ConfigError(
                f"algorithm.{name} = nan of {method.name}: give a positive finite number, e.g. {name} = 0.1. "
                '"auto" finds none where the smoothness of the loss is not known'
            )
        if value != "auto" and not 0 < value < float("inf"):
            kinds = [vars(base).get("__annotations__", {}).get(name) for base in type(method).__mro__]
            or_auto = "" if next(filter(None, kinds), None) in (float, "float") else ' or "auto"'
            raise ConfigError(f"algorithm.{name} = {value} of {method.name}: give a positive finite number{or_auto}")


def check_local_steps(method: Any) -> None:
    """Raise ConfigError unless local_steps is from 1 to the last that the draws of a round can tell apart."""
    if method.local_steps != "auto" and not 1 <= method.local_steps < 1 << 24:
        raise ConfigError(
            f"algorithm.local_steps = {method.local_steps}: give an integer from 1 to {(1 << 24) - 1}"
        )


def check_momentum(method: Any) -> None:
    """Raise ConfigError unless momentum is from 0 to below 1 (or still "auto")."""
    if method.momentum != "auto" and not 0 <= method.momentum < 1:
        raise ConfigError(f'algorithm.momentum = {method.momentum}: give a number from 0 to below 1, or "auto"')


def check_clients(method: Any) -> None:
    """Raise ConfigError unless clients is a probability, or an integer."""
    if method.clients < 0 or (method.clients > 1 and method.clients % 1) or method.clients != method.clients:
        raise ConfigError(
            f"algorithm.clients = {method.clients}: give how many agents take part in a round, a probability below 1, or 0 for all"
        )


def check_non_negative(method: Any, *names: str) -> None:
    """Raise ConfigError unless the named numbers are at least 0 and finite."""
    for name in names:
        if not 0 <= (value := getattr(method, name)) < float("inf"):
            raise ConfigError(f"algorithm.{name} = {value}: give a finite number, at least 0")


def check_decay(method: Any) -> None:
    """Raise ConfigError unless decay, of step sizes γ/(1 + decay k), is at least 0 and finite."""
    check_non_negative(method, "decay")


def check_scale(method: Any) -> None:
    """Raise ConfigError unless scale is positive and scale_decay between 0 and 1."""
    check_positive(method, "scale")
    if not 0 < method.scale_decay < 1:
        raise ConfigError(f"algorithm.scale_decay = {method.scale_decay}: give a number between 0 and 1")


def warn_unbiased(method: Any, d: int) -> list[str]:
    """The warning for a method whose theory asks for an unbiased compressor and was given another."""
    c = method.compressor
    if not c.relative:
        return warn_absolute(method)
    if c.omega(d) is None:
        instead = "ef21" if getattr(method, "common", False) else "beer"
        what = f'it may stall or diverge. algorithm.name = "{instead}" is proved for biased ones'
        return [f"{method.label} is proved for unbiased compressors; {c.name} is biased: {what}"]
    return []


def warn_contractive(method: Any, d: int) -> list[str]:
    """The warning for a method that wants ‖C(v) − v‖ < ‖v‖ and was given a compressor with ω ≥ 1."""
    c = method.compressor
    if not c.relative:
        return warn_absolute(method)
    omega, delta = c.omega(d), c.delta(d)
    if delta is None and (omega is None or omega >= 1):
        what = f"omega = {omega:.3g} >= 1" if omega is not None else "no contraction constant"
        return [
            f"{method.label} needs a contractive compressor, E‖C(v) − v‖² ≤ (1 − δ)‖v‖²; {c.name} has {what} "
            "and its reference may diverge: use its contracted form or more bits"
        ]
    return []


def warn_absolute(method: Any) -> list[str]:
    """The warning for a method that does not scale its messages and was given an absolute quantizer."""
    c = method.compressor
    if c.relative:
        return []
    return [
        f"{method.label} does not scale its messages: the error of {c.name} stays that of its step, however small they "
        f"get, and the method stops there: use {'top-k, or the method ef' if c.varying else 'quantize, or dyna-cold or dpdc3'}"
    ]


def warn_relative(method: Any, d: int) -> list[str]:
    """The warning for a method that scales its messages for an absolute quantizer and was given another compressor."""
    c = method.compressor
    if not c.relative or c.omega(d) == 0:
        return []
    return [
        f"{method.label} scales its messages for an absolute quantizer; the scales of {c.name} follow its messages, so "
        "that scale and scale_decay change nothing: use absolute"
    ]
