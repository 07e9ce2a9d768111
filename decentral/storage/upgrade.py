"""Read the run.json of any release as today's `RunRecord`. Only this module knows how older records differ."""

from __future__ import annotations

import re
from typing import Any

from decentral.errors import BEGAN_AGAIN
from decentral.storage.run_record import RunRecord

OLD_ADVICE = ("; try a smaller step_size", ": try a smaller step_size", ": the step sizes are too large")
"""What releases up to 0.3.0 appended to a reason or a warning, whatever the cause was."""


def upgrade(content: dict[str, Any]) -> RunRecord:
    """Return the record with today's meaning in every field. `content` is neither copied nor changed."""
    stored = RunRecord.of(content)
    today = stored.copy()
    warnings = " ".join(stored.warnings)

    if stored.why:
        today.why = _without_old_advice(stored.why)
    if any(warning.endswith(OLD_ADVICE) for warning in stored.warnings):
        today.warnings = [_without_old_advice(warning) for warning in stored.warnings]
    if stored.label:
        today.label = stored.label.removesuffix(" (our variant)")  # 0.2.0
    if "search_failed" not in content and "better ones may exist" in warnings:  # 0.1.0
        today.search_failed = True
    if "attempts" not in content and BEGAN_AGAIN in warnings:
        today.restarted = True
    if "refused" not in content and stored.status == "failed":
        has_crashed = re.match(r"[A-Z]\w+: |its process ", stored.why or "")
        today.refused = not has_crashed
    if "cohort_rounds" not in stored.cost.content and stored.down_bytes:  # Only a federated method has down_bytes.
        today.cost = stored.cost.copy()
        today.cost.cohort_rounds = stored.parameters.get("cohort_rounds", 1)
    if stored.data.name == "generated" and stored.lost:  # These holdings are numbered by position, and not by id.
        today.data = stored.data.copy()
        holdings = [holding.copy() for holding in stored.data.agents]
        for holding, agent in zip(holdings, stored.remaining_agents, strict=False):
            holding.agent = agent
        today.data.agents = holdings

    for name, value in today.content.items():
        if value is not content.get(name) and value != content.get(name):
            stored.corrections[name] = getattr(today, name)
    return stored


def _without_old_advice(text: str) -> str:
    for advice in OLD_ADVICE:
        text = text.removesuffix(advice)
    return text
