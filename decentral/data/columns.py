"""Turn a typed table into samples: give its columns their roles, settle their gaps, and refuse what is unclear."""

import re
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from decentral.data import encoder, names
from decentral.data.dataset import Raw
from decentral.data.encoder import GAP, Input
from decentral.data.nodes import Nodes
from decentral.data.rules import Rules
from decentral.data.table_source import Source, TypedTable
from decentral.data.typed_table import NULL, TRUTH, Column, Kind, is_marker, is_number
from decentral.errors import DataError, listed
from decentral.state import Array

NUMERIC = re.compile(
    r"(?!'?\d+ ?[-–] ?\d+'?$|'?\d+(st|nd|rd|th)\b)([-+−–(<>=~'$€£¥\s]*[.,]?\d|[-+]?inf(inity)?$)", re.I
)
"""The start of a cell that is meant as a number or a date. Ranges such as 20-29 and ordinals are categories, also in single quotes."""
KINDS = {
    "a date or a time": re.compile(
        r"\d{1,4}([-/.])\w{1,3}\1\d{1,4}\b|\d{4}[-/ ]?[QW]\d|\d{4}[-/]\d\d$|\d\d?:\d\d|\d\d? [A-Z][a-z]+ \d{4}"
    ),
    "a range": re.compile(r"[<>≤≥]|[(\[].*[,;].*[)\]]$|[$€£]?[\d.,]+k? ?(\+|[-–] ?[$€£]?\d|(to|or|and) )"),
    "in single quotes, which make it text": re.compile(r"'.*'$"),
    "a numbered category": re.compile(r"\d+ ?[-.:)=] ?[^\W\d]"),
}
"""Patterns for cells that start like numbers but are not, keyed by their description in error messages."""


@dataclass(frozen=True)
class Roles:
    """The roles of a table's columns, which are given by position.

    Attributes:
        label: The column of labels.
        group: The column of groups, if any.
        dropped: The columns that are not read.
        categorical: The columns that are one-hot encoded whatever they hold.
        numeric: The columns that are features even if they look like identifiers.
        may_name_agents: Whether a column "agent" may assign the rows to agents.
    """

    label: int
    group: int | None
    dropped: set[int]
    categorical: set[int]
    numeric: set[int]
    may_name_agents: bool = True


def check_missing(missing: Any) -> None:
    """Raise DataError unless this is a value of data.missing."""
    if missing not in ("refuse", "drop", "fill"):
        raise DataError(
            f'data.missing = {missing!r}: give "drop" to leave out rows with empty cells, "fill" to keep them, or "refuse"'
        )


def samples(table: TypedTable, roles: Roles, missing: str, regression: bool, nodes: Nodes | None, rules: Rules) -> Raw:
    """Encode a table as samples.

    Args:
        missing: The value of data.missing.
        nodes: The nodes that a column "agent" may name.

    Raises:
        DataError: If columns cannot be encoded. One message covers the faulty columns.
    """
    source, columns, label = table.source, table.columns, roles.label
    for position in roles.categorical:
        columns[position] = replace(columns[position], is_categorical=True)
    features = [
        c for c in columns if c not in (label, roles.group) and (source.first[c] or not columns[c].nulls().all())
    ]
    agent = _agent(table, features, roles, nodes)
    features = [c for c in features if c != agent]
    if not features:
        raise DataError(f"{source.path}: the table has a label column but no feature columns")
    counters = rules.counters(table, features, roles.numeric)
    features = [c for c in features if c not in counters.left_out]

    gaps = {label: _gaps(columns[label], has_markers=not columns[label].is_categorical)}
    if agent is not None:
        gaps[agent] = _gaps(columns[agent], has_markers=False)
    if missing != "fill":
        gaps |= {c: _feature_gaps(columns[c], missing) for c in features}
    faults, remedies = _drop_incomplete(table, {c: rows for c, rows in gaps.items() if len(rows)}, missing, features)
    unclear = {c: fault for c in features if (fault := _fault(table, c, rules))} | {**counters.faults}
    if regression and label not in roles.categorical and (fault := not_a_number(table, label, is_target=True)):
        faults.append((label, fault))
    if faults or unclear:
        raise DataError(_refusal(source, roles, [*faults, *unclear.items()], {*unclear}, {*counters.faults}, remedies))

    inputs, known = _settle(table, features, roles, missing, rules)
    loaders = tuple(partial(columns.__getitem__, c) for c in features)
    labels = _labels(table, roles)
    return Raw(
        encoder.dense_features((load() for load in loaders), inputs, len(table.lines), source.path),
        labels,
        owner=None if agent is None else _owner(columns[agent]),
        group=None if roles.group is None else _texts(columns[roles.group]),
        held=table.held,
        columns=tuple(encoder.feature_names(inputs)) if source.header else (),
        inputs=tuple(inputs) if any(len(one) > 1 for one in inputs) else (),
        known=known,
        from_floats=labels.dtype.kind == "f" and _has_floats(columns[label]),
        typed_columns=loaders if source.is_site else (),
        counters=counters.undecided,
    )


