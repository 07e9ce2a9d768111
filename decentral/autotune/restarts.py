"""The step sizes of a run's restarts."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from decentral.algorithms.base import Fallback, compressor_of, is_auto
from decentral.algorithms.facts import Facts
from decentral.autotune.candidate import Candidate
from decentral.autotune.constants import NEGLIGIBLE_VARIANCE, STRONG_RESTART_DIVISOR
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method, method_of
from decentral.autotune.plan import REFERENCE, STEP, Strategy
from decentral.autotune.searches import Searches
from decentral.errors import Notice, Topic

FORMULAS = Candidate({})
RESTART_FACTORS = (0.5, 0.125)
"""Factors of the step size in successive restarts. The last resort is the formulas."""
OVER_RELAXED_FACTORS = (1.0, 0.25)
"""The same if the first restart only takes back an unsafe over-relaxation."""
UNSAFE = 1.05
"""A mixing step is unsafe from this multiple of the safe one on. Taking back less would repeat the failure."""


@dataclass(frozen=True)
class Ladder:
    """The position of an attempt among the restarts of its run. One of them may try the method's `fallback`.

    Attributes:
        failed: The parameters of the earlier attempts. They are unknown if a program asks for a restart by its number.
        restart: The number of this attempt, from 0.
    """

    fallback: Fallback | None
    failed: Sequence[Mapping[str, Any]]
    restart: int

    @property
    def fallback_values(self) -> dict[str, Any]:
        if self.fallback is None:
            return {}
        return self.fallback.values

    @property
    def has_untried_fallback(self) -> bool:
        if self.fallback is None or len(self.failed) < self.restart:
            return False
        return not any(map(self._has_fallback_values, self.failed))

    @property
    def step(self) -> int:
        """The index of this attempt in `candidates`."""
        return self.restart - sum(map(self.is_fallback, self.failed))

    @property
    def last_step_sizes(self) -> Mapping[str, Any]:
        """The parameters of the last attempt that took one of the `candidates`."""
        return [parameters for parameters in self.failed if not self.is_fallback(parameters)][-1]

    def is_fallback(self, parameters: Mapping[str, Any]) -> bool:
        """Whether an attempt has the values of the fallback, which the first one lacked."""
        if not self.failed or self._has_fallback_values(self.failed[0]):
            return False
        return self._has_fallback_values(parameters)

    def after(self, parameters: Mapping[str, Any]) -> Ladder:
        """Return the position of the next attempt, if this one fails with these parameters."""
        return Ladder(self.fallback, [*self.failed, parameters], self.restart + 1)

    def description(self, first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
        """Return the warning for a run that has restarted."""
        if self.fallback is not None and self.is_fallback(now):
            return f"{describe(first, now)}. {self.fallback.drawback}"
        return Notice.of(Topic.RESTART, describe(first, now))

    def _has_fallback_values(self, parameters: Mapping[str, Any]) -> bool:
        return self.fallback_values.items() <= parameters.items()


def candidates(searches: Searches, first: Candidate, formulas: Mapping[str, Any]) -> Iterator[Candidate]:
    """The step sizes of successive attempts: `first`, and then ever smaller ones.

    `formulas` has the values of the method's own formulas.
    """
    yield first
    plan = searches.plan
    if plan.fragile_key == REFERENCE:
        for restart in range(1, plan.restarts + 1):
            yield _with_slower_reference(searches, first, formulas, restart)
        return
    if mixing := plan.fragile_key:
        values = {**formulas, **first.numbers}
        for restart in range(1, plan.restarts + 1):
            smaller = {mixing: values[mixing] / STRONG_RESTART_DIVISOR**restart}
            if "step_size" in first.numbers:  # Only the gradient steps damp the errors, so they shrink less.
                least = formulas["step_size"]
                if searches.has_floor or plan.strategy in (Strategy.CLIMB, Strategy.BALANCE):
                    least = min(least, values["step_size"])
                smaller["step_size"] = max(values["step_size"] / 1.5**restart, least)
            yield Candidate(first.numbers | smaller, first.expected and first.expected * 2**restart, is_rough=True)
        return
    method = dataclasses.replace(method_of(searches.setup), **{**formulas, **first.numbers})
    for restart in range(1, plan.restarts):
        smaller = more_careful(first.numbers, method, searches.facts, restart)
        if not smaller:
            break
        slowdown = max(first.numbers[name] / value for name, value in smaller.items())
        yield Candidate(first.numbers | smaller, first.expected and first.expected * slowdown, is_rough=True)
    yield FORMULAS


def more_careful(numbers: dict[str, Any], method: Method, facts: Facts, restart: int) -> dict[str, Any]:
    """Return smaller values for some of the searched `numbers`, which `method` has, for restart 1 or 2.

    An empty result means that the default formulas apply. Mixing amplifies compression noise, so it shrinks too.
    """
    mixing_step = numbers.get("mixing_step", 0.0)
    safe = method.safe_mixing_step(facts)
    factor = RESTART_FACTORS[restart - 1]
    if safe is not None and mixing_step > UNSAFE * safe:
        factor = OVER_RELAXED_FACTORS[restart - 1]
    omega = compressor_of(method).omega(facts.d)
    names = [STEP]
    if omega is None or omega > NEGLIGIBLE_VARIANCE:
        names += ["mixing_step", "dual_step"]
    smaller = {name: numbers[name] * factor for name in names if name in numbers}

    # A safe over-relaxation stays at first, because on a dense graph it allows a much larger step size.
    most_mixing = 1.0
    if safe is not None and restart == 1:
        most_mixing = safe
    if smaller.get("mixing_step", mixing_step) > most_mixing:
        smaller["mixing_step"] = most_mixing
    return smaller


def _with_slower_reference(
    searches: Searches, first: Candidate, formulas: Mapping[str, Any], restart: int
) -> Candidate:
    """Halve the reference step beyond what the smaller step sizes need. Less mixing alone would damp less."""
    method = method_of(searches.setup)
    values = {**formulas, **first.numbers}
    smaller = {name: values[name] / 1.25**restart for name in (STEP, "mixing_step") if is_auto(method, name)}
    stable = Formulas(dataclasses.replace(method, **smaller), searches.facts).tuned().reference_step
    smaller[REFERENCE] = min(stable, values[REFERENCE]) / 2**restart
    return Candidate(first.numbers | smaller, first.expected and first.expected * 2**restart, is_rough=True)


def describe(first: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """The warning for a run that has restarted, from the parameters of its first and of its current attempt."""
    changes = [
        f"{name} = {value:.3g} in place of {first[name]:.3g}"
        for name, value in now.items()
        if isinstance(value, float) and isinstance(first.get(name), float) and value != first[name]
    ]
    has_other_numbers = bool(changes)
    changes += [
        f'{name} = "{value}" in place of "{first[name]}"'
        for name, value in now.items()
        if isinstance(value, str) and value != first.get(name, value)
    ]
    values = ", ".join(changes) or "other values"
    failure = "the automatically chosen step sizes failed"
    if changes and not has_other_numbers:
        failure = "the first attempt was unstable"
    return f"{failure}, so the run restarted with {values}, from round 0"
