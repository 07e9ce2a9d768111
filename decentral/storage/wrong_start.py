"""Recognize stored results that a fault of an earlier release has harmed.

Edge variables and references of zero are right only for models that start at zero. So `Former.ZERO_START` has harmed
neural networks, and the restart after a loss of agents.
"""

from collections.abc import Mapping
from typing import Any

from decentral.releases import Former
from decentral.storage.run_record import RunRecord

WITH_EDGE_VARIABLES = ("lt-admm", "lt-admm-cc")
PUBLISHED_FROM_ZERO = ("choco-sgd", "beer", "dpdc", "dpdc2", "dpdc3")
WITH_REFERENCES = ("lead", "cedas", "cold", "dyna-cold", *PUBLISHED_FROM_ZERO)


def notice(config: Mapping[str, Any], record: RunRecord) -> str:
    """Return how an earlier release has harmed a stored run, or "" if it has not. Running it again corrects it.

    Args:
        config: The run's config.toml, or `Experiment.table()`.
        record: The run's run.json.
    """
    version = record.begun_by or record.version
    if Former.NO_INNER_MIXING.holds_in(version) and _lacks_mixing(config, record):
        return f"decentral {version} ran this method with mixing_step = 0, which can leave agents with different data far apart"
    if Former.BLOCK_GAINS.holds_in(version) and _trains_network_with_gains(config):
        return f'decentral {version} ran this method with gains = "block", which can slow embeddings and badly scaled weights'
    is_published_nids = config.get("published") and config.get("algorithm", {}).get("name") == "nids"
    if Former.NO_FIRST_STEP.holds_in(version) and is_published_nids:
        return f"decentral {version} ran this method without the plain gradient step with which its paper begins"
    harm = _harm(config)
    if not Former.ZERO_START.holds_in(version) or not harm:
        return ""
    if config.get("x0", "zero") != "zero":
        return f"decentral {version} initialized this method wrongly, which {harm} in the first round"
    if any(loss.round for loss in record.lost):
        return f"decentral {version} restarted this method wrongly after the loss of agents, which {harm}"
    return ""


def _lacks_mixing(config: Mapping[str, Any], record: RunRecord) -> bool:
    """Return whether "lt-admm-cc-inner" ran without mixing, although its configuration does not ask for that."""
    algorithm = config.get("algorithm", {})
    if algorithm.get("name") != "lt-admm-cc-inner" or algorithm.get("mixing_step") == 0:
        return False
    return not record.parameters.get("mixing_step")


def _trains_network_with_gains(config: Mapping[str, Any]) -> bool:
    algorithm = config.get("algorithm", {})
    is_network = config.get("problem", {}).get("name") in ("torch", "task")
    return is_network and algorithm.get("name") == "lt-admm-cc-inner" and algorithm.get("optimizer") != "sgd"


def _harm(config: Mapping[str, Any]) -> str:
    """Return what variables of zero did to models that were not zero, or "" if they were right for this method."""
    algorithm = config.get("algorithm", {})
    name = algorithm.get("name")
    if name in WITH_EDGE_VARIABLES:
        return "shrank the models toward zero"
    if name in PUBLISHED_FROM_ZERO and config.get("published"):
        return ""
    if name in WITH_REFERENCES and algorithm.get("compressor", {}).get("name", "identity") != "identity":
        return "added the compression error of a whole model"
    return ""
