"""The advice to give slow agents of a task smaller batches."""

from __future__ import annotations

import numpy as np

from decentral.estimators import site_batches
from decentral.estimators.training import least_batch
from decentral.loop import Setup
from decentral.preparation.checks import bias_of_small_batches
from decentral.state import Array

UNEVEN = 2.0
"""The advice is due if the slowest agent's gradient takes this many times as long as the fastest's."""
NOTABLE_SECONDS = 0.01
"""A smaller difference may be noise, or a cost that does not fall with the batch."""
ALIKE = 1.25
"""Agents whose seconds per sample are within this factor of the fastest count as equally fast."""


def advice(setup: Setup, own_seconds: list[float], everybody: int) -> str:
    """Return the advice, or "", from the seconds per sample of the local agents. COLLECTIVE.

    An agent that has made no step has infinite seconds. `everybody` also counts the lost agents.
    """
    hood, estimator = setup.hood, setup.oracle.estimator
    table = np.zeros((2, hood.graph.n_agents))
    table[0, hood.agents] = own_seconds
    table[1, hood.agents] = np.minimum(site_batches.of_agents(estimator.batch, hood.agents), setup.problem.sizes)  # type: ignore[attr-defined]
    per_sample, batches = hood.max(table)
    seconds = per_sample * batches
    slowest, fastest = seconds.max(), seconds.min()
    if not np.isfinite(slowest) or slowest < max(UNEVEN * fastest, fastest + NOTABLE_SECONDS):
        return ""
    if hood.ranks == 1 and site_batches.has_site_batches(estimator):  # No agent waits, and the sizes are meant.
        return ""
    even = np.maximum(_even_batches(per_sample, batches), least_batch(setup.problem))
    if (even == batches).all():
        return ""
    by_id = np.full(everybody, even.max())
    by_id[hood.graph.ids] = even
    setting = f"algorithm.estimator.batch = {by_id.tolist()}"
    if site_batches.is_proportional(estimator):
        setting += " in place of estimator.proportional"
    if bias := bias_of_small_batches(setup.method, estimator, setup.problem):
        setting += f". However, {bias}"
    ids = hood.graph.ids
    return (
        f"a gradient takes {slowest:.2g} s on agent {ids[seconds.argmax()]} and {fastest:.2g} s on agent "
        f"{ids[seconds.argmin()]}, and all agents wait for the slowest. To even them out, set {setting}"
    )


def _even_batches(per_sample: Array, batches: Array) -> Array:
    """Return batches that take equally long. The fastest agents get the largest batch that one of them has."""
    speeds = per_sample.min() / per_sample
    speeds[speeds > 1 / ALIKE] = 1
    even: Array = np.round(batches[speeds == 1].max() * speeds).astype(np.int64)
    return even
