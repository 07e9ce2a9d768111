"""The table of a comparison as LaTeX that fits a given width. It needs only the package booktabs."""

import itertools
import re
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from decentral.errors import ConfigError, unknown
from decentral.report.escaping import FORMULA, as_typeset, check_labels, for_latex, words_of
from decentral.report.reading.groups import gap_in_words
from decentral.report.tables.columns import Cell, Priority
from decentral.report.tables.compare import TUNED_HEADINGS
from decentral.report.tables.comparison import Column, Comparison, Kind
from decentral.report.tables.differences import Differences, differences, tuned_values
from decentral.report.tables.rows import Row
from decentral.report.wording import how_counted, how_timed, metric_in_words

WIDTHS = {"column": 229.0, "page": 465.0}
"""Points that fit a column and a page of the usual two-column styles."""
NARROWEST, WIDEST = 150.0, 5000.0
TALLEST = 600.0  # points of a page that remain beside a caption and the notes
STYLE = r"\centering\fontsize{8}{9.5}\selectfont\setlength{\tabcolsep}{3pt}"
LAYOUTS = ("rows", "columns")
BOLD = 1.15  # how much wider bold text is
LONGEST_WORD = 100.0  # points; only a wider word is cut between its letters
PADDING = 6.0  # points between two columns


@dataclass(frozen=True)
class Strip:
    """A typeset column, with a cell for each line. Texts may contain line breaks. `bold` has the indices of the best cells."""

    heading: str
    cells: list[str]
    bold: frozenset[int] = frozenset()

    @property
    def points(self) -> float:
        widths = [_points(line) for text in (self.heading, *self.cells) for line in text.split("\n")]
        widths += [BOLD * _points(self.cells[k].partition("\n")[0]) for k in self.bold]
        return PADDING + max(widths)


@dataclass(frozen=True)
class Sheet:
    """A table before it is broken to fit.

    Attributes:
        stubs: The columns that name the lines. Each part of a broken table repeats them.
        numbers: The other columns.
        above: The LaTeX to put before the line of each index, such as a rule.
        quartiles: Whether the cells have quartiles.
        keys: The keys of the comparison's columns that it shows.
    """

    stubs: list[Strip]
    numbers: list[Strip]
    above: dict[int, str]
    quartiles: bool
    keys: Sequence[str] = ()


def latex_table(
    comparison: Comparison, columns: Sequence[str] = (), methods: str | None = None, width: str | float = "column"
) -> str:
    """Return the table and its footnotes as LaTeX, to be put into a `table` environment.

    Args:
        comparison: The result of `compared`.
        columns: The columns to show, such as "rounds" and "bytes". The name "quartiles" adds them to the medians.
        methods: Whether the methods are "rows" or "columns". By default they are columns if the setting varies,
            unless only rows make one table.
        width: "column", "page" or a number of points. Columns that do not fit continue in a second part below.

    Raises:
        ConfigError: If a column, the layout or the width is unknown.
    """
    limit = points_of(width)
    check_labels(comparison.runs)
    rows = comparison.rows
    named = comparison.columns_named([name for name in columns if name != "quartiles"])
    if methods and methods not in LAYOUTS:
        raise ConfigError(unknown("layout of the methods", methods, LAYOUTS))
    sheets = list(_sheets(comparison, named, "quartiles" in columns, methods, limit))
    sheet = min(sheets, key=lambda sheet: (max(_height(sheet, limit), TALLEST), len(_parts(sheet, limit))))
    comments = ["\\usepackage{booktabs}", comparison.aim]
    if _height(sheet, limit) > TALLEST:
        comments.append("This table is taller than a page: choose fewer --columns or runs, or --width page.")
    elif len(_parts(sheet, limit)) > 1:
        comments.append("This table is too wide for one part: choose fewer --columns or runs, or a larger --width.")
    notes = [note for note in comparison.notes if note.kind is not Kind.SETTING]  # These have their own table.
    printed = [note for note in notes if note.for_paper]
    comments += [note.line for note in notes if note not in printed or note.in_paper != f"{note.text}."]
    comments += [": ".join(filter(None, line)) for line in tuned_values(rows)]
    lines = ["% " + " ".join(comment.splitlines()) for comment in comments]  # a line break would end the comment
    lines += [r"\noindent\begin{minipage}{\linewidth}", STYLE]
    for part in _parts(sheet, limit):
        lines += [*_tabular(sheet, part), r"\par\smallskip"]
    lines += _settings_table(differences([row.group for row in rows], for_paper=True), limit)
    lines.append(r"\raggedright")
    sentences = (*_reading_aid(comparison, sheet), *(note.in_paper for note in printed))
    lines += [for_latex(sentence) + r"\par" for sentence in sentences]
    return "\n".join([*lines, r"\end{minipage}"])


