"""A method's own formulas for its keys on "auto". Every chooser calls them here, where the ceilings cap them."""

from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any

from decentral.algorithms.base import is_auto, with_formulas
from decentral.algorithms.facts import Facts
from decentral.autotune.method import Method
from decentral.experiment.published import capped, ceilings


@dataclass(frozen=True)
class Formulas:
    """The formulas of a `method` that still has keys on "auto".

    If the `facts` are those of the surrogate, `problem_facts` has those of the problem, on which the ceilings depend.
    """

    method: Method
    facts: Facts
    problem_facts: Facts | None = None

    @cached_property
    def ceilings(self) -> dict[str, float]:
        """The upper limits of those keys: the method's own, and those of a method that runs as published."""
        own = self.method.ceilings(self.problem_facts or self.facts)
        limits = {name: most for name, most in own.items() if is_auto(self.method, name)}
        if self.facts.published:
            for name, most in ceilings(self.method).items():
                limits[name] = min(most, limits.get(name, most))
        return limits

    def tuned(self, scale: float = 1.0) -> Method:
        """Return the method with their values, for gradient steps that are `scale` times as long as the usual ones."""
        facts = self.facts
        scaled = replace(facts, L=facts.L / scale, L_max=facts.L_max / scale, mu=facts.mu / scale)
        return self.capped(with_formulas(self.method, scaled))

    def capped(self, candidate: Method) -> Method:
        """Return a method that has values for the keys on "auto", with these lowered to their ceilings."""
        return capped(candidate, self.ceilings)


def open_values(method: Method, candidate: Method) -> dict[str, Any]:
    """Return the values of `candidate` for the keys that `method` has on "auto"."""
    return {field.name: getattr(candidate, field.name) for field in fields(method) if is_auto(method, field.name)}
