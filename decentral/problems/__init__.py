"""The registry of problems, which define the agents' local losses f_i. `base.Problem` defines their interface."""

import dataclasses
import functools
import inspect
from collections.abc import Mapping
from typing import Any

from decentral.errors import ConfigError, unknown_key
from decentral.kernels.csr import is_sparse
from decentral.problems import nonsmooth
from decentral.problems.base import FILLED, OwnData, Problem, gradient
from decentral.problems.penalty import NonsmoothOfWeights
from decentral.registry import Registry, construct, named, own_files
from decentral.registry.first_keys import drop_new_defaults
from decentral.registry.type_hints import type_hints

_REGISTRY = Registry("problem", "problem.name", {
    "logistic": "linear_models:Logistic",
    "nonconvex-logistic": "linear_models:NonconvexLogistic",
    "least-squares": "linear_models:LeastSquares",
    "softmax": "softmax:Softmax",
    "quadratic": "quadratic:Quadratic",
    "consensus": "consensus:Consensus",
    "torch": "decentral.networks.array_problem:TorchModule",
    "task": "decentral.networks.task_problem:TaskProblem",
}, Problem)  # fmt: skip
NAMES = tuple(_REGISTRY.known)
LINEAR = ("logistic", "nonconvex-logistic", "least-squares", "softmax")
LOSS_METHODS = {"loss", "derivative", "curvature", "both", "error_rate", "judge", "outputs", "distill", "constants"}
"""A subclass of a linear problem that replaces only these still has our penalty."""
AUTO = "auto"
PRECONDITION = "precondition"
SHARED_KEYS = (*nonsmooth.KEYS, PRECONDITION)
"""The keys of [problem] that are no fields of its class."""
__all__ = ["NAMES", "OwnData", "Problem", "build", "gradient", "keys_of", "load", "resolved", "takes_sparse"]
__getattr__ = _REGISTRY.attribute  # from decentral.problems import Logistic


def load(name: str) -> Any:
    """Return the class for a registered name, "package.module:Class" or "path/to/file.py:Class", or raise ConfigError."""
    return _REGISTRY.load(name)


def resolved(table: dict[str, Any]) -> dict[str, Any]:
    """Return the [problem] table with its defaults filled in, except those that `first_keys` drops.

    They are the defaults of benchmark data, which also replace "auto".

    Raises:
        ConfigError: If the problem or a key is unknown, or a value is invalid.
    """
    values = named(table, "problem")
    if "task" in values and values.get("name", "torch") == "torch":
        values["name"] = "task"
    name = values.pop("name", "logistic")
    kind = load(name)
    if is_linear(name) and values.get("l2") == AUTO:
        del values["l2"]
    term = pop_nonsmooth(kind, values)
    preconditions = _pop_precondition(name, term, values)
    keys = keys_of(kind, values)
    filled = {"name": name, **dataclasses.asdict(keys)}
    if preconditions:
        filled[PRECONDITION] = True
    drop_new_defaults(filled, keys, "problem", kind)
    return filled | (term.given() if term else {})


def pop_nonsmooth(kind: Any, values: dict[str, Any]) -> nonsmooth.Nonsmooth | None:
    """Remove the keys of the nonsmooth term from those of [problem], and return it. A problem keeps its own `l1`."""
    own = {field.name for field in dataclasses.fields(kind.table or _table(kind))}
    for key in values:
        if key not in (*own, *SHARED_KEYS) and "params" not in own:  # `construct` has a hint about `params`.
            raise ConfigError(unknown_key("key in [problem]", key, own | {*SHARED_KEYS}))
    given = {key: values.pop(key) for key in nonsmooth.KEYS if key in values and key not in own}
    term = construct(nonsmooth.Nonsmooth, given, "problem")
    return term if term.given() else None


def _pop_precondition(name: str, term: nonsmooth.Nonsmooth | None, values: dict[str, Any]) -> bool:
    """Remove the key `precondition` from those of [problem], and return its value. A problem keeps its own such key."""
    kind = load(name)
    if any(field.name == PRECONDITION for field in dataclasses.fields(kind.table or _table(kind))):
        return False
    value = values.pop(PRECONDITION, False)
    if value == AUTO:
        return False
    if not isinstance(value, bool):
        raise ConfigError(f'problem.precondition = {value!r}: give true, false or "auto"')
    if value and not has_ridge(name):
        raise ConfigError(
            f'problem.precondition works with linear models that have the l2 penalty, but the problem is "{name}": remove it'
        )
    if value and term is not None and term.prox:
        raise ConfigError(f"problem.precondition scales the weights, which would change {term}: remove one of them")
    return value


