"""The length of a run whose configuration has none, and no target.

An exact method on one's own linear data gets the target of `decentral init`, beyond which it goes on until its coefficients
are accurate. Any other run makes 1,000 rounds.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from decentral import problems
from decentral.algorithms.abilities import is_isolated
from decentral.experiment import auto_rounds, own_data
from decentral.experiment.schema import Experiment

TARGET = {"grad_norm_sq_worst": 1e-8}
MOST_ROUNDS = 100_000
TABLE_SUFFIXES = {".csv", ".tsv", ".xlsx", ".xls", ".ods", ".parquet"}


class DefaultTarget(dict[str, float]):
    """A target that the user has not written. Copies of an `Experiment` keep it, and `==` ignores the difference.

    Attributes:
        without: The experiment of 1,000 rounds that the same configuration would be without this target.
    """

    without: Experiment


def is_open(content: Mapping[str, Any]) -> bool:
    """Whether a configuration, as the user wrote it, has data and leaves its end open."""
    return "data" in content and not content.keys() & {"rounds", "target"} and not content.get("epochs")


def keys_for(e: Experiment, content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keys that a configuration which `is_open` gets. `e` is what it describes without them."""
    if not _seeks_coefficients(e):
        return {}
    limit = content.get("max_rounds") or MOST_ROUNDS
    has_constants = getattr(problems.load(e.problem["name"]), "largest_curvature", 1) > 0
    if has_constants and not auto_rounds.why_not(replace(e, target=TARGET)):
        return {"target": dict(TARGET), "rounds": "auto", "max_rounds": limit}
    if e.schedule.has_shares:  # The length decides its step sizes.
        return {"target": dict(TARGET)}
    return {"target": dict(TARGET), "rounds": limit}


def _seeks_coefficients(e: Experiment) -> bool:
    name = e.problem["name"]
    if not (e.names_data and e.has_own_data and problems.has_ridge(name) and problems.load(name).convex):
        return False
    if e.published and not _gets_other_coordinates(e):
        return False
    return not is_isolated(e.method()[0]) and not auto_rounds.floor_of(e)


def _gets_other_coordinates(e: Experiment) -> bool:
    """Whether a published run is preconditioned. Only the configuration may tell, since some hosts lack the files."""
    asked = problems.preconditioning_of(e.problem)
    if asked != problems.AUTO:
        return bool(asked)
    is_table = "label" in e.data or not TABLE_SUFFIXES.isdisjoint(Path(str(e.data.get("path")).lower()).suffixes)
    return is_table and e.data.get("header") is not False and not own_data.keeps_coordinates(e)


def marked(e: Experiment, without: Experiment) -> Experiment:
    """Return the experiment with a `DefaultTarget`."""
    target = DefaultTarget(e.target)
    target.without = without
    return replace(e, target=target)


def with_fixed_work(e: Experiment) -> Experiment:
    """Replace a default of rounds = "auto", which would choose the batch and the local steps, by its limit."""
    if not isinstance(e.target, DefaultTarget) or not e.has_auto_rounds:
        return e
    without = e.target.without
    return replace(e, rounds=e.max_rounds, max_rounds=0, record=without.record, algorithm=without.algorithm)


def undone(e: Experiment) -> Experiment:
    """Return the experiment without the keys of `keys_for`."""
    if not isinstance(e.target, DefaultTarget):
        return e
    without = e.target.without
    return replace(with_fixed_work(e), rounds=without.rounds, target={}, record=without.record)
