"""What applies to a run: its schedule, its patience and its current step size, as entries of run.json and in words."""

from types import SimpleNamespace

from msgspec import to_builtins

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.run_length import LATE_SPACING, ResolvedRun
from decentral.algorithms.schedule import Schedule
from decentral.errors import counted
from decentral.estimators import LOCAL
from decentral.estimators.optimizers import scheduled
from decentral.estimators.sampling import by_smoothness
from decentral.experiment import RecordTable
from decentral.loop import Setup
from decentral.preparation.settings import Settings
from decentral.storage.run_record import Patience, RunRecord

OWN_SCHEDULE = ("warm_up", "cosine", "decay")
"""The keys with which some methods and estimators change their step size. With 0 they do not."""


def entries(table: RecordTable, resolved: ResolvedRun) -> RunRecord:
    """Return the fields of run.json that the other functions read. Each is left out if it does not apply."""
    record = RunRecord(rounds_per_epoch=resolved.rounds_per_epoch or None)
    if not resolved.schedule.is_constant:
        record.schedule = to_builtins(resolved.schedule)
    if rows := table.early_stopping:
        record.early_stopping = Patience(metric=table.best, rows=rows, rounds=rows * resolved.every)
    return record


def choice(settings: Settings, setup: Setup) -> str:
    """Describe the rounds and the rows of a run with rounds = "auto". For another run, return ""."""
    if not settings.has_auto_rounds:
        return ""
    estimator = setup.oracle.estimator
    text = f"{counted(local_steps_of(setup.method), 'local step')} per round"
    if by_smoothness(estimator):
        text += f" on batches of {estimator.batch}, drawn by smoothness (importance sampling)"  # type: ignore[attr-defined]
    elif hasattr(estimator, "batch"):
        text += f" on batches of {estimator.batch}, drawn uniformly"
    elif estimator.name == "full":
        text += " on all samples"
    if settings.length.thins_out:
        text += f"; rows up to {settings.length.every} rounds or {LATE_SPACING:.0%} apart, with checks between"
    return text


def described(record: RunRecord) -> dict[str, str]:
    """Return the text of the lines "chosen", "schedule" and "patience", where they apply."""
    lines = {}
    if record.choice:
        lines["chosen"] = record.choice
    if record.schedule:
        lines["schedule"] = _schedule_text(Schedule(**record.schedule))
    if patience := record.early_stopping:
        length = f"{patience.rounds} rounds"
        if record.rounds_per_epoch:
            length += f", {patience.rounds / record.rounds_per_epoch:.3g} epochs"
        lines["patience"] = f"{patience.rows} rows of the trace without a better {patience.metric}: {length}"
    return lines


def _schedule_text(schedule: Schedule) -> str:
    parts = []
    if schedule.warm_up:
        parts.append(f"warm-up for {schedule.warm_up} rounds")
    if schedule.b:
        parts.append(f"factor ({schedule.b:g}/({schedule.b:g} + round))^{schedule.exponent:g}")
    if schedule.milestones:
        parts.append(f"factor {schedule.factor:g} at each of the rounds {schedule.milestones}")
    for kind in ("linear", "cosine"):
        if end := getattr(schedule, kind):
            parts.append(f"{kind} decay to the factor {schedule.final:g} at round {end}")
    return ", ".join(parts) or "constant"


def step_size(record: RunRecord, k: int) -> float | None:
    """Return the step size of round k, counted from 0. With a local optimizer it is that optimizer's."""
    keys = record.parameters
    factor = Schedule(**record.schedule).at(k)
    if keys["estimator"]["name"] in LOCAL:
        keys = keys["estimator"]
        factor = 1.0
    if not isinstance(keys.get("step_size"), float):
        return None
    own = SimpleNamespace(step_size=factor * keys["step_size"], **{key: keys.get(key, 0) for key in OWN_SCHEDULE})
    if not all(isinstance(value, int | float) for value in vars(own).values()):  # a user's method with such keys
        return None
    if record.lost:  # The method counts from its restart.
        k = max(0, k - record.lost[-1].round)
    return float(scheduled(own, k) / (1 + own.decay * k))
