"""A method's own formulas for its keys on "auto". Every chooser calls them here, where `published` caps them."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any

from decentral.algorithms.base import is_auto
from decentral.algorithms.facts import Facts
from decentral.algorithms.lt_admm_cc import LTADMMCC
from decentral.experiment.published import capped, ceilings


@dataclass(frozen=True)
class Formulas:
    """The formulas of a `method` that still has keys on "auto"."""

    method: Any
    facts: Facts

    @cached_property
    def ceilings(self) -> dict[str, float]:
        """The upper limits of those keys: the method's own, and the lower ones of a method that runs as published."""
        limits: dict[str, float] = {}
        if isinstance(self.method, LTADMMCC):
            limits = self.method.ceilings(self.facts)
        if self.facts.published:
            limits |= ceilings(self.method)
        return limits

    def tuned(self, scale: float = 1.0) -> Any:
        """Return the method with their values, for gradient steps that are `scale` times as long as the usual ones."""
        facts = self.facts
        scaled = replace(facts, L=facts.L / scale, L_max=facts.L_max / scale, mu=facts.mu / scale)
        return self.capped(self.method.tuned(scaled))

    def capped(self, candidate: Any) -> Any:
        """Return a method that has values for the keys on "auto", with these lowered to their ceilings."""
        return capped(candidate, self.ceilings)


def open_values(method: Any, candidate: Any) -> dict[str, Any]:
    """Return the values of `candidate` for the keys that `method` has on "auto"."""
    return {field.name: getattr(candidate, field.name) for field in fields(method) if is_auto(method, field.name)}
