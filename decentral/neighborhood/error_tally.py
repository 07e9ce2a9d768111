"""The squared errors of the compressions of one round, for the metric `compression_error`."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import numpy as np

from decentral.compressors.base import contiguous
from decentral.state import Array


@dataclass
class ErrorTally:
    """Sums of ‖v − C(v)‖² over the vectors v of a round.

    Attributes:
        of_agents: The sum of each local agent, shape (n,).
        of_server: The sum of a server, which all ranks know.
        aside: Returns a context whose time and traffic do not belong to the round.
    """

    of_agents: Array
    of_server: float = 0.0
    aside: Callable[[], AbstractContextManager[None]] = nullcontext


def squared_norms(rows: Array) -> Array:
    """Return the squared norm of each row in float64. Its bits do not depend on the other rows."""
    squares = contiguous(rows.astype(np.float64))
    squares *= squares
    return squares.sum(axis=1)  # type: ignore[no-any-return]
