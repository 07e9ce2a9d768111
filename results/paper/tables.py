"""The tables and figures of README.md: python results/build.py paper"""

from collections.abc import Callable
from typing import Any

import numpy as np

from decentral.report import Run
from decentral.report.drawing.figures import COLORS, DASHES, PAGE, blank, metric_label, styled
from decentral.study import load
from results.build import RESULTS, band, by, cost, costs, markdown, median, median_curve, runs, save

USUAL = ("LT-ADMM-CC", "LEAD", "NIDS", "D-PSGD", "CHOCO-SGD", "ATC tracking", "CEDAS", "COLD", "DPDC")
"""The methods whose colors are `COLORS`."""

METRIC = "grad_norm_sq_worst"
AXES = {
    "rounds": "rounds",
    "modelled": "modelled time (sample gradient = 1, vector sent = 10)",
    "bytes_per_agent": "bytes sent per agent",
}
ESTIMATORS = {"saga": "SAGA", "sgd": "SGD", "full": "full gradients"}
FAMILIES = {"identity": "no compression", "quantize": "quantizer, with its bits", "rand-k": "rand-k, with its k"}
Cases = dict[str, list[Run]]


def cases(study: str, label: Callable[[Run], str]) -> Cases:
    """The seeds of each case of a study, in the order of its file."""
    file = f"paper/{study}.toml"
    order = [folder.name for folder in load(RESULTS / file).folders]
    return by(sorted(runs(file), key=lambda run: order.index(run.folder.name)), label)


def method(run: Run) -> str:
    if variant := run.fact("variant"):
        return f"{run.label} (variant: {variant})"
    form = run.settings.get("algorithm.form")
    return f"{run.label} (form {form})" if form else run.label


def is_refilled(run: Run) -> bool:
    return bool(run.settings.get("algorithm.estimator.reset"))


def method_and_estimator(run: Run) -> str:
    label = f"{method(run)}, {ESTIMATORS[run.settings['algorithm.estimator.name']]}"
    return f"{label} refilled each round" if is_refilled(run) else label


def method_and_steps(run: Run) -> str:
    steps = run.settings.get("algorithm.local_steps", 1)
    return f"{method(run)}, τ = {steps}, batch {run.settings['algorithm.estimator.batch']}"


def compressor(run: Run) -> str:
    if bits := run.settings.get("algorithm.compressor.bits"):
        return f"{bits} bits"
    if k := run.settings.get("algorithm.compressor.k"):
        return f"rand-{k}"
    return "none"


def bytes_per_message(run: Run) -> float:
    """An agent on a ring sends two messages per round."""
    return run.along("bytes_per_agent")[-1] / run.along("rounds")[-1] / 2


def table(corner: str, found: Cases) -> str:
    rows = []
    for label, seeds in found.items():
        rounds = cost(seeds)
        if min(costs(seeds)) == np.inf:
            rounds = f"ends at {band((run.column(METRIC)[-1] for run in seeds), '.0e', 'inf')}"
        rows.append([label, rounds, cost(seeds, "modelled"), cost(seeds, "bytes_per_agent", ",.1f", 1000)])
    return markdown([corner, "rounds", "modelled time", "kB sent per agent"], rows)


def rivals() -> str:
    return table("method", cases("rivals", method_and_estimator))


def fair() -> str:
    return table("method, with SAGA", cases("fair", method))


def compressors() -> str:
    rows = []
    for label, seeds in cases("compressors", compressor).items():
        rounds = cost(seeds)
        if all(run.status == "diverged" for run in seeds):
            rounds = "diverges"
        sent = cost(seeds, "bytes_per_agent", ",.0f", 1000)
        rows.append([label, f"{bytes_per_message(seeds[0]):,.0f}", rounds, sent])
    return markdown(["compressor", "bytes per message", "rounds", "kB sent per agent"], rows)


def local_steps() -> str:
    return table("method, with SAGA", cases("local-steps", method_and_steps))


def draw(panel: Any, seeds: list[Run], axis: str, **style: Any) -> None:
    """Draw the median and the range of the seeds. A run that has reached the target keeps its last value."""
    grid = np.linspace(0, max(run.along(axis)[-1] for run in seeds), 400)
    errors = np.array([np.interp(grid, run.along(axis), run.column(METRIC)) for run in seeds])
    panel.semilogy(grid, median_curve(errors), linewidth=1.3, **style)
    panel.fill_between(grid, errors.min(axis=0), errors.max(axis=0), color=style["color"], alpha=0.13, linewidth=0)
    panel.set(xlabel=AXES[axis], ylim=(seeds[0].fact("target", METRIC), 10))
    panel.xaxis.set_major_formatter("{x:,.0f}")
    panel.locator_params(axis="x", nbins=5)


