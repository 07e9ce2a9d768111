"""Convert the cells of tables to features and labels: numbers, Booleans, one-hot encoded text, and missing values."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np

from decentral.data import doubts, lazy, limits, scratch
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes
from decentral.data.spool import Lists, Shelf
from decentral.data.table import Table, as_float, is_number
from decentral.errors import DataError, listed
from decentral.state import Array

MOST_VALUES = 1000
"""A text column with more distinct values than this is encoded only if data.categorical lists it."""
CHUNK = 1 << 12
"""Cells that are held as strings at a time: few enough for the processor's cache."""
CELL_BYTES = 64
"""The typical memory of a cell as a string."""
MISSING = {"", "na", "n/a", "nan", "null", "?", "<na>", "#n/a", "#nv", "#div/0!", "#value!", "#ref!", "#num!", "#name?"}
TRUTH = {"false": 0.0, "true": 1.0}
NUMERIC = re.compile(
    r"(?!'?\d+ ?[-–] ?\d+'?$|'?\d+(st|nd|rd|th)\b)([-+−–(<>=~'$€£¥\s]*[.,]?\d|[-+]?inf(inity)?$)", re.I
)
"""The start of a cell that is meant as a number or a date. Ranges such as 20-29 and ordinals are categories, also in single quotes."""
THOUSANDS = {mark: re.compile(rf"[-+−]?[1-9]\d{{0,2}}[{mark}]\d{{3}}") for mark in ",."}
"""Numbers whose comma or point may be a thousands separator."""
PADDED = re.compile(r"\n *(0\d+) *\n")
"""A line of digits that begins with a zero, as codes do."""
KINDS = {
    "a date or a time": re.compile(
        r"\d{1,4}([-/.])\w{1,3}\1\d{1,4}\b|\d{4}[-/ ]?[QW]\d|\d{4}[-/]\d\d$|\d\d?:\d\d|\d\d? [A-Z][a-z]+ \d{4}"
    ),
    "a range": re.compile(r"[<>≤≥]|[(\[].*[,;].*[)\]]$|[$€£]?[\d.,]+k? ?(\+|[-–] ?[$€£]?\d|(to|or|and) )"),
    "in single quotes, which make it text": re.compile(r"'.*'$"),
    "a numbered category": re.compile(r"\d+ ?[-.:)=] ?[^\W\d]"),
}
"""Patterns for cells that start like numbers but are not, keyed by their description in error messages."""
GAP = "(missing)"
"""The value that data.missing = "fill" gives to the empty cells of a text column."""
POINT_ZERO = re.compile(r"(?<=\d)[.,]0$")
"""The ending that pandas gives to the whole numbers of a column that has gaps."""


@dataclass(frozen=True)
class Roles:
    """The roles of a table's columns, which are given by index.

    Attributes:
        label: The column of labels.
        group: The column of groups, if any.
        dropped: The columns that are not read.
        categorical: The columns that are one-hot encoded whatever they hold.
        strings: The columns whose cells are text even if they spell numbers.
        may_name_agents: Whether a column "agent" may assign the rows to agents.
    """

    label: int
    group: int | None
    dropped: set[int]
    categorical: set[int]
    strings: set[int] = field(default_factory=set)
    may_name_agents: bool = True


def check_missing(missing: Any) -> None:
    """Raise DataError unless this is a value of data.missing."""
    if missing not in ("refuse", "drop", "fill"):
        raise DataError(
            f'data.missing = {missing!r}: give "drop" to leave out rows with empty cells, "fill" to keep them, or "refuse"'
        )


def same_code(value: str, values: Container[str]) -> str:
    """Return "1" for the category "1.0" if `values` has both. Return any other value as it is."""
    whole = POINT_ZERO.sub("", value)
    if whole in values and is_number(value):
        return whole
    return value


