"""Leave out a row that is called a total and holds the sums. Refuse other rows that look like totals."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.data import captions
from decentral.data.captions import Caption
from decentral.data.table_source import TypedTable
from decentral.errors import DataError, listed
from decentral.state import Array

FEWEST_SUMMED = 4
"""With fewer samples, a row without a caption may hold their sums by chance."""
MOST_LEVELS = 4
"""Each level of subtotals, and the grand total, count every sample once."""
PRECISION = 1e-6
"""The relative error of a sum in single precision."""
CENT = 0.01
"""The coarsest rounding of a sum whose terms have more digits."""
NEAR = 0.05
"""The relative distance from a sum within which a number is worth a closer look."""


@dataclass(frozen=True)
class Totals:
    """Rows that look like totals. `evidence` describes the first of them."""

    rows: Array
    evidence: str
    is_certain: bool = False


@dataclass
class Tally:
    """How some rows compare with the others. Each attribute counts columns.

    Attributes:
        numbers: Those in which both have numbers, and not only zeros.
        sums, means, summaries: Those in which the rows hold the sum of the others, their mean, or either.
        evident_sums: The sums that also exceed every other row.
        evident_means: The means that have too many digits to agree by chance.
        larger: Those in which each of the rows exceeds twice every other row.
    """

    numbers: int = 0
    sums: int = 0
    means: int = 0
    summaries: int = 0
    evident_sums: int = 0
    evident_means: int = 0
    larger: int = 0

    def needs_no_caption(self) -> bool:
        """Whether the numbers alone show totals."""
        return self.evident_sums > 1 and 2 * self.sums >= self.numbers


def check_totals(setting: Any) -> None:
    """Raise DataError unless this is a value of data.totals."""
    if setting not in ("refuse", "drop", "keep"):
        raise DataError(
            f'data.totals = {setting!r}: give "drop" to leave out rows that look like totals, "keep" to read them as '
            'samples, or "refuse"'
        )


def leave_out(table: TypedTable, setting: str, categorical: Collection[int], checks_last_row: bool = True) -> None:
    """Apply data.totals to a table. `categorical` has the columns of data.categorical. Raises DataError."""
    if setting == "keep":
        return
    source = table.source
    called, categories = _captions(table, categorical)
    samples = np.arange(len(table.lines))

    def next_totals() -> Totals | None:
        found = _called_totals(table, samples, called, categories) or _uncalled_totals(table, samples)
        if found is None and checks_last_row:
            return _sum_in_last_row(table, samples)
        return found

    while found := next_totals():
        lines = table.lines[found.rows].tolist()
        first = f"{source.row_word} {lines[0]} {found.evidence}"
        others = f", like {listed(lines[1:], 5)}" if lines[1:] else ""
        if not found.is_certain and setting != "drop":
            raise DataError(
                f'{source.path}, {first}{others}. To leave out such totals, set data.totals = "drop". '
                'If all rows are samples, set data.totals = "keep"'
            )
        source.note(f"{first} and is left out{others}")
        samples = np.setdiff1d(samples, found.rows, assume_unique=True)
    if len(samples) < len(table.lines):
        table.keep(samples)


def _captions(table: TypedTable, categorical: Collection[int]) -> tuple[dict[Caption, Array], Array]:
    """Return the rows of each caption, and whether a row's caption is declared as a category."""
    called = {caption: np.zeros(len(table.lines), bool) for caption in Caption}
    categories = np.zeros(len(table.lines), bool)
    for row, caption in table.captions.items():
        called[caption][row] = True
    for position, column in table.columns.items():
        found = captions.by_row(column.texts)
        for caption in set(found.values()):
            has_it = np.isin(column.cells, [code for code in found if found[code] is caption])
            called[caption] |= has_it
            if position in categorical:
                categories |= has_it
    return {caption: np.flatnonzero(has_it) for caption, has_it in called.items()}, categories


def _called_totals(table: TypedTable, samples: Array, called: dict[Caption, Array], categories: Array) -> Totals | None:
    """Judge the rows that have a caption: those of each kind, all together, and the last row."""
    rows_of = {caption: rows[np.isin(rows, samples)] for caption, rows in called.items()}
    total, subtotal, mean = rows_of[Caption.TOTAL], rows_of[Caption.SUBTOTAL], rows_of[Caption.MEAN]
    summing = np.unique(np.concatenate((total, subtotal, rows_of[Caption.PHRASE])))
    last = np.intersect1d(samples[-1:], np.concatenate((summing, mean)))
    for rows in (last, total, summing, mean):
        if not 0 < len(rows) < len(samples):
            continue
        tally = _tally(table, rows, np.setdiff1d(samples, rows, assume_unique=True))
        is_alone = len(rows) == 1
        is_unique = is_alone and any(np.array_equal(rows, own) for own in rows_of.values())
        if rows[0] in summing and tally.evident_sums:
            if is_alone and (tally.evident_sums > 1 or (is_unique and tally.summaries == tally.numbers)):
                return Totals(rows, "holds the sums of the other rows", is_certain=True)
            if is_unique or 2 * tally.sums > tally.numbers:
                return Totals(rows, "is called a total, and holds sums of other rows")
        if is_alone and tally.means == tally.numbers and tally.evident_means > 1:
            return Totals(rows, "holds the means of the other rows")
        is_footer = is_alone and rows[0] == samples[-1]
        if rows is total and not categories[rows].any() and (is_footer or 2 * tally.larger > tally.numbers):
            return Totals(rows, "is called a total, but does not hold the sums of the other rows")
    if 0 < len(subtotal) < len(samples) and not categories[subtotal].any():
        return Totals(subtotal, "is called a subtotal")
    return None


