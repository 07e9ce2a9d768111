"""Leave out a counter with a bare name, such as "id". Refuse other columns that count or identify the rows."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from decentral.data.doubts import YEARS
from decentral.data.names import Gather
from decentral.data.table_source import TypedTable, folded

BARE = re.compile(r"(?i)u?id|nr\.?|no\.?|#|index|idx|row[_ ]?(id|nr|num|number)?|Unnamed: 0.*|")
"""The names that say nothing but that a column numbers the rows."""
NUMBER = re.compile(r"(?i:.*[\W_]nr|key)")
"""The names that a counter may have, or a quantity."""
ID = re.compile(r"(?i:(.*[\W_])?u?id)|.*[a-z](Id|ID)|Unnamed: 0.*")
"""The names that no quantity has."""
FEWEST_ROWS = 3
ENOUGH_ROWS = 20
"""With so many rows, whole numbers are not distinct or consecutive by chance."""


class Verdict(Enum):
    FEATURE = auto()
    DOUBTFUL = auto()
    ROW_NUMBERS = auto()


class Candidate(NamedTuple):
    """A column of whole numbers that are distinct, or that has the name of an identifier.

    Attributes:
        shown: The column as a key of [data] gives it.
        name: Its name, or None if the table has none for it, or several columns of that name.
        has_codes: Whether it has other numbers than 0, 1 and 2, which may be a flag such as `has_id`.
        mean, squares: The mean of distinct numbers, and the sum of their squared distances from it.
    """

    shown: str
    name: str | None
    rows: int
    has_codes: bool
    is_distinct: bool
    mean: float = 0.0
    squares: float = 0.0


class Counters(NamedTuple):
    """The positions of the columns to leave out, the `fault` of those to refuse, and what only all sites can judge."""

    left_out: Collection[int] = ()
    faults: Mapping[int, str] = {}
    undecided: tuple[Candidate, ...] = ()


def of_table(table: TypedTable, features: list[int], numeric: Collection[int]) -> Counters:
    """Judge the features of a table, apart from those of data.numeric."""
    found = _candidates(table, [position for position in features if position not in numeric])
    if table.source.is_site:
        return Counters(undecided=tuple(found.values()))
    verdicts = {position: verdict([candidate]) for position, candidate in found.items()}
    left_out = [position for position in found if verdicts[position] is Verdict.ROW_NUMBERS][: len(features) - 1]
    refused = [position for position in found if verdicts[position] is not Verdict.FEATURE and position not in left_out]
    for position in left_out:
        table.source.note(note(found[position]))
    return Counters(left_out, {position: fault(found[position]) for position in refused})


def _candidates(table: TypedTable, positions: Iterable[int]) -> dict[int, Candidate]:
    """Describe those of these columns that may count or identify the training rows."""
    source = table.source
    found = {}
    for position in positions:
        column = table.columns[position].typed()
        if column.values is not None or column.is_categorical:
            continue
        numbers = column.numbers()[: table.training_rows]
        if any((part != np.rint(part)).any() for part in (numbers[:ENOUGH_ROWS], numbers)):
            continue
        name = source.first[position] if source.header and source.first.count(source.first[position]) == 1 else None
        described = source.name(position), name, len(numbers), bool(numbers.min() < 0 or numbers.max() > 2)
        if np.ptp(numbers) + 1 >= len(numbers) == len(np.unique(numbers)):
            mean = float(numbers.mean())
            found[position] = Candidate(*described, True, mean, float(np.square(numbers - mean).sum()))
        elif ID.fullmatch(name or ""):
            found[position] = Candidate(*described, False)
    return found


def verdict(parts: Sequence[Candidate]) -> Verdict:
    """Judge a column of one table, or the parts that the sites have of it."""
    name = parts[0].name
    rows = sum(part.rows for part in parts)
    if rows < FEWEST_ROWS:
        return Verdict.FEATURE
    has_bare_name = name is not None and BARE.fullmatch(name)
    counts = _counts(parts)
    if has_bare_name and (counts or all(_counts([part]) for part in parts)):
        return Verdict.ROW_NUMBERS
    if ID.fullmatch(name or "") and (counts or any(part.has_codes for part in parts)):
        return Verdict.DOUBTFUL
    are_distinct = rows >= ENOUGH_ROWS and all(part.is_distinct for part in parts)
    if (has_bare_name or NUMBER.fullmatch(name or "")) and (counts or (are_distinct and _length(parts) > rows)):
        return Verdict.DOUBTFUL
    if counts and rows >= ENOUGH_ROWS and _length(parts) < rows + 1 / rows:
        first = round(_mean(parts) - (rows - 1) / 2)
        if first in (0, 1) or (first >= 100 and first not in YEARS):  # Ages and years are quantities.
            return Verdict.DOUBTFUL
    return Verdict.FEATURE


def _counts(parts: Sequence[Candidate]) -> bool:
    """Whether the numbers are distinct, and fill at least half of their range."""
    rows = sum(part.rows for part in parts)
    return all(part.is_distinct for part in parts) and rows - 1 / rows < _length(parts) <= 2 * rows


def _mean(parts: Sequence[Candidate]) -> float:
    return sum(part.rows * part.mean for part in parts) / sum(part.rows for part in parts)


def _length(parts: Sequence[Candidate]) -> float:
    """Return how many consecutive numbers have the same variance. So no site must tell its smallest or largest number."""
    mean = _mean(parts)
    squares = sum(part.squares + part.rows * (part.mean - mean) ** 2 for part in parts)
    return float(np.sqrt(12 * squares / sum(part.rows for part in parts) + 1))


def among_sites(
    own: Mapping[int, Sequence[Candidate]], headers: Sequence[list[str]], gather: Gather
) -> list[tuple[Candidate, Verdict]]:
    """Judge the columns that are candidates at all sites that have them. `headers` has each site's names. COLLECTIVE."""
    keyed = {agent: {folded(one.shown): one for one in found} for agent, found in own.items()}
    offers = gather(lambda: {agent: {key: one.name for key, one in found.items()} for agent, found in keyed.items()})
    common = {key: name for offer in offers for key, name in offer.items()}
    for offer, header in zip(offers, headers, strict=True):
        has = set(map(folded, header)) if common else set()
        common = {key: name for key, name in common.items() if key in offer or (name and folded(name) not in has)}
    if not common:
        return []
    sites = gather(
        lambda: {agent: {key: [*found[key]] for key in common if key in found} for agent, found in keyed.items()}
    )
    columns = [[Candidate(*site[key]) for site in sites if key in site] for key in common]
    return [(parts[0], verdict(parts)) for parts in columns]


def note(column: Candidate) -> str:
    return f"column {column.shown} numbers the rows and is left out; if it is a feature, set data.numeric = [{column.shown}]"


def fault(column: Candidate) -> str:
    return f"column {column.shown}: it looks like row numbers or identifiers"
