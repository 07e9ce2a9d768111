"""Keep single rows out of the second moments that a site sends.

The products of a level that one row has with the other columns are that row. So are the sums of all rows minus the
products of all other levels. The rows with rare values therefore form a group of at least data.fewest_rows, in which
each indicator column is replaced by its mean. Column sums stay exact.

Rare amounts, such as a claim and its payment, may be nearly proportional, and a preconditioner must know that. So they
are averaged together, with whatever else the group dominates, such as a total that includes them. This *unusual* part of
the rows keeps its products with itself, of which the variances already tell, and loses only those with the rest.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from decentral.state import Array

Blocks = Callable[[], Iterable[tuple[Array, Array]]]
"""Yields blocks of a site's rows, each with the roots of its weights, shape (rows, 1)."""
DOMINANT = 4.0
"""A group dominates a direction if its squares along it are this multiple of those of all other rows."""


@dataclass(frozen=True)
class Group:
    """The rows of a site that hide each other.

    Attributes:
        rows: A mask of the site's rows.
        shown: These rows, with their indicators and their unusual part averaged.
        squares: The weighted squared deviations that this takes from each indicator, and 0 for other columns.
        unusual: The deviations of the unusual part, times the roots of the weights.
    """

    rows: Array
    shown: Array
    squares: Array
    unusual: Array

    def averaged(self, block: Array, first: int) -> Array:
        """Return the block that begins at row `first`, with the rows of the group as they are shown."""
        is_member = self.rows[first : first + len(block)]
        earlier = np.count_nonzero(self.rows[:first])
        block = block.astype(np.float64)
        block[is_member] = self.shown[earlier : earlier + np.count_nonzero(is_member)]
        return block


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
    levels = (others[0] + others[1] == count) & (low == 0) & (high == 1)
    return _with_moments(blocks, rows, levels, weights, has_rare_amount=bool((is_rare & ~levels).any()))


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


def _with_moments(blocks: Blocks, rows: Array, levels: Array, weights: Array, has_rare_amount: bool) -> Group:
    members = np.concatenate([block for block, _ in _part(blocks, rows, weights)])
    own = weights[rows]
    mean = own @ members / own.sum()
    deviations = members - mean
    squares = np.where(levels, own @ np.square(deviations), 0.0)
    unusual = np.zeros_like(deviations)
    if has_rare_amount:
        scatter = _scatter(_part(blocks, ~rows & (weights > 0), weights), ~levels)
        unusual[:, ~levels] = _unusual_part(deviations[:, ~levels], own, scatter)
    shown = np.where(levels, mean, members - unusual)
    return Group(rows, shown, squares, np.sqrt(own)[:, None] * unusual)


def _part(blocks: Blocks, rows: Array, weights: Array) -> Iterator[tuple[Array, Array]]:
    """Yield the blocks of some rows, each with its weights."""
    first = 0
    for block, _ in blocks():
        own = slice(first, first + len(block))
        if rows[own].any():
            yield block[rows[own]], weights[own][rows[own]]
        first += len(block)


def _scatter(blocks: Iterable[tuple[Array, Array]], columns: Array) -> Array:
    """Return the weighted products of the deviations from the mean. They are exactly 0 for a constant column."""
    products = np.zeros((columns.sum(), columns.sum()))
    sums = np.zeros(columns.sum())
    total_weight = 0.0
    origin = None
    for block, weights in blocks:
        if origin is None:
            origin = block[0, columns].astype(np.float64)
        deviations = block[:, columns] - origin
        products += deviations.T * weights @ deviations
        sums += weights @ deviations
        total_weight += weights.sum()
    scatter: Array = products - np.outer(sums, sums) / (total_weight or 1.0)
    return scatter


def _unusual_part(deviations: Array, weights: Array, scatter: Array) -> Array:
    """Return the part of a group's deviations along the directions in which the other rows, with this scatter, hardly vary."""
    varies = np.diag(scatter) > 0
    size = np.sqrt(np.diag(scatter)[varies])
    variances, axes = np.linalg.eigh(scatter[np.ix_(varies, varies)] / np.outer(size, size))
    own = deviations[:, varies]
    is_usual = weights @ np.square(own / size @ axes) <= DOMINANT * variances
    # The rest is measured in the spread of all rows. So it falls on the columns that the group dominates.
    spread = np.sqrt(size**2 + weights @ np.square(own))
    usual, _ = np.linalg.qr(axes[:, is_usual] * (size / spread)[:, None])
    unusual = deviations.copy()
    unusual[:, varies] -= own / spread @ usual @ usual.T * spread
    return unusual
