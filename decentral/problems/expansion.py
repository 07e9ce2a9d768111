"""What Newton's method needs of the loss of a linear model."""

from collections.abc import Callable
from typing import NamedTuple

from decentral.state import Array


class Expansion(NamedTuple):
    """The derivatives of some samples' losses in their scores. All arrays have the shape (samples, outputs).

    Attributes:
        slopes: The first derivatives. They keep their relative precision if a sample is fitted almost perfectly.
        curvatures: Returns the diagonal of the second derivatives.
        change: Returns the change of the slopes for a small change of the scores, which it may overwrite.
    """

    slopes: Array
    curvatures: Callable[[], Array]
    change: Callable[[Array], Array]
