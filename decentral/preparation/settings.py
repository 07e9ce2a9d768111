"""The `Settings` of an attempt: every value that its rounds and its judge read, settled once the data are known."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from decentral import problems
from decentral._version import __version__
from decentral.algorithms.base import local_steps_of, whose_step_sizes
from decentral.algorithms.choice import Source
from decentral.algorithms.facts import Facts
from decentral.algorithms.run_length import UNLIMITED, ResolvedRun, RowRounds
from decentral.autotune import prices
from decentral.data.dataset import FREE, PENALIZED
from decentral.experiment import (
    Experiment,
    Fault,
    RecordTable,
    TimeTable,
    TransportTable,
    auto_rounds,
    defaults,
    own_data,
)
from decentral.experiment.defaults import Default
from decentral.experiment.epochs import has_open_steps, rounds_per_epoch
from decentral.experiment.named_run import NamedRun
from decentral.experiment.spacing import Messages, Spacing, Work, log_every, record_every
from decentral.experiment.table_keys import ProblemKeys
from decentral.kinds.base import ProblemKind
from decentral.loop import Setup
from decentral.metrics.names import SCREENED, WORST
from decentral.preparation.trace import FEW_AGENTS
from decentral.problems.pooled import weights_of
from decentral.storage.checkpoint import Checkpoint


@dataclass(frozen=True)
class Settings:
    """The fields that are not listed here have the meaning that they have in `Experiment`.

    Attributes:
        run: The configuration as it was asked for, and its folder. Only the records of the run describe it.
        problem_keys: Their `l2` is a number.
        objective: The values of the keys whose defaults depend on the data, by dotted key, each with its source.
        is_published_matrix: Whether a published run has data whose condition number may have been chosen.
        method: The method as it was configured. That of the `Setup` has values in place of "auto".
        step_sizes: Who chose them, in words.
        target: Its levels are absolute, also with `newton_finish`.
        suits_auto_rounds: Whether rounds = "auto" would apply.
        length: The type and the length of the run. `Setup.resolved` is the same object.
        spacing: The rows of the trace. They are sparser than those of `length` if they would send too many bytes.
        log_every: The rounds between two rows of training.csv.
        gone: The agents that this attempt lacks.
        faults: Those that concern the agents of this attempt.
    """

    run: NamedRun
    kind: ProblemKind
    problem_keys: ProblemKeys
    objective: Mapping[str, Default]
    has_own_data: bool
    has_free_intercept: bool
    is_published_matrix: bool
    x0: str | float | list[Any] | dict[str, Any]
    method: Any
    step_sizes: str
    target: dict[str, float]
    has_auto_rounds: bool
    suits_auto_rounds: bool
    max_rounds: int
    newton_finish: bool
    epochs: float
    length: ResolvedRun
    metrics: tuple[str, ...]
    record: RecordTable
    spacing: Spacing
    log_every: int
    transport: TransportTable
    time: TimeTable
    gone: list[int]
    faults: list[Fault]

    @property
    def row_rounds(self) -> RowRounds:
        return RowRounds(self.spacing.every, self.spacing.thins_out, self.spacing.whole_until)


def settle(run: NamedRun, e: Experiment, setup: Setup, weighting: Default, work: Work, other_bytes: float) -> Settings:
    """Return the settings of a complete set-up. `e` describes its agents, and `other_bytes` is that of `Metrics`."""
    method, _ = e.method()
    messages = replace(work.messages, other_bytes=other_bytes)
    problem_keys = e.problem_keys
    if setup.data is not None and setup.data.l2 is not None:
        problem_keys = replace(problem_keys, l2=setup.data.l2)
    return Settings(
        run=run,
        kind=e.kind,
        problem_keys=problem_keys,
        objective=_objective(e, setup, weighting),
        has_own_data=e.has_own_data,
        has_free_intercept=own_data.has_free_intercept(e),
        is_published_matrix=setup.data is not None and own_data.is_published_matrix(e, setup.data.dataset),
        x0=e.x0,
        method=method,
        step_sizes=whose_step_sizes(e.algorithm, method),
        target=e.target,
        has_auto_rounds=e.has_auto_rounds,
        suits_auto_rounds=not auto_rounds.why_not(e),
        max_rounds=e.max_rounds,
        newton_finish=e.newton_finish,
        epochs=e.epochs,
        length=setup.resolved,
        metrics=e.metrics,
        record=e.record,
        spacing=record_every(e, setup.resolved.rounds, work, messages),
        log_every=log_every(e, messages),
        transport=e.transport,
        time=e.time,
        gone=e.gone,
        faults=e.faults,
    )


def _objective(e: Experiment, setup: Setup, weighting: Default) -> dict[str, Default]:
    if weighting.value == "samples" and weights_of(setup.problem) is None:
        weighting = Default("equal", "this run cannot weight its agents, and they have equally many samples")
    keys = {"data.weighting": weighting}
    if setup.data is None or not problems.is_linear(e.problem_keys.name):
        return keys
    intercept = setup.data.dataset.parameters.get("intercept", False)
    keys["data.intercept"] = defaults.value_of(e, "data.intercept")._replace(
        value=PENALIZED if intercept is True else intercept
    )
    keys["problem.l2"] = Default(setup.data.l2, "")
    if e.problem_keys.l2 == problems.AUTO:
        why = "own data get the penalty of scikit-learn, which follows from their rows"
        keys["problem.l2"] = Default(setup.data.l2, why, Source.FORMULA)
    is_preconditioned = setup.coordinates is not None
    why = ""
    if problems.preconditioning_of(e.problem) == problems.AUTO and not is_preconditioned:
        why = "a given step size, or a published run, keeps the coordinates"
    keys["problem.precondition"] = Default(is_preconditioned, why)
    return keys


def length_of(e: Experiment, dtype: str, method: Any, estimator: Any, sizes: Iterable[int]) -> ResolvedRun:
    """Return the length of a run whose agents have these numbers of samples. With `epochs`, no local steps may be "auto"."""
    per_epoch = 0.0
    has_fixed_work = not has_open_steps(method) and not getattr(method, "clients", 0)
    if e.epochs or (e.kind.has_module and has_fixed_work):
        per_epoch = rounds_per_epoch(method, estimator, sizes)
    if e.has_auto_rounds:
        return with_rows(ResolvedRun(dtype, UNLIMITED, e.schedule, every=0), record_every(e, UNLIMITED))
    rounds = math.ceil(round(e.epochs * per_epoch, 9)) if e.epochs else e.most_rounds
    return ResolvedRun(dtype, rounds, e.schedule.in_rounds(rounds), record_every(e, rounds).every, per_epoch)


def with_rows(length: ResolvedRun, spacing: Spacing) -> ResolvedRun:
    return replace(length, every=spacing.every, thins_out=spacing.thins_out, whole_until=spacing.whole_until)


def work_of(e: Experiment, setup: Setup, facts: Facts, checkpoint: Checkpoint | None, is_fit: bool) -> Work:
    """Return what `record_every` needs to know of a set-up without "auto"."""
    gradients = 0.0
    seconds = None
    if e.has_auto_rounds and not e.record.every:
        gradients = setup.oracle.estimator.cost(facts.samples, local_steps_of(setup.method))
    elif _may_skip_rows(e, setup, facts, checkpoint):
        price = prices.on_problem(setup, facts)
        row = price.gradient
        if set(WORST.values()) & set(e.metrics):
            row *= 1 + min(facts.agents, FEW_AGENTS)
        seconds = price.gradient, row, price.round
    messages = Messages(setup.method, facts.d, str(setup.hood.dtype), setup.weights)
    return Work(gradients, facts.samples, seconds, is_fit, messages)


def _may_skip_rows(e: Experiment, setup: Setup, facts: Facts, checkpoint: Checkpoint | None) -> bool:
    if not e.record.adaptive or e.record.best or e.kind.has_module or setup.data is None:
        return False
    if checkpoint is not None and checkpoint.first_version != __version__:
        return False  # It would give up rows that the run has stored.
    return not e.target or _has_exact_checks(e, setup, facts)


def _has_exact_checks(e: Experiment, setup: Setup, facts: Facts) -> bool:
    """Whether `target_checks` can rule out rounds without evaluating them. Any other target needs a row in every round."""
    if "loss" in e.target and not (setup.problem.convex and "gap" in e.metrics):  # Its bound needs F*.
        return False
    is_smooth = (setup.problem.convex or math.isfinite(facts.L)) and setup.problem.nonsmooth_term is None
    return is_smooth and len(e.target) == 1 and e.target.keys() <= set(SCREENED)


def describe_objective(settings: Settings, has_data: bool) -> str:
    """Return the objective of a run in one line."""
    keys = {key: default.value for key, default in settings.objective.items()}
    table = {key: keys.get(f"problem.{key}", value) for key, value in settings.run.experiment.problem.items()}
    if keys.get("problem.precondition") is False:
        table.pop(problems.PRECONDITION, None)
    parts = [settings.kind.describe(table)]
    if "data.intercept" in keys:
        words = {FREE: "free intercept", PENALIZED: "penalized intercept", False: "no intercept"}
        parts.append(words[keys["data.intercept"]])
    if has_data or settings.kind.is_task:
        parts.append(weighting_in_words(keys["data.weighting"]))
    return ", ".join(parts)


def weighting_in_words(weighting: str) -> str:
    if weighting == "samples":
        return "agents weighted by samples"
    return "agents weighted equally"
