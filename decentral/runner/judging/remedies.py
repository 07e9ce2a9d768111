"""The changes to a configuration that may cure a failed run. `advice` finds out which of them are needed.

They follow from the fields of the method and from its compressor, so they cover user-defined methods too.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any

from decentral.algorithms.amplifiers import STEP, is_strong, mixing_field
from decentral.algorithms.base import compressor_of
from decentral.autotune.safer import safer
from decentral.estimators import LOCAL
from decentral.experiment import Experiment
from decentral.experiment.published import paper_values
from decentral.experiment.remedy import Remedy
from decentral.problems import AUTO, preconditioning_of
from decentral.storage.run_record import Cause, RunRecord

SHORTER_STEPS = 3
"""The divisor of the step size for agents that drift apart without local steps."""
HARMLESS_VARIANCE = 0.05
"""An unbiased compressor with at most this relative variance is not suspected at first."""
COMPRESSORS = ("eden:2", "eden:4", "quantize:8")
"""Replacements for a compressor, from the fewest bytes to the smallest error."""
STEPS_BACK = 2
"""How many steps of `safer` are tried."""
LONGER_STEPS = 10
"""The factor of a step size that may have been too short."""


@dataclass(frozen=True)
class Change:
    """Another value for one key.

    Attributes:
        key: The dotted key.
        value: The value that is most likely to work.
        preferred: Values that are better if they work too, the best first.
    """

    key: str
    value: object
    preferred: tuple[object, ...] = ()

    @property
    def remedy(self) -> Remedy:
        return Remedy("", self.key, self.value)


PRECONDITION_KEY = "problem.precondition"
LAZY_WEIGHTS = ("graph.weights",)
SCALED_DATA = ("data.scale", "data.intercept")
"""The keys that a warning of the set-up may advise."""


def remedies(e: Experiment, record: RunRecord) -> list[list[Change]]:
    """Return sets of changes for a failed run with this run.json, the most promising set first.

    Within a set, the changes that alter the experiment most come first.
    """
    likely, unlikely = _suspects(e, record)
    additions = [
        [],
        _if_warned(SCALED_DATA, record),
        *([*_same_coordinates(e, record), step] for step in _other_step_sizes(e, record)),
        unlikely,
    ]
    found = [[change] for change in _less_mixing(e, record)]
    if unscaled := _unscaled(e):
        found.insert(0, unscaled)
    for added in additions:
        keys = {change.key for change in added}
        remedy = added + [change for change in likely if change.key not in keys]
        if remedy and remedy not in found:
            found.append(remedy)
    return found


def _same_coordinates(e: Experiment, record: RunRecord) -> list[Change]:
    """Return what must go with a step size that is derived from the run's. Alone, it would switch preconditioning off."""
    if preconditioning_of(e.problem) == AUTO and record.problem.is_preconditioned:
        return [Change(PRECONDITION_KEY, True)]
    return []


def _unscaled(e: Experiment) -> list[Change]:
    return [Change(f"algorithm.factors.{key}", 1.0) for key, factor in e.factors.items() if factor != 1]


def _less_mixing(e: Experiment, record: RunRecord) -> Iterator[Change]:
    """Lower the mixing that "auto" chose under strong compression, before the compressor is suspected."""
    method, _ = e.method()
    name = mixing_field(method)
    if name and is_strong(method, record.problem.d) and not record.began_again and record.cause != Cause.SLOW:
        yield from _safer_values(method, "algorithm", name, record.parameters[name])


def _safer_values(method: Any, table: str, key: str, failed: float) -> Iterator[Change]:
    for n in range(1, STEPS_BACK + 1):
        if values := safer(method, None, {key: failed}, n):
            yield Change(f"{table}.{key}", float(f"{values[key]:.2g}"))


def first_guess(e: Experiment, record: RunRecord) -> list[Change]:
    """Return the changes that may be advised without a trial, or [] if only trials can tell the causes apart."""
    if unscaled := _unscaled(e):
        return unscaled
    if any(_easier_setting(e)):
        return []
    likely, _ = _suspects(e, record)
    return likely or _if_warned(SCALED_DATA, record)


