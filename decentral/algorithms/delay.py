"""A delay of D steps: an exchange is applied after D more gradients, and travels while they are computed."""

from typing import Any

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.parts import parts_of
from decentral.errors import ConfigError

LONGEST_DELAY = 8
"""No advice names a longer delay."""


def normalize_delay(method: Any) -> None:
    """Check the delay of a new method with parts. 0 and 1 become false and true, so that they name the same runs."""
    longest = method.parts * method.local_steps
    if not 0 <= method.delay <= longest:
        raise ConfigError(
            f"algorithm.delay = {method.delay}: give a number of steps from 0 to {longest}. A longer delay needs more "
            "parts, because each must arrive before it is sent again"
        )
    if method.delay <= 1:
        object.__setattr__(method, "delay", bool(method.delay))


def exchanges_in_flight(method: Any) -> int:
    """Return how many exchanges may travel at the same time. It is 1 for all methods without parts."""
    if parts_of(method) == 1 or not method.delay:
        return 1
    return -(-int(method.delay) // local_steps_of(method))


def due_exchange(method: Any, k: int, t: int) -> int | None:
    """Return the round whose exchange is applied after gradient t of round k, if there is one."""
    if not method.delay:
        return None
    gradients = k * method.local_steps + t + 1
    rounds, rest = divmod(gradients - method.delay, method.local_steps)
    if rest or rounds < 1:
        return None
    return int(rounds - 1)


def staleness(parts: int, delay: int) -> float:
    """Return the mean age in steps of the changes that are applied. Advice prefers the smallest that hides the messages."""
    return parts / 2 + delay