def _has_floats(column: Column) -> bool:
    """Whether numbers have the type of floats, or are written like them."""
    return column.cells.dtype.kind == "f" or any("." in value or "," in value for value in column.texts)


def _texts(column: Column) -> Array:
    column = column.coded()
    return column.by_row(column.texts, "")


def _gaps(column: Column, has_markers: bool) -> Array:
    """Return the rows in which a value is missing. With `has_markers`, a word such as NA is no value."""
    if column.values is None:
        return np.flatnonzero(column.nulls())
    is_gap = is_marker if has_markers else lambda value: not value.strip()
    return np.flatnonzero(column.by_row(map(is_gap, column.values), True))


def _feature_gaps(column: Column, missing: str) -> Array:
    """Declared text has nulls for its gaps. Its words stand for gaps only if data.missing says what to do with these."""
    if column.kind is Kind.TEXT and missing == "refuse":
        return np.flatnonzero(column.nulls())
    return _gaps(column, has_markers=not column.is_categorical)


def _drop_incomplete(
    table: TypedTable, gaps: dict[int, Array], missing: str, features: list[int]
) -> tuple[list[tuple[int, str]], list[str]]:
    """Leave out the rows of `gaps` if data.missing allows it. Otherwise return each column's fault, and the remedies."""
    if not gaps:
        return [], []
    source, count = table.source, len(table.lines)
    incomplete = np.unique(np.concatenate([*gaps.values()]))
    complete = np.setdiff1d(np.arange(count), incomplete)
    can_fill = any(c in features and len(rows) < count for c, rows in gaps.items())
    fill = ['To keep rows that lack a feature, set data.missing = "fill"'] if can_fill else []
    if missing != "refuse" and (complete < table.training_rows).any():
        worst = max(gaps, key=lambda c: len(gaps[c]))
        cause = f"{len(gaps[worst])} of them in column {source.name(worst)}"
        source.note(". ".join([f"{len(incomplete)} of {count} rows have empty cells and are left out, {cause}", *fill]))
        table.keep(complete)
        return [], []
    faults = []
    for c, rows in gaps.items():
        cell = table.columns[c].cell(rows[0])
        what = f'"{cell}" is not a finite number, and marks a missing value' if cell else "it is empty"
        if len(rows) == count:
            what += f", as in all {count} rows"
        expected = "number or value" if c in features else "label"
        faults.append((c, f"{table.where(rows[0], c)}: {what}: write a {expected}"))
    drop = f'Or leave out the {len(incomplete)} rows with empty cells by data.missing = "drop"'
    return faults, [drop, *fill] if len(complete) else fill


def not_a_number(table: TypedTable, position: int, is_target: bool = False) -> str:
    """Describe the first cell that is no number in a column that is meant to hold numbers or dates, or return "".

    Args:
        is_target: Whether the column holds regression targets, which must be numbers.
    """
    column = table.columns[position]
    is_undecided = column.kind in (Kind.CELLS, Kind.NUMBERS) and not column.is_categorical
    if column.values is None or column.kind is Kind.BOOLEANS or not (is_undecided or is_target):
        return ""
    present = [not is_marker(value) for value in column.values]
    wrong = np.flatnonzero(column.by_row((not is_marker(one) and not is_number(one) for one in column.values), False))
    numeric = [NUMERIC.match(value) is not None for value in column.values]
    has_numeric_rows = 2 * column.by_row(numeric, False).sum() >= column.by_row(present, False).sum()
    if not len(wrong) or not (is_target or 2 * sum(numeric) >= sum(present) or has_numeric_rows):
        return ""
    cell = " ".join(column.cell(int(wrong[0])).split())[:40]
    kind = next((kind for kind, pattern in KINDS.items() if pattern.match(cell)), "")
    what = f"is {kind}" if kind else "is not a finite number"
    if is_target:
        what += ", and regression needs numbers"
    elif not kind:
        what += ": write a number"
        if NUMERIC.match(cell):
            what += " without units or thousands separators"
    if wrong.tolist() == [0] and not table.source.header:
        what += ", or set data.header = true"
    return f'{table.where(int(wrong[0]), position)}: "{cell}" {what}'


