"""Sums over the ranks that share one all-reduce, because each costs a round trip between distant hosts."""

from collections.abc import Callable

import numpy as np

from decentral.state import Array


class Sums:
    """Collects small arrays until a sum is needed. `total` sums an array over the ranks."""

    def __init__(self, total: Callable[[Array], Array]):
        self._total = total
        self._waiting: list[tuple[Array, int]] = []  # each with its divisor

    def later(self, values: Array, divisor: int = 1) -> Array:
        """Return an array that holds the sum, divided by `divisor`, after the next `now` or `finish`."""
        result = np.array(values, np.float64)
        self._waiting.append((result, divisor))
        return result

    def now(self, values: Array) -> Array:
        """Return the sum. COLLECTIVE."""
        result = self.later(values)
        self.finish()
        return result

    def finish(self) -> None:
        """Sum the waiting arrays. COLLECTIVE."""
        if not self._waiting:
            return
        totals = self._total(np.concatenate([array.ravel() for array, _ in self._waiting]))
        for array, divisor in self._waiting:
            array[...] = totals[: array.size].reshape(array.shape) / divisor
            totals = totals[array.size :]
        self._waiting = []
