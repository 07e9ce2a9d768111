"""Read the run.json of any release as today's `RunRecord`, and complete the parameters of its checkpoints."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.algorithms.family import lineage
from decentral.errors import BEGAN_AGAIN, ConfigError
from decentral.storage.run_record import Cause, RunRecord

OLD_ADVICE = re.compile(r"([;:] try a smaller step_size|: the step sizes are too large)$")
"""What early releases appended to a reason or a warning, whatever the cause was."""


FORMER_RECURSIONS: dict[str, dict[str, Any]] = {
    "lt-admm-cc": {"edge_reference": "damped", "edge_update": "plain"},
    "lt-admm-cc-inner": {"gains": "block", "mixing_step": 0.0},
    "diloco": {"evaluate": "mean"},
}
"""For a method and its subclasses, the keys that old checkpoints lack, with the values that they ran with."""


def former_parameters(method: Any) -> dict[str, Any]:
    """Return the values of the parameters that a checkpoint of this method may lack."""
    values: dict[str, Any] = {}
    for name in lineage(method):
        values |= FORMER_RECURSIONS.get(name, {})
    return values


def upgrade(content: dict[str, Any], folder: Path | str = "the run") -> RunRecord:
    """Return the record with today's meaning in every field. `content` is neither copied nor changed.

    `folder` is for the message of the ConfigError that a damaged field raises.
    """
    stored = RunRecord.of(content, f"{folder} cannot be read as a run folder: in run.json, ")
    changed = RunRecord()
    steps = (_old_advice, _cause_in_advice, _old_label, _facts_in_warnings, _refusal, _cohort_rounds, _agent_ids)
    for step in (*steps, _expected_rounds):
        with suppress(ConfigError):  # Damage is reported to the reader that needs the field.
            step(stored, changed)
    stored.corrections = {name: getattr(changed, name) for name in changed.content}
    return stored


def _old_advice(stored: RunRecord, changed: RunRecord) -> None:
    if stored.why and OLD_ADVICE.search(stored.why):
        changed.why = OLD_ADVICE.sub("", stored.why)
    if any(OLD_ADVICE.search(warning) for warning in stored.warnings):
        changed.warnings = [OLD_ADVICE.sub("", warning) for warning in stored.warnings]


def _cause_in_advice(stored: RunRecord, changed: RunRecord) -> None:
    """Old records say only in their advice that a run did not learn."""
    if not stored.cause and stored.advice.text.startswith("did not learn"):
        changed.cause = Cause.NOT_LEARNED


def _old_label(stored: RunRecord, changed: RunRecord) -> None:
    """Earlier releases had another label for "lt-admm-cc-inner", some with its mark in it."""
    label = stored.label.removesuffix(" (our variant)")
    if label == "LT-ADMM-CC inside the optimizer":
        label = "LT-ADMM-CC with AdamW"
        if stored.parameters.get("optimizer") == "sgd":
            label = "LT-ADMM-CC with SGD in place of AdamW"
    if label != stored.label:
        changed.label = label


def _facts_in_warnings(stored: RunRecord, changed: RunRecord) -> None:
    """The oldest records have a failed search and a restart only as warnings."""
    warnings = " ".join(stored.warnings)
    if "search_failed" not in stored.content and "better ones may exist" in warnings:
        changed.search_failed = True
    if "attempts" not in stored.content and BEGAN_AGAIN in warnings:
        changed.restarted = True


def _refusal(stored: RunRecord, changed: RunRecord) -> None:
    """Without the key "refused", only the reason tells a crash from a configuration that was not accepted."""
    if "refused" not in stored.content and stored.status == "failed":
        has_crashed = re.match(r"[A-Z]\w+: |its process ", stored.why or "")
        changed.refused = not has_crashed


def _cohort_rounds(stored: RunRecord, changed: RunRecord) -> None:
    """Older costs lack "cohort_rounds". Only a federated method has them, and only it has `down_bytes`."""
    if stored.down_bytes and "cohort_rounds" not in stored.cost.content:
        changed.cost = stored.cost.copy()
        changed.cost.cohort_rounds = stored.parameters.get("cohort_rounds", 1)


def _expected_rounds(stored: RunRecord, changed: RunRecord) -> None:
    """Old records have the rounds for ten digits as "expected_rounds", whatever the target was."""
    if "ten_digit_rounds" not in stored.content and stored.expected_rounds is not None:
        changed.ten_digit_rounds = stored.expected_rounds
        if stored.target:
            changed.expected_rounds = None


def _agent_ids(stored: RunRecord, changed: RunRecord) -> None:
    """For a problem without a data set, the file numbers the remaining agents from 0, and not by their ids."""
    if stored.data.name != "generated" or stored.remaining_agents == list(range(stored.graph.agents)):
        return
    holdings = [holding.copy() for holding in stored.data.agents]
    for holding, agent in zip(holdings, stored.remaining_agents, strict=False):
        holding.agent = agent
    changed.data = stored.data.copy()
    changed.data.agents = holdings