def _fault(table: TypedTable, position: int, rules: Rules) -> str:
    """Return why a feature can be read neither as numbers nor as categories, or ""."""
    if fault := not_a_number(table, position):
        return fault
    column = table.columns[position].typed()
    if column.is_categorical or not rules.refuses_names:
        return ""
    reason = names.reason(len(column.texts), len(column.cells))
    if not reason or (table.source.is_site and len(column.texts) <= names.MOST_VALUES):  # The sites judge together.
        return ""
    numbers = "; if they are numbers, give the column a numeric type" if all(map(is_number, column.texts)) else ""
    return f"column {table.source.name(position)}: it {reason}{numbers}"


def _refusal(
    source: Source,
    roles: Roles,
    faults: list[tuple[int, str]],
    unclear: set[int],
    numbers: set[int],
    remedies: list[str],
) -> str:
    """Return one message for all faults. The suggested lists include the keys' current values, so they can be pasted.

    Args:
        unclear: The faulty columns that data.categorical would make readable.
        numbers: Those that data.numeric would.
        remedies: Advice to append.
    """

    def listing(columns: set[int]) -> str:
        return f"[{', '.join(map(source.name, sorted(columns)))}]"

    found = [fault for _, fault in sorted(faults)]
    sentences = [f"{source.path}, {listed(found, 12, '; ')}"]
    if bad := {c for c, _ in faults} - {roles.label}:
        sentences.append(f"To leave out columns, set data.drop = {listing(roles.dropped | bad)}")
    if unclear:
        sentences.append(f"To one-hot encode the values, set data.categorical = {listing(roles.categorical | unclear)}")
    if numbers:
        sentences.append(f"To keep the numbers, set data.numeric = {listing(roles.numeric | numbers)}")
    return ". ".join([*sentences, *remedies])


def _settle(
    table: TypedTable, features: list[int], roles: Roles, missing: str, rules: Rules
) -> tuple[list[Input], dict[int, int]]:
    """Give the features their final types, and fill their gaps. Return their inputs, and `Raw.known`."""
    source = table.source
    inputs: list[Input] = []
    known = {}
    filled = []
    encoded = []
    for position in features:
        given = table.columns[position]
        column, name = given.typed(), source.name(position)
        if column.is_categorical:
            column = column.coded()
        mean: Input = {}
        if missing == "fill" and len(gaps := _feature_gaps(given, missing)):
            present = np.setdiff1d(np.arange(table.training_rows), gaps)
            is_left_to_sites = source.is_site and (column.values is not None or len(gaps) == len(table.lines))
            if not len(present) and not is_left_to_sites:
                raise DataError(
                    f"{source.path}: column {name} has no value to fill its cells with: list it in data.drop"
                )
            if column.values is None and len(present):
                mean["mean"] = float(column.numbers()[present].mean())
                known[len(inputs)] = len(present)
                column = replace(column, cells=np.where(column.nulls(), mean["mean"], column.cells))
                filled.append(f"{len(gaps)} in column {name} with the mean {mean['mean']:g}")
            else:
                column = _with_gaps_named(column.coded(), gaps)
                filled.append(
                    f'{len(gaps)} in column {name} with the value "{GAP}"'
                    if len(present)
                    else f"all {len(gaps)} in column {name}"
                )
        if rules.has_spellings(column):
            column = column.respelled(list(encoder.common_spellings(column.texts, rules.meaning).values()))
        if column is not given:
            table.columns[position] = column
        inputs.append(encoder.input_of(source.first[position] if source.header else "", column) | mean)
        if "values" in inputs[-1]:
            _note_spellings(source, position, column)
            if position not in roles.categorical:
                encoded.append(f"{name} ({len(column.texts)} values)")
        elif padded := next((value for value in given.texts if re.fullmatch(r"0\d+", value)), None):
            source.note(
                f'column {name} is read as numbers, although "{padded}" looks like a code; if it is one, list it in data.categorical'
            )
    if filled:
        source.note(f"empty cells are filled: {listed(filled)}")
    if encoded and not source.is_site:  # the sites report their common encoding together
        source.note(f"text columns are one-hot encoded: {', '.join(encoded)}")
    return inputs, known