def _settings_table(table: Differences, limit: float) -> Iterator[str]:
    """Yield the lines of the table of the settings in which the rows differ, in parts that fit."""
    names = Strip("method", [_wrapped(name, 0.38 * limit) for name in table.lines])
    columns = []
    for k, heading in enumerate(table.headings):
        cells = [_wrapped(values[k], 0.3 * limit) for values in table.lines.values()]
        columns.append(Strip(heading.replace(" ", "\n"), cells))
    sheet = Sheet([names], columns, {0: r"\midrule"}, quartiles=False)
    for part in _parts(sheet, limit):
        yield from _tabular(sheet, part)
        yield r"\par\smallskip"


def tuned_latex(rows: Sequence[Row], width: str | float = "column") -> str:
    """Return the table of the values that were chosen for each setting, or "" if there are none."""
    lines = tuned_values(rows)
    if not lines:
        return ""
    limit = points_of(width)
    labels, places, values = zip(*lines, strict=True)
    starts = [k for k, label in enumerate(labels) if k == 0 or label != labels[k - 1]]
    names = [_wrapped(label, 0.25 * limit) if k in starts else "" for k, label in enumerate(labels)]
    columns = [Strip(TUNED_HEADINGS[0], names), Strip(TUNED_HEADINGS[1], [_wrapped(p, 0.25 * limit) for p in places])]
    room = limit - sum(column.points for column in columns)
    columns.append(Strip(TUNED_HEADINGS[2], [_wrapped(text, room) for text in values]))
    return "\n".join([STYLE, *_tabular(Sheet(columns, [], dict.fromkeys(starts, r"\midrule"), False), [])])


def slopes_latex(columns: Mapping[str, Sequence[str]], width: str | float) -> str:
    """Return a table of fitted slopes, whose columns before "slope" name the lines."""
    room = 0.22 * points_of(width)
    strips = [
        Strip(textwrap.fill(heading, 8), [_wrapped(cell, room) for cell in cells]) for heading, cells in columns.items()
    ]
    first = list(columns).index("slope")
    sheet = Sheet(strips[:first], strips[first:], {0: r"\midrule"}, False)
    return "\n".join([STYLE, *_tabular(sheet, sheet.numbers)])


def _sheets(
    comparison: Comparison, named: list[Column], quartiles: bool, methods: str | None, limit: float
) -> Iterator[Sheet]:
    """Yield the layouts that the options allow, the preferred one first."""

    def up_to(priority: Priority) -> list[Column]:
        return named or [column for column in comparison.columns if column.priority <= priority]

    rows = comparison.rows
    has_places = any(row.group.place for row in rows)
    spread_wanted = quartiles or not named
    if methods == "columns" or (has_places and not methods):
        choices = [(Priority.PHONE, quartiles), (Priority.ALWAYS, quartiles)]
        if comparison.budget:  # The spread of a metric matters more than a second metric.
            choices = [(Priority.PHONE, spread_wanted), (Priority.ALWAYS, spread_wanted), *choices]
        for priority, with_quartiles in choices:
            for share in (0.4, 0.25):
                yield _methods_as_columns(rows, up_to(priority), limit, with_quartiles, share * limit)
    if methods == "columns":
        return
    yield _methods_as_rows(rows, up_to(Priority.PAPER), limit, spread_wanted)
    if comparison.budget:
        for priority in (Priority.NARROW_PAPER, Priority.PHONE, Priority.ALWAYS):
            yield _methods_as_rows(rows, up_to(priority), limit, spread_wanted)
    for priority in (Priority.PAPER, Priority.NARROW_PAPER, Priority.PHONE):
        yield _methods_as_rows(rows, up_to(priority), limit, quartiles)


def points_of(width: str | float) -> float:
    """Return the points of "column", "page" or a number. Raise ConfigError for any other width."""
    try:
        points = WIDTHS.get(str(width)) or float(str(width).removesuffix("pt"))
    except ValueError:
        points = 0.0
    if not NARROWEST <= points <= WIDEST:
        raise ConfigError(
            f'width "{width}": give "column", "page", or at least {NARROWEST:g} points and at most {WIDEST:g}, such as 345'
        )
    return points


