"""What all figures have in common: the style of a two-column paper, colours, legends, sizes, file formats.

Nothing here touches matplotlib's global state: figures are made as objects and drawn under STYLE.
"""

import io
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from decentral.errors import listed, need
from decentral.report.drawing.palette import PALETTE, hues_of
from decentral.report.escaping import for_matplotlib, wrapped
from decentral.report.note import Note
from decentral.report.reading.groups import Group, method_titles
from decentral.report.reading.modelled_time import in_words
from decentral.report.reading.runs import BITS, COST_WORDS, COSTS, cost_in_words, networks_of
from decentral.report.wording import metric_in_words

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MARK = "decentral report"  # written into every file that a report makes, so that it overwrites only its own
FORMATS = ("png", "pdf", "svg")
DPI = 200
LINEWIDTH = 1.3
COLUMN, PAGE = 3.5, 7.16  # inches: the widths of a column and of a page of two columns
STYLE: dict[str, Any] = {
    "font.size": 8, "axes.titlesize": 8, "axes.labelsize": 8, "legend.fontsize": 7.5, "legend.title_fontsize": 7,
    "xtick.labelsize": 7, "ytick.labelsize": 7, "axes.linewidth": 0.6,
    "axes.grid": True, "grid.color": "0.9", "grid.linewidth": 0.5, "axes.axisbelow": True,
    "axes.spines.top": False, "axes.spines.right": False,
    "xtick.major.width": 0.6, "ytick.major.width": 0.6, "ytick.minor.size": 0,
    "legend.frameon": False, "legend.handlelength": 2.8, "lines.dash_capstyle": "butt",
    "pdf.fonttype": 42, "svg.fonttype": "path", "svg.hashsalt": "decentral",
    "text.usetex": False, "text.parse_math": True,  # `for_matplotlib` relies on both
    "figure.autolayout": False, "figure.constrained_layout.use": False,  # `fix_layout` relies on both
}  # fmt: skip

COLORS = PALETTE[:9]
DASHES = (  # one solid; each other has gaps through which a coinciding curve shows
    (1, 0), (5, 1.6), (1.3, 1.3), (7, 1.6, 1.3, 1.6), (3, 1.5), (6, 1.4, 1.3, 1.4, 1.3, 1.4), (9, 3), (4, 4),
    (1.6, 3),
)  # fmt: skip
MARKERS = "os^DvP><X"
MANY = 36  # most labels in a legend; beyond that it names only the methods
LEFT_OUT = 12  # most things that a caption names as left out
AXES = {cost: COST_WORDS[cost] for cost in COSTS} | {"rounds": "rounds"}
METRICS = {
    "grad_norm_sq": r"$\Vert\nabla F(\bar x)\Vert^2$",
    "consensus": "consensus error",
    "gap": r"$F(\bar x)-F^\star$",
    "grad_norm_sq_worst": r"$\max_i\Vert\nabla F(x_i)\Vert^2$",
    "gap_worst": r"$\max_i F(x_i)-F^\star$",
    "distance_sq": r"$\frac{1}{N}\Sigma_i\Vert x_i-x^\star\Vert^2$",
    "loss": r"$F(\bar x)$",
    "error_rate": "error rate",
    "loss_agents": "loss of own models, mean of agents",
    "loss_worst": "loss of own models, worst agent",
    "total_error": r"total error $\sum_k\Vert e_k\Vert^2$",
    "compression_error": "compression error",
    "energy": "energy of the sent entries",
    "test_loss": "test loss",
    "test_error": "test error",
    "test_perplexity": "test perplexity",
    "test_loss_agents": "test loss, mean of agents",
    "test_loss_worst": "test loss, worst agent",
    "test_error_agents": "test error, mean of agents",
    "test_error_worst": "test error, worst agent",
}


@dataclass(frozen=True)
class Slopes:
    """A table of fitted slopes, with the cells of each column by its heading."""

    caption: str
    columns: Mapping[str, Sequence[str]]


@dataclass(frozen=True)
class Picture:
    """A figure, the name of its file without suffix, what it shows, and the notes that concern only this figure.

    `slopes` is the table of its fits, if it has any.
    """

    name: str
    figure: Figure
    caption: str
    notes: Sequence[Note] = ()
    slopes: Slopes | None = None


@dataclass(frozen=True)
class Panel:
    """A part of a figure: its title, and a function that draws it onto axes and returns the handles for a legend."""

    title: str
    draw: Callable[[Axes], list[Any]]