def too_many_values(values: int, rows: int) -> bool:
    """Whether a column has too many distinct values to be one-hot encoded without data.categorical."""
    return values > min(MOST_VALUES, max(20, rows // 2))


class Text:
    """A text column, stored as its sorted distinct `values` and, in `codes`, each row's index into them."""

    def __init__(self, cells: list[str], codes: Array):
        spelled: dict[str, str] = {}  # macOS stores accents as separate characters
        cells = [spelled.setdefault(unicodedata.normalize("NFKC", cell), cell) for cell in map(str.strip, cells)]
        self.values = sorted({cells[code] for code in np.unique(codes).tolist()})
        place = {value: i for i, value in enumerate(self.values)}
        self.codes = np.array([place.get(cell, -1) for cell in cells], np.int64)[codes]

    @classmethod
    def of_chunks(cls, chunks: Iterable[Sequence[str]]) -> Text:
        seen: dict[str, int] = {}
        codes = np.fromiter((seen.setdefault(cell, len(seen)) for chunk in chunks for cell in chunk), np.int64)
        return cls(list(seen), codes)

    def rows(self, marked: list[bool]) -> Array:
        """Return the indices of the rows whose value is marked. `marked` has one flag for each of `values`."""
        return np.flatnonzero(np.array(marked, bool)[self.codes])

    def cell(self, row: int) -> str:
        return self.values[self.codes[row]]


class Texts(Shelf[int, Any]):
    """A shelf of text columns."""

    def __setitem__(self, column: int, text: Text) -> None:
        super().__setitem__(column, [text.values, text.codes])

    def __getitem__(self, column: int) -> Text:
        text = Text.__new__(Text)  # The values are normalized and sorted already.
        text.values, text.codes = super().__getitem__(column)
        return text


class Columns:
    """The selected columns of a table, with the rows of its test table appended.

    Each column is in `numbers` or `texts`, under its index in the first table. Of a large table, only the column in
    use is in memory.

    Args:
        parts: Each table, with the indices that the selected columns have in it.
        verbatim: The columns that are kept as text even if they hold numbers.
    """

    def __init__(self, parts: list[tuple[Table, list[int]]], verbatim: set[int]):
        self.parts, (self.table, chosen) = parts, parts[0]
        numeric = [column for column in chosen if column not in verbatim]
        numbers: Lists[bytes] = Lists()
        texts: Lists[Sequence[str]] = Lists()
        points: dict[int, tuple[int, str]] = {}
        self.padded: dict[int, str] = {}
        """An example cell for each numeric column that has leading zeros."""
        self.means: dict[int, float] = {}
        """The fill value of each numeric column whose empty cells were filled."""
        self.known: dict[int, int] = {}
        """The number of cells from which each of `means` is computed."""
        lines, origin, count = [], [], 0

        def collect(cells: dict[int, tuple[str, ...]], columns: set[int]) -> None:
            for column in columns:
                texts.append(column, cells[column], CELL_BYTES * len(cells[column]))

        for part, at, cells in self._chunks():
            lines.append(np.array(at))
            origin.append(np.full(len(at), part, np.int8))
            collect(cells, verbatim)
            for column in list(numeric):
                if (found := _floats(cells[column])) is None:
                    numeric.remove(column)
                    continue
                numbers.append(column, found.tobytes(), found.nbytes)
                joined = "\n".join(("", *cells[column], ""))
                if column not in self.padded and (padded := PADDED.search(joined)):
                    self.padded[column] = padded[1]
                if column not in points and "." in joined:
                    pointed = [(count + i, cell.strip()) for i, cell in enumerate(cells[column]) if "." in cell]
                    points[column] = next((p for p in pointed if not THOUSANDS["."].fullmatch(p[1])), pointed[0])
            count += len(at)
        self.lines, self.origin = np.concatenate(lines), np.concatenate(origin)
        self.numbers: Shelf[int, Array] = Shelf()
        for column in numeric:
            self.numbers[column] = np.frombuffer(b"".join(numbers.read(column)))
        self.points = {c: (self.where(row, c), cell) for c, (row, cell) in points.items() if c in self.numbers}
        """For numeric columns, the location and text of a cell with a point, preferably an unambiguous decimal point."""
        others = {*chosen} - verbatim - {*numeric}
        if others:  # a second pass, so that numbers are never kept as strings
            for _, _, cells in self._chunks():
                collect(cells, others)
        self.texts = Texts()
        for column in chosen:
            if column not in self.numbers:
                self.texts[column] = Text.of_chunks(texts.read(column))

    def _chunks(self) -> Iterator[tuple[int, tuple[int, ...], dict[int, tuple[str, ...]]]]:
        """Yield chunks of rows as the index of their table, their line numbers, and the cells of each column."""
        for part, (table, chosen) in enumerate(self.parts):
            rows = table.rows()
            while chunk := list(islice(rows, max(64, CHUNK // len(table.first)))):
                lines, cells = zip(*chunk, strict=True)
                columns = list(zip(*cells, strict=True))
                yield part, lines, {c: columns[own] for c, own in zip(self.parts[0][1], chosen, strict=True)}

    def keep(self, rows: Array) -> None:
        """Keep only these rows."""
        self.lines, self.origin = self.lines[rows], self.origin[rows]
        for column, values in self.numbers.items():
            self.numbers[column] = values[rows]
        for column, text in self.texts.items():
            self.texts[column] = Text(text.values, text.codes[rows])

    def where(self, row: int, column: int) -> str:
        other = f" of {self.parts[1][0].path}" if self.origin[row] else ""
        return f"{self.table.row_word} {self.lines[row]}{other}, column {self.table.name(column)}"


def _floats(cells: tuple[str, ...]) -> Array | None:
    """The cells as finite numbers, or None if one is not."""
    try:
        found = np.fromiter(map(float, cells), np.float64, len(cells))
    except ValueError:
        return None
    return found if np.isfinite(found).all() and "_" not in "".join(cells) else None


def samples(
    parts: list[tuple[Table, list[int]]], roles: Roles, missing: str, regression: bool, nodes: Nodes | None = None
) -> Raw:
    """Encode a table and its optional test table as samples.

    Args:
        parts: As in `Columns`.
        missing: The value of data.missing.
        nodes: The nodes that a column "agent" may name.

    Raises:
        DataError: If columns cannot be encoded. One message covers the faulty columns.
    """
    label, group, categorical = roles.label, roles.group, roles.categorical
    columns = Columns(parts, {label, *categorical, *roles.strings, *([] if group is None else [group])})
    table = columns.table
    agent = None
    if roles.may_name_agents:
        agent = _agent(columns, [c for c in parts[0][1] if c not in (label, group)], categorical, nodes)
    unused = _blank(columns)
    features = [c for c in parts[0][1] if c not in (label, group, agent) and c not in unused]
    if not features:
        raise DataError(f"{table.path}: the table has a label column but no feature columns")
    needed = {label, agent, *([] if missing == "fill" else features)}
    gaps = _gaps_by_column(columns, needed, {*categorical, agent})
    faults, remedies = _drop_incomplete(columns, gaps, missing, features)
    numeric = [c for c in columns.texts if c not in (*categorical, *unused, group, agent)]
    checked = [c for c in numeric if c != label or regression]
    texts = [(c, fault) for c in checked for fault in _faults(columns, c, c == label, c in roles.strings)]
    numeric = [c for c in numeric if c not in roles.strings and _are_numbers(columns.texts[c])]
    faults += [*texts, *_ambiguous(columns, numeric)]
    if faults:
        raise DataError(_refusal(table, roles, faults, {c for c, _ in texts} - {label}, remedies))
    _parse_numbers(columns, numeric, label)
    if missing == "fill":
        _fill(columns, features, categorical)
    owner = None if agent is None else _owner(columns, agent)
    _merge_codes(columns, features)
    X, names, inputs = _features(columns, features, categorical)
    return Raw(
        X,
        _labels(columns, label, label in categorical),
        owner=owner,
        group=None if group is None else np.array(columns.texts[group].values)[columns.texts[group].codes],
        held=int(columns.origin.sum(dtype=np.int64)),
        columns=names if table.header else (),
        inputs=inputs,
        known={features.index(c): count for c, count in columns.known.items()},
    )


def _merge_codes(columns: Columns, features: list[int]) -> None:
    """Give the categories 1 and 1.0 of a text column one spelling."""
    for c in features:
        if c not in columns.numbers:
            text = columns.texts[c]
            values = set(text.values)
            merged = [same_code(value, values) for value in text.values]
            if merged != text.values:
                columns.texts[c] = Text(merged, text.codes)


def _blank(columns: Columns) -> set[int]:
    """Return the columns that have neither a name nor a value."""
    return {c for c in columns.texts if not columns.table.first[c] and columns.texts[c].values == [""]}


def _parse_numbers(columns: Columns, numeric: list[int], label: int) -> None:
    """Add these text columns to `columns.numbers`, with NaN for missing values. Labels that are codes stay text."""
    for c in numeric:
        text = columns.texts[c]
        if c != label or not _are_codes(text.values):
            values = [np.nan if value.lower() in MISSING else as_float(value) for value in text.values]
            columns.numbers[c] = np.array(values)[text.codes]


def _gaps_by_column(columns: Columns, needed: set[int | None], only_empty: set[int | None]) -> dict[int, Array]:
    """Map each `needed` column that lacks values to those rows. In the columns `only_empty`, a word such as NA is a value."""
    gaps = {c: _gaps(text, c in only_empty) for c, text in columns.texts.items() if c in needed}
    return {c: rows for c, rows in gaps.items() if len(rows)}


def _gaps(text: Text, only_empty: bool) -> Array:
    """Return the rows in which a value is missing."""
    return text.rows([not value if only_empty else value.lower() in MISSING for value in text.values])


def _are_numbers(text: Text) -> bool:
    return all(is_number(value) or value.lower() in MISSING for value in text.values)


def _drop_incomplete(
    columns: Columns, gaps: dict[int, Array], missing: str, features: list[int]
) -> tuple[list[tuple[int, str]], list[str]]:
    """Leave out the rows of `gaps` if data.missing allows it. Otherwise return each column's fault, and the remedies."""
    if not gaps:
        return [], []
    table, count = columns.table, len(columns.lines)
    incomplete = np.unique(np.concatenate([*gaps.values()]))
    complete = np.setdiff1d(np.arange(count), incomplete)
    can_fill = any(c in features and len(rows) < count for c, rows in gaps.items())
    fill = ['To keep rows that lack a feature, set data.missing = "fill"'] if can_fill else []
    if missing != "refuse" and not columns.origin[complete].all():
        worst = max(gaps, key=lambda c: len(gaps[c]))
        cause = f"{len(gaps[worst])} of them in column {table.name(worst)}"
        table.note(". ".join([f"{len(incomplete)} of {count} rows have empty cells and are left out, {cause}", *fill]))
        columns.keep(complete)
        return [], []
    faults = []
    for c, rows in gaps.items():
        cell = columns.texts[c].cell(rows[0])
        what = f'"{cell}" is not a finite number, and marks a missing value' if cell else "it is empty"
        if len(rows) == count:
            what += f", as in all {count} rows"
        expected = "number or value" if c in features else "label"
        faults.append((c, f"{columns.where(rows[0], c)}: {what}: write a {expected}"))
    drop = f'Or leave out the {len(incomplete)} rows with empty cells by data.missing = "drop"'
    return faults, [drop, *fill] if len(complete) else fill


def _fill(columns: Columns, features: list[int], categorical: set[int]) -> None:
    """Give missing numbers the mean of their column in the first table, and missing texts the value GAP.

    A site's column without any value counts as text, until the other sites tell its type.
    """
    table, filled = columns.table, []
    for c in (c for c in features if c in columns.texts):
        text = columns.texts[c]
        rows = _gaps(text, c in categorical)
        if not len(rows):
            continue
        known = np.setdiff1d(np.flatnonzero(columns.origin == 0), rows)
        if table.is_site and len(rows) == len(text.codes) and c in columns.numbers:
            del columns.numbers[c]
        if not len(known) and (c in columns.numbers or not table.is_site):
            raise DataError(
                f"{table.path}: column {table.name(c)} has no value to fill its cells with: list it in data.drop"
            )
        if c in columns.numbers:
            values = columns.numbers[c]
            values[rows] = columns.means[c] = float(values[known].mean())
            columns.numbers[c] = values
            columns.known[c] = len(known)
            filled.append(f"{len(rows)} in column {table.name(c)} with the mean {columns.means[c]:g}")
        else:
            codes = text.codes.copy()
            codes[rows] = len(text.values)
            columns.texts[c] = Text([*text.values, GAP], codes)
            if len(known):
                filled.append(f'{len(rows)} in column {table.name(c)} with the value "{GAP}"')
            else:
                filled.append(f"all {len(rows)} in column {table.name(c)}")
    if filled:
        table.note(f"empty cells are filled: {listed(filled)}")


def _refusal(table: Table, roles: Roles, faults: list[tuple[int, str]], texts: set[int], remedies: list[str]) -> str:
    """Return one message for all faults. The suggested lists include the keys' current values, so they can be pasted.

    Args:
        texts: The faulty columns that data.categorical would make readable.
        remedies: Advice to append.
    """

    def names(columns: set[int]) -> str:
        return f"[{', '.join(map(table.name, sorted(columns)))}]"

    found = [fault for _, fault in sorted(faults)]
    sentences = [f"{table.path}, {listed(found, 12, '; ')}"]
    if texts:
        sentences.append(f"To one-hot encode the values, set data.categorical = {names(roles.categorical | texts)}")
    if bad := {c for c, _ in faults} - {roles.label}:
        sentences.append(f"Or leave out columns by data.drop = {names(roles.dropped | bad)}")
    return ". ".join([*sentences, *remedies])


def _faults(columns: Columns, column: int, target: bool, is_string: bool) -> Iterator[str]:
    """Yield the reason, if any, why a column can be read neither as numbers nor as categories.

    Args:
        target: Whether the column holds regression targets, which must be numbers.
        is_string: Whether the file declares the column as text.
    """
    text, name = columns.texts[column], columns.table.name(column)
    present = [value.lower() not in MISSING for value in text.values]
    wrong = text.rows([filled and not is_number(value) for filled, value in zip(present, text.values, strict=True)])
    if not len(wrong) and not is_string:
        return
    numeric = [NUMERIC.match(value) is not None for value in text.values]
    rows = len(text.rows(present))
    if len(wrong) and (target or 2 * sum(numeric) >= sum(present) or 2 * len(text.rows(numeric)) >= rows):
        cell = " ".join(text.cell(wrong[0]).split())[:40]
        kind = next((kind for kind, pattern in KINDS.items() if pattern.match(cell)), "")
        what = f"is {kind}" if kind else "is not a finite number"
        if target:
            what += ", and regression needs numbers"
        elif not kind:
            what += ": write a number"
            if NUMERIC.match(cell):
                what += " without units or thousands separators"
        is_only_first_row = len(wrong) == 1 and columns.lines[wrong[0]] == columns.table.line
        if is_only_first_row and not columns.table.header:
            what += ", or set data.header = true"
        yield f'{columns.where(wrong[0], column)}: "{cell}" {what}'
    elif too_many_values(sum(present), rows):
        numbers = "" if len(wrong) else "; if they are numbers, give the column a numeric type"
        yield f"column {name}: it has {sum(present)} distinct values in {rows} rows, as names and identifiers do{numbers}"


def _ambiguous(columns: Columns, numeric: list[int]) -> Iterator[tuple[int, str]]:
    """Yield each column, with a message, in which a number such as 1,644 or 1.644 may have a thousands separator.

    In a semicolon-separated table without other evidence, such a number is read as a decimal, with a warning.
    """
    marked: dict[str, dict[int, tuple[str, str]]] = {",": {}, ".": dict(columns.points)}
    for c in numeric:
        text = columns.texts[c]
        for mark, found in marked.items():
            has = [mark in value for value in text.values]
            sure = [one and not THOUSANDS[mark].fullmatch(value) for one, value in zip(has, text.values, strict=True)]
            if len(rows := text.rows(sure if any(sure) else has)):
                found[c] = columns.where(rows[0], c), text.cell(rows[0])
    advice = "write all numbers with decimal commas, or all with decimal points, and no thousands separators"
    words = {",": "a comma", ".": "a point"}
    for mark, other in (",.", ".,"):
        doubtful = {c: found for c, found in marked[mark].items() if THOUSANDS[mark].fullmatch(found[1])}
        for c, (place, cell) in doubtful.items():
            if marked[other]:
                other_place, example = next(iter(marked[other].values()))
                conflict = f'"{cell}" in {place} has {words[mark]}, and "{example}" in {other_place} {words[other]}'
                yield c, f"{conflict}: {advice}"
            elif mark == "," and columns.table.delimiter != ";" and len(doubtful) == len(marked[mark]):
                yield c, f'{place}: the comma of "{cell}" may separate thousands: remove it, or write a decimal point'
            elif columns.table.delimiter == ";" and len(doubtful) == len(marked[mark]):
                columns.table.note(f'{place}: "{cell}" is read as a decimal fraction; remove any thousands separators')
                break


def _are_codes(labels: list[str]) -> bool:
    """Return whether all labels are digits and some have a leading zero, as postal codes do. Then 07 differs from 7."""
    return all(label.isdecimal() for label in labels) and any(len(label) > 1 and label[0] == "0" for label in labels)


def _labels(columns: Columns, label: int, categorical: bool) -> Array:
    if label in columns.numbers:
        return columns.numbers[label]
    text = columns.texts[label]
    _note_spellings(columns, label)
    words = text.rows([not is_number(value) for value in text.values])
    measured = len(text.values) > 20 and all(map(NUMERIC.match, text.values))
    if not categorical and len(words) and (measured or 2 * len(words) < len(text.codes)):
        columns.table.note(
            f'{columns.where(words[0], label)}: "{text.cell(words[0])}" is not a plain number, '
            "so all labels are read as names of classes"
        )
    return np.array(text.values)[text.codes]


def gist(value: str) -> str:
    """Return a normalized form in which "Male" equals "male.", and "1" equals "1.0" and "True"."""
    text = " ".join(value.casefold().rstrip(".").split())
    return f"{TRUTH[text]:g}" if text in TRUTH else re.sub(r"^(-?\d+)[.,]0+$", r"\1", text)


def _note_spellings(columns: Columns, column: int) -> None:
    seen: dict[str, str] = {}
    for value in columns.texts[column].values:
        if (other := seen.setdefault(gist(value), value)) != value:
            columns.table.note(
                f'column {columns.table.name(column)} has both "{other}" and "{value}", which count as different'
            )
            return


def _agent(columns: Columns, features: list[int], categorical: set[int], nodes: Nodes | None) -> int | None:
    """Return the index of the column "agent" if it assigns rows to agents, and otherwise None.

    It does if it holds text, the integers from 0 to some N − 1, or integers of which at least half name nodes.
    """
    table = columns.table
    if not table.header or "agent" not in table.first or (column := table.first.index("agent")) not in features:
        return None
    if column in categorical or len(features) < 2:
        return None
    if column in columns.numbers:
        values = np.unique(columns.numbers[column]).tolist()
        found, assigns = values, all(value.is_integer() for value in values)
    else:
        values = [value for value in columns.texts[column].values if value.lower() not in MISSING]
        found, assigns = [float(value) for value in values if value.isdecimal()], True
    if not values or all(is_number(str(value)) for value in values):
        counted = len(values) > 1 and sorted(found) == [*range(len(values))]
        assigns = assigns and bool(values) and (counted or (nodes is not None and nodes.are_meant(values)))
    if assigns:
        table.note('column "agent" says which agent has each row; rename it if it is a feature')
        return column
    table.note('column "agent" counts as a feature; to assign rows to agents, it must hold the names of the nodes')
    return None


def _owner(columns: Columns, column: int) -> Array:
    """Return the column "agent" as integers if possible, and otherwise as text."""
    if column in columns.numbers:
        return columns.numbers[column].astype(np.int64)
    text = columns.texts[column]
    plain = all(re.fullmatch(r"0|[1-9][0-9]{0,17}", value) for value in text.values)
    return np.array([*map(int, text.values)] if plain else text.values)[text.codes]


def _features(
    columns: Columns, features: list[int], categorical: set[int]
) -> tuple[Array, tuple[str, ...], tuple[dict[str, Any], ...]]:
    """X, the names of its columns, and `Dataset.inputs`."""
    table, count = columns.table, len(columns.lines)
    inputs: list[dict[str, Any]] = []
    for c in features:
        inputs.append({"name": table.first[c] if table.header else ""})
        if c in columns.means:
            inputs[-1]["mean"] = columns.means[c]
        if c not in columns.numbers:
            values = columns.texts[c].values
            boolean = c not in categorical and all(value.lower() in TRUTH for value in values)
            inputs[-1] |= {"boolean": True} if boolean else {"values": values}
    names = [
        name
        for one in inputs
        for name in [f"{one['name']}={value}" for value in one.get("values", ())] or [one["name"]]
    ]
    advice = "Text columns take one feature per value: leave out large ones with data.drop"
    limits.require(8.0 * count * len(names), f"{table.path}: a dense {count} x {len(names)} array", advice)
    X = scratch.zeros((len(names), count), np.float64).T  # Each column is written to one place of a file.
    at = 0
    encoded = []
    training = count - int(columns.origin.sum(dtype=np.int64))
    for c, one in zip(features, inputs, strict=True):
        if "values" in one:
            X[np.arange(count), at + columns.texts[c].codes] = 1.0
            _note_spellings(columns, c)
            if c not in categorical or c in table.frame.categories:  # the user did not ask for it
                encoded.append(f"{table.name(c)} ({len(one['values'])} values)")
        elif "boolean" in one:
            X[:, at] = np.array([TRUTH[value.lower()] for value in columns.texts[c].values])[columns.texts[c].codes]
        else:
            X[:, at] = x = columns.numbers.pop(c)
            name = table.name(c)
            if sign := doubts.identifiers(one["name"] if table.header else None, x[:training]):
                table.note(f"column {name} {sign} and counts as a feature; to leave it out: data.drop = [{name}]")
            elif c in columns.padded:
                table.note(
                    f'column {name} is read as numbers, although "{columns.padded[c]}" looks like a code; '
                    "if it is one, list it in data.categorical"
                )
        at += len(one["values"]) if "values" in one else 1
    if encoded and not table.is_site:  # the sites report their common encoding together
        table.note(f"text columns are one-hot encoded: {', '.join(encoded)}")
    X = scratch.loaded(lazy.Rows(count, X.__getitem__))
    return X, tuple(names), tuple(inputs) if any(len(one) > 1 for one in inputs) else ()
