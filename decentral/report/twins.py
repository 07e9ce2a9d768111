"""Find methods with different names that compute the same iterates at the settings of a comparison."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral.problems import nonsmooth
from decentral.report.groups import Group, listed, quoted
from decentral.report.runs import Run

DIFFUSIONS = ("lead", "cedas", "cold", "nids", "exact-diffusion")
"""Special cases of one recursion, as tests/reductions shows."""
SHAPE = {"local_steps": 1, "momentum": 0.0, "dual_step": 1.0, "decay": 0.0}
"""The parameters that change this recursion, with their values in a method that lacks them."""
METRICS = ("grad_norm_sq", "grad_norm_sq_worst", "gap", "loss", "consensus", "distance_sq")
LEAST_ROWS = 5
"""Shorter curves may agree by chance."""


def twins(together: Sequence[Group]) -> list[str]:
    """Return a note for each set of methods that are the same recursion, or whose recorded curves coincide."""
    settings: dict[str, list[list[Group]]] = {}
    for group in (group for group in together if group.middle.rows):
        own = {key: value for key, value in group.own.items() if not key.startswith(("algorithm.", "published"))}
        families = settings.setdefault(repr((group.place, own)), [])
        family = next((family for family in families if _same(family[0], group)), None)
        if family is None:
            families.append([group])
        else:
            family.append(group)
    found: dict[tuple[str, ...], list[list[Group]]] = {}
    for family in (family for families in settings.values() for family in families):
        if len({group.method for group in family}) > 1:
            found.setdefault(tuple(sorted({group.method for group in family})), []).append(family)
    return [_note(families, together) for families in found.values()]


def _note(families: Sequence[Sequence[Group]], together: Sequence[Group]) -> str:
    """Describe the families of twins that consist of the same methods."""
    members = [group for family in families for group in family]
    methods = dict.fromkeys(group.method for group in members)
    if all(group in members for group in together if group.method in methods):
        who = listed(methods)
    else:
        where = f" on {quoted(families[0][0].where)}" if families[0][0].where else ""
        more = f", as in {len(families) - 1} more of the settings," if families[1:] else ""
        who = listed(group.label for group in families[0]) + where + more
    if any(_recursion(group.runs[0]) is None for group in members):
        return f"{who} have the same curve at these settings."
    differences = [
        words
        for words, value_of in (("step sizes", _steps), ("warm start", _warm_start))
        if any(len({value_of(group.runs[0]) for group in family}) > 1 for family in families)
    ]
    apart = f", apart from {' and '.join(differences)}" if differences else ""
    return f"{who} are the same recursion at these settings{apart}."


def _same(one: Group, other: Group) -> bool:
    recursion = _recursion(one.runs[0])
    if recursion is not None and recursion == _recursion(other.runs[0]):
        return True
    return one.method != other.method and one.seeds[0] == other.seeds[0] and _same_curve(one.runs[0], other.runs[0])


def _reference_step(run: Run) -> float:
    """The step α of the reference, which has no effect without compression."""
    parameters = run.run_record.parameters
    compressed = (parameters.get("compressor") or {}).get("name", "identity") != "identity"
    return float(parameters.get("reference_step", 1.0)) if compressed else 1.0


def _recursion(run: Run) -> tuple[object, ...] | None:
    """What determines the recursion of one of the `DIFFUSIONS`, apart from step sizes. It is None for other methods."""
    if run.run_record.algorithm not in DIFFUSIONS or not run.origin or not run.run_record.parameters:
        return None
    if any(f"problem.{key}" in run.settings for key in nonsmooth.KEYS):  # Their proximal steps differ.
        return None
    parameters = run.run_record.parameters
    compressor = parameters.get("compressor") or {"name": "identity"}
    shape = [parameters.get(key, plain) for key, plain in SHAPE.items()]
    return compressor, parameters.get("estimator"), *shape


def _steps(run: Run) -> tuple[object, ...]:
    steps = run.run_record.parameters.get("step_size"), run.run_record.parameters.get("mixing_step")
    return *steps, _reference_step(run), repr(run.schedule)


def _warm_start(run: Run) -> bool:
    return bool(run.run_record.parameters.get("warm_start"))


def _same_curve(one: Run, other: Run) -> bool:
    if one.rows != other.rows or one.rows < LEAST_ROWS:
        return False
    shared = [name for name in METRICS if name in one.trace and name in other.trace]
    shared = [name for name in shared if np.isfinite(one.trace[name]).any()]
    return bool(shared) and all(
        np.allclose(one.trace[name], other.trace[name], rtol=1e-6, atol=1e-24, equal_nan=True) for name in shared
    )
