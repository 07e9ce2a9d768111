"""Count the samples that a method uses in a round, and list its freedoms, such as local steps or momentum.

The samples of an agent are the local steps of the method × the steps of a local optimizer × the batch.
"""

import math
from dataclasses import fields
from typing import Any

from decentral import algorithms
from decentral.algorithms.base import UNRELAXED, freedoms, is_auto, local_steps_of
from decentral.algorithms.choice import Origin, Source
from decentral.errors import ConfigError
from decentral.estimators import LOCAL
from decentral.experiment.default_length import with_fixed_work
from decentral.experiment.published import is_bound
from decentral.experiment.schema import Experiment
from decentral.experiment.written import with_table


def _has(component: Any, name: str) -> bool:
    return any(field.name == name and field.init for field in fields(component))


def _by_probability(method: Any) -> bool:
    """Whether a round has 1/probability local steps, as in Scaffnew. A round of ProxSkip is a single step."""
    return hasattr(type(method), "local_steps") and not _has(method, "local_steps") and _has(method, "probability")


def has_random_steps(method: Any) -> bool:
    return _by_probability(method) and not getattr(method, "fixed_steps", False)


def steps_per_round(method: Any, estimator: Any) -> float:
    """The expected number of minibatches in a round, for a method without "auto"."""
    steps: float = 1 / method.probability if has_random_steps(method) else local_steps_of(method)
    return steps * estimator.steps if estimator.name in LOCAL else steps  # type: ignore[no-any-return]


def samples_per_round(method: Any, estimator: Any, size: float) -> float:
    """The expected samples in a round of an agent that has `size`. Snapshots of variance reduction do not count."""
    batch = getattr(estimator, "batch", None)
    if not isinstance(batch, int):
        return float(estimator.cost(size, steps_per_round(method, estimator), True))
    return steps_per_round(method, estimator) * min(batch, size)


def freedoms_of(method: Any, estimator: Any) -> list[str]:
    """The `freedoms` of a method, with the local steps and the momentum of a local optimizer."""
    found = set(freedoms(method))
    if estimator.name in LOCAL:
        found |= {"local steps"} if estimator.steps > 1 else set()
        moments = (getattr(estimator, name, 0) for name in ("momentum", "beta1", "outer_momentum"))
        found |= {"momentum"} if any(moments) else set()
    return sorted(found)


def open_freedoms(experiment: Experiment, method: Any) -> list[str]:
    """The freedoms that a search may take for a method, because the configuration has their keys on "auto"."""
    auto = {key for key, value in experiment.algorithm.items() if value == "auto"}
    relaxation = bool(auto & UNRELAXED.keys()) and method.relaxed
    if experiment.published and is_bound(method):
        relaxation = False
    searched = {
        "local steps": "local_steps" in auto,
        "over-relaxation": relaxation,
        "a longer dual step": "dual_step" in auto,
    }
    return [name for name, is_open in searched.items() if is_open]


def local_steps_key(experiment: Experiment) -> str:
    """The key that sets the gradient steps between two exchanges, or "". A probability is their reciprocal."""
    method, estimator = experiment.method()
    if _has(method, "local_steps"):
        return "algorithm.local_steps"
    if _by_probability(method) or isinstance(method, algorithms.ProxSkip):
        return "algorithm.probability"
    return "algorithm.estimator.steps" if estimator.name in LOCAL else ""


def with_samples(experiment: Experiment, samples: int, option: str) -> Experiment:
    """Set the batch size so that an agent uses `samples` samples per round. Raises ConfigError, which names the `option`."""
    experiment = with_fixed_work(experiment)
    method, estimator = experiment.method()
    given = f"{option} = {samples}"
    if experiment.has_auto_rounds:
        raise ConfigError(f'{given} and rounds = "auto" both set the samples of a round: leave one out')
    if isinstance(experiment.algorithm["estimator"].get("batch"), list | tuple):
        raise ConfigError(f"{given} sets the batch size of all agents: give estimator.batch one integer, not a list")
    if not isinstance(experiment.algorithm["estimator"].get("batch"), int):
        raise ConfigError(
            f'{given} sets the batch size, and estimator "{estimator.name}" of {method.label} has none: '
            'choose an estimator with minibatches, e.g. algorithm.estimator.name = "saga"'
        )
    if is_auto(method, key := "probability" if _by_probability(method) else "local_steps"):
        raise ConfigError(f'{given} needs the local steps of {method.label}: give algorithm.{key} a number, not "auto"')
    steps = steps_per_round(method, estimator)
    batch = round(samples / steps)
    if not math.isclose(batch * steps, samples, rel_tol=1e-3 if steps % 1 else 0.0):  # 0.3333 stands for a third
        raise ConfigError(
            f"{given} is not a multiple of the {steps:.4g} local steps per round of {method.label}: "
            "give a multiple, or change the local steps"
        )
    table = experiment.algorithm
    table = table | {"estimator": table["estimator"] | {"batch": batch}}
    origin = Origin(Source.FORMULA, f"{samples} samples per round, divided by {steps:.4g} local steps")
    return with_table(experiment, table, {"estimator.batch": origin})