def _with_gaps_named(column: Column, gaps: Array) -> Column:
    """Give the gaps the value GAP. A site's column without any value counts as text, until the other sites tell its type."""
    codes = column.cells.copy()
    codes[gaps] = len(column.texts)
    kind = Kind.CELLS if column.kind is Kind.CELLS else Kind.TEXT
    return Column.of_codes(kind, [*column.texts, GAP], codes, column.is_categorical)


def _are_codes(labels: list[str]) -> bool:
    """Return whether all labels are digits and some have a leading zero, as postal codes do. Then 07 differs from 7."""
    return all(label.isdecimal() for label in labels) and any(len(label) > 1 and label[0] == "0" for label in labels)


def _labels(table: TypedTable, roles: Roles) -> Array:
    """Return the labels as numbers or as text. Booleans are 0 and 1, unless a text file spells them."""
    column = table.columns[roles.label]
    if roles.label in roles.categorical:
        return _texts(column)
    is_numeric = column.kind is Kind.CELLS and all(map(is_number, column.texts)) and not _are_codes(column.texts)
    if is_numeric or column.kind in (Kind.NUMBERS, Kind.BOOLEANS):
        return column.numbers()
    _note_spellings(table.source, roles.label, column)
    words = np.flatnonzero(column.by_row((not is_number(value) for value in column.texts), False))
    measured = len(column.texts) > 20 and all(map(NUMERIC.match, column.texts))
    if len(words) and (measured or 2 * len(words) < len(column.cells)):
        row = int(words[0])
        table.source.note(
            f'{table.where(row, roles.label)}: "{column.cell(row)}" is not a plain number, '
            "so all labels are read as names of classes"
        )
    return _texts(column)


def gist(value: str) -> str:
    """Return a normalized form in which "Male" equals "male.", and "1" equals "1.0" and "True"."""
    text = " ".join(value.casefold().rstrip(".").split())
    return f"{TRUTH[text]:g}" if text in TRUTH else re.sub(r"^(-?\d+)[.,]0+$", r"\1", text)


def _note_spellings(source: Source, position: int, column: Column) -> None:
    seen: dict[str, str] = {}
    for value in column.texts:
        if (other := seen.setdefault(gist(value), value)) != value:
            source.note(f'column {source.name(position)} has both "{other}" and "{value}", which count as different')
            return


def _agent(table: TypedTable, features: list[int], roles: Roles, nodes: Nodes | None) -> int | None:
    """Return the position of the column "agent" if it assigns rows to agents, and otherwise None.

    It does if it holds text, the integers from 0 to some N − 1, or integers of which at least half name nodes.
    """
    source = table.source
    if not roles.may_name_agents or not source.header or "agent" not in source.first or len(features) < 2:
        return None
    position = source.first.index("agent")
    if position not in features or position in roles.categorical:
        return None
    values = [value for value in table.columns[position].coded().texts if not is_marker(value)]
    assigns = not all(map(is_number, values))
    if values and not assigns:
        whole = sorted(int(value) for value in values if value.isdecimal())
        is_counted = len(values) > 1 and whole == [*range(len(values))]
        are_integers = all(value.removeprefix("-").isdecimal() for value in values)
        assigns = is_counted or (are_integers and nodes is not None and nodes.are_meant(values))
    if assigns:
        source.note('column "agent" says which agent has each row; rename it if it is a feature')
        return position
    source.note('column "agent" counts as a feature; to assign rows to agents, it must hold the names of the nodes')
    return None


def _owner(column: Column) -> Array:
    """Return the column "agent" as integers if possible, and otherwise as text."""
    column = column.coded()
    if all(re.fullmatch(r"0|[1-9][0-9]{0,17}", value) for value in column.texts):
        return column.by_row(map(int, column.texts), NULL)
    return _texts(column)