def blank(width: float, height: float) -> Figure:
    """An empty figure of a size in inches."""
    make: type[Figure] = need("matplotlib.figure", "a figure").Figure
    return make(figsize=(width, height), layout="constrained")


def cost_label(cost: str, together: Iterable[Group]) -> str:
    """The name of a cost on an axis, with the model of the time if all runs share it."""
    if cost != "modelled":
        return AXES.get(cost, COST_WORDS[cost])
    runs = [run for group in together for run in group.runs if run.rows]
    label, models = cost_in_words(cost, networks_of(runs)), set(map(in_words, runs))
    model = models.pop() if len(models) == 1 else ""
    return f"{label} ({model.removeprefix('seconds ')})" if model else label


def usual_costs(traffic: str) -> list[str]:
    """Return the costs that have a figure unless the user chooses some. Bits take the place of the bytes."""
    if traffic in BITS:
        return ["rounds", "gradients", traffic, "modelled", "seconds"]
    return [cost for cost in COSTS if cost not in BITS]


def metric_label(metric: str) -> str:
    """A metric as a figure names it."""
    return METRICS.get(metric, for_matplotlib(metric_in_words(metric)))


def words_above(settings: str, width: float = PAGE) -> str:
    """Format settings as the title of a panel of this width in inches."""
    return for_matplotlib(wrapped(re.sub(r"\bagents=(\d+)", r"\1 agents", settings), round(15.5 * width)))


def styled() -> Any:
    """A context in which figures are drawn and saved in STYLE."""
    return need("matplotlib", "a figure").rc_context(STYLE)


def fix_layout(figure: Figure) -> None:
    """Place the parts of a finished figure for good. Otherwise each `render` lays it out again, and draws it twice."""
    engine = figure.get_layout_engine()
    if engine is None:
        return
    with styled():
        figure.set_dpi(DPI)
        need("matplotlib.backends.backend_agg", "a figure").FigureCanvasAgg(figure)  # It remembers the sizes of texts.
        engine.execute(figure)
        figure.set_layout_engine(None)


def render(figure: Figure, format: str = "png") -> bytes:
    """The figure as a PNG of 200 dpi, a PDF or an SVG; the same figure gives the same bytes."""
    metadata: dict[str, dict[str, str | None]] = {
        "png": {"Software": MARK},
        "pdf": {"Creator": MARK, "Producer": MARK, "CreationDate": None},
        "svg": {"Creator": MARK, "Date": None},
    }
    out = io.BytesIO()
    with styled():
        figure.savefig(out, format=format, dpi=DPI, metadata=metadata[format])
    return out.getvalue()


def looks_of(together: Sequence[Group]) -> dict[str, dict[str, Any]]:
    """Colour, dashes, marker and width of each label.

    All lines have one width. Curves that coincide stay distinguishable, because later ones are dashed and the markers
    of each start at another place. More than MANY are not named in a legend, but their methods are.
    """
    curves = list({group.label: group for group in together}.values())
    titles = method_titles(together)
    looks: dict[str, dict[str, Any]] = {}
    hues = hues_of(curves)
    if len(curves) > MANY and len(titles) == 1:
        hues = hues[:1] * len(curves)
    for k, (group, hue) in enumerate(zip(curves, hues, strict=True)):
        color = PALETTE[hue % len(PALETTE)]
        variant = hues[:k].count(hue)
        marker = hue + 4 * (hue // len(COLORS)) + variant
        taken = [look["marker"] for look in looks.values()]
        while MARKERS[marker % len(MARKERS)] in taken and len(curves) <= len(MARKERS):
            marker += 1
        dashes = list(dict.fromkeys(hues)).index(hue) + variant + variant // len(DASHES)
        looks[group.label] = {
            "label": for_matplotlib(titles[group.method] if len(curves) > MANY else group.label),
            "color": color,
            "dashes": DASHES[dashes % len(DASHES)],
            "marker": MARKERS[marker % len(MARKERS)],
            "markevery": (0.03 + 0.2 * k / len(curves), 0.2),
            "markersize": 3.8,
            "markerfacecolor": "white" if (hue + variant) % 2 else color,
            "markeredgewidth": 0.8,
            "linewidth": LINEWIDTH,
            "zorder": 2 + 0.01 * k,
        }
    return looks


def not_shown(names: Iterable[str]) -> str:
    """Return a sentence for the end of a caption that names what a figure leaves out, or ""."""
    distinct = list(dict.fromkeys(names))
    if not distinct:
        return ""
    return f" Not shown: {listed(distinct, LEFT_OUT, '; ')}."
