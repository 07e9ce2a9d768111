"""The key `epochs`, which becomes a number of rounds once the agents' samples are known."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from decentral.algorithms.base import is_auto, open_choices
from decentral.errors import ConfigError
from decentral.estimators.base import draws_in_epochs
from decentral.experiment.samples import has_random_steps, samples_per_round


def check_order(method: Any, estimator: Any) -> None:
    """Raise ConfigError if the samples should come in epochs, but the agents' steps per round are not fixed."""
    if not draws_in_epochs(estimator):
        return
    given = "epochs and estimator.replacement = false need the same steps in every round"
    if has_random_steps(method):
        raise ConfigError(f"{given}, but {method.label} draws their number: set algorithm.fixed_steps = true")
    if getattr(method, "clients", 0):
        raise ConfigError(f"{given}, but {method.label} samples the agents: leave out algorithm.clients")


def rounds_per_epoch(method: Any, estimator: Any, sizes: Iterable[int]) -> float:
    """Return the rounds in which agents of these sizes together draw as many samples as they have."""
    sizes = sorted(sizes)
    per_round = sum(samples_per_round(method, estimator, size) for size in sizes)
    if not per_round:
        raise ConfigError("epochs is given, but the problem has no samples: give rounds")
    return sum(sizes) / per_round


def has_open_steps(method: Any) -> bool:
    """Whether "auto" still has to choose the local steps of a round, and with them the rounds of an epoch."""
    return bool(open_choices(method)) or is_auto(method, "probability") or is_auto(method, "local_steps")
