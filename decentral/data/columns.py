"""From the cells of tables to features and labels: numbers, True/False, one-hot encoded text, and missing values."""

from __future__ import annotations

import re
import unicodedata
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np

from decentral.data import doubts, limits
from decentral.data.dataset import Raw
from decentral.data.nodes import Nodes, listed
from decentral.data.table import Table, as_float, is_number
from decentral.errors import DataError
from decentral.state import Array

MOST_VALUES = 1000
"""Different values beyond which a text column is encoded only on request."""
CHUNK = 1 << 12
"""Cells that are held as strings at a time: few enough for the processor's cache."""
MISSING = {"", "na", "n/a", "nan", "null", "?", "<na>", "#n/a", "#nv", "#div/0!", "#value!", "#ref!", "#num!", "#name?"}
TRUTH = {"false": 0.0, "true": 1.0}
NUMERIC = re.compile(r"(?!\d+ ?[-–] ?\d+$|\d+(st|nd|rd|th)\b)([-+−–(<>=~'$€£¥\s]*[.,]?\d|[-+]?inf(inity)?$)", re.I)
"""The start of a cell that is meant as a number or a date. Ranges such as 20-29 and ordinals are categories."""
THOUSANDS = {mark: re.compile(rf"[-+−]?[1-9]\d{{0,2}}[{mark}]\d{{3}}") for mark in ",."}
"""A number whose mark may be a separator of thousands."""
PADDED = re.compile(r"\n *(0\d+) *\n")
"""A line of digits that begins with a zero, as codes do."""
KINDS = {
    "a date or a time": re.compile(
        r"\d{1,4}([-/.])\w{1,3}\1\d{1,4}\b|\d{4}[-/ ]?[QW]\d|\d{4}[-/]\d\d$|\d\d?:\d\d|\d\d? [A-Z][a-z]+ \d{4}"
    ),
    "a band": re.compile(r"[<>≤≥]|[(\[].*[,;].*[)\]]$|[$€£]?[\d.,]+k? ?(\+|[-–] ?[$€£]?\d|(to|or|and) )"),
    "a numbered category": re.compile(r"\d+ ?[-.:)=] ?[^\W\d]"),
}
"""How cells begin that look like numbers and are none."""
GAP = "(missing)"
"""The value that data.missing = "fill" gives to the empty cells of a text column."""


@dataclass(frozen=True)
class Roles:
    """What the columns of a table are for, by their numbers.

    Attributes:
        label: The column of labels.
        group: The column of groups, if any.
        dropped: The columns that are not read.
        categorical: The columns that are one-hot encoded whatever they hold.
        strings: The columns whose cells are text even if they spell numbers.
    """

    label: int
    group: int | None
    dropped: set[int]
    categorical: set[int]
    strings: set[int] = field(default_factory=set)


class Text:
    """A column as its different `values` and, for each row, the position of its value among them."""

    def __init__(self, cells: list[str], codes: Array):
        spelled: dict[str, str] = {}  # macOS stores accents as separate characters
        cells = [spelled.setdefault(unicodedata.normalize("NFKC", cell), cell) for cell in map(str.strip, cells)]
        self.values = sorted({cells[code] for code in np.unique(codes).tolist()})
        place = {value: i for i, value in enumerate(self.values)}
        self.codes = np.array([place.get(cell, -1) for cell in cells], np.int64)[codes]

    def rows(self, marked: list[bool]) -> Array:
        """The rows whose values are marked."""
        return np.flatnonzero(np.array(marked, bool)[self.codes])

    def cell(self, row: int) -> str:
        return self.values[self.codes[row]]


