"""The steps back from values that have failed. Searches, restarts, tunings and remedies all take them from `safer`.

Each key has one divisor per step, which is largest for the key that amplifies the error. After a few such steps, no value
exceeds the method's formulas. Further steps shorten the step size tenfold.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from decentral.algorithms.amplifiers import DUAL, MIXING, NEGLIGIBLE_VARIANCE, REFERENCE, STEP, fragile_key
from decentral.algorithms.base import compressor_of, is_auto
from decentral.algorithms.facts import Facts
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method

SHORT_STEPS, FRAGILE_STEPS = 3, 5
"""The steps to the formulas, without and with a `fragile_key`. Strong compression may need a thousandth of the mixing."""
TENFOLD_STEPS = 10
"""The steps beyond them."""
UNSAFE = 1.05
"""A mixing step is unsafe from this multiple of the safe one on. Taking back less would repeat the failure."""


def safer(method: Method, facts: Facts | None, values: Mapping[str, Any], n: int) -> dict[str, float] | None:
    """Return the values that lie n steps back from those that have failed, or None if there are fewer steps.

    Each step lowers at least one value. The result has those of the `values` that may move.

    Args:
        method: It has "auto" for the keys that may move.
        facts: The constants of the problem and the graph. L may be unknown. Without any facts, as after a run, the
            method tells nothing. Then all values move, also given ones, and the first steps halve them.
        values: Only real numbers move.
        n: 1 for the first step.
    """
    start = {key: value for key, value in values.items() if isinstance(value, float)}
    if facts is None:
        steps = [{key: value / 2**i for key, value in start.items()} for i in range(1, SHORT_STEPS + 1)]
    else:
        start = {key: value for key, value in start.items() if is_auto(method, key)}
        steps = list(_steps_to_formulas(method, facts, start))
    last = steps[-1]
    keys = [STEP] if STEP in start else list(start)
    steps += [{key: min(last[key], start[key]) / 10**i for key in keys} for i in range(1, TENFOLD_STEPS + 1)]

    reached = start
    for limits in steps:
        lowered = {key: min(value, limits.get(key, value)) for key, value in reached.items()}
        if lowered != reached:
            reached = lowered
            n -= 1
            if n == 0:
                return reached
    return None


def _steps_to_formulas(method: Method, facts: Facts, start: dict[str, float]) -> Iterator[dict[str, float]]:
    """Yield the upper limits of the values in each step."""
    knows_smoothness = not math.isnan(facts.L)
    if not knows_smoothness:
        facts = facts.with_smoothness(1.0)
    tuned = Formulas(method, facts).tuned()
    formulas = {key: getattr(tuned, key) for key in start if isinstance(getattr(tuned, key), float)}
    if not knows_smoothness:
        formulas.pop(STEP, None)
    fragile = fragile_key(method, facts)
    divisors = _divisors(method, facts, fragile)
    last = FRAGILE_STEPS if fragile else SHORT_STEPS

    for n in range(1, last + 1):
        limits = {key: value / divisors.get(key, 1.0) ** n for key, value in start.items()}
        if fragile == REFERENCE and REFERENCE in start:  # It must stay below the damping, which falls with the others.
            others = {key: limits[key] for key in (STEP, MIXING) if key in limits}
            stable = Formulas(replace(method, **others), facts).tuned().reference_step
            limits[REFERENCE] = min(stable, start[REFERENCE]) / divisors[REFERENCE] ** n
        elif fragile and STEP in formulas:  # Only the gradient steps damp the errors.
            limits[STEP] = max(limits[STEP], formulas[STEP])
        elif not fragile and MIXING in start:
            limits = _without_over_relaxation(replace(tuned, **start), facts, start, limits, n)
        if n == last:
            limits |= {key: min(limits[key], value) for key, value in formulas.items()}
        yield limits


def _divisors(method: Method, facts: Facts, fragile: str) -> dict[str, float]:
    if fragile == REFERENCE:
        return {REFERENCE: 2.0, STEP: 1.25, MIXING: 1.25}
    if fragile:
        return {fragile: 4.0, STEP: 1.5}
    omega = compressor_of(method).omega(facts.d)
    if omega is None or omega > NEGLIGIBLE_VARIANCE:  # Mixing amplifies compression noise.
        return {STEP: 2.0, MIXING: 2.0, DUAL: 2.0}
    return {STEP: 2.0}


def _without_over_relaxation(
    failed: Method, facts: Facts, start: dict[str, float], limits: dict[str, float], n: int
) -> dict[str, float]:
    """Lower the mixing step to 1. A safe over-relaxation stays at first: on a dense graph it allows a much larger step size."""
    safe = failed.safe_mixing_step(facts)
    if n > 1 or safe is None:
        return limits | {MIXING: min(limits[MIXING], 1.0)}
    if start[MIXING] > UNSAFE * safe:  # That alone explains the failure.
        return {MIXING: safe}
    return limits | {MIXING: min(limits[MIXING], safe)}