def _points(text: str) -> float:
    """Return an upper estimate of the width of a line, in points, in Computer Modern at 8 pt."""
    widths = ((" ,.:;il", 2.9), ("()-I", 3.4), ("MWmw%&@#∞", 8.8), ("=+<>", 6.7))
    return sum(next((w for kind, w in widths if c in kind), 6.7 if c.isupper() else 4.75) for c in as_typeset(text))


def _wrapped(text: str, points: float) -> str:
    """Break text into lines of at most this width, at spaces. A wider word is broken after a hyphen or a like mark, if it has one."""
    pieces = []
    for word in words_of(text):
        if FORMULA.search(word):
            pieces.append(f"{word} ")
            continue
        parts = [word]
        if _points(word) > points:
            parts = re.split(r"(?<=[-/_:,])(?=\w)", word)
        for part in parts:
            pieces += textwrap.wrap(part, 12) if _points(part) > max(points, LONGEST_WORD) else [part]
        pieces[-1] += " "
    lines = [""]
    for piece in pieces:
        if lines[-1] and _points(lines[-1] + piece.rstrip()) > points:
            lines.append("")
        lines[-1] += piece
    return "\n".join(line.rstrip() for line in lines)


def _number(row: Row, cell: Cell, with_quartiles: bool) -> str:
    if cell.value is None and row.refused:
        return "n/a"
    if cell.text == "-":
        return "–"
    if cell.quartiles and with_quartiles:
        return f"{cell.text}\n({cell.quartiles})"
    return cell.text


def _heading(column: Column) -> str:
    if column.metric:
        return _wrapped(metric_in_words(column.metric), 60)
    return column.heading


def _place_column(rows: Sequence[Row], points: float) -> Strip:
    """The setting of each row. The heading names the key if only one varies."""
    keys = list(rows[0].group.place)
    if len(keys) == 1 and all(row.group.place[keys[0]] is not None for row in rows):
        heading = keys[0].removesuffix(".name").rpartition(".")[2]
        names = [row.group.where.removeprefix(f"{heading}=") for row in rows]
    else:
        heading, names = "setting" if keys else "", [row.group.where for row in rows]
    return Strip(_wrapped(heading, points), [_wrapped(name, points) for name in names])


def _methods_as_rows(rows: Sequence[Row], columns: Sequence[Column], limit: float, quartiles: bool) -> Sheet:
    starts = [k for k, row in enumerate(rows) if k == 0 or row.group.place != rows[k - 1].group.place]
    stubs = []
    if rows[0].group.place:
        places = _place_column(rows, 0.25 * limit)
        stubs.append(Strip(places.heading, [name if k in starts else "" for k, name in enumerate(places.cells)]))
    name_points = min(0.6 * limit - stubs[0].points, 0.45 * limit) if stubs else 0.38 * limit
    stubs.append(Strip("method", [_wrapped(row.label, name_points) for row in rows]))
    numbers = []
    for column in columns:
        bold = frozenset(k for k, cell in enumerate(column.cells) if cell.is_best)
        texts = [_number(row, cell, quartiles) for row, cell in zip(rows, column.cells, strict=True)]
        numbers.append(Strip(_heading(column), texts, bold))
    return Sheet(stubs, numbers, dict.fromkeys(starts, r"\midrule"), quartiles, [column.key for column in columns])


def _methods_as_columns(
    rows: Sequence[Row], columns: Sequence[Column], limit: float, quartiles: bool, name_points: float
) -> Sheet:
    """A block for each cost, with a line for each setting, whose name is at most `name_points` wide."""
    places = [list(found) for _, found in itertools.groupby(rows, lambda row: row.group.place)]
    names = _place_column([place[0] for place in places], name_points)
    stubs = [Strip(names.heading, names.cells * len(columns))]
    numbers = []
    for label in dict.fromkeys(row.group.label for row in sorted(rows, key=lambda row: row.group.position)):
        own = {row.group.where: k for k, row in enumerate(rows) if row.group.label == label}
        cells, bold = [], set()
        for line, (column, place) in enumerate(itertools.product(columns, places)):
            k = own.get(place[0].group.where)
            if k is None:
                cells.append("")
                continue
            cells.append(f"{_number(rows[k], column.cells[k], quartiles)}\n{rows[k].count}".rstrip())
            if column.cells[k].is_best:
                bold.add(line)
        longest_word = max(map(_points, words_of(label)), default=0.0)
        numbers.append(Strip(_wrapped(label, min(max(longest_word, 0.15 * limit), 75)), cells, frozenset(bold)))
    above = {
        k * len(places): "\\midrule\n"
        + rf"\multicolumn{{2}}{{@{{}}l}}{{\rlap{{\itshape {for_latex(_heading(column))}}}}} \\"
        for k, column in enumerate(columns)
    }
    sheet = Sheet(stubs, numbers, above, quartiles, [column.key for column in columns])
    gaps = [{row.group.gap for row in place} for place in places]
    if all(len(own) == 1 and None not in own for own in gaps) and any(own != gaps[0] for own in gaps):
        texts = [gap_in_words(row.group for row in place).replace(" to ", " to\n") for place in places]
        gap = Strip("spectral\ngap", texts * len(columns))
        with_gap = replace(sheet, stubs=[*stubs, gap])
        if len(_parts(with_gap, limit)) == len(_parts(sheet, limit)):
            return with_gap
    return sheet


