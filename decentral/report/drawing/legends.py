"""Legends that state a method, and the names of its varied settings, only once."""

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from decentral.errors import need
from decentral.report.escaping import as_typeset, for_matplotlib, from_matplotlib, wrapped
from decentral.report.reading.keys import key_in_words

if TYPE_CHECKING:
    from matplotlib.figure import Figure, SubFigure

LABEL = re.compile(r"(?P<method>.+?) \((?P<settings>\w+[=×][^()]*)\)(?P<count> \(\d+/\d+\))?")
"""The label of a method with settings, such as "LEAD (bits=4, step_size×0.5) (2/3)"."""
SETTING = re.compile(r"(?P<key>\w+)(?:=|(?=×))(?P<value>.+)")
NO_METHOD = ("target ", "expected rate", "lower bound")
"""How the entries begin that explain a line or a symbol."""
HANDLE, LETTER = 0.48, 0.062  # inches: a handle with its gaps, and a letter


@dataclass(frozen=True)
class Entry:
    """A line of a legend, with the label of its handle. A heading, or a line that fills a column, has no label."""

    text: str
    label: str | None = None


@dataclass(frozen=True)
class Legend:
    """The title of a legend, and its entries in blocks. Each method with several curves has a block."""

    title: str
    blocks: list[list[Entry]]

    @classmethod
    def of(cls, labels: Iterable[str]) -> Legend:
        """Arrange the distinct labels, which are escaped for matplotlib."""
        parsed = {label: LABEL.fullmatch(label) for label in labels}
        by_method: dict[str, list[re.Match[str]]] = {}
        for match in filter(None, parsed.values()):
            by_method.setdefault(match["method"], []).append(match)
        by_method = {method: matches for method, matches in by_method.items() if len(matches) > 1}
        shortened = {match.string: match for matches in by_method.values() for match in matches}
        others = [Entry(label, label) for label in parsed if label not in shortened]
        keys = _shared_keys(shortened.values())
        title = ", ".join(map(key_in_words, keys))
        blocks = [[_short_entry(match, bool(keys)) for match in matches] for matches in by_method.values()]
        if len(blocks) == 1 and all(entry.text.startswith(NO_METHOD) for entry in others):
            return cls(": ".join(filter(None, [*by_method, title])), [blocks[0] + others])
        blocks = [[Entry(method), *block] for method, block in zip(by_method, blocks, strict=True)]
        return cls(title, [*blocks, others] if others else blocks)

    def columns(self, width: float | None) -> list[list[Entry]]:
        """Return the shortest columns of equal length that fit into a width in inches, or without one a single column."""
        if width is None:
            return [[entry for block in self.blocks for entry in block]]
        blocks = [[Entry(_wrapped(entry.text, width), entry.label) for entry in block] for block in self.blocks]
        for rows in range(1, sum(map(len, blocks)) + 1):
            columns = _filled(blocks, rows)
            if sum(map(_inches, columns)) <= width:
                break
        return [column + [Entry("")] * (rows - len(column)) for column in columns]

    def draw(self, parent: Any, handles: Mapping[str, Any], width: float | None = None, **look: Any) -> None:
        """Add the legend to a figure or to axes. `handles` has one for each label."""
        columns = self.columns(width)
        entries = [entry for column in columns for entry in column]
        nothing = need("matplotlib.lines", "a figure").Line2D([], [], linestyle="none")
        shown = [nothing if entry.label is None else handles[entry.label] for entry in entries]
        title = "; ".join(filter(None, [self.title, look.pop("title", None)]))
        if width is not None:
            title = _wrapped(title, width)
        box = parent.legend(shown, [""] * len(entries), ncols=len(columns), title=title, **look)
        for text, entry in zip(box.get_texts(), entries, strict=True):  # matplotlib < 3.10 drops labels such as "_a"
            text.set_text(entry.text)
            if entry.label is None:
                text.set_fontweight("bold")


def legend(figure: Figure | SubFigure, handles: Iterable[Any], width: float, **look: Any) -> None:
    """Add a legend below the figure, with each label of the handles once."""
    named = {handle.get_label(): handle for handle in handles}
    Legend.of(named).draw(figure, named, width, loc="outside lower center", columnspacing=1.0, **look)


def legend_rows(looks: Mapping[str, dict[str, Any]], width: float) -> int:
    """Return the lines of text in the legend of these looks."""
    arranged = Legend.of(look["label"] for look in looks.values())
    lines = max(sum(1 + entry.text.count("\n") for entry in column) for column in arranged.columns(width))
    return lines + bool(arranged.title)


def _shared_keys(labels: Iterable[re.Match[str]]) -> tuple[str, ...]:
    """Return the keys of the labels' settings if all have the same, and otherwise none."""
    keys = set()
    for label in labels:
        settings = [SETTING.fullmatch(part) for part in label["settings"].split(", ")]
        if not all(settings):
            return ()
        keys.add(tuple(setting["key"] for setting in settings if setting))
    return keys.pop() if len(keys) == 1 else ()


def _short_entry(label: re.Match[str], has_only_values: bool) -> Entry:
    parts = label["settings"].split(", ")
    if has_only_values:
        parts = [SETTING.sub(r"\g<value>", part) for part in parts]
    return Entry(", ".join(parts) + (label["count"] or ""), label.string)


def _filled(blocks: Iterable[list[Entry]], rows: int) -> list[list[Entry]]:
    """Fill columns of at most so many rows. A block begins a new column, unless all of it fits into the last one."""
    columns: list[list[Entry]] = []
    for block in blocks:
        if columns and len(columns[-1]) + len(block) <= rows:
            columns[-1] += block
        else:
            columns += [block[k * rows : (k + 1) * rows] for k in range(math.ceil(len(block) / rows))]
    return columns


def _inches(column: Iterable[Entry]) -> float:
    return HANDLE + LETTER * max(len(as_typeset(from_matplotlib(entry.text))) for entry in column)


def _wrapped(name: str, width: float) -> str:
    """Return a label in lines that fit into a legend of this width in inches."""
    letters = int((width - HANDLE) / 0.052)
    return for_matplotlib(wrapped(from_matplotlib(name), letters, break_long_words=False, break_on_hyphens=False))