class Columns:
    """Chosen columns of a table, followed by the same columns of its test table.

    parts : each table, and the numbers in it of the columns. Columns are known by their numbers in the first table
    verbatim : columns that are kept as text even if they hold numbers
    """

    def __init__(self, parts: list[tuple[Table, list[int]]], verbatim: set[int]):
        self.parts, (self.table, chosen) = parts, parts[0]
        numbers: dict[int, list[Array]] = {column: [] for column in chosen if column not in verbatim}
        seen: dict[int, dict[str, int]] = {column: {} for column in chosen}
        codes = {column: array("q") for column in chosen}
        points: dict[int, tuple[int, str]] = {}
        self.padded: dict[int, str] = {}
        """Of numeric columns: a cell with a leading zero."""
        self.means: dict[int, float] = {}
        """Of numeric columns with empty cells: the number that these were given."""
        lines, origin, count = [], [], 0

        def collect(cells: dict[int, tuple[str, ...]], columns: set[int]) -> None:
            for column in columns:
                known = seen[column]
                codes[column].extend([known.setdefault(cell, len(known)) for cell in cells[column]])

        for part, at, cells in self._chunks():
            lines.append(np.array(at))
            origin.append(np.full(len(at), part, np.int8))
            collect(cells, verbatim)
            for column in list(numbers):
                if (found := _floats(cells[column])) is None:
                    del numbers[column]
                    continue
                numbers[column].append(found)
                joined = "\n".join(("", *cells[column], ""))
                if column not in self.padded and (padded := PADDED.search(joined)):
                    self.padded[column] = padded[1]
                if column not in points and "." in joined:
                    pointed = [(count + i, cell.strip()) for i, cell in enumerate(cells[column]) if "." in cell]
                    points[column] = next((p for p in pointed if not THOUSANDS["."].fullmatch(p[1])), pointed[0])
            count += len(at)
        self.lines, self.origin = np.concatenate(lines), np.concatenate(origin)
        self.numbers = {column: np.concatenate(numbers.pop(column)) for column in list(numbers)}
        self.points = {c: (self.where(row, c), cell) for c, (row, cell) in points.items() if c in self.numbers}
        """Of numeric columns: the place and the text of an early cell with a point, if possible one that must be decimal."""
        if (
            others := {*chosen} - verbatim - self.numbers.keys()
        ):  # a second pass, so that numbers are never kept as strings
            for _, _, cells in self._chunks():
                collect(cells, others)
        self.texts = {c: Text(list(seen[c]), np.array(codes[c])) for c in chosen if c not in self.numbers}

    def _chunks(self) -> Iterator[tuple[int, tuple[int, ...], dict[int, tuple[str, ...]]]]:
        """Some rows at a time: the position of their table, their lines, and the cells of each column."""
        for part, (table, chosen) in enumerate(self.parts):
            rows = table.rows()
            while chunk := list(islice(rows, max(64, CHUNK // len(table.first)))):
                lines, cells = zip(*chunk, strict=True)
                columns = list(zip(*cells, strict=True))
                yield part, lines, {c: columns[own] for c, own in zip(self.parts[0][1], chosen, strict=True)}

    def keep(self, rows: Array) -> None:
        """Leave out all other rows."""
        self.lines, self.origin = self.lines[rows], self.origin[rows]
        self.numbers = {column: values[rows] for column, values in self.numbers.items()}
        self.texts = {column: Text(text.values, text.codes[rows]) for column, text in self.texts.items()}

    def where(self, row: int, column: int) -> str:
        other = f" of {self.parts[1][0].path}" if self.origin[row] else ""
        return f"line {self.lines[row]}{other}, column {self.table.name(column)}"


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
    """The samples of a table and its test table; see `Columns`. Raises one DataError that names all bad columns.

    missing : the value of data.missing
    nodes : those that a column "agent" may name
    """
    label, group, categorical = roles.label, roles.group, roles.categorical
    columns = Columns(parts, {label, *categorical, *roles.strings, *([] if group is None else [group])})
    table = columns.table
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
    X, names, inputs = _features(columns, features, categorical)
    return Raw(
        X,
        _labels(columns, label, label in categorical),
        owner=owner,
        group=None if group is None else np.array(columns.texts[group].values)[columns.texts[group].codes],
        held=int(columns.origin.sum(dtype=np.int64)),
        columns=names if table.header else (),
        inputs=inputs,
    )


def _blank(columns: Columns) -> set[int]:
    """Return the columns that have neither a name nor a value."""
    return {c for c, text in columns.texts.items() if text.values == [""] and not columns.table.first[c]}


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
        what += f", as in all {count} rows" * (len(rows) == count)
        faults.append(
            (c, f"{columns.where(rows[0], c)}: {what}: write a {'number or value' if c in features else 'label'}")
        )
    drop = (
        [f'Or leave out the {len(incomplete)} rows with empty cells by data.missing = "drop"'] if len(complete) else []
    )
    return faults, [*drop, *fill]


def _fill(columns: Columns, features: list[int], categorical: set[int]) -> None:
    """Give missing numbers the mean of their column in the first table, and missing texts the value GAP."""
    table, filled = columns.table, []
    for c in (c for c in features if c in columns.texts):
        text = columns.texts[c]
        rows = _gaps(text, c in categorical)
        if not len(rows):
            continue
        known = np.setdiff1d(np.flatnonzero(columns.origin == 0), rows)
        if not len(known):
            raise DataError(
                f"{table.path}: column {table.name(c)} has no value to fill its cells with: list it in data.drop"
            )
        if c in columns.numbers:
            columns.numbers[c][rows] = columns.means[c] = float(columns.numbers[c][known].mean())
            filled.append(f"{len(rows)} in column {table.name(c)} with the mean {columns.means[c]:g}")
        else:
            codes = text.codes.copy()
            codes[rows] = len(text.values)
            columns.texts[c] = Text([*text.values, GAP], codes)
            filled.append(f'{len(rows)} in column {table.name(c)} with the value "{GAP}"')
    if filled:
        table.note(f"empty cells are filled: {listed(filled)}")


def _refusal(table: Table, roles: Roles, faults: list[tuple[int, str]], texts: set[int], remedies: list[str]) -> str:
    """Return one message for all faults. Its lists include what the keys have already, so that they can be pasted.

    Args:
        texts: The faulty columns that data.categorical would make readable.
        remedies: Further sentences.
    """

    def names(columns: set[int]) -> str:
        return f"[{', '.join(map(table.name, sorted(columns)))}]"

    found = [fault for _, fault in sorted(faults)]
    sentences = [f"{table.path}, {'; '.join(found[:12])}" + f"; and {len(found) - 12} more" * (len(found) > 12)]
    if texts:
        sentences.append(f"To make a feature of each value, set data.categorical = {names(roles.categorical | texts)}")
    if bad := {c for c, _ in faults} - {roles.label}:
        sentences.append(f"Or leave out columns by data.drop = {names(roles.dropped | bad)}")
    return ". ".join([*sentences, *remedies])


def _faults(columns: Columns, column: int, target: bool, is_string: bool) -> Iterator[str]:
    """Why a column that is not all numbers cannot be encoded as text either. A `target` must be numbers.

    is_string : the file says that the column is text
    """
    text, name = columns.texts[column], columns.table.name(column)
    present = [value.lower() not in MISSING for value in text.values]
    wrong = text.rows([there and not is_number(value) for there, value in zip(present, text.values, strict=True)])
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
            what += ": write a number" + " without units or separators of thousands" * bool(NUMERIC.match(cell))
        if columns.lines[wrong[0]] == columns.table.line and not columns.table.header:
            what += ", or set data.header = true"
        yield f'{columns.where(wrong[0], column)}: "{cell}" {what}'
    elif sum(present) > min(MOST_VALUES, max(20, rows // 2)):
        numbers = "; if they are numbers, give the column a numeric type" * (not len(wrong))
        yield f"column {name}: it has {sum(present)} different texts in {rows} rows, as names and identifiers do{numbers}"


def _ambiguous(columns: Columns, numeric: list[int]) -> Iterator[tuple[int, str]]:
    """Columns with a number such as 1,644 or 1.644 whose mark may separate thousands, in view of the other numbers.

    In a table with semicolons and no other evidence the mark is decimal, with a warning.
    """
    marked: dict[str, dict[int, tuple[str, str]]] = {",": {}, ".": dict(columns.points)}
    for c in numeric:
        text = columns.texts[c]
        for mark, found in marked.items():
            has = [mark in value for value in text.values]
            sure = [one and not THOUSANDS[mark].fullmatch(value) for one, value in zip(has, text.values, strict=True)]
            if len(rows := text.rows(sure if any(sure) else has)):
                found[c] = columns.where(rows[0], c), text.cell(rows[0])
    advice = "write all numbers with decimal commas, or all with decimal points, and no separators of thousands"
    words = {",": "a comma", ".": "a point"}
    for mark, other in (",.", ".,"):
        doubtful = {c: found for c, found in marked[mark].items() if THOUSANDS[mark].fullmatch(found[1])}
        for c, (place, cell) in doubtful.items():
            if marked[other]:
                there, example = next(iter(marked[other].values()))
                yield c, f'"{cell}" in {place} has {words[mark]}, and "{example}" in {there} {words[other]}: {advice}'
            elif mark == "," and columns.table.delimiter != ";" and len(doubtful) == len(marked[mark]):
                yield c, f'{place}: the comma of "{cell}" may separate thousands: remove it, or write a decimal point'
            elif columns.table.delimiter == ";" and len(doubtful) == len(marked[mark]):
                columns.table.note(
                    f'{place}: "{cell}" is read as a decimal fraction; remove any separators of thousands'
                )
                break


def _are_codes(labels: list[str]) -> bool:
    """Digits of which some begin with a zero, as in postal codes, are names: 07 is not 7."""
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
    """What is the same in "Male" and "male.", and in "1", "1.0" and "True"."""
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
    """The column "agent", if it says which agent has each row.

    Text does. Numbers do if they count from 0, as in an .npz file, or if most of them are nodes.
    """
    table = columns.table
    if not table.header or "agent" not in table.first or (column := table.first.index("agent")) not in features:
        return None
    if column in categorical or len(features) < 2:
        return None
    if column in columns.numbers:
        values = np.unique(columns.numbers[column]).tolist()
        found, says = values, all(value.is_integer() for value in values)
    else:
        values = [value for value in columns.texts[column].values if value.lower() not in MISSING]
        found, says = [float(value) for value in values if value.isdecimal()], True
    if not values or all(is_number(str(value)) for value in values):
        counted = len(values) > 1 and sorted(found) == [*range(len(values))]
        says = says and bool(values) and (counted or nodes is not None and nodes.are_meant(values))
    if says:
        table.note('column "agent" says which agent has each row; rename it if it is a feature')
        return column
    table.note('column "agent" counts as a feature; to assign rows to agents, it must hold the names of the nodes')
    return None


def _owner(columns: Columns, column: int) -> Array:
    """(rows,) the column "agent" as integers, or else as text."""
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
    X, at, encoded = np.zeros((count, len(names))), 0, []
    training = count - int(columns.origin.sum(dtype=np.int64))
    for c, one in zip(features, inputs, strict=True):
        if "values" in one:
            X[np.arange(count), at + columns.texts[c].codes] = 1.0
            _note_spellings(columns, c)
            encoded += [f"{table.name(c)} ({len(one['values'])} values)"] * (
                c not in categorical - table.frame.categories
            )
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
        at += len(one.get("values", "."))
    if encoded:
        table.note(f"text columns are one-hot encoded: {', '.join(encoded)}")
    return X, tuple(names), tuple(inputs) if any(len(one) > 1 for one in inputs) else ()
