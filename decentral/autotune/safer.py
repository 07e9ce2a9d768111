"""The steps back from values that have failed. Searches, restarts, tunings and remedies all take them from `safer`.

Each key has one divisor, which is largest for the key that amplifies the error. The first steps divide by its powers, and
they end where no value exceeds the method's formulas. Each further step shortens the step size tenfold.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Any

from decentral.algorithms.amplifiers import DUAL, MIXING, NEGLIGIBLE_VARIANCE, REFERENCE, STEP, fragile_key
from decentral.algorithms.base import compressor_of, is_auto, open_ranges
from decentral.algorithms.facts import Facts
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method

POWERS, FRAGILE_POWERS = (1, 3), (1, 2, 3, 4, 5)
"""The powers of the divisors, without and with a `fragile_key`. Strong compression may need a thousandth of the mixing."""
TENFOLD_STEPS = 10
UNSAFE = 1.05
"""A mixing step is unsafe from this multiple of the safe one on. Taking back less would repeat the failure."""


def safer(method: Method, facts: Facts | None, values: Mapping[str, Any], n: int) -> dict[str, float] | None:
    """Return the values that lie n steps back from those that have failed, or None if there are fewer steps.

    Each step lowers at least one value. The result has those of the `values` that may move.

    Args:
        method: It has "auto" for the keys that may move.
        facts: The constants of the problem and the graph. L may be unknown. Without any facts, as after a run, the
            method tells nothing. Then all values move, also given ones, and every step is tenfold.
        values: Only real numbers move.
        n: 1 for the first step.
    """
    start = {key: value for key, value in values.items() if isinstance(value, float)}
    steps = [start]
    if facts is not None:
        start = {key: value for key, value in start.items() if is_auto(method, key)}
        steps = [start, *_steps_to_formulas(method, facts, start)]
    last = steps[-1]
    keys = [STEP] if STEP in start else [key for key in start if key not in open_ranges(method)]
    steps += [last | {key: last[key] / 10**power for key in keys} for power in range(1, TENFOLD_STEPS + 1)]
    distinct = [step for before, step in pairwise(steps) if step != before]
    return distinct[n - 1] if n <= len(distinct) else None


def _steps_to_formulas(method: Method, facts: Facts, start: dict[str, float]) -> list[dict[str, float]]:
    knows_smoothness = not math.isnan(facts.L)
    if not knows_smoothness:
        facts = facts.with_smoothness(1.0)
    tuned = Formulas(method, facts).tuned()
    formulas = {key: getattr(tuned, key) for key in start if isinstance(getattr(tuned, key), float)}
    if not knows_smoothness:
        formulas.pop(STEP, None)
    fragile = fragile_key(method, facts)
    divisors = _divisors(method, facts, fragile)

    steps: list[dict[str, float]] = []
    for power in FRAGILE_POWERS if fragile else POWERS:
        step = {key: value / divisors.get(key, 1.0) ** power for key, value in start.items()}
        if fragile == REFERENCE and REFERENCE in start:  # It must stay below the damping, which falls with the others.
            others = {key: step[key] for key in (STEP, MIXING) if key in step}
            stable = Formulas(replace(method, **others), facts).tuned().reference_step
            step[REFERENCE] = min(stable, start[REFERENCE]) / divisors[REFERENCE] ** power
        elif fragile and STEP in formulas:  # Only the gradient steps damp the errors.
            step[STEP] = max(step[STEP], min(formulas[STEP], start[STEP]))
        elif not fragile and MIXING in start:
            step = _without_over_relaxation(replace(tuned, **start), facts, start, step, is_first=not steps)
        steps.append(step)

    excessive = {key: value for key, value in formulas.items() if step[key] > value}
    if fragile:  # The formulas may mix too much.
        steps[-1] = step | excessive
    elif excessive:
        steps.append(step | formulas)
    return steps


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
    failed: Method, facts: Facts, start: dict[str, float], step: dict[str, float], is_first: bool
) -> dict[str, float]:
    """Lower the mixing step to 1. A safe over-relaxation stays at first: on a dense graph it allows a much larger step size."""
    safe = failed.safe_mixing_step(facts)
    if not is_first or safe is None:
        return step | {MIXING: min(step[MIXING], 1.0)}
    if start[MIXING] > UNSAFE * safe:  # That alone explains the failure.
        return start | {MIXING: safe}
    return step | {MIXING: min(step[MIXING], safe)}