def _suspects(e: Experiment, record: RunRecord) -> tuple[list[Change], list[Change]]:
    """Return the changes that undo the likely causes of a failure, and those for the unlikely ones."""
    method, estimator = e.method()
    published = paper_values(method, {}, e.network.delivers_all(method)) if e.published else {}
    likely = [*_if_warned(LAZY_WEIGHTS, record), *_other_compressor(method, record.problem.d)]
    unlikely = list(_easier_setting(e))
    resets = [*_defaults(method, "algorithm", published), *_defaults(estimator, "algorithm.estimator", {})]
    for change in resets:
        is_step_size = change.value == "auto" or isinstance(change.value, float)
        if is_step_size or change.key == "algorithm.form":
            likely.append(change)
        else:
            unlikely.append(change)
    if compressor_of(method).name != "identity":
        unlikely.append(Change("algorithm.compressor", "identity"))
    return likely, unlikely


def against_drift(e: Experiment, record: RunRecord) -> list[Change]:
    """Return changes with which the agents move less between two exchanges, and as far in the whole run, or []."""
    method = record.parameters
    table, optimizer = _optimizer(record)
    if optimizer is not method and optimizer["steps"] > 1:
        factor = optimizer["steps"]
        change = Change(f"{table}.steps", 1)
    elif method.get("local_steps", 1) > 1:
        factor = method["local_steps"]
        change = Change("algorithm.local_steps", 1)
    elif isinstance(step := optimizer.get("step_size"), float) and not e.schedule.a:
        factor = SHORTER_STEPS
        change = Change(f"{table}.step_size", float(f"{step / factor:.2g}"))
    else:
        return []
    durations: dict[str, Any] = {}
    if not e.epochs:
        durations["rounds"] = e.rounds
    elif change.key.endswith("step_size"):  # With fewer local steps, the same epochs have more rounds.
        durations["epochs"] = e.epochs
    for key in ("warm_up", "cosine"):
        durations[f"{table}.{key}"] = optimizer.get(key)
    for key in ("warm_up", "linear", "cosine", "a", "b"):
        durations[f"schedule.{key}"] = getattr(e.schedule, key)
    stretched = {key: _stretched(length, factor) for key, length in durations.items() if length}
    if e.schedule.milestones:
        stretched["schedule.milestones"] = [_stretched(k, factor) for k in e.schedule.milestones]
    changes = [change, *(Change(key, value) for key, value in stretched.items())]
    if change.key.endswith(STEP):
        changes += _same_coordinates(e, record)
    return changes


def _stretched(length: Any, factor: float) -> Any:
    if isinstance(length, str):  # a share of the run
        return length
    return factor * length


def _defaults(component: Any, table: str, published: Mapping[str, Any]) -> Iterator[Change]:
    """Reset each given hyperparameter of a method or an estimator. A smaller batch would only add noise."""
    for field in fields(component):
        default = published.get(field.name, field.default)
        if (
            not field.init
            or field.name in ("batch", "replacement", "proportional")
            or not isinstance(default, str | float | int)
        ):
            continue
        given = getattr(component, field.name)
        if given not in (default, "auto"):
            yield Change(f"{table}.{field.name}", default)


def _other_compressor(method: Any, d: int) -> Iterator[Change]:
    """Replace a compressor that the user chose, if it is biased or noisy on vectors of d entries."""
    compressor = compressor_of(method)
    if compressor.name == "auto" or compressor == compressor_of(type(method)):
        return
    omega = compressor.omega(d)
    if not compressor.relative or omega is None or omega > HARMLESS_VARIANCE:
        yield Change("algorithm.compressor", COMPRESSORS[-1], COMPRESSORS[:-1])


def _if_warned(keys: tuple[str, ...], record: RunRecord) -> list[Change]:
    """Return the changes of these keys that a warning of the run asks for."""
    return [Change(key, record.advised[key]) for key in keys if key in record.advised]


def _easier_setting(e: Experiment) -> Iterator[Change]:
    if not e.network.delivers_all(e.method()[0]):
        yield Change("network", {})
    if e.dtype != "float64" and e.kind.seeks_exact_optimum:
        yield Change("dtype", "float64")


def _optimizer(record: RunRecord) -> tuple[str, Mapping[str, Any]]:
    """Return the name and the values of the table that holds the step size: a local optimizer's, or else the method's."""
    parameters = record.parameters
    if parameters["estimator"]["name"] in LOCAL:
        return "algorithm.estimator", parameters["estimator"]
    return "algorithm", parameters


def _other_step_sizes(e: Experiment, record: RunRecord) -> Iterator[Change]:
    """Shorter step sizes than the run used, and a longer one."""
    table, parameters = _optimizer(record)
    step = parameters.get(STEP)
    if not isinstance(step, float):
        return
    if record.cause != Cause.SLOW:
        yield from _safer_values(e.method()[0], table, STEP, step)
    yield Change(f"{table}.{STEP}", float(f"{LONGER_STEPS * step:.2g}"))
