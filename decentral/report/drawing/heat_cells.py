"""The cells of a heat map: their texts, their ratios to the best, and their colors."""

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import need
from decentral.report.drawing import cost_plots
from decentral.report.drawing.choice import compared_for_figures
from decentral.report.drawing.figures import cost_label, metric_label
from decentral.report.reading.runs import BITS, cost_in_words, networks_of
from decentral.report.reading.targets import finite
from decentral.report.tables import columns
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.rows import DIVERGED, Row
from decentral.report.wording import aim_in_words, metric_as_subject

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LETTER = 0.057  # inches, at 7 pt
NOT_RUN, REFUSED, UNSTABLE = "not run", "refused", "unstable"
MISS_COLORS = {DIVERGED: "#f0a58f", UNSTABLE: "#f0a58f", NOT_RUN: "white", REFUSED: "white"}
"""The background of a cell without a number. Any other such cell is gray."""
TICKS = (1, 1.5, 2, 3, 5, 10, 20, 30)
WORST_RATIO = 30.0  # the darkest color; one outlier must not make all other cells look alike


@dataclass(frozen=True)
class Cell:
    """The text of a cell, and its number if it has one."""

    text: str
    value: float | None = None
    ratio: float = np.nan
    """How many times worse it is than the best with which it is compared."""
    wins: bool = False
    shown: str = ""
    """The text as it fits into the cell."""


Table = Sequence[Sequence[Cell]]


def with_values(comparison: Comparison, cost: str) -> Comparison:
    """Return the comparison, or that of the final errors if no row has reached its target."""
    if comparison.to and all(row.median(cost) is None for row in comparison.rows):
        recorded = [metric for metric in comparison.to if any(finite(run, metric).size for run in comparison.runs)]
        return compared_for_figures(comparison.runs, None, "end", recorded)
    return comparison


def column_of(comparison: Comparison, cost: str) -> columns.Column:
    """Return the column of this cost, or at a budget that of the main metric."""
    return next(column for column in comparison.columns if column.key == cost or not comparison.to)


def cell_of(row: Row, in_table: columns.Cell) -> Cell:
    text = in_table.text
    if in_table.value is None and not text.startswith(">"):
        text = row.miss
    return Cell(f"{text} {row.count}".rstrip(), in_table.value, wins=in_table.is_best)


def subject(comparison: Comparison, cost: str) -> tuple[str, str]:
    """Return what the cells show: as a title, and as the first words of a caption."""
    if comparison.budget:
        metric = comparison.metrics[0]
        return f"{metric_label(metric)} {aim_in_words(comparison)}", metric_as_subject(metric)
    label = cost_label(cost, (row.group for row in comparison.rows))
    space = "\n" if cost in (*BITS, "modelled") else " "  # These have long names.
    title = label + space + cost_plots.aim(comparison.rows, comparison.to)
    return title, cost_in_words(cost, networks_of(comparison.runs)).capitalize()


def fitted(text: str, letters: int) -> str:
    return textwrap.fill(text, max(letters, 1), break_long_words=False)


def with_ratios(cells: Sequence[Cell], is_maximized: bool) -> list[Cell]:
    """Return the cells with their ratios to the best, which are infinite if the signs differ."""
    values = np.array([cell.value for cell in cells], dtype=float)
    best = np.fmin.reduce(values)
    if is_maximized:
        best = np.fmax.reduce(values)
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = np.maximum(values / best, best / values)
    ratios[ratios < 0] = np.inf
    ratios[values == best] = 1.0
    return [replace(cell, ratio=ratio) for cell, ratio in zip(cells, ratios, strict=True)]


def paint(panels: Sequence[Axes], tables: Sequence[Table], meaning: str) -> None:
    """Draw a table onto each panel, and below them one color bar with this meaning."""
    matplotlib = need("matplotlib", "a figure")
    ratios = np.array([cell.ratio for table in tables for line in table for cell in line])
    top = float(np.clip(np.nanmax(ratios, initial=1.0), 2.0, WORST_RATIO))
    scale = need("matplotlib.cm", "a figure").ScalarMappable(matplotlib.colors.LogNorm(1, top), "YlGnBu")
    for panel, table in zip(panels, tables, strict=True):
        _paint_cells(panel, table, scale, top)
    aspect = 8 * len(tables[0][0]) + 8
    bar = panels[0].figure.colorbar(scale, ax=panels, location="bottom", aspect=aspect, shrink=0.7, pad=0.02)
    ticks = [tick for tick in TICKS if tick <= top]
    texts = [f"{tick:g}" for tick in ticks]
    if (ratios > top).any():
        texts[-1] = f"≥ {texts[-1]}"
    bar.set_ticks(ticks, labels=texts)
    bar.minorticks_off()
    bar.set_label(meaning, fontsize=7)


def _paint_cells(panel: Axes, table: Table, scale: Any, top: float) -> None:
    rectangle = need("matplotlib.patches", "a figure").Rectangle
    for y, x in np.ndindex(len(table), len(table[0])):
        cell = table[y][x]
        color = MISS_COLORS.get(cell.text.partition(" (")[0], "0.85")
        font: dict[str, Any] = {"color": "black", "fontsize": 7}
        if not np.isnan(cell.ratio):
            color = scale.to_rgba(min(cell.ratio, top))
            if cell.ratio > top**0.55:
                font["color"] = "white"
        panel.add_patch(rectangle((x - 0.5, y - 0.5), 1, 1, facecolor=color, edgecolor="white", linewidth=1))
        if cell.wins:
            font["fontweight"] = "bold"
            panel.add_patch(rectangle((x - 0.48, y - 0.44), 0.96, 0.88, fill=False, linewidth=0.9, zorder=2))
        panel.text(x, y, cell.shown, ha="center", va="center_baseline", **font)
    panel.set(xlim=(-0.5, len(table[0]) - 0.5), ylim=(len(table) - 0.5, -0.5), frame_on=False)
    panel.grid(visible=False)
    panel.tick_params(length=0, labelsize=7)
