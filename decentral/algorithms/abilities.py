"""How a method follows a schedule, a nonsmooth term and the mixing weights, and the messages about those that cannot."""

from typing import Any

from decentral import algorithms
from decentral.algorithms.checks import declared
from decentral.algorithms.family import built_in_recursion
from decentral.errors import ConfigError
from decentral.graph.weights import MixingMatrix
from decentral.neighborhood import Neighborhood
from decentral.problems.nonsmooth import Nonsmooth
from decentral.state import Agents

NOT_CHOSEN = ("metropolis", "its own", "uniform")
"""The names of mixing matrices that a method may ignore without a warning."""


def has_one_model(method: Any) -> bool:
    """Whether the agents' models are equal after every round."""
    return bool(method.common) and not getattr(method, "keeps_local_models", False)


def is_isolated(method: Any) -> bool:
    """Whether the agents never communicate, so that none of them has the mean model."""
    return built_in_recursion(method) is algorithms.NoCommunication


def evaluates_common(method: Any) -> bool:
    """Whether a run evaluates and exports the array `common` of the method's state, and not the agents' mean."""
    return getattr(method, "keeps_local_models", False) is True and getattr(method, "evaluate", "") == "common"


def exchanges_mean(method: Any) -> bool:
    """Whether the method is LT-ADMM-CC with AdamW and exchange = "mean"."""
    return getattr(method, "exchange", "") == "mean" and evaluates_common(method)


def check_schedule(method: Any) -> None:
    """Raise ConfigError unless the method can follow a schedule."""
    if not hasattr(method, "step_size") or declared(method, "step_units") is None:
        raise ConfigError(
            f"{method.label} cannot follow [schedule]: leave that table out. A method of your own needs the field "
            "step_size, and the class attribute step_units, which names the arrays that are proportional to it"
        )


def follow_step(method: Any, state: Any, ratio: float, hood: Neighborhood) -> None:
    """Adapt a state to a step size that is `ratio` times the previous one, so that a fixed point stays one."""
    for name in method.step_units:
        array = getattr(state, name)
        if array is not None:
            array *= ratio
    if hasattr(method, "rescale"):
        method.rescale(state, ratio, hood)


def uses_weights(method: Any) -> bool:
    """Whether a method's iterates depend on the mixing weights. That is assumed of a user's `round`, unless it says otherwise."""
    if declared(method, "ignores_mixing") is True:
        return getattr(method, "weighted", False)
    if built_in_recursion(method) is None:
        return True
    return not (method.common or is_isolated(method))


def warn_unused_weights(method: Any, matrix_name: str) -> list[str]:
    """Return a warning if the user chose mixing weights, and the method does not use them."""
    if matrix_name in NOT_CHOSEN or uses_weights(method):
        return []
    instead = "it uses only the edges of the graph"
    if method.common:
        instead = "it averages over all agents"
    if is_isolated(method):
        instead = "it sends nothing"
    if hasattr(method, "weighted"):
        instead += ". For the weighted Laplacian I - W, set algorithm.weighted = true"
    return [f'{method.label} ignores the mixing weights ("{matrix_name}"): {instead}']


def nonsmooth_of(oracle: Any) -> Nonsmooth | None:
    """Return the nonsmooth term of an oracle's problem, if it has one."""
    return getattr(getattr(oracle, "problem", None), "nonsmooth_term", None)


def check_proximal(method: Any, term: Nonsmooth | None) -> None:
    """Raise ConfigError if there is a nonsmooth term that the method would ignore."""
    own_label = declared(method, "proximal")  # A user's method may have a hyperparameter of this name.
    if term is None or (isinstance(own_label, str) and own_label):
        return
    labels = {name: declared(algorithms.load(name), "proximal") for name in algorithms.NAMES}
    able = ", ".join(f'"{name}" ({label})' for name, label in labels.items() if label)
    raise ConfigError(f"{term} needs proximal steps, which {method.label} does not make. Use one of {able}")


def check_masses(method: Any, weights: MixingMatrix) -> None:
    """Raise ConfigError if the mixing matrix has masses, with which the method is not known to be exact."""
    if weights.masses is None or declared(method, "takes_masses") is True:
        return
    able = ", ".join(f'"{name}"' for name in algorithms.NAMES if declared(algorithms.load(name), "takes_masses"))
    raise ConfigError(
        f'{method.label} does not support graph.weights = "{weights.name}": leave it out, or use one of {able}'
    )


def proximal_step(oracle: Any, x: Agents, step: float) -> None:
    """Apply the proximal operator of the problem's nonsmooth term to each row of x, in place. Without one, do nothing."""
    if (term := nonsmooth_of(oracle)) is not None:
        x[...] = term.apply(x, step)


def should_agree(method: Any) -> bool:
    """Return whether each agent has a model of its own that is meant to fit the data of all agents."""
    if declared(method, "personalized") or declared(method, "common"):
        return False
    return not (is_isolated(method) or has_one_model(method) or evaluates_common(method))
