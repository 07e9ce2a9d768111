"""The tables and the figure of README.md: python results/build.py lt-admm-cc"""

from functools import cache
from typing import Any

import numpy as np

from decentral.report import Run
from decentral.report.drawing.figures import COLORS, PAGE, blank, styled
from decentral.report.reading.runs import title_of
from results.build import band, cost, costs, markdown, median, median_curve, runs, save

METRIC = "grad_norm_sq_worst"
USUAL = {
    "name": "lt-admm-cc", "form": "E", "relaxation": "auto", "local_steps": 5, "momentum": 0.0,
    "compressor.name": "quantize", "compressor.bits": 8, "estimator.name": "saga", "estimator.reset": False,
}  # fmt: skip
"""The keys of [algorithm] that a row has unless it gives others, if its method has them."""
OMITTED = {"local_steps": 1, "momentum": 0.0, "dual_step": 1.0}
"""What a key stands for where the configuration of a run omits it."""
LEAD = {"name": "lead"}
RIVALS = [
    LEAD | {"dual_step": 4.0},
    LEAD,
    LEAD | {"local_steps": 1, "momentum": "auto"},
    *({"name": name, "local_steps": 1} for name in ("lead", "cedas", "cold", "dpdc")),
]
HEADER = ["rounds", "kB sent per agent", "gradients per agent", "restarted seeds"]


@cache
def study() -> list[Run]:
    return runs("lt-admm-cc/ring-of-10.toml")


def seeds(keys: dict[str, Any]) -> list[Run]:
    """The runs with these keys, and otherwise the usual ones."""
    dual_step = 1.0 if keys.get("name") in ("lead", "cedas", "cold") else "auto"
    wanted = (USUAL | {"dual_step": dual_step} | keys).items()
    return [
        run
        for run in study()
        if all(run.settings.get(f"algorithm.{key}", OMITTED.get(key, value)) == value for key, value in wanted)
    ]


def title(keys: dict[str, Any]) -> str:
    return title_of(seeds(keys)) + ", form A" * (keys.get("form") == "A") + ", relaxation 1/2" * ("relaxation" in keys)


def spent(keys: dict[str, Any]) -> list[str]:
    """The cells of `HEADER`. Runs that all missed the target show the error at which they ended."""
    same = seeds(keys)
    restarted = str(sum(run.began_again for run in same))
    if min(costs(same)) == np.inf:
        return [f"ends at {band((run.column(METRIC)[-1] for run in same), '.0e', 'inf')}", "–", "–", restarted]
    return [cost(same), cost(same, "bytes_per_agent", ",.1f", 1000), cost(same, "gradients"), restarted]


def methods() -> str:
    chosen = [*({"form": form} for form in "ABCDE"), {"relaxation": 0.5}, *RIVALS]
    rows = []
    for keys in chosen:
        settings = seeds(keys)[0].settings
        samples = f"{settings.get('algorithm.local_steps', 1)} × {settings['algorithm.estimator.batch']}"
        rows.append([title(keys), samples, *spent(keys)])
    return markdown(["method", "local steps × batch", *HEADER], rows)


def local_steps() -> str:
    rows = [
        [f"{steps} × {40 // steps}", *(cost(seeds(keys | {"local_steps": steps})) for keys in ({}, LEAD))]
        for steps in (1, 2, 5, 10, 20)
    ]
    return markdown(["local steps × batch", "rounds, form E (variant)", "rounds, LEAD (variant)"], rows)


def paired(corner: str, settings: dict[str, dict[str, Any]], names: dict[str, dict[str, Any]]) -> str:
    """For each setting, a row for each method."""
    rows = [
        [setting * (not i), name, *spent(method | keys)]
        for setting, keys in settings.items()
        for i, (name, method) in enumerate(names.items())
    ]
    return markdown([corner, "method, with five local steps", *HEADER], rows, 2)


def compressors() -> str:
    settings = {f"{bits} bits": {"compressor.bits": bits} for bits in (8, 4, 2)}
    names = {"form A (reconstructed)": {"form": "A"}, "form E (variant)": {}, "LEAD (variant)": LEAD}
    return paired("compressor", settings | {"top 25 %": {"compressor.name": "top-k"}}, names)


def estimators() -> str:
    settings = {
        "SAGA": {},
        "SAGA, table refilled each round": {"estimator.reset": True},
        "L-SVRG": {"estimator.name": "l-svrg"},
        "plain minibatches": {"estimator.name": "sgd"},
    }
    return paired("estimator", settings, {"form E (variant)": {}, "LEAD (variant)": LEAD})


def figures() -> None:
    lines = {title(keys): seeds(keys) for keys in ({"form": "A"}, {}, *RIVALS[:2], RIVALS[3])}
    lines["form E with plain minibatches"] = seeds({"estimator.name": "sgd"})
    with styled():
        figure = blank(PAGE, 4.2)
        panel = figure.add_subplot()
        for (label, same), color in zip(lines.items(), COLORS, strict=False):
            rounds = np.arange(min(350, int(median([run.rounds for run in same]))) + 1)
            errors = np.sort([np.interp(rounds, run.column("round"), run.column(METRIC)) for run in same], axis=0)
            panel.semilogy(rounds, median_curve(errors), color=color, label=label)
            panel.fill_between(rounds, errors[0], errors[-1], color=color, alpha=0.2, linewidth=0)
        panel.set(xlabel="rounds, each with 40 samples per agent", ylabel=r"$\max_i\Vert\nabla F(x_i)\Vert^2$")
        figure.legend(loc="outside lower center")
        save(figure, "lt-admm-cc/saga.png")
