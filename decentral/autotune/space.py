"""The coordinates in which a search moves the step sizes of a method.

A *point* has one factor for each key on "auto". The factor of "step_size" is the *scale*: it divides the smoothness L in
the method's formulas, so all step sizes change in their proportions. The other factors then multiply single keys,
or move them within their `SearchRange`.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from decentral.algorithms.amplifiers import NEGLIGIBLE_VARIANCE, REFERENCE, STEP
from decentral.algorithms.base import compressor_of, is_auto, open_ranges, searched_keys
from decentral.autotune.compass import Values
from decentral.autotune.formulas import Formulas
from decentral.autotune.method import Method
from decentral.autotune.safer import safer
from decentral.errors import DecentralError
from decentral.random import Key, Purpose

CEILING_OVERSHOOT = 1.4
"""A move that exceeds a ceiling by at most this factor is clipped to it. Being below √2, it rejects moves up from a ceiling."""
UNIT = 0.95
"""The default of `Space.unit`. Twice as much stays below 2/L, the stability limit of many methods."""
REFERENCE_LIMIT = 1.25
"""The limit of λ in the update u ← u + λ C(v − u) of a reference, as a multiple of the best λ. At 2, u no longer tracks v."""
STEPS_BACK = 5
"""How many safer values a search tries before it gives up."""


def is_nearly_exact(method: Method, d: int) -> bool:
    """Whether a method compresses so finely that it needs the step sizes of whole vectors."""
    return 0 < (compressor_of(method).omega(d) or 0) <= NEGLIGIBLE_VARIANCE and not method.floor


def is_compressed(method: Method, d: int) -> bool:
    """Whether compression affects the step sizes of a method."""
    return compressor_of(method).name != "identity" and not is_nearly_exact(method, d)


def open_keys(method: Method, d: int) -> tuple[str, ...]:
    """Return the step sizes on "auto" that have an effect on a trial. The reference of an exact message has none."""
    unused = method.unused_keys()
    if hasattr(method, "compressor") and not is_compressed(method, d):
        unused = [*unused, REFERENCE]
    return tuple(name for name in searched_keys(method) if name not in unused)


def max_reference_step(method: Method, d: int) -> float:
    """The largest `reference_step` to try.

    Trials may not reveal a value that is too large: if a message has few entries, the instability takes many rounds to show.
    The best one is v·C(v) / ‖C(v)‖² on random rows, which is 1/(1 + ω) for an unbiased compressor.
    """
    compressor = compressor_of(method)
    if not is_auto(method, REFERENCE) or not compressor.relative:
        return math.inf
    key = Key(0, Purpose.TEST, 3, np.arange(max(4, 30_000 // d)))
    v = Key(0, Purpose.TEST, 5, key.ids).normal(d)
    q = compressor.decode(compressor.encode(v, key), d, v.dtype)
    return REFERENCE_LIMIT * float(np.vdot(v, q) / np.vdot(q, q))


@dataclass(frozen=True)
class Space:
    """The points of a search, and the methods that they stand for.

    Attributes:
        varied: The keys that may move, or None for all. The others on "auto" follow the formulas.
        max_reference_step: The largest `reference_step` that is tried.
        unit: The multiple of the formulas' step size at scale 1.
    """

    formulas: Formulas
    varied: tuple[str, ...] | None = None
    max_reference_step: float = math.inf
    unit: float = UNIT

    @property
    def method(self) -> Method:
        return self.formulas.method

    @cached_property
    def keys(self) -> tuple[str, ...]:
        keys = open_keys(self.method, self.formulas.facts.d)
        return tuple(name for name in keys if self.varied is None or name in self.varied)

    @cached_property
    def fields(self) -> list[str]:
        """The coordinates besides the scale."""
        return [name for name in self.keys if name != STEP]

    @property
    def origin(self) -> dict[str, float]:
        """The point of the formulas."""
        return dict.fromkeys((STEP, *self.fields), 1.0)

    @cached_property
    def is_compressed(self) -> bool:
        return is_compressed(self.method, self.formulas.facts.d)

    def method_at(self, point: Values) -> Method:
        """Return the method with the values of a point. They keep below their ceilings, and the dual step suits the relaxation."""
        method = self.formulas.capped(self._uncapped(point))
        excess = self._dual_step_excess(method)
        if excess > 1 and "dual_step" in self.fields:
            return replace(method, dual_step=method.dual_step / excess)
        return method

    def allowed_at(self, point: Values) -> Method | None:
        """Return the method of a point, or None if a value is out of its range."""
        try:
            method = self.method_at(point)
        except DecentralError, ArithmeticError, ValueError:
            return None
        if REFERENCE in self.fields and method.reference_step > self.max_reference_step:
            return None
        return method

    def is_far_above_limit(self, point: Values) -> bool:
        """Whether `method_at` would have to lower a value of this allowed point by much, or cannot lower it."""
        method = self._uncapped(point)
        if any(getattr(method, name) > CEILING_OVERSHOOT * most for name, most in self.formulas.ceilings.items()):
            return True
        excess = self._dual_step_excess(self.formulas.capped(method))
        if "dual_step" in self.fields:
            return excess > CEILING_OVERSHOOT
        return excess > 1

    def steps_back(self, point: Values) -> Iterator[Values]:
        """Yield a point, and then ever safer ones."""
        yield point
        method = self.method_at(point)
        values = {name: getattr(method, name) for name in searched_keys(self.method)}
        for n in range(1, STEPS_BACK + 1):
            smaller = safer(self.method, self.formulas.facts, values, n)
            if smaller is None:
                return
            wanted = values | smaller
            scale = point[STEP]
            if STEP in values:
                scale *= wanted[STEP] / values[STEP]
            yield self._point_at(scale, wanted)

    def point_of(self, values: Values) -> Values:
        """Return the point of these values for the keys on "auto"."""
        scale = 1.0
        if STEP in self.keys:
            scale = values[STEP] / self.method_at(self.origin).step_size
        return self._point_at(scale, values)

    def moved(self, name: str, start: float, factor: float) -> float:
        """Return the value to which a factor moves one of the `fields`."""
        if search_range := open_ranges(self.method).get(name):
            return search_range.moved(start, factor)
        return start * factor

    def _point_at(self, scale: float, values: Values) -> Values:
        usual = self.formulas.tuned(self.unit * scale)
        ranges = open_ranges(self.method)
        point = {STEP: scale}
        for name in self.fields:
            if name in ranges:
                point[name] = ranges[name].factor(getattr(usual, name), values[name])
            else:
                point[name] = values[name] / getattr(usual, name)
        return point

    def _uncapped(self, point: Values) -> Method:
        method = self.formulas.tuned(self.unit * point[STEP])
        return replace(method, **{name: self.moved(name, getattr(method, name), point[name]) for name in self.fields})

    def _dual_step_excess(self, method: Method) -> float:
        if is_auto(self.method, "relaxation"):
            return float(method.dual_step_excess(self.formulas.facts) or 0.0)
        return 0.0
