"""Split the text of a graph file into rows of cells: separators, quotes and comments."""

import ast
import csv
import re
import unicodedata
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from decentral.errors import GraphError

from .comments import NUMBER, SPREADSHEET_ERROR, Columns, first_mark, is_comment_line

QUOTED = re.compile(r'(?<![^\s,;|])"(?:[^"]|"")*"')
R_POSITIONS = re.compile(r"^\s*(\[\d+,\]|(\[,\d+\]\s*)+$)")
SPARSE_ENTRY = re.compile(r"\s*\((\d+), ?(\d+)\):?\s+([\d.e+-]+|True)\s*")
"""An entry of a sparse matrix, as SciPy and MATLAB print it."""
TUPLE = re.compile(r'(?<![^\s,;|])\((?:[^()"]|\([^()"]*\))*\)')
"""A node of networkx's grids and products, which it writes without quotation marks."""
HASH_IN_NAME = r'(?![\d.+-]+#)[^\s,;|"#{]+#[^\s,;|"]+'
HASH_IN_CELL = re.compile(rf"(?:(?<![^\t,;|])|(?<=[,;|] )){HASH_IN_NAME}(?![^\t,;|])")
HASH_IN_WORD = re.compile(rf"(?<!\S){HASH_IN_NAME}(?!\S)")
SEPARATORS = {"tab": "\t", "semicolon": ";", "comma": ",", "bar": "|", "space": " "}
MISSING = ("", "na", "n/a", "nan", "none", "null", "#n/a")
ARROW = re.compile(r"<?[-=~–—−]+>?|<>|[>→←↔⇒⇔⟶⟷]")


class Row(NamedTuple):
    line: int
    cells: list[str]
    attributes: Mapping[str, Any] = {}


def numeric(cells: list[str]) -> bool:
    return all(map(NUMBER.fullmatch, cells))


def rows_of(text: str, what: str, separator_name: str | None = None) -> list[Row]:
    """The rows that are not empty, without the columns that are empty in all of them.

    `separator_name` is a key of `SEPARATORS`. By default the text decides, and GraphError is raised if it is ambiguous.
    """
    if printed := _printed_rows(text):
        return printed
    declared = re.match(r'"?sep=(.)"?[,;]*(?=[\r\n])', text)  # as Excel reads it
    if declared:
        text = text[declared.end() :]
    texts = re.split(r"\r\n|\r|\n", unicodedata.normalize("NFC", text).replace("\xa0", " "))
    texts = _with_quoted_tuples(texts)
    texts = _with_quoted_hashes(texts, HASH_IN_CELL)
    if separator_name:
        separator = SEPARATORS[separator_name]
    elif declared:
        separator = declared[1]
    else:
        separator = _separator_of(texts, what)
    columns = None
    if separator == " ":
        texts = _with_quoted_hashes(texts, HASH_IN_WORD)
    elif re.search("[#%{]", text):
        columns = Columns(map(_masked, texts), separator)
    lines = _lines(texts, what, columns)
    rows = [Row(number, cells, data) for number, line, data in lines if any(cells := _cells(line, separator))]
    used = {i for row in rows for i, cell in enumerate(row.cells) if cell}
    return [Row(line, [cell for i, cell in enumerate(cells) if i in used], data) for line, cells, data in rows]


def _with_quoted_tuples(texts: list[str]) -> list[str]:
    """Quote tuples if they name nodes. Unlike pairs that stand for edges, these share their lines, and recur."""
    by_line = [TUPLE.findall(line.partition("{")[0]) for line in texts if line.lstrip().startswith("(")]
    names = [name for found in by_line for name in found]
    if len(names) <= len(by_line) or len(set(names)) == len(names):
        return texts
    return [_quote(TUPLE, line) for line in texts]


def _with_quoted_hashes(texts: list[str], name: re.Pattern[str]) -> list[str]:
    """Quote words such as "page#top" if one of them cannot end in a comment: it starts a line, or is a web address."""
    lines = [_masked(line).strip() for line in texts if "#" in line and not is_comment_line(line)]
    words = [found for line in lines for found in name.finditer(line) if found.start() < first_mark(line)]
    if not any(found.start() == 0 or "://" in found[0] for found in words):
        return texts
    return [_quote(name, line) for line in texts]


