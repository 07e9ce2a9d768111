"""The defaults that depend on other keys, as one ordered list of `RULES`. Each gives a value, and says why.

Any other default stands beside its key: in `schema`, or in the class of a method, a compressor or a problem. What only the
data can tell is left as "auto" here, and `preparation.settings` settles it.

A rule sees the values of the rules before it, and never replaces one that the user gave. To add one, write a function
and enter it in `RULES`. If it changes a value that stored runs have, it changes their digest: see `releases`.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from decentral import data, problems
from decentral.algorithms.abilities import exchanges_mean, is_isolated
from decentral.algorithms.choice import Origin, Source
from decentral.data.dataset import FREE
from decentral.estimators.base import has_replacement
from decentral.experiment import auto_rounds
from decentral.experiment.digest import BENCHMARK, BY_FORMAT
from decentral.experiment.error_floor import floor_of_method
from decentral.experiment.published import paper_values
from decentral.experiment.schema import Experiment
from decentral.experiment.spacing import record_every
from decentral.metrics.names import ERRORS, GRADIENTS
from decentral.problems import AUTO

BENCHMARK_L2 = 0.1
TARGET = {"grad_norm_sq_worst": 1e-8}
MOST_ROUNDS = 100_000
TABLE_SUFFIXES = {".csv", ".tsv", ".xlsx", ".xls", ".ods", ".parquet"}


class Default(NamedTuple):
    """A value, and the reason that `decentral show` prints beside it."""

    value: Any
    why: str
    source: Source = Source.DEFAULT

    @property
    def origin(self) -> Origin:
        return Origin(self.source, self.why)


@dataclass(frozen=True)
class Rule:
    """The default of one key.

    Attributes:
        key: The dotted key. If it ends with a dot, the value is a dictionary with several keys of that table.
        choose: It returns the default, or None if the key keeps its general one.
        is_stored: Whether the value enters the configuration and its digest. Otherwise `value_of` finds it when needed.
    """

    key: str
    choose: Callable[[Experiment], Default | None]
    is_stored: bool = True


# --- what the problem implies ---


def _start(e: Experiment) -> Default:
    return Default(e.kind.problem_class.x0, "the start of this problem")


def _dtype(e: Experiment) -> Default | None:
    if e.kind.has_own_dtype:
        return Default("model", "a task keeps the type of its module")
    return None


def _data_name(e: Experiment) -> Default | None:
    if e.kind.is_task or e.kind.problem_class.makes_data:
        return None
    if "path" in e.data or "per_rank" in e.data:
        return Default("file", "[data] has a path or arrays")
    return Default("synthetic", "[data] names no samples")


def _method_name(e: Experiment) -> Default | None:
    if name := e.kind.problem_class.method:
        return Default(name, "the method of this problem")
    return None


def _estimator_name(e: Experiment) -> Default | None:
    if e.kind.is_task:
        return Default("sgd", "a task trains on minibatches")
    return None


def _batch(e: Experiment) -> Default | None:
    if e.kind.is_task and e.algorithm["estimator"]["name"] in ("sgd", "svrg", "l-svrg"):
        return Default(32, "the usual batch of a task")
    return None


# --- the objective; see `own_data` ---


def _weighting(e: Experiment) -> Default:
    if e.has_own_data:
        return Default("samples", "own data get the loss of the pooled samples")
    return Default("equal", "the agents of a benchmark count alike")


def _intercept(e: Experiment) -> Default:
    if e.objective != BENCHMARK and problems.is_linear(e.problem["name"]):
        return Default(FREE, "a linear model as scikit-learn fits it")
    return Default(False, "no intercept, as in the papers")


def _penalty(e: Experiment) -> Default | None:
    if not problems.is_linear(e.problem["name"]):
        return None
    has_own_default = e.kind.problem_class.l2 != BENCHMARK_L2
    if not e.has_own_data or has_own_default:
        return Default(e.problem["l2"], "the penalty of this problem's class")
    return Default(AUTO, "own data get the penalty of scikit-learn")


def _coordinates(e: Experiment) -> Default | None:
    if not states_coordinates(e):
        return None
    if problems.can_precondition(e.problem):
        return Default(AUTO, "own data may be badly scaled")
    return Default(False, "this penalty allows no other coordinates")


def states_coordinates(e: Experiment) -> bool:
    """Whether [problem] has the key `precondition` even if it is false. Without it, a stored run has `Former` defaults."""
    name = e.problem["name"]
    if not problems.is_linear(name) or not e.has_own_data:
        return False
    if name not in problems.LINEAR:
        return True
    is_unscaled = e.objective == BY_FORMAT and problems.has_nonsmooth_term(e.problem)
    return problems.can_precondition(e.problem) and not is_unscaled


def keeps_coordinates(e: Experiment) -> bool:
    """Whether problem.precondition is "auto" beside a fixed step size, and so cannot turn itself on."""
    if problems.preconditioning_of(e.problem) != AUTO:
        return False
    method, estimator = e.method()
    step_sizes = (getattr(method, "step_size", None), getattr(estimator, "step_size", AUTO))
    return bool(e.schedule.a) or any(step_size != AUTO for step_size in step_sizes)


# --- the method ---


def _published_values(e: Experiment) -> Default | None:
    if not e.published:
        return None
    method, _ = e.method()
    return Default(
        paper_values(method, e.algorithm, e.network.delivers_all(method) and not e.network.changes_arrivals),
        "",
        Source.PAPER,
    )


def _replacement(e: Experiment) -> Default | None:
    if e.epochs and has_replacement(e.method()[1]):
        return Default(False, "an epoch draws each sample once")
    return None


def _topology(e: Experiment) -> Default | None:
    if exchanges_mean(e.method()[0]):
        return Default("complete", "the method averages over all agents")
    return None


# --- the length ---


def _target(e: Experiment) -> Default | None:
    """The target is that of `decentral init`. The run goes on beyond it until its coefficients are accurate."""
    if e.epochs or "rounds" in e.sources or not _seeks_coefficients(e):
        return None
    return Default(dict(TARGET), "an exact method solves a linear model on own data")


def _rounds(e: Experiment) -> Default | None:
    if not has_default_target(e):
        return None
    has_constants = getattr(e.kind.problem_class, "largest_curvature", 1) > 0
    if has_constants and not auto_rounds.why_not(e) and not getattr(e.method()[0], "decay", 0):
        return Default("auto", "the run goes on until its default target")
    if e.schedule.has_shares:  # The length decides its step sizes.
        return None
    return Default(e.max_rounds or MOST_ROUNDS, "a limit on the way to the default target")


def _max_rounds(e: Experiment) -> Default | None:
    if has_default_target(e) and e.has_auto_rounds:
        return Default(MOST_ROUNDS, "a limit in case the default target is out of reach")
    return None


def _newton_finish(e: Experiment) -> Default | None:
    if has_default_target(e) and allows_newton_steps(e):
        return Default(True, "a default run ends soon, also if gossip is slow")
    return None


def allows_newton_steps(e: Experiment) -> bool:
    """Whether the run seeks the optimum of a smooth linear model on own data, and no earlier model."""
    if e.network.intervening_key:  # They would undo what such a run is meant to show.
        return False
    is_smooth = not problems.has_nonsmooth_term(e.problem)
    return is_smooth and _seeks_coefficients(e) and bool(e.target.keys() & set(ERRORS)) and not e.record.best


def has_default_target(e: Experiment) -> bool:
    """Whether the target is one that the user has not written."""
    origin = e.sources.get("target")
    return origin is not None and origin.source is Source.DEFAULT and e.target == TARGET


def _seeks_coefficients(e: Experiment) -> bool:
    name = e.problem["name"]
    if not (e.names_data and e.has_own_data and problems.has_ridge(name) and e.kind.problem_class.convex):
        return False
    if e.published and not _gets_other_coordinates(e):
        return False
    return not is_isolated(e.method()[0]) and not floor_of_method(e)


def _gets_other_coordinates(e: Experiment) -> bool:
    """Whether a published run is preconditioned. Only the configuration may tell, since some hosts lack the files."""
    asked = problems.preconditioning_of(e.problem)
    if asked != AUTO:
        return bool(asked)
    is_table = "label" in e.data or not TABLE_SUFFIXES.isdisjoint(Path(str(e.data.get("path")).lower()).suffixes)
    return is_table and e.data.get("header") is not False and not keeps_coordinates(e)


# --- the trace ---


def _metrics(e: Experiment) -> Default | None:
    if e.kind.is_task:
        return Default(["test", "consensus"], "a task records its own metrics")
    if e.kind.is_neural and e.x0 != "zero":
        return Default([*_metrics_of_network(e), "consensus"], "the gradient of a network shows no progress")
    if e.kind.problem_class.x0 == "random" and e.x0 != "zero":
        return Default(["consensus"], "the agents only have to agree")
    default = None
    if e.has_auto_rounds:
        default = Default(["grad_norm_sq", "consensus"], "the gap would need a second solution of the problem")
    if e.data.get("test"):
        general = default.value if default else e.record.metrics
        of_test = "test_error" if e.kind.problem_class.targets in ("signs", "classes") else "test_loss"
        default = Default([*general, of_test], "the data have a test set")
    return default


def _metrics_of_network(e: Experiment) -> list[str]:
    has_test, has_classes = data.has_test(e.data)
    if has_test and has_classes:
        return ["test_loss", "test_error"]
    if has_test:
        return ["test_loss"]
    return ["loss"]


def _adaptive(e: Experiment) -> Default | None:
    if "record.every" in e.sources:
        return None
    return Default(True, "record.every is not given")


def _every(e: Experiment) -> Default:
    rows = record_every(e)
    return Default(rows.every, rows.why)


def _gradient_samples(e: Experiment) -> Default | None:
    if e.kind.is_task and "problem.loss_samples" not in e.sources and set(GRADIENTS) & set(e.metrics):
        return Default(0, "the gradient of a subsample is not zero at the optimum")
    return None


RULES = (
    Rule("x0", _start),
    Rule("dtype", _dtype),
    Rule("data.name", _data_name),
    Rule("algorithm.name", _method_name),
    Rule("algorithm.estimator.name", _estimator_name),
    Rule("algorithm.estimator.batch", _batch),
    Rule("data.weighting", _weighting, is_stored=False),
    Rule("data.intercept", _intercept, is_stored=False),
    Rule("problem.l2", _penalty),
    Rule("problem.precondition", _coordinates),
    Rule("algorithm.", _published_values),
    Rule("algorithm.estimator.replacement", _replacement),
    Rule("graph.topology", _topology),
    Rule("target", _target),
    Rule("rounds", _rounds),
    Rule("max_rounds", _max_rounds),
    Rule("newton_finish", _newton_finish),
    Rule("record.metrics", _metrics),
    Rule("record.adaptive", _adaptive),
    Rule("record.every", _every),
    Rule("problem.gradient_samples", _gradient_samples),
)


def applied(e: Experiment, rules: Iterable[Rule] = RULES) -> Experiment:
    """Return the experiment with the value and the source of each rule whose key has no source yet."""
    for rule in rules:
        if rule.is_stored and rule.key not in e.sources and (default := rule.choose(e)):
            values = {rule.key: default.value}
            if rule.key.endswith("."):
                values = {rule.key + key: value for key, value in default.value.items()}
            e = _with_values(e, values, default.origin)
    return e


def value_of(e: Experiment, key: str) -> Default:
    """Return the value of a key of [data] whose rule is not stored: the user's, or else that of the rule."""
    name = key.removeprefix("data.")
    if name in e.data:
        return Default(e.data[name], "", Source.GIVEN)
    default = next(rule for rule in RULES if rule.key == key).choose(e)
    assert default is not None
    return default


def _with_values(e: Experiment, values: Mapping[str, Any], origin: Origin) -> Experiment:
    fields: dict[str, Any] = {"sources": e.sources | dict.fromkeys(values, origin)}
    for key, value in values.items():
        name, _, inner = key.partition(".")
        fields[name] = _with_value(fields.get(name, getattr(e, name)), inner, value)
    return replace(e, **fields)


def _with_value(table: Any, key: str, value: Any) -> Any:
    """Return a copy of a table with a value for a dotted key. Without a key, the value takes the table's place."""
    if not key:
        return value
    name, _, inner = key.partition(".")
    if isinstance(table, dict):
        return table | {name: _with_value(table.get(name, {}), inner, value)}
    return replace(table, **{name: value})