def can_precondition(table: Mapping[str, Any]) -> bool:
    """Whether a resolved table [problem] allows the change of `coordinates`."""
    return has_ridge(table["name"]) and "prox" not in table


def has_nonsmooth_term(table: Mapping[str, Any]) -> bool:
    """Whether a resolved table [problem] of a built-in problem has one. Its `coordinates` then rotate nothing."""
    return bool(table.keys() & nonsmooth.KEYS)


def preconditioning_of(table: Mapping[str, Any]) -> Any:
    """Return whether a resolved table [problem] asks for the change of `coordinates`: True, False or "auto"."""
    return has_ridge(table["name"]) and table.get(PRECONDITION, False)


def build(table: dict[str, Any], own: OwnData) -> Problem:
    """Create the losses of the local agents from a [problem] table and their data `own`. Raises ConfigError or ProblemError."""
    values = dict(table)
    kind = load(values.pop("name"))
    term = pop_nonsmooth(kind, values)
    _pop_precondition(table["name"], term, values)
    if own.l2_by_feature is not None:
        values["l2"] = float(own.l2_by_feature.max())
    keys = keys_of(kind, values)
    if own.has_free_intercept:
        if not can_free_intercept(kind):
            raise ConfigError(
                f'data.intercept = "free" works with the problems {", ".join(LINEAR)} and subclasses that change only the loss, '
                f'but the problem is "{table["name"]}": give true or false'
            )
        if term is not None:
            term = NonsmoothOfWeights(**term.given(), features=own.X.shape[1])
    if is_sparse(own.X):
        kind = _sparse_kinds().get(kind, kind)
    with own_files.running(table["name"]):
        problem: Problem = kind.build(own, keys)
    if term is not None:
        problem.nonsmooth_term = term
    return problem


def is_linear(name: str) -> bool:
    """Whether this problem is a linear or softmax model with a built-in penalty."""
    return name in LINEAR or (name not in NAMES and can_free_intercept(load(name)))


def has_ridge(name: str) -> bool:
    """Whether it `is_linear`, and its penalty is (l2/2)‖w‖²."""
    from decentral.problems.linear_models import NonconvexLogistic

    return is_linear(name) and not issubclass(load(name), NonconvexLogistic)


def is_linear_class(kind: Any) -> bool:
    from decentral.problems.linear_models import LinearModel
    from decentral.problems.softmax import Softmax

    return issubclass(kind, LinearModel | Softmax)


@functools.cache
def can_free_intercept(kind: Any) -> bool:
    """Whether this class is a linear model that differs from ours at most in its loss. Other methods may apply a penalty."""
    if not is_linear_class(kind) or kind.table is not None or hasattr(kind, PRECONDITION):
        return False
    ours = next(parent for parent in kind.__mro__ if parent.__module__.startswith("decentral.problems."))
    methods = {name for name, _ in inspect.getmembers_static(ours, inspect.isroutine) if not name.startswith("__")}
    kept = methods - LOSS_METHODS
    return all(inspect.getattr_static(kind, name) is inspect.getattr_static(ours, name) for name in kept)


def takes_sparse(kind: Any) -> bool:
    """Whether `build` accepts sparse samples for this class. A subclass of a built-in problem may rely on dense ones."""
    return kind in _sparse_kinds() or bool(getattr(kind, "accepts_sparse", False))


def _sparse_kinds() -> dict[Any, Any]:
    from decentral.problems.sparse_models import KINDS

    return KINDS


def keys_of(kind: Any, values: dict[str, Any]) -> Any:
    """Validate the keys of [problem] other than `name`, and return them as a dataclass.

    Its class is `kind.table`, or else one that is generated from the fields of the problem.
    """
    return construct(kind.table or _table(kind), values, "problem")


@functools.cache  # A run calls this repeatedly, and each call takes milliseconds.
def _table(kind: Any) -> Any:
    hints = type_hints(kind)
    fields = [f for f in dataclasses.fields(kind) if f.init and f.name not in FILLED]
    return dataclasses.make_dataclass(
        kind.__name__,
        [
            (f.name, hints[f.name], dataclasses.field(default=f.default, default_factory=f.default_factory))
            for f in fields
        ],
        frozen=True,
    )
