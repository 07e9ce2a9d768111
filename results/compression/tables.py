"""The table and the figure of README.md: python results/build.py compression"""

from functools import cache

import numpy as np

from decentral.report import Run
from decentral.report.drawing.figures import COLORS, MARKERS, PAGE, blank, styled
from decentral.report.drawing.legends import legend
from decentral.report.reading.modelled_time import Network, timed
from results.build import by, by_method, cost, costs, markdown, median, runs, save

PLAIN = "none"
RATES = (1, 10, 100, 1000)  # Mbit/s
GRADIENT = 5e-7  # seconds per sample


def compressor(run: Run) -> str:
    """The short form of a run's compressor, such as "eden:2"."""
    bits = run.settings.get("algorithm.compressor.bits")
    return f"{run.settings['algorithm.compressor.name']}:{bits}" if bits else PLAIN


@cache
def methods() -> dict[str, dict[str, list[Run]]]:
    """The runs of each method, by compressor."""
    found = runs("compression/slow-networks.toml")
    return {title: by(same, compressor) for title, same in by_method(found).items()}


def seconds(same: list[Run], rate: int) -> float:
    network = Network.parse(f"{rate}mbit,0.1ms")
    return median(costs((timed(run, GRADIENT, network=network) for run in same), "modelled"))


def modelled() -> str:
    rows = []
    for title, by_compressor in methods().items():
        for name, same in by_compressor.items():
            times = [(seconds(same, rate), seconds(by_compressor[PLAIN], rate)) for rate in RATES]
            cells = [
                f"{own:.3f}" + f" ({plain / own:.1f})" * (name != PLAIN) if own < np.inf else "–"
                for own, plain in times
            ]
            rows.append([title * (name == PLAIN), name, cost(same), cost(same, "bytes_per_agent", unit=1000), *cells])
    header = ["method", "compressor", "rounds", "kB sent per agent", *(f"{rate:,} Mbit/s" for rate in RATES)]
    return markdown(header, rows, text_columns=2)


def figures() -> None:
    with styled():
        figure = blank(PAGE, 3.6)
        for panel, rate in zip(figure.subplots(1, len(RATES), sharey=True), RATES, strict=True):
            for (title, by_compressor), color, marker in zip(methods().items(), COLORS, MARKERS, strict=False):
                times = [seconds(same, rate) for same in by_compressor.values()]
                panel.semilogy(list(by_compressor), times, color=color, marker=marker, markersize=4, label=title)
            panel.set(title=f"{rate:,} Mbit/s")
            panel.tick_params(axis="x", labelrotation=90)
        figure.axes[0].set_ylabel("modelled seconds")
        legend(figure, figure.axes[0].lines, PAGE)
    save(figure, "compression/slow-networks.png")
