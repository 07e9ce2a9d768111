"""The key `epochs`, which becomes a number of rounds once the agents' samples are known."""

from collections.abc import Iterable
from typing import Any

import numpy as np

from decentral.algorithms.base import is_auto, open_choices
from decentral.errors import ConfigError
from decentral.estimators.base import draws_in_epochs
from decentral.estimators.site_batches import each_agent, has_site_batches, is_proportional
from decentral.experiment.samples import has_random_steps, samples_per_round

WHOLE_PASS = 0.9
"""An epoch that covers less of an agent's samples draws a warning."""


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
    """Return the rounds in which agents of these sizes together draw as many samples as they have.

    With proportional batches, which are rounded, it is the rounds in which each of them does.
    """
    sizes = list(sizes)
    drawn = _drawn_per_round(method, estimator, sizes)
    if not sum(drawn):
        raise ConfigError("epochs is given, but the problem has no samples: give rounds")
    if is_proportional(estimator):
        return float(np.divide(sizes, drawn).max())
    return sum(sizes) / sum(sorted(drawn))


def coverage_warnings(e: Any, setup: Any, sizes: list[int]) -> list[str]:
    """Say what an epoch covers, unless it is about a pass over every agent's samples."""
    estimator = setup.oracle.estimator
    passes = setup.rounds_per_epoch * np.divide(_drawn_per_round(setup.method, estimator, sizes), sizes)
    if passes.min() >= WHOLE_PASS:
        return []
    ids = setup.graph.ids
    least, most = int(passes.argmin()), int(passes.argmax())
    text = (
        f"an epoch covers {passes[least]:.0%} of the {sizes[least]:,} samples of agent {ids[least]}, and passes "
        f"{passes[most]:.2g} times over those of agent {ids[most]}"
    )
    if e.kind.is_task and not has_site_batches(estimator):
        text += ". For one pass over every agent's samples, set algorithm.estimator.proportional = true"
    return [text]


def _drawn_per_round(method: Any, estimator: Any, sizes: list[int]) -> list[float]:
    agents = zip(each_agent(estimator, len(sizes)), sizes, strict=True)
    return [samples_per_round(method, own, size) for own, size in agents]


def has_open_steps(method: Any) -> bool:
    """Whether "auto" still has to choose the local steps of a round, and with them the rounds of an epoch."""
    return bool(open_choices(method)) or is_auto(method, "probability") or is_auto(method, "local_steps")
