"""Notice that ranks share many rows, but not all, as they do after an unseeded split of one table.

A rank's test rows are then training rows of another. The ranks compare count sketches (Charikar, Chen, Farach-Colton.
Finding frequent items in data streams. 2002): each row adds 1 or −1 to a counter that its hash selects. The product of two
sketches estimates the number of shared rows. There are so few counters that many wrong guesses match as well as a row does.
"""

import math
from typing import Any, NamedTuple

import numpy as np

from decentral.data import sparse
from decentral.errors import EstimatorError
from decentral.linear_model.copies import hashes_of
from decentral.linear_model.rows import Rows
from decentral.neighborhood.ranks import Ranks
from decentral.random import mixed
from decentral.state import Array

SHARED_ROWS = "shared_rows"
FEWEST_ROWS = 20
MOST_ROWS = 10_000
"""A larger table is judged by a sample of about this size."""
COUNTERS_PER_ROW = 2
MOST_COUNTERS = 4096
MANY = 0.2
"""The share of a rank's rows that counts as many, beyond twice the share that the ranks repeat by themselves."""
CERTAIN = 5.0
"""The standard deviations by which an estimate must exceed 0."""


class Sketch(NamedTuple):
    """The counters of a rank's distinct rows, with and without their targets, and the share of its rows that have a twin."""

    of_rows: Array
    of_features: Array
    distinct_rows: int
    repeated: float


def refuse_shared_rows(rows: Rows, ranks: Ranks) -> None:
    """Raise EstimatorError on all ranks if two consecutive ones share many of their rows. COLLECTIVE."""
    counts = [count for count in ranks.all_gather(len(rows.y)) if count >= FEWEST_ROWS]
    if len(counts) < 2:
        return
    counters = min(COUNTERS_PER_ROW * min(counts), MOST_COUNTERS)
    own: Any = None
    if len(rows.y) >= FEWEST_ROWS:
        own = tuple(_sketch(_sample(rows, MOST_ROWS / min(counts)), counters))
    sketches = [(rank, Sketch(*one)) for rank, one in enumerate(ranks.all_gather(own)) if one is not None]
    for (rank, sketch), (next_rank, next_sketch) in zip(sketches, sketches[1:], strict=False):
        if _share_many(sketch, next_sketch):
            raise EstimatorError(
                f"ranks {rank} and {next_rank} share many of their rows, but not all, as after a random split of one table. "
                "A rank's test rows would then be training rows of another. Give the split, such as train_test_split, a "
                f'random_state, or pass each rank only its own rows. If the overlap is meant, pass allow="{SHARED_ROWS}"'
            )


def _sample(rows: Rows, share: float) -> Rows:
    """Return about this share of the rows. A few columns decide, so that all ranks choose alike and quickly."""
    if share >= 1 or sparse.is_sparse(rows.X):
        return rows
    columns = np.linspace(0, rows.X.shape[1] - 1, 4).astype(int)
    return rows.taken(np.flatnonzero(mixed(hashes_of(rows.X[:, columns])) < share * 2.0**64))


def _sketch(rows: Rows, counters: int) -> Sketch:
    of_features = mixed(hashes_of(rows.X))
    of_rows = mixed(of_features + hashes_of(rows.y[:, None]))
    _, first, repeats = np.unique(of_rows, return_index=True, return_counts=True)
    repeated = repeats[repeats > 1].sum() / max(len(of_rows), 1)
    return Sketch(_counted(of_rows[first], counters), _counted(of_features, counters), len(first), float(repeated))


def _counted(hashes: Array, counters: int) -> Array:
    hashes = np.unique(hashes)
    places = (hashes >> np.uint64(1)) % np.uint64(counters)
    signs = np.where(hashes & np.uint64(1), 1, -1)
    return np.bincount(places.astype(np.int64), signs, counters).astype(np.int64)


def _share_many(first: Sketch, second: Sketch) -> bool:
    """Replicates of a design are no copies: they have all their features in common, or differ in some targets."""
    if np.array_equal(first.of_features, second.of_features):
        return False
    shared = int(first.of_rows @ second.of_rows)
    deviation = math.sqrt(first.distinct_rows * second.distinct_rows / len(first.of_rows))
    by_chance = 2 * max(first.repeated, second.repeated)
    many = (MANY + by_chance) * min(first.distinct_rows, second.distinct_rows)
    with_other_targets = int(first.of_features @ second.of_features) - shared
    return shared > max(many, CERTAIN * deviation) and with_other_targets < CERTAIN * deviation
