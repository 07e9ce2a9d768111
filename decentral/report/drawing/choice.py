"""What the figures show: the user's choice of metrics, costs and scales, and the rows of the comparison."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from decentral.errors import ConfigError, unknown
from decentral.report.escaping import check_labels
from decentral.report.note import Kind
from decentral.report.reading.budget import END, FAILED, Budget
from decentral.report.reading.groups import Group
from decentral.report.reading.runs import COST_WORDS, COSTS, Networks, Run, cost_named
from decentral.report.reading.targets import check_recorded, finite, shared_target, with_accuracy
from decentral.report.tables.comparison import Comparison, compared
from decentral.report.tables.notes import differences_in_words
from decentral.report.tables.rows import Row, without_costs
from decentral.report.tables.slopes import PROPERTIES
from decentral.report.tables.verdict import ranked_costs

SCALES = ("linear", "log")
FULL_KEY = "A varied key needs its full name, such as network.loss"


@dataclass(frozen=True)
class Scales:
    """The scales of the cost and of the metric. None leaves the choice to the curves."""

    x: str | None = None
    y: str | None = None

    def __post_init__(self) -> None:
        for scale in (self.x, self.y):
            if scale is not None and scale not in SCALES:
                raise ConfigError(unknown("scale", scale, SCALES))


AUTOMATIC = Scales()


@dataclass(frozen=True)
class Plot:
    """A metric against a cost."""

    metric: str
    cost: str


@dataclass(frozen=True)
class Scaling:
    """A cost to reach the target against one of `PROPERTIES`. If it `is_pooled`, one fit has static and time-varying graphs."""

    cost: str
    against: str
    is_pooled: bool = False


@dataclass(frozen=True)
class AgainstKey:
    """A final metric, or else a cost to reach the target, against a dotted key that the runs vary."""

    key: str
    metric: str = ""
    cost: str = ""


type Chosen = Plot | Scaling | AgainstKey


def parse_figure(text: str, networks: Networks = ("",)) -> Chosen:
    """Read a text such as "test_error:bits", "rounds:spectral_gap,pooled" or "gap:network.loss"."""
    y, _, x = (part.strip() for part in text.rpartition(":"))
    if not y:
        raise ConfigError(
            f'figure "{text}" is not METRIC:COST, COST:PROPERTY or METRIC:KEY; '
            "e.g. test_error:bits, rounds:spectral_gap or gap:network.loss"
        )
    if "." in x and cost_named(y, networks) in COSTS:
        return AgainstKey(x, cost=cost_named(y, networks))
    if "." in x:
        return AgainstKey(x, metric=y)
    against, comma, option = (part.strip() for part in x.partition(","))
    if against in PROPERTIES:
        if comma and option != "pooled":
            raise ConfigError(unknown("option of a figure", option, ["pooled"]))
        if cost_named(y, networks) not in COSTS:
            raise ConfigError(unknown("cost", y, [*COSTS, "measured"]))
        return Scaling(cost_named(y, networks), against, is_pooled=bool(comma))
    if cost_named(x, networks) in COST_WORDS:
        return Plot(y, cost_named(x, networks))
    if cost_named(y, networks) in COSTS:
        raise ConfigError(f"{unknown('property of the graph', x, PROPERTIES)}. {FULL_KEY}")
    raise ConfigError(f"{unknown('cost', x, [*COST_WORDS, 'measured'])}. {FULL_KEY}")


def compared_for_figures(
    runs: Sequence[Run],
    to: Mapping[str, float] | None,
    at: str | None,
    drawn: Sequence[str] = (),
    metrics: Sequence[str] = (),
    traffic: str | None = None,
) -> Comparison:
    """Return the comparison behind figures of the metrics `drawn`. At a budget, they are its default `metrics`."""
    check_labels(runs)
    if "test_accuracy" in drawn:
        runs = with_accuracy(runs)
    if not metrics and not to and (at is not None or not shared_target(runs)):
        metrics = drawn
    comparison = compared(runs, to, at, metrics, traffic=traffic)
    check_recorded(runs, drawn)
    for metric in drawn:
        if not any(finite(run, metric).size for run in runs):
            raise ConfigError(f'no run has a value of the metric "{metric}": choose another')
    return comparison


def shown_rows(comparison: Comparison) -> list[Row]:
    """Return the rows that figures show. At a budget their curves end there, and their labels have no counts."""
    if comparison.budget is None:
        return at_their_best(comparison.rows)
    return [replace(row, group=_up_to(comparison.budget, row.group)) for row in without_costs(comparison.rows)]


def at_their_best(rows: Sequence[Row]) -> list[Row]:
    """If several methods were tuned, leave out each row that its counterpart with or without tuning beats."""
    tuned_methods = {row.group.method for row in rows if row.group.is_tuned}
    if len(tuned_methods) < 2:
        return list(rows)
    costs = ranked_costs(rows)
    return [row for row in rows if not any(_replaces(other, row, costs) for other in rows)]


def _replaces(other: Row, row: Row, costs: Sequence[str]) -> bool:
    """Whether `other` is the row's counterpart with or without tuning, reaches the target, and needs no more of any cost."""
    is_alike = (other.group.method, other.group.where) == (row.group.method, row.group.where)
    if not is_alike or other.group.is_tuned == row.group.is_tuned or other.reached < len(other.costs):
        return False
    if set(other.group.seeds) != set(row.group.seeds):
        return False
    medians = [(other.median(cost) or math.inf, row.median(cost) or math.inf) for cost in costs]
    if all(theirs == own for theirs, own in medians):
        return other.group.is_tuned
    return all(theirs <= own for theirs, own in medians)


def _up_to(budget: Budget, group: Group) -> Group:
    """Return a group with the runs that count at a budget, without their later rows. No curve is extrapolated."""
    counted = [run for run in group.runs if budget.row_of(run) is not None or run.status in FAILED]
    if not counted:
        shortest = min(run.rounds for run in group.runs)
        return replace(group, runs=tuple(_head(run, int((run.trace["round"] <= shortest).sum())) for run in group.runs))
    if budget.cost == END:
        return replace(group, runs=tuple(counted))
    runs = []
    for run in counted:
        last = budget.row_of(run)
        runs.append(_head(run, run.rows if last is None else last + 1))
    return replace(group, runs=tuple(runs))


def _head(run: Run, rows: int) -> Run:
    return replace(run, trace={name: values[:rows] for name, values in run.trace.items()})


def caption_notes(comparison: Comparison) -> list[str]:
    """Return the notes of a comparison as sentences for the readers of a figure."""
    notes = [note for note in comparison.notes if note.for_paper and note.kind is not Kind.SETTING]
    return [note.in_paper for note in notes] + differences_in_words([row.group for row in comparison.rows])
