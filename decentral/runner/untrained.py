"""Warn if a run ends well by its target or its best metric, although the model has hardly been trained."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from decentral.experiment import Experiment, starts
from decentral.metrics.names import METRICS, WORST
from decentral.runner.advice import ERRORS
from decentral.runner.outcome import Ending, Reason
from decentral.runner.output import Output
from decentral.storage.records import Row

UNTRAINED = "the untrained model meets the target"
HARDLY_TRAINED = "a hardly trained model meets the target"
SMALL_FALL = 100.0
"""A model is hardly trained if its error has fallen by less than this factor."""
SMALL_ERROR = 1e-3
"""If the error begins above this, such a target is loose on purpose."""
ADVISED_FALL = 1e6
"""The advised target is the first error divided by this."""


def warnings(e: Experiment, output: Output, ending: Ending, first: Row, last: Row) -> list[str]:
    """Return the warnings for an attempt whose trace begins and ends with these rows."""
    found = _wrong_directions(e, output, ending, last)
    if ending.reason is Reason.TARGET_REACHED and _began_untrained(e, output) and not found:
        return _loose_target(e.target, ending.round, first, last)
    return found


def among(stored: Iterable[str]) -> list[str]:
    """Return those warnings of a stored run that put its status "target" in doubt."""
    return [warning for warning in stored if warning.startswith((UNTRAINED, HARDLY_TRAINED))]


def _wrong_directions(e: Experiment, output: Output, ending: Ending, last: Row) -> list[str]:
    """Warn if the untrained model is the winner by a metric of the user, for which higher may be better."""
    winners = {}
    if ending.reason is Reason.TARGET_REACHED and ending.round == 0:
        winners = dict.fromkeys(e.target, UNTRAINED)
    elif ending.reason.status == "finished" and ending.round > 0 and output.best.round == 0:
        winners = {output.best.metric: "the untrained model is the best"}
    return [
        f"{what}, because lower values of {name} count as better: if higher is better, name it in Task(maximize=...)"
        for name, what in winners.items()
        if name in last and name not in (*METRICS, *output.metrics.maximized)
    ]


def _began_untrained(e: Experiment, output: Output) -> bool:
    """A checkpoint, a PyTorch module and given weights other than zero may all be fitted already."""
    if output.start is not None or e.x0 == "model":
        return False
    if starts.is_file(e.x0) or isinstance(e.x0, list):
        return not output.setup.start.any()
    return True


def _loose_target(target: Collection[str], rounds: int, first: Row, last: Row) -> list[str]:
    """Warn if the target has asked for little or no progress. A start whose error is 0 needs none."""
    errors = [name for name in ERRORS if name in target]
    if not errors and rounds == 0:
        values = ", ".join(f"{name} = {last[name]:.2g}" for name in target)
        return [f"{UNTRAINED} with {values}: set a stricter target, or add one for grad_norm_sq_worst"]
    of_mean = {worst: mean for mean, worst in WORST.items()}  # The first row may lack the worst agent.
    began = {name: first.get(name, first.get(of_mean.get(name, name), 0.0)) for name in errors}
    if not errors or not all(0 < began[name] < SMALL_FALL * last[name] for name in errors):
        return []
    name = errors[0]
    if rounds == 0:
        finding = f"{UNTRAINED}: {name} begins at {began[name]:.2g}"
    elif began[name] < SMALL_ERROR:
        finding = f"{HARDLY_TRAINED}: {name} went only from {began[name]:.2g} to {last[name]:.2g}"
    else:
        return []
    return [
        f"{finding}. Targets are absolute, and small labels or features make the error small. If the features are "
        f"small, scale them with data.scale. Otherwise set target.{name} = {began[name] / ADVISED_FALL:.0e}"
    ]