def _uncalled_totals(table: TypedTable, samples: Array) -> Totals | None:
    """Find totals by their numbers alone: the sums of all other rows, or of each block of rows."""
    if len(samples) <= FEWEST_SUMMED:
        return None
    of_all, of_above = np.zeros((2, len(samples)), np.int32)
    columns = 0
    for numbers in _numbers(table):
        numbers = np.nan_to_num(numbers[samples], copy=False)
        sizes = np.abs(numbers)
        largest = sizes.argmax()
        of_all[largest] += abs(2 * numbers[largest] - numbers.sum()) < NEAR * sizes[largest]
        records = np.flatnonzero(sizes[1:] > np.maximum.accumulate(sizes)[:-1]) + 1
        above = numbers.cumsum()[records - 1]
        of_above[records] += np.abs(numbers[records] - above) < NEAR * sizes[records]
        columns += 1
    fewest = max(2, columns / 2)
    for place in np.flatnonzero(of_all >= fewest):
        if _tally(table, samples[[place]], np.delete(samples, place)).needs_no_caption():
            return Totals(samples[[place]], "holds the sums of the other rows")
    for place in np.flatnonzero(of_above >= fewest)[:FEWEST_SUMMED]:
        places = _ends_of_blocks(table, samples, int(place))
        covers_table = len(places) > 1 and places[-1] >= len(samples) - 2
        if covers_table or len(places) > 2:
            summed = np.delete(samples[: places[-1] + 1], places)
            if len(summed) > 2 * len(places) and _tally(table, samples[places], summed).needs_no_caption():
                return Totals(samples[places], "holds the sums of the rows above it")
    return None


def _sum_in_last_row(table: TypedTable, samples: Array) -> Totals | None:
    """Find a last row with a single sum. Few terms, or terms that cancel, may add up to a sample by chance."""
    if len(samples) <= FEWEST_SUMMED:
        return None
    for position, column in table.columns.items():
        if column.is_categorical:
            continue
        numbers = np.nan_to_num(column.numbers()[samples], copy=False)
        last, terms = numbers[-1], numbers[:-1]
        largest = np.abs(terms).max()
        if abs(last) <= largest or np.count_nonzero(terms) < FEWEST_SUMMED:
            continue
        has_one_sign = (np.sign(last) * terms >= 0).all()
        if (has_one_sign or abs(last) > 2 * largest) and _is_sum(last, terms):
            return Totals(samples[-1:], f"holds the sum of the other rows in column {table.source.name(position)}")
    return None


def _ends_of_blocks(table: TypedTable, samples: Array, first: int) -> list[int]:
    """Return the places of the subtotals, if the `first` is one. They hold sums in the same columns as it does."""
    summed = []
    units = []
    for numbers in _numbers(table):
        numbers = np.nan_to_num(numbers[samples], copy=False)
        if numbers[first] and _is_sum(numbers[first], numbers[:first]):
            summed.append(numbers)
            units.append(_last_digit(numbers) % 1)
    if len(summed) < 2:
        return []
    ends = [first]
    rounding = np.array(units)
    running = np.zeros(len(summed))
    for place, row in enumerate(np.column_stack(summed)[first + 1 :], first + 1):
        count = place - ends[-1] - 1
        if count and (np.abs(row - running) <= rounding * count**0.5 + PRECISION * np.abs(row)).all():
            ends.append(place)
            running[:] = 0
        else:
            running += row
    return ends


def _numbers(table: TypedTable) -> Iterator[Array]:
    """Yield the columns that have numbers, with NaN for their other cells."""
    for column in table.columns.values():
        if not column.is_categorical and not np.isnan(numbers := column.numbers()).all():
            yield numbers


def _tally(table: TypedTable, rows: Array, others: Array) -> Tally:
    tally = Tally()
    levels = range(1, min(len(rows), MOST_LEVELS) + 1)
    for numbers in _numbers(table):
        own, rest = (part[~np.isnan(part)] for part in (numbers[rows], numbers[others]))
        if not len(own) or not len(rest) or not (own.any() or rest.any()):
            continue
        largest = np.abs(rest).max()
        is_sum = any(_is_sum(own.sum() / level, rest) for level in levels)
        rounding = _last_digit(own) / 2 + PRECISION * largest
        is_mean = abs(own[0] - rest.mean()) <= rounding
        tally.numbers += 1
        tally.sums += is_sum
        tally.means += is_mean
        tally.summaries += is_sum or is_mean
        tally.evident_sums += is_sum and np.abs(own).max() > largest
        tally.evident_means += is_mean and rounding < rest.std() / 10
        tally.larger += np.abs(own).min() > 2 * largest
    return tally


def _is_sum(value: float, terms: Array) -> bool:
    """Whole numbers must add up exactly. Other terms, and their sum, may have been rounded when the table was saved."""
    digit = _last_digit(terms)
    if digit == 1:
        return bool(value == terms.sum())
    rounding = digit * len(terms) ** 0.5 + min(_last_digit(np.array([value])), CENT) / 2
    return bool(abs(value - terms.sum()) <= rounding + PRECISION * np.abs(terms).sum())


def _last_digit(numbers: Array) -> float:
    """Return the worth of the last digit that the numbers have: 1, 0.1, 0.01 and so on, or 0 for full precision."""
    for decimals in range(9):
        if (np.round(numbers, decimals) == numbers).all():
            return 10.0**-decimals
    return 0.0
