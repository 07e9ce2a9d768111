"""The warning that the metrics have sent more than the method."""

from __future__ import annotations

from decentral.experiment.schema import Experiment
from decentral.metrics.rows import Metrics

NOTABLE = 10**7
"""Bytes of metrics per rank, below which a run does not warn of them."""


def warnings(e: Experiment, metrics: Metrics, sent: int, by_method: int, spacing: int, rounds: int) -> list[str]:
    """Return the warning if it is due, with the changes that would lower the bytes `sent` for the metrics."""
    if sent <= max(by_method, NOTABLE * metrics.hood.ranks):
        return []
    text = f"the ranks sent {sent / 1e6:,.1f} MB for metrics, and {by_method / 1e6:,.1f} MB for the method"
    if not metrics.sends_models:
        return [text]
    remedies = []
    if spacing < rounds:
        remedies.append(f"raise record.every (now {spacing})")
    if not e.target and not e.record.best:  # These keep their metrics, whatever record.metrics says.
        scalar = "loss_agents"
        has_common_test = metrics.evaluator and not metrics.evaluator.moves_models
        if has_common_test and any(name.startswith("test_") for name in metrics.names):
            scalar = "test_loss_agents"
        remedies.append(f'record only metrics that exchange scalars, as with record.metrics = ["{scalar}"]')
    if remedies:
        text += ": " + ", or ".join(remedies)
    return [text]