def two_panels() -> Any:
    figure = blank(PAGE, 3.5)
    figure.subplots(1, 2, sharey=True)
    figure.axes[0].set_ylabel(f"worst agent, {metric_label(METRIC)}")
    return figure


def rivals_figure() -> Any:
    figure = two_panels()
    titles = {"rivals": "SAGA for LT-ADMM-CC only", "fair": "SAGA and 5 samples per round for all"}
    for panel, (study, title) in zip(figure.axes, titles.items(), strict=True):
        for position, (label, seeds) in enumerate(cases(study, method_and_estimator).items()):
            run = seeds[0]
            if not run.fact("variant") and not is_refilled(run):
                color = COLORS[USUAL.index(run.label)]
                draw(panel, seeds, "modelled", label=label, color=color, dashes=DASHES[position])
        panel.set(title=title, xlim=(0, 19_500))
        panel.legend(loc="upper center", bbox_to_anchor=(0.5, -0.18), ncols=2, fontsize=7, columnspacing=1)
    return figure


def costs_figure(title: str, found: Cases, second_axis: str) -> Any:
    figure = two_panels()
    for panel, axis in zip(figure.axes, ("rounds", second_axis), strict=True):
        for position, (label, seeds) in enumerate(found.items()):
            draw(panel, seeds, axis, label=label, color=COLORS[position], dashes=DASHES[position])
        panel.set_xlim(left=0)
    figure.suptitle(title)
    figure.legend(handles=list(figure.axes[0].lines), loc="outside lower center", ncols=3, fontsize=7)
    return figure


def compressors_figure() -> Any:
    """Draw the costs to the target over the size of a message. Crosses at the top mark divergence."""
    figure = blank(PAGE, 3.3)
    panels = figure.subplots(1, 2, sharex=True)
    families = by(
        cases("compressors", compressor).values(), lambda seeds: seeds[0].settings["algorithm.compressor.name"]
    )
    for panel, axis in zip(panels, ("rounds", "bytes_per_agent"), strict=True):
        for position, (name, members) in enumerate(families.items()):
            draw_family(panel, members, axis, label=FAMILIES[name], color=COLORS[position])
        panel.set(xscale="log", xlabel="bytes per message", ylabel=f"{AXES[axis]} to the target")
        panel.margins(x=0.12, y=0.25)
        panel.set_ylim(bottom=0)
        panel.set_xticks([500, 1000, 2000, 4000, 8000])
        panel.minorticks_off()
        panel.xaxis.set_major_formatter("{x:,.0f}")
        panel.yaxis.set_major_formatter("{x:,.0f}")
    figure.suptitle("LT-ADMM-CC (form A) with 1,000 features")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    return figure


def draw_family(panel: Any, members: list[list[Run]], axis: str, label: str, color: str) -> None:
    """Draw the median and the range of the seeds for each compressor of one family."""
    sizes = []
    medians = []
    for seeds in members:
        size = bytes_per_message(seeds[0])
        settings = seeds[0].settings
        name = settings.get("algorithm.compressor.bits") or settings.get("algorithm.compressor.k", "")
        text = {"textcoords": "offset points", "fontsize": 7, "color": color}
        if all(run.status == "diverged" for run in seeds):
            top = panel.get_xaxis_transform()
            panel.plot(size, 0.96, "x", color=color, transform=top)
            panel.annotate(f"{name}\ndiverges", (size, 0.96), (0, -6), xycoords=top, ha="center", va="top", **text)
            continue
        spent = costs(seeds, axis)
        panel.vlines(size, min(spent), max(spent), color=color)
        panel.annotate(name, (size, median(spent)), (3, 5), **text)
        sizes.append(size)
        medians.append(median(spent))
    panel.plot(sizes, medians, marker="o", markersize=4, label=label, color=color)


def figures() -> None:
    with styled():
        save(rivals_figure(), "paper/rivals.png")
        save(compressors_figure(), "paper/compressors.png")
        title = "τ local steps per round, with SAGA and 8 bits"
        save(costs_figure(title, cases("local-steps", method_and_steps), "modelled"), "paper/local-steps.png")
