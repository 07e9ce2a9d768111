"""Refuse a model that is too large for the memory, before anything of its size is made."""

from decentral.data import limits
from decentral.errors import counted
from decentral.linear_model.pooling import on_each
from decentral.neighborhood.ranks import Ranks

NAME_BYTES = 80
"""The memory for the name of a feature."""
MODEL_COPIES = 12
"""Every fit keeps at least so many arrays of the model's size."""
SCORE_COPIES = 2
"""It keeps so many with a number for each row and class."""


def require_room(shape: tuple[int, int], outputs: int, ranks: Ranks) -> None:
    """Raise DataError on all ranks if one has no room for the fit of an X of this shape. COLLECTIVE."""
    rows, features = shape
    needed = NAME_BYTES * features + 8.0 * outputs * (MODEL_COPIES * features + SCORE_COPIES * rows)
    what = f"a model of {counted(features, 'feature')}"
    advice = "Give X fewer columns, for example by a smaller n_features of a hashing step"
    if outputs > 1:
        what += f" and {outputs:,} classes, on {counted(rows, 'row')},"
        advice = "Give X fewer columns, or y fewer classes"
    on_each(ranks, lambda: limits.require(needed, what, advice))