def _height(sheet: Sheet, limit: float) -> float:
    """An estimate of the points that all parts of a table take from top to bottom."""
    lines = 0
    for part in _parts(sheet, limit):
        by_line = zip(*([column.heading, *column.cells] for column in (*sheet.stubs, *part)), strict=True)
        lines += 1 + len(sheet.above) + sum(1 + max(cell.count("\n") for cell in cells) for cells in by_line)
    return 9.5 * lines


def _parts(sheet: Sheet, limit: float) -> list[list[Strip]]:
    """Divide the columns of numbers into parts that fit beside the stubs."""
    room = limit + PADDING - sum(column.points for column in sheet.stubs)
    parts: list[list[Strip]] = []
    for column in sheet.numbers:
        if not parts or sum(other.points for other in parts[-1]) + column.points > room:
            parts.append([])
        parts[-1].append(column)
    return parts


def _tabular(sheet: Sheet, numbers: Sequence[Strip]) -> Iterator[str]:
    columns, sides = [*sheet.stubs, *numbers], "l" * len(sheet.stubs) + "r" * len(numbers)

    yield rf"\begin{{tabular}}{{@{{}}{sides}@{{}}}}"
    yield r"\toprule"
    yield " & ".join(_cell(column.heading, side, "b") for column, side in zip(columns, sides, strict=True)) + r" \\"
    for k in range(len(columns[0].cells)):
        if k in sheet.above:
            yield sheet.above[k]
        cells = [_cell(one.cells[k], side, "t", k in one.bold) for one, side in zip(columns, sides, strict=True)]
        yield " & ".join(cells) + r" \\"
    yield r"\bottomrule"
    yield r"\end{tabular}"


def _cell(text: str, side: str, anchor: str, is_bold: bool = False) -> str:
    first, *others = map(for_latex, text.split("\n"))
    if is_bold:
        first = rf"\textbf{{{first}}}"
    lines = r"\\".join([first, *others])
    return rf"\begin{{tabular}}[{anchor}]{{@{{}}{side}@{{}}}}{lines}\end{{tabular}}" if "\n" in text else lines


def _reading_aid(comparison: Comparison, sheet: Sheet) -> list[str]:
    """One line that explains the notation in the cells, if there is any."""
    rows, parts = comparison.rows, []
    if any(row.costs[1:] for row in rows):
        parts.append("Medians over seeds, with quartiles in parentheses." if sheet.quartiles else "Medians over seeds.")
    bold, arrived, dash = "the best, and those within 5% of it", "reached the target", "the target was not reached"
    if comparison.budget:
        bold, arrived, dash = "the best", "got that far", "no value"
    if any(row.has_unknown_costs for row in rows):
        dash += ", or its cost is unknown"
    if any(column.bold for column in sheet.numbers):
        parts.append(f"Bold: {bold}.")
    if any(row.count for row in rows):
        parts.append(f"(k/n): k of n runs {arrived}.")
    texts = [text for column in sheet.numbers for text in column.cells]
    if any(text.startswith(">") for text in texts):
        parts.append("After >: the cost so far of runs that ended before the target.")
    if any(text.startswith("–") for text in texts):
        parts.append(f"A dash: {dash}.")
    if any(column.heading == "best" for column in sheet.numbers):
        if rows[0].best_is_largest:
            parts.append("Best: the largest recorded value.")
        else:
            parts.append("Best: the smallest recorded error.")
    parts += how_counted(sheet.keys) + how_timed(comparison.runs, sheet.keys)
    return [" ".join(parts)] if parts else []
