"""Keep single rows out of the second moments that a site sends.

The products of a level that one row has with the other columns are that row. So are the sums of all rows minus the
products of all other levels. The rows with rare values therefore form a group of at least data.fewest_rows, in which
each indicator column is replaced by its mean. Column sums and the products of other columns stay exact.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

import numpy as np

from decentral.state import Array

Blocks = Callable[[], Iterable[tuple[Array, Array]]]
"""Yields blocks of a site's rows, each with the roots of its weights, shape (rows, 1)."""


@dataclass(frozen=True)
class Group:
    """The rows of a site that hide each other.

    Attributes:
        rows: A mask of the site's rows.
        columns: A mask of the columns that are averaged over them.
        mean: The weighted mean of these rows in each column.
        squares: Their weighted squared deviations from it in `columns`, and 0 elsewhere.
    """

    rows: Array
    columns: Array
    mean: Array
    squares: Array

    def averaged(self, block: Array, first: int) -> Array:
        """Return the block that begins at row `first`, with the mean in place of the group's entries."""
        hidden = np.outer(self.rows[first : first + len(block)], self.columns)
        return np.where(hidden, self.mean, block)


def group_of(blocks: Blocks, fewest_rows: int) -> Group | None:
    """Return the group of a site, or None if no column singles out fewer than `fewest_rows` of its rows."""

    def counting() -> Iterable[Array]:
        return (_selected(block, roots[:, 0] > 0) for block, roots in blocks() if roots.any())

    if not _may_have_rare_value(counting(), fewest_rows):
        return None
    ranges = [(block.min(axis=0), block.max(axis=0)) for block in counting()]
    low = np.min([own for own, _ in ranges], axis=0)
    high = np.max([own for _, own in ranges], axis=0)
    candidates = np.stack([low, high, np.zeros_like(low)])  # for the value that nearly all rows of a column have
    others = np.zeros(candidates.shape, np.int64)
    count = 0
    for block in counting():
        others += [np.count_nonzero(block != value, axis=0) for value in candidates]
        count += len(block)
    is_rare = (others.min(axis=0) > 0) & (others.min(axis=0) < fewest_rows)
    if not is_rare.any():
        return None

    usual = candidates[others.argmin(axis=0), np.arange(len(low))]
    has_rare_value = np.concatenate([(block[:, is_rare] != usual[is_rare]).any(axis=1) for block, _ in blocks()])
    weights = np.concatenate([np.square(roots[:, 0]) for _, roots in blocks()])
    rows = has_rare_value & (weights > 0)
    lacking = max(fewest_rows - int(rows.sum()), 0)
    rows[np.flatnonzero(~rows & (weights > 0))[:lacking]] = True
    has_two_values = others[0] + others[1] == count
    return _with_moments(blocks, rows, is_rare | has_two_values, weights)


def _may_have_rare_value(blocks: Iterable[Array], fewest_rows: int) -> bool:
    """Rule out the usual table quickly. A column drops out once `fewest_rows` rows differ from its most common value.

    If fewer differ, that value is the median of any 2 · `fewest_rows` rows.
    """
    blocks = iter(blocks)
    first = next(blocks, None)
    if first is None:
        return False
    if len(first) < 2 * fewest_rows:
        return True
    usual = np.median(first[: 2 * fewest_rows], axis=0)
    others = np.count_nonzero(first != usual, axis=0)
    for block in blocks:
        columns = np.flatnonzero(others < fewest_rows)
        others[columns] += np.count_nonzero(block[:, columns] != usual[columns], axis=0)
    return bool(((others > 0) & (others < fewest_rows)).any())


def _selected(block: Array, mask: Array) -> Array:
    if mask.all():
        return block
    return block[mask]


def _with_moments(blocks: Blocks, rows: Array, columns: Array, weights: Array) -> Group:
    def members() -> Iterable[tuple[Array, Array]]:
        first = 0
        for block, _ in blocks():
            own = slice(first, first + len(block))
            yield block[rows[own]], weights[own][rows[own]]
            first += len(block)

    mean = sum(own @ block for block, own in members()) / weights[rows].sum()
    squares = sum(own @ np.square(block - mean) for block, own in members())
    return Group(rows, columns, mean, np.where(columns, squares, 0.0))
