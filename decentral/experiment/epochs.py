"""The key `epochs`, which becomes a number of rounds once the agents' samples are known."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from decentral.errors import ConfigError
from decentral.estimators.base import draws_in_epochs
from decentral.experiment.samples import has_random_steps, samples_per_round
from decentral.experiment.schema import Experiment, copy_digest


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


def rounds_for(e: Experiment, per_epoch: float) -> int:
    return math.ceil(round(e.epochs * per_epoch, 9))


def with_rounds(e: Experiment, rounds: int | None) -> Experiment:
    """Return the experiment with the rounds that its epochs take and with a value of record.every. The digest stays."""
    if not e.epochs or rounds is None:
        return e
    resolved = replace(e, rounds=rounds)
    if not e.record.every:
        usual = e.kind.record_defaults(resolved, e.record.metrics).get("every", 1)
        every = max(1, min(usual, math.ceil(rounds / e.epochs)))
        resolved = replace(resolved, record=replace(e.record, every=every))
    copy_digest(e, resolved)
    return resolved
