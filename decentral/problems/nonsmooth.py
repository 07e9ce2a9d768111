"""The convex nonsmooth term h that all agents share. The objective is then F(x) + h(x)."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.registry import own_function
from decentral.state import Array

KEYS = ("l1", "box", "prox", "prox_value")


@dataclass(frozen=True)
class Nonsmooth:
    """The keys of [problem] that define h.

    Attributes:
        l1: The weight of ‖x‖₁.
        box: The lower and the upper bound of every entry.
        prox: "file.py:function", which maps a model v (d,) and a step t ≥ 0 to argmin_x t h(x) + ‖x − v‖²/2.
        prox_value: "file.py:function", which maps a model to h(x).
    """

    l1: float = 0.0
    box: list[float] = field(default_factory=list)
    prox: str = ""
    prox_value: str = ""

    def __post_init__(self) -> None:
        if not 0 <= self.l1 < math.inf:
            raise ConfigError(f"problem.l1 = {self.l1}: give a finite number, at least 0")
        if self.box and not (len(self.box) == 2 and self.box[0] < self.box[1]):
            raise ConfigError(f"problem.box = {self.box}: give a lower and a larger upper bound, as in [0, inf]")
        if self.prox and (self.l1 or self.box):
            raise ConfigError("problem.prox cannot be combined with l1 or box: let the function handle the whole term")
        if self.prox_value and not self.prox:
            raise ConfigError(f'problem.prox_value = "{self.prox_value}" needs problem.prox: give both')

    def given(self) -> dict[str, Any]:
        """Return the keys that are set."""
        return {key: getattr(self, key) for key in KEYS if getattr(self, key)}

    def __str__(self) -> str:
        key, value = next(iter(self.given().items()), ("l1", 0))
        return f"problem.{key} = {value}"

    @property
    def has_value(self) -> bool:
        return bool(self.prox_value) or not self.prox

    def apply(self, points: Array, step: float) -> Array:
        """Return the proximal points of `step` · h for the rows of `points`. The step 0 projects onto the domain of h."""
        if self.prox:
            return np.array([self._call("prox", row.shape, row.copy(), step) for row in points])
        if self.l1:
            threshold = step * self.l1
            points = points - np.minimum(np.maximum(points, -threshold), threshold)
        if self.box:
            points = np.minimum(np.maximum(points, self.box[0]), self.box[1])
        return points

    def value(self, points: Array) -> Array:
        """Return h at the rows of `points`, which are taken to be inside the box."""
        if self.prox_value:
            return np.array([self._call("prox_value", (), row.copy()) for row in points])
        values: Array = self.l1 * np.abs(points).sum(axis=1)
        return values

    def gradient_mapping(self, points: Array, gradients: Array, step: float) -> Array:
        """Return (x − prox(x − step ∇F(x)))/step for each row. It is zero exactly at a minimizer, and ∇F(x) if h = 0."""
        mapping: Array = (points - self.apply(points - step * gradients, step)) / step
        return mapping

    @cached_property
    def _functions(self) -> dict[str, Callable[..., Any]]:
        return {key: own_function(name, f'problem.{key} = "{name}"') for key, name in self.given().items()}

    def _call(self, key: str, shape: tuple[int, ...], *arguments: Any) -> Array:
        return checked_call(self._functions[key], f'problem.{key} = "{getattr(self, key)}"', shape, *arguments)


def checked_call(function: Callable[..., Any], what: str, shape: tuple[int, ...], *arguments: Any) -> Array:
    """Call a user's function. Raise ConfigError, which names it as `what`, unless it returns numbers of this shape."""
    try:
        returned = function(*arguments)
        result = np.asarray(returned)
    except Exception as error:  # A user's function may raise anything.
        raise ConfigError(f"{what} raised {type(error).__name__}: {error}") from None
    if result.shape != shape or result.dtype.kind not in "biuf":
        found = f"an array of shape {result.shape}" if result.shape else f"{returned!r:.40}"
        raise ConfigError(f"{what} returned {found}: return {f'an array of shape {shape}' if shape else 'one number'}")
    return result.astype(np.float64)