def _quote(name: re.Pattern[str], line: str) -> str:
    """Quote the names in a line, except in quoted cells and in networkx's attributes."""
    for found in reversed(list(name.finditer(_masked(line).partition("{")[0]))):
        begin, end = found.span()
        line = f'{line[:begin]}"{line[begin:end]}"{line[end:]}'
    return line


def _printed_rows(text: str) -> list[Row] | None:
    """Return the rows of a list of lists or a dictionary of lists as Python prints it, whole or one item a line."""
    text = unicodedata.normalize("NFC", text).replace("\r", "\n").strip()
    if whole := re.fullmatch(r"(?s)(?:\w+ *= *)?(?:\w+\()?([\[{].*[\]}])\)?", text):
        value = _literal(whole[1])
        items = [([f"{key}:"], cells) for key, cells in value.items()] if isinstance(value, dict) else []
        if isinstance(value, list | set):
            items = [([], cells) for cells in value]
    else:
        items = []
        for line in re.finditer(r"(?m)^[^#\n].*", text):
            if not (item := re.fullmatch(r"([^\[{]+?(?=:| ->)|[^\s,]+)(?::| ->| ) *([\[{].*[\]}])\s*", line[0])):
                return None
            items.append(([item[1].strip("'\" ") + ":"], _literal(item[2])))
    if not all(isinstance(cells, list | tuple | set) for _, cells in items):
        return None
    if not all(isinstance(cell, str | int | float) for _, cells in items for cell in cells):
        return None
    return [Row(i, [*key, *map(str, cells)]) for i, (key, cells) in enumerate(items, 1) if key or cells]


def _literal(text: str) -> Any:
    """Return the value that Python prints as this text, or None. No code is run."""
    try:
        return ast.literal_eval(re.sub(r"np\.\w+\(([^()]*)\)", r"\1", text).strip())
    except ValueError, SyntaxError, TypeError, RecursionError:
        return None


def _lines(texts: list[str], what: str, columns: Columns | None) -> Iterator[tuple[int, str, dict[str, Any]]]:
    """Numbered lines without comments, and the attributes that networkx appends. A quoted cell may span lines."""
    is_comment, comment_start = is_comment_line, first_mark
    if columns is not None:
        is_comment, comment_start = columns.is_comment_line, columns.comment_start
    lines = enumerate(texts, 1)
    for number, line in lines:
        if SPREADSHEET_ERROR.match(line):
            raise GraphError(f"{what}, line {number} starts with the error value of a spreadsheet: {line:.20}")
        if not line.strip() or is_comment(line):
            continue
        while True:
            masked = _masked(line)
            end = comment_start(masked)
            if '"' not in line or not re.search(r'(?<![^\s,;|])"', masked[:end]):
                break
            if (more := next(lines, None)) is None or len(line) > 10_000:
                raise GraphError(f"{what}, line {number}: a quotation mark is not closed")
            line += " " + more[1]
        attributes = _literal(line[end:]) if line.startswith(("{'", '{"'), end) else None
        line = R_POSITIONS.sub("", line[:end])
        if entry := SPARSE_ENTRY.fullmatch(line):
            line = " ".join(entry.groups())
        if re.fullmatch(r"\s*[\[(]+[^\[\]()]*[\])]+[,;]?\s*", line):  # as Python prints a pair or a row
            line = line.strip().strip("[](),;")
        if line.strip():
            yield number, line, attributes if isinstance(attributes, dict) else {}


def _masked(line: str) -> str:
    """Return a line of the same length, in which letters stand for the quoted cells."""
    if '"' not in line:
        return line
    return QUOTED.sub(lambda found: "q" * len(found[0]), line)


def _separator_of(texts: list[str], what: str) -> str:
    """Return the separator of a table. What seems to be a comment counts only if that gives all lines equally many cells."""
    lines = list(islice(_lines(texts, what, None), 1000))
    unquoted = [QUOTED.sub("q", line) for _, line, _ in lines]
    whole = [QUOTED.sub("q", texts[number - 1]) for number, _, _ in lines]
    separator = _separator(whole)
    if separator != " " and separator in unquoted[0] and len({line.count(separator) for line in whole}) == 1:
        unquoted = whole
        if len(lines) == 1:  # The other rows may start with a mark.
            unquoted += [line for line in map(_masked, texts[lines[0][0] :]) if separator in line]
    separator = _separator(unquoted)
    _refuse_other_separators(unquoted, separator, what)
    return separator


