"""Where the comment of a line starts. The marks #, % and { also occur in cells, as in 98%, #N/A and "Room # 4"."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator

NUMBER = re.compile(r"[+-]?(\d+[.,]?\d*|[.,]\d+)([eE][+-]?\d+)?")
SPREADSHEET_ERROR = re.compile(r"#(N/A|REF!|VALUE!|DIV/0!|NAME\?|NUM!|NULL!|SPILL!|CALC!|ERROR!)")
PERCENT = re.compile(r"(?<=\d)%(?=[\s,;|]|$)|(?<=\d )%(?=\s*([\t,;|]|$))")
MARK = re.compile(r"(?<=\s)[#%](\s|$)|#(?!\d)\s*[^\s,;|]|(?<![\w])\{|(?<=\d)\{")
"""What may start a comment or networkx's attributes. "Room #1" and "C#" are names."""
AFTER_NUMBERS = re.compile(r"[\d\s,;.+-]+(?=[#%{])")
ATTRIBUTES = re.compile(r"""\{(\}|['"].*['"]:.*\})\s*([#%].*)?$""")
TRUTH_VALUES = ("yes", "no", "true", "false")


def marks(line: str) -> Iterator[int]:
    """Yield the positions at which a comment may start, from left to right. After numbers, any #, % or { may."""
    positions = {found.start() for found in MARK.finditer(line)}
    if numbers := AFTER_NUMBERS.match(line):
        positions.add(numbers.end())
    for position in sorted(positions):
        if not SPREADSHEET_ERROR.match(line, position) and not PERCENT.match(line, position):
            yield position


def first_mark(line: str) -> int:
    """Return the position of the first mark, or the length of the line. Without a separator, a comment starts there."""
    return next(marks(line), len(line))


def is_comment_line(line: str) -> bool:
    return line.lstrip().startswith(("#", "%", "// "))


class Columns:
    """The shape of a table with a separator, which tells its cells from its comments.

    Args:
        lines: All lines of the table. The text within quotes is masked.
    """

    def __init__(self, lines: Iterable[str], separator: str):
        self.separator = separator
        rows = [line for line in lines if line.strip() and not is_comment_line(line)]
        plain = [line for line in rows if first_mark(line) == len(line)]
        widths = Counter(line.count(separator) + 1 for line in plain or rows)
        self.width = max(widths, key=widths.__getitem__, default=0)
        if not plain and all(map(self._follows_number, rows)):  # Every line has a comment, which may hold separators.
            self.width = 0
        cells = [[cell.strip() for cell in line.split(separator)] for line in rows]
        self._first_cells = {row[0] for row in cells}
        self._second_cells = {row[1] for row in cells if len(row) > 1}

    def is_comment_line(self, line: str) -> bool:
        """Whether a line is a comment, and not a row whose first name starts with a mark."""
        if not is_comment_line(line):
            return False
        cells = [cell.strip() for cell in line.split(self.separator)]
        if len(cells) < 2 or not re.fullmatch(r"#\w.*", cells[0]):
            return True
        return not (cells[0] in self._second_cells or re.fullmatch(r"#\w.*", cells[1]))

    def comment_start(self, line: str) -> int:
        """Return the position at which a comment starts, or the length of the line."""
        for position in marks(line):
            if ATTRIBUTES.match(line, position) or not self._is_in_cell(line, position):
                return position
        return len(line)

    def _is_in_cell(self, line: str, position: int) -> bool:
        cells = line.split(self.separator)
        column = line.count(self.separator, 0, position)
        if position == 0:
            return True
        if len(cells) < self.width or column >= self.width:
            return False
        if column < self.width - 1:
            return len(cells) == self.width or not self._follows_number(line, position)
        # In the last column, a comment follows a value.
        before = line[:position].rpartition(self.separator)[2].strip()
        if len(cells) > self.width:
            return False
        if not before or cells[column].strip() in self._first_cells:
            return True
        if NUMBER.fullmatch(before) or before.lower() in TRUTH_VALUES:
            return False
        is_name = column == 1
        return not (is_name and (before in self._first_cells | self._second_cells or " " not in before))

    def _follows_number(self, line: str, position: int | None = None) -> bool:
        """Whether a mark, by default the first, comes after a number and white space."""
        if position is None:
            position = first_mark(line)
        before = line[:position].rpartition(self.separator)[2]
        return before[-1:].isspace() and bool(NUMBER.fullmatch(before.strip()))
