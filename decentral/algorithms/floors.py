"""The causes of an error floor. `experiment.error_floor` tells which of them a run has."""

from typing import Any

from decentral.algorithms.base import compressor_of, local_steps_of
from decentral.algorithms.parts import parts_of
from decentral.estimators import LOCAL
from decentral.estimators.optimizers import ADAMW_FLOOR

LOCAL_FLOOR = "local steps leave a bias on heterogeneous data"
COMPRESSION_FLOOR = "the compression error does not vanish at the optimum"
CLIENTS_FLOOR = "a random choice of clients leaves a noise floor"
WEIGHT_DECAY_FLOOR = "weight_decay is not part of the loss"
MINIBATCH_FLOOR = "minibatch gradients without variance reduction leave a noise floor at constant steps"
SNAPSHOT_FLOOR = "random snapshots leave a noise floor at constant steps"
NOISE_FLOOR = "network.noise leaves a noise floor"
DELAY_FLOOR = "late messages leave a bias"
INTERVENTION_FLOOR = "the intervention or the attackers may keep the honest agents from their optimum"
CONDITIONAL = (ADAMW_FLOOR, LOCAL_FLOOR, COMPRESSION_FLOOR)
"""The values of `Algorithm.floor` that describe a method's usual keys. With other keys it may be exact."""


def of_method(method: Any, estimator: Any, agents: int) -> list[str]:
    """Return the causes that lie in a method and its estimator."""
    return [*_of_recursion(method, agents), *_of_estimator(estimator)]


def in_words(causes: list[str]) -> str | None:
    """Return one text for these causes, or None if there are none."""
    causes = list(dict.fromkeys(causes))
    if not causes:
        return None
    if len(causes) == 1:
        return causes[0]
    return f"possible causes: {'; '.join(causes)}"


def _of_recursion(method: Any, agents: int) -> list[str]:
    if not method.floor:
        return []
    causes = []
    if method.floor not in CONDITIONAL:
        causes.append(str(method.floor))  # A user's parameter may have this name.
    if method.floor == LOCAL_FLOOR and local_steps_of(method) * parts_of(method) > 1:
        causes.append(LOCAL_FLOOR)
    if method.floor in CONDITIONAL and method.common:
        if compressor_of(method).name != "identity":
            causes.append(COMPRESSION_FLOOR)
        if 0 < getattr(method, "clients", 0) < agents:
            causes.append(CLIENTS_FLOOR)
    if rule := getattr(method, "optimizer_rule", None):
        if rule.is_adamw:
            causes.append(ADAMW_FLOOR)
        if rule.weight_decay:
            causes.append(WEIGHT_DECAY_FLOOR)
    return causes


def _of_estimator(estimator: Any) -> list[str]:
    causes = []
    if estimator.name in ("sgd", *LOCAL):
        causes.append(MINIBATCH_FLOOR)
    if estimator.name in LOCAL and estimator.steps > 1:
        causes.append(LOCAL_FLOOR)
    if estimator.name == "adamw":
        causes.append(ADAMW_FLOOR)
    if getattr(estimator, "weight_decay", 0):
        causes.append(WEIGHT_DECAY_FLOOR)
    return causes
