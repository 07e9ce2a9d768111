"""The colors of the methods. Each built-in method has its own, so that the figures of all studies in a paper agree."""

from collections.abc import Sequence

from decentral import algorithms
from decentral.report.reading.groups import Group

# Seven colors of Okabe and Ito (the yellow is illegible on white) and two of Tol's. Each further color is the one
# farthest from all before it in the color space Oklab.
PALETTE = (
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#000000", "#e69f00", "#56b4e9", "#882255", "#7a7a3a",
    "#5500aa", "#004433", "#9966ff", "#88cc00", "#003377", "#663300", "#aabb99", "#dd2266", "#ee77ff", "#9922aa",
    "#665577", "#006600", "#0044cc", "#aa99ee", "#888899", "#aa1100", "#4477ff", "#551166", "#ff8877", "#22ccbb",
    "#6655bb", "#00aa11", "#337777", "#995544", "#bb8866", "#cc44aa", "#443344", "#99aa44", "#995599", "#ccaabb",
    "#11cc77", "#ff66bb", "#555511", "#770011", "#115577", "#6688cc", "#448822", "#dd2211", "#0099aa", "#ff5566",
    "#bb55dd", "#221199", "#cc6666", "#aa0077", "#779977", "#773388", "#443388", "#dd99dd",
)  # fmt: skip
OFTEN_COMPARED = (
    "lt-admm-cc", "lead", "nids", "d-psgd", "choco-sgd", "atc-tracking", "cedas", "cold", "dpdc",
    "extra", "lt-admm", "all-reduce", "beer", "fedavg", "diging", "exact-diffusion", "scaffold", "diloco",
)  # fmt: skip
BUILT_IN = tuple(dict.fromkeys([*OFTEN_COMPARED, *algorithms.NAMES]))
"""The built-in methods in the order of their colors."""


def hues_of(curves: Sequence[Group]) -> list[int]:
    """Return the index of each curve's color in `PALETTE`.

    The curves of one method share its color, unless the figure has no other method. A user's method, and a second
    label for a built-in one, take the first color that the figure does not use.
    """
    names = [group.method for group in curves]
    if len(set(names)) == 1:
        names = [group.label for group in curves]
    hues: dict[str, int] = {}
    for name, group in sorted(zip(names, curves, strict=True), key=lambda pair: _is_renamed(pair[1])):
        algorithm = _algorithm(group)
        if name not in hues and algorithm in BUILT_IN and BUILT_IN.index(algorithm) not in hues.values():
            hues[name] = BUILT_IN.index(algorithm)
    free = (hue for hue in range(len(names)) if hue not in hues.values())
    for name in names:
        if name not in hues:
            hues[name] = next(free)
    return [hues[name] for name in names]


def _algorithm(group: Group) -> str:
    """Return `algorithm.name`, or what the method's name suggests if no configuration has it."""
    for run in group.runs:
        if name := run.settings.get("algorithm.name"):
            return str(name)
    return group.method.lower()


def _is_renamed(group: Group) -> bool:
    return any(run.settings.get("algorithm.label") for run in group.runs)
