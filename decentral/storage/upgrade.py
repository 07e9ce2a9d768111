"""Read the run.json of any release as today's `RunRecord`."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from decentral.errors import BEGAN_AGAIN
from decentral.storage.run_record import DataFacts, RunRecord

OLD_ADVICE = ("; try a smaller step_size", ": try a smaller step_size", ": the step sizes are too large")
"""What releases up to 0.3.0 appended to a reason or a warning, whatever the cause was."""


def upgrade(content: dict[str, Any], folder: Path | str = "the run") -> RunRecord:
    """Return the record with today's meaning in every field. `content` is neither copied nor changed.

    `folder` is for the message of the ConfigError that a damaged field raises.
    """
    stored = RunRecord.of(content, f"{folder} cannot be read as a run folder: in run.json, ")
    changed = RunRecord()
    warnings = " ".join(stored.warnings)

    if stored.why and stored.why.endswith(OLD_ADVICE):
        changed.why = _without_old_advice(stored.why)
    if any(warning.endswith(OLD_ADVICE) for warning in stored.warnings):
        changed.warnings = [_without_old_advice(warning) for warning in stored.warnings]
    if stored.label.endswith(" (our variant)"):  # 0.2.0
        changed.label = stored.label.removesuffix(" (our variant)")
    if "search_failed" not in content and "better ones may exist" in warnings:  # 0.1.0
        changed.search_failed = True
    if "attempts" not in content and BEGAN_AGAIN in warnings:
        changed.restarted = True
    if "refused" not in content and stored.status == "failed":
        has_crashed = re.match(r"[A-Z]\w+: |its process ", stored.why or "")
        changed.refused = not has_crashed
    if stored.down_bytes and "cohort_rounds" not in stored.cost.content:  # Only a federated method has down_bytes.
        changed.cost = stored.cost.copy()
        changed.cost.cohort_rounds = stored.parameters.get("cohort_rounds", 1)
    if stored.data.name == "generated" and stored.remaining_agents != list(range(stored.graph.agents)):
        changed.data = _with_agent_ids(stored)

    stored.corrections = {name: getattr(changed, name) for name in changed.content}
    return stored


def _without_old_advice(text: str) -> str:
    for advice in OLD_ADVICE:
        text = text.removesuffix(advice)
    return text


def _with_agent_ids(stored: RunRecord) -> DataFacts:
    """Return the data of a problem without a data set, whose file numbers the remaining agents from 0."""
    holdings = [holding.copy() for holding in stored.data.agents]
    for holding, agent in zip(holdings, stored.remaining_agents, strict=False):
        holding.agent = agent
    data = stored.data.copy()
    data.agents = holdings
    return data