def _separator(lines: list[str]) -> str:
    """Return the first of tab, semicolon, comma and bar that occurs in at least half of the lines, or else a space."""
    lines = [inner for line in lines if re.search(r"[\s,;|]", inner := line.strip().rstrip(",;"))]
    if lines and all(re.fullmatch(r"[^\s,;]+\s+[^\s,;]+\s+\d+,\d+", line) for line in lines[1:] or lines):
        return " "  # the commas are those of decimal weights
    return next((mark for mark in "\t;,|" if 2 * sum(mark in line for line in lines) >= max(1, len(lines))), " ")


def _refuse_other_separators(lines: list[str], separator: str, what: str) -> None:
    """Raise GraphError if the `separator` may be part of the nodes' names, as in "Graz,Austria Linz,Austria".

    That is so if another one divides all lines alike, into names that recur in both columns or that both hold the first.
    """

    def has_common_names(rows: list[list[str]]) -> bool:
        return not {row[0] for row in rows}.isdisjoint(row[1] for row in rows if row[1:])

    names = {mark: name for name, mark in SEPARATORS.items()}
    lines = [re.sub(r"(?<=\d{4}-\d\d-\d\d) (?=\d\d:)", "T", line) for line in lines]  # a date and its time
    if separator in " \t" or _has_only_decimal_commas(lines, separator):
        return
    is_graph = has_common_names([[cell.strip() for cell in line.split(separator)] for line in lines])
    for other in [mark for mark in ";,| " if mark != separator]:
        rows = [line.split(other if other != " " else None) for line in lines[1:] or lines]  # a header may differ
        ends = [cell.strip() for row in rows for cell in row[:2]]
        if len({*map(len, rows)}) > 1 or len(rows[0]) < 2 or any(cell != cell.strip(separator) for cell in ends):
            continue
        inside = [separator in cell for cell in ends]
        if any(inside) and (has_common_names(rows) or (all(inside) and not is_graph)):
            raise GraphError(
                f"{what} may be separated by a {names[separator]} or by a {names[other]}, as in "
                f'"{lines[-1].strip():.60}": set graph.params.separator = "{names[separator]}" or "{names[other]}"'
            )


def _has_only_decimal_commas(lines: list[str], separator: str) -> bool:
    """Whether this is a table with a header, as a spreadsheet writes it where the comma is the decimal mark."""
    rows = [line.split(separator) for line in lines]
    if separator != ";" or len({*map(len, rows)}) != 1 or len(rows[0]) < 3 or "," in lines[0]:
        return False
    with_comma = [cell.strip().lstrip("−") for row in rows for cell in row if "," in cell]
    return bool(with_comma) and numeric(with_comma)


def _cells(line: str, separator: str) -> list[str]:
    if separator == " ":
        line = line.replace("\t", " ").strip().rstrip(",;")
    if not line:
        return []
    if '"' in line:
        cells = next(csv.reader([line], delimiter=separator, skipinitialspace=True))
    else:
        cells = line.split(separator if separator != " " else None)
        words = [word.rstrip(",;") for word in line.replace(separator, " ").split()]
        if len(first := cells[0].split()) > 1 and numeric(words) and numeric(first[:2]):  # "0 1, 0.5"
            cells = [word.rstrip(",;") for word in line.split()]
        elif len(cells) == 1 and re.fullmatch(r"[\d\s,;]+", line):  # numbers, with another separator than elsewhere
            cells = re.findall(r"\d+", line)
        elif separator != ";":
            cells[-1] = cells[-1].rstrip().removesuffix(";")
    cells = [cell.strip() for cell in cells]
    cells = [cell[1:-1] if len(cell) > 2 and cell[0] == cell[-1] == "'" else cell for cell in cells]
    return [cells[0], *cells[2:]] if separator == " " and len(cells) > 2 and ARROW.fullmatch(cells[1]) else cells
