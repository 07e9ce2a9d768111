"""What rounds = "auto" means for a configuration: when it applies, and which keys it leaves open.

An open key is absent from the experiment's table [algorithm], which otherwise has all defaults.
"""

from collections.abc import Mapping
from typing import Any

from decentral import problems
from decentral.algorithms.abilities import is_isolated
from decentral.errors import AutoRoundsError, ConfigError
from decentral.experiment.error_floor import floor_of_method
from decentral.experiment.schema import Experiment
from decentral.registry import named

ESTIMATOR_KEYS = {
    "saga": ("batch", "sampling"),
    "svrg": ("batch", "sampling", "every"),
    "l-svrg": ("batch", "sampling", "probability"),
}
"""The keys that are chosen if the user leaves them out."""


def why_not(e: Experiment) -> str:
    """Return why rounds = "auto" does not apply to an experiment, or ""."""
    method, estimator = e.method()
    name = e.problem["name"]
    if name == "consensus" or not problems.load(name).convex:
        return f'it solves smooth convex losses, and problem "{name}" is not known to have them'
    for key in problems.nonsmooth.KEYS:
        if e.problem.get(key) and name in problems.NAMES:
            return f"it solves smooth problems, and problem.{key} is not smooth"
    if not e.target:
        return "it needs a target, such as target = { grad_norm_sq_worst = 1e-8 }"
    if not e.schedule.is_constant or e.algorithm.get("decay"):
        return "it needs a constant step size"
    if is_isolated(method):
        return "agents that do not communicate have no common optimum"
    if floor := floor_of_method(e):
        return f'{method.label} with estimator "{estimator.name}" does not converge to the optimum ({floor})'
    return ""


def refusal(reason: str) -> ConfigError:
    error = AutoRoundsError(f'rounds = "auto" does not apply: {reason}. Otherwise give a number of rounds')
    error.reason = reason
    return error


def leave_open(filled: dict[str, Any], given: Mapping[str, Any]) -> None:
    """Remove the defaults of the open keys from the table [algorithm]. A method with one step per round keeps it."""
    if "local_steps" not in given and filled.get("local_steps", 1) != 1:
        del filled["local_steps"]
    estimator = named(given.get("estimator", "full"), "algorithm.estimator")
    if estimator.get("every") == "auto":  # It is chosen as if it were left out.
        estimator = {key: value for key, value in estimator.items() if key != "every"}
        filled["estimator"]["every"] = 1
    for key in ESTIMATOR_KEYS.get(filled["estimator"]["name"], ()):
        if key in estimator:
            filled["estimator"].setdefault(key, estimator[key])
        else:
            filled["estimator"].pop(key, None)


def chooses_local_steps(e: Experiment) -> bool:
    """Whether the run chooses its local steps."""
    method, _ = e.method()
    if "local_steps" not in method.__dataclass_fields__:
        return False
    return e.algorithm.get("local_steps", "auto") == "auto" and method.local_steps != 1


def open_estimator_keys(e: Experiment) -> list[str]:
    table = e.algorithm["estimator"]
    return [key for key in ESTIMATOR_KEYS.get(table["name"], ()) if key not in table]
