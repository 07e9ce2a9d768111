"""Hold a block of a text table by column. NumPy parses a regular block at once, which is faster than row by row."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from decentral.state import Array

COMMENT = re.compile(r'\n[\s"]*#')
CODE = re.compile(r"\n(?:0\d+|-0+)(?=\n)")
"""A whole number that its value does not describe, such as 007 or -0."""

Line = tuple[int, str]
"""The number of a line, and its text."""
Row = tuple[int, list[str]]
"""The number of the line on which a row begins, and its cells."""
NumberTypes = Mapping[int, type[np.number]]
"""The type of each column of which only the values matter, and not their spelling."""


@dataclass(frozen=True)
class Block:
    """Consecutive rows of samples.

    Attributes:
        lines: The line on which each row begins.
        cells: The columns that are held as text.
        numbers: The others, as finite floats.
    """

    lines: Array
    cells: dict[int, Sequence[str]]
    numbers: dict[int, Array]

    @classmethod
    def of_rows(cls, rows: Sequence[Row]) -> Block:
        lines, by_row = zip(*rows, strict=True)
        return cls(np.array(lines), dict(enumerate(zip(*by_row, strict=True))), {})


def regular_block(lines: Sequence[Line], delimiter: str, width: int, types: NumberTypes) -> Block | None:
    """Return the block of these lines, or None unless each is a sample with numbers of these types."""
    line_numbers, texts = zip(*lines, strict=True)
    text = "".join(("\n", *texts))
    if ' "' in text or ("#" in text and COMMENT.search(text)):  # NumPy does not skip spaces before a quote.
        return None
    fields = [(str(column), types.get(column, object)) for column in range(width)]
    try:
        records = np.loadtxt(texts, fields, comments=None, delimiter=delimiter, quotechar='"', ndmin=1)
    except ValueError:
        return None
    numbers = {column: records[str(column)].astype(np.float64) for column in types}
    if len(records) != len(lines) or not all(np.isfinite(column).all() for column in numbers.values()):
        return None
    cells = {column: records[str(column)].tolist() for column in range(width) if column not in types}
    codes = _count_codes(text.replace(delimiter, "\n"))
    if codes and codes > _count_codes("\n".join(chain(*cells.values()))):
        return None
    return Block(np.array(line_numbers), cells, numbers)


def _count_codes(cells: str) -> int:
    """Count the `CODE`s among cells that have a line each."""
    return len(CODE.findall("\n" + cells.replace('"', "").replace(" ", "") + "\n"))
