"""Check the table [algorithm], and write out the defaults that the classes of its method, compressor and estimator have."""

import dataclasses
import json
import unicodedata
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from decentral.algorithms.choice import Origin, Source
from decentral.errors import ConfigError
from decentral.estimators.base import has_replacement
from decentral.experiment import auto_rounds, factors, written
from decentral.experiment.schema import Experiment, toml_values
from decentral.registry.first_keys import drop_new_defaults

GIVEN_AS_AUTO = Origin(Source.GIVEN, 'as "auto"')
"""The origin of estimator.every = "auto", which rounds = "auto" takes out of the table."""


def spelled_out(e: Experiment) -> Experiment:
    """Return the experiment whose table has all keys, but for those that rounds = "auto" leaves open."""
    fixed = _paper_values(e)
    table = {key: value for key, value in e.algorithm.items() if key not in fixed}
    if written.origin_of(e, "estimator.every") == GIVEN_AS_AUTO:
        table["estimator"] = table["estimator"] | {"every": "auto"}
    asked = e if table == e.algorithm else replace(e, algorithm=table)
    algorithm, estimator = asked.method()
    computed = [key for key in _computed_keys(algorithm, table) if key not in fixed]
    origins = dict.fromkeys(computed, Origin(Source.FORMULA))
    if fixed:
        algorithm = dataclasses.replace(algorithm, **fixed)
    if e.epochs:
        _check_epochs(estimator)
    filled: dict[str, Any] = {"name": table["name"]}
    if e.label is not None:
        filled["label"] = checked_label("algorithm.label", e.label)
    if scaled := factors.checked(e.factors, algorithm):
        if e.schedule.a and "step_size" in scaled:
            raise ConfigError("schedule.a sets the step size, so algorithm.factors.step_size has none: leave one out")
        filled[factors.FACTORS] = scaled
    for f in dataclasses.fields(algorithm):
        if f.init:
            value = getattr(algorithm, f.name)
            filled[f.name] = _component(value, table.get(f.name)) if dataclasses.is_dataclass(value) else value
    drop_new_defaults(filled, algorithm, "algorithm")
    filled["estimator"] = _component(estimator, table.get("estimator"))
    drop_new_defaults(filled["estimator"], estimator, "estimator")
    if e.has_auto_rounds:
        if reason := auto_rounds.why_not(asked):
            raise auto_rounds.refusal(reason)
        if table.get("estimator", {}).get("every") == "auto":
            origins["estimator.every"] = GIVEN_AS_AUTO
        auto_rounds.leave_open(filled, table)
    return written.with_table(e, toml_values(filled), origins)


def _paper_values(e: Experiment) -> dict[str, Any]:
    """Return the keys of [algorithm] that have the value of the method's paper."""
    return {key: value for key, value in e.algorithm.items() if written.origin_of(e, key).source is Source.PAPER}


def _computed_keys(method: Any, table: Mapping[str, Any]) -> list[str]:
    """Return the keys whose "auto" a method has replaced by a number in its constructor."""
    left_open = [f.name for f in dataclasses.fields(method) if f.init and table.get(f.name, f.default) == "auto"]
    return [key for key in left_open if isinstance(getattr(method, key), int | float)]


def _check_epochs(estimator: Any) -> None:
    if not has_replacement(estimator) and estimator.name != "full":
        raise ConfigError(f'estimator "{estimator.name}" does not draw in epochs: use "sgd" or "svrg", or give rounds')
    if getattr(estimator, "replacement", False):
        raise ConfigError("epochs draws each sample once per epoch: leave out estimator.replacement, or give rounds")


NOT_IN_LABELS = ("Cc", "Zl", "Zp", "Cs")
"""Unicode's categories of control characters and line breaks, and of surrogates, which no file can store."""


def checked_label(key: str, label: object) -> str:
    if (
        not isinstance(label, str)
        or not label.strip()
        or any(unicodedata.category(one) in NOT_IN_LABELS for one in label)
    ):
        given = json.dumps(label, ensure_ascii=False)
        raise ConfigError(f'{key} = {given}: give one line of text between quotes, e.g. "Proposed"')
    return label.strip()


def _component(value: Any, given: Any) -> dict[str, Any]:
    """The table of a component. It keeps the given name, which may refer to a user's file."""
    given = {"name": given} if isinstance(given, str) else given or {}
    inner = {f.name: getattr(value, f.name) for f in dataclasses.fields(value) if f.init}
    inner = {k: _component(v, given.get(k)) if dataclasses.is_dataclass(v) else v for k, v in inner.items()}
    return {"name": given.get("name", value.name), **inner} if hasattr(value, "name") else inner
