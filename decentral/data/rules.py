"""The steps in which the readings of a table by different versions differ. `table_migration` has the earlier ones."""

from collections.abc import Collection, Iterator
from pathlib import Path

from decentral.data import counters, encoder, table_files, text_columns, totals
from decentral.data.counters import Counters
from decentral.data.table import Sheet, Table, lines
from decentral.data.table_source import Source, TypedTable
from decentral.data.text_columns import Dialect
from decentral.data.typed_table import Column, Kind


class Rules:
    """How this version reads a table, or a folder of images. The methods are in the order of their use."""

    lists_subfolders = True
    """Whether a class of images has those in its subfolders too, and no hidden files."""
    refuses_parts = True
    """Whether folders of images with the same subfolders are refused, as the parts of a data set."""
    refuses_names = True
    checks_last_row = True
    """Whether a single sum makes the last row a total."""
    finds_agents_beside_y = True
    """Whether the column "agent" of a rank's frame names its agent, although the labels are an array."""

    def reads_as_arrays(self, columns: list[str]) -> bool:
        """Whether a rank's frame of plain numbers with these names is no table."""
        return False

    def lines(self, path: Path, encoding: str | None) -> Iterator[str]:
        return lines(path, encoding)

    def text(self, path: Path, encoding: str | None, named: list[str], dialect: Dialect, notes: list[str]) -> Source:
        return Table(path, lambda: self.lines(path, encoding), named, dialect, notes)

    def sheet(
        self, path: Path, cells: list[list[object]], named: list[str], dialect: Dialect, notes: list[str]
    ) -> Source:
        return Sheet(path, cells, named, dialect, notes)

    def parquet(self, path: Path) -> Source:
        return table_files.parquet(path)

    def index(self, source: Source) -> set[int]:
        return source.index()

    def clean(self, table: TypedTable, totals_key: str, categorical: Collection[int]) -> None:
        """Prepare the table of one file, given the value of data.totals."""
        text_columns.respell_numbers(table, categorical)
        totals.leave_out(table, totals_key, categorical, self.checks_last_row)

    def convert(self, table: TypedTable, label: int) -> None:
        """Change the kinds of the columns."""

    def counters(self, table: TypedTable, features: list[int], numeric: Collection[int]) -> Counters:
        return counters.of_table(table, features, numeric)

    def meaning(self, value: str) -> str:
        return encoder.meaning(value)

    def site_meaning(self, value: str) -> str:
        """The `meaning` by which the values of different sites are compared."""
        return encoder.meaning(value)

    def has_spellings(self, column: Column) -> bool:
        """Whether values with the same `meaning` are one category."""
        return column.kind is Kind.CELLS
