"""Blocks that NumPy parses at once give what reading row by row does, also with one odd line among them."""

import random

import numpy as np
import pytest

from decentral.data import table, text_blocks, text_columns
from decentral.errors import DataError

CELLS = ["007", " 012 ", '"07"', "-0", "1.0", "1.234", "1e3", "1_0", "nan", "inf", "", "NA", "+5", "٣", "1,5", "9" * 25]
CELLS += ['"7"', ' "7"', '"a\nb"', '"open', 'a"b', '"a""b"', "# no", "#1", " x ", "Total", "0x1F", "1d3", "\x0c1"]
ROWS = 200


def lines_of(rng, delimiter):
    """A table of 200 rows. The names of its numbers may be numbers too."""
    header = rng.choice([["ward", "age", "dose", "note"], ["ward", "2019", "2020", "note"]])
    quote = rng.choice(['"{}"', "{}"]).format
    dose = rng.choice(["{:.2f}", "{:.3f}", "{:.0f}"]).format
    rows = [[quote(rng.choice("abc")), str(rng.randrange(90)), dose(rng.uniform(1, 9)), "x"] for _ in range(ROWS)]
    place = rng.choice([64, 126, 127, rng.randrange(ROWS)])  # Blocks have 64 lines.
    if rng.random() < 0.7:
        rows[place][rng.randrange(4)] = rng.choice(CELLS)
    else:
        rows[place] = rng.choice(
            [header, [""], [""] * 4, ["# a comment"], rows[0][:3], [*rows[0], ""], [*rows[0], "1"]]
        )
    return "".join(delimiter.join(row) + "\n" for row in [header, *rows]).split("\n")


def read(lines):
    notes = []
    try:
        source = table.Table(
            "t.csv", lambda: (line + "\n" for line in lines[:-1]), ["ward"], text_columns.Dialect(), notes
        )
        found = source.read([0, 1, 2])
    except DataError as error:
        return str(error)
    columns = [
        (column.kind, column.cells.dtype, column.cells.tobytes(), column.values) for column in found.columns.values()
    ]
    return columns, found.lines.tolist(), found.captions, notes


@pytest.mark.parametrize("delimiter", ",;\t")
def test_an_odd_line_reads_as_it_does_row_by_row(delimiter, monkeypatch):
    monkeypatch.setattr(text_columns, "CHUNK", 1)
    rng = random.Random(delimiter)
    for lines in (lines_of(rng, delimiter) for _ in range(150)):
        with monkeypatch.context() as patch:
            patch.setattr(table, "regular_block", lambda *arguments: None)
            by_rows = read(lines)
        assert read(lines) == by_rows, "\n".join(lines)


def test_only_the_first_block_of_a_clean_table_is_split_by_rows(monkeypatch):
    numbers = np.random.default_rng(0).normal(size=20_000)
    lines = ["ward,age,dose,note", *(f'"a, b",{row % 90},{number},007' for row, number in enumerate(numbers)), ""]
    by_rows = []
    of_rows = text_blocks.Block.of_rows
    monkeypatch.setattr(text_blocks.Block, "of_rows", lambda rows: by_rows.append(rows) or of_rows(rows))
    (_, ages, doses), *_ = read(lines)
    assert len(by_rows) == 1
    assert ages[2] == (np.arange(20_000) % 90).tobytes() and doses[2] == numbers.tobytes()
