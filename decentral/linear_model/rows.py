"""The rows of one rank in a fit."""

from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.state import Array


@dataclass(frozen=True)
class Rows:
    """The samples of this rank. `weights` is None if all count alike."""

    X: Any
    y: Array
    weights: Array | None

    @property
    def count(self) -> int:
        """The number of rows whose weight is not 0."""
        if self.weights is None:
            return len(self.y)
        return int(np.count_nonzero(self.weights))

    def taken(self, chosen: Array | slice) -> Rows:
        if self.weights is None:
            return Rows(self.X[chosen], self.y[chosen], None)
        return Rows(self.X[chosen], self.y[chosen], self.weights[chosen])

    def without_zero_weights(self, keep_labels: bool) -> Rows:
        """A rank keeps its rows if none counts. With `keep_labels` it keeps one of each label, so that the run sees it."""
        if self.weights is None or self.count in (0, len(self.y)):
            return self
        kept = np.flatnonzero(self.weights)
        if keep_labels:
            kept = np.union1d(kept, np.unique(self.y, return_index=True)[1])
        return self.taken(kept)
