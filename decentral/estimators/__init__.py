"""Local gradient estimators (full, sgd, saga, svrg, l-svrg) and local optimizers (adamw, momentum). See `Estimator`.

A local optimizer takes several steps from x and returns x minus the result, so "auto" means a step_size of 1.
"""

from typing import Any

from decentral.errors import ConfigError
from decentral.estimators.base import Estimator, Memory
from decentral.estimators.oracle import Oracle
from decentral.registry import Registry, construct

_REGISTRY = Registry("estimator", "algorithm.estimator.name", {
    "full": "sgd:Full",
    "sgd": "sgd:SGD",
    "saga": "saga:SAGA",
    "svrg": "svrg:SVRG",
    "l-svrg": "svrg:LooplessSVRG",
    "adamw": "local:AdamW",
    "momentum": "local:Momentum",
}, parts=("name", "init", "begin", "estimate", "cost"))  # fmt: skip
NAMES = tuple(_REGISTRY.known)
LOCAL = ("adamw", "momentum")
"""The estimators that return the displacement of a local optimizer instead of a gradient."""
__all__ = ["LOCAL", "NAMES", "Estimator", "Memory", "Oracle", "build", "load"]
__getattr__ = _REGISTRY.attribute  # from decentral.estimators import SAGA


def load(name: str) -> Any:
    """Return the class of an estimator, given a registered name, "package.module:Class" or "file.py:Class". Raises ConfigError."""
    return _REGISTRY.load(name)


def build(table: dict[str, Any]) -> Any:
    """Create an estimator from its table in a configuration, such as ``{"name": "saga", "batch": 8}``.

    Raises:
        ConfigError: If the name or a parameter is unknown, or a user-defined class lacks a member of `Estimator`.
    """
    values = dict(table)
    name = values.pop("name", "full")
    if name == "full" and {"batch", "batch_size"} & values.keys():
        raise ConfigError('the estimator "full" has no batch: write estimator = { name = "sgd", batch = 32 }')
    return construct(load(name), values, "algorithm.estimator", name)
