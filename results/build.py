"""Write the tables and figures of a folder under results/ from the runs of its studies.

    python results/build.py topology [MORE FOLDERS]

Each folder has a `tables.py`. For every marked region of a README.md in the folder or below it,

    <!-- table: NAME -->
    ...
    <!-- end -->

the function NAME of that file returns the new Markdown. Its function `figures`, if there is one, draws the figures.
`launch/reproduce.sh` runs the studies and then this script.
"""

import os
import re
import runpy
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from decentral.errors import ConfigError, DecentralError, unknown
from decentral.report.drawing.figures import render
from decentral.report.reading.runs import Run, read_runs, title_of
from decentral.report.reading.targets import spent
from decentral.report.tables.rows import quartiles
from decentral.study import load

RESULTS = Path(__file__).resolve().parent
REGION = re.compile(r"(<!-- table: (\w+) -->\n)(?:(?!<!-- table:).)*?(<!-- end -->)", re.DOTALL)


def runs(study: str) -> list[Run]:
    """The runs of a study file such as "topology/families.toml". Raises ConfigError unless all of them have ended."""
    planned = load(RESULTS / study).runs
    folders = [run.experiment.folder for run in planned]
    ended = [run for folder in folders if (folder / "run.json").exists() for run in read_runs(folder)]
    ended = [run for run in ended if run.status in ("finished", "target", "diverged")]
    if len(ended) < len(planned):
        raise ConfigError(f"{len(ended)} of {len(planned)} runs have ended: first run decentral study results/{study}")
    return ended


def median(values: Iterable[float]) -> float:
    """The median as in `decentral compare`. Give infinity for a seed that missed its target: it is the largest cost."""
    _, middle, _ = quartiles(values)
    if middle is None:
        return np.inf
    return middle


def median_curve(curves: Iterable[Iterable[float]]) -> list[float]:
    """The `median` of the seeds' curves at each point."""
    return [median(point) for point in zip(*curves, strict=True)]


def band(values: Iterable[float], spec: str = ".3g", miss: str = "never") -> str:
    """The `median` of several seeds, with their range if they differ: "41 (39 to 44)". Infinity and NaN appear as `miss`."""

    def shown(value: float) -> str:
        if value == np.inf:
            return miss
        return format(value, spec)

    seeds = np.nan_to_num(list(values), nan=np.inf, posinf=np.inf)
    least, most = shown(min(seeds)), shown(max(seeds))
    if least == most:
        return least
    return f"{shown(median(seeds))} ({least} to {most})"


def by[Key](found: Iterable[Run], key: Callable[[Run], Key]) -> dict[Key, list[Run]]:
    """The runs for each value of `key`, in the order of their first appearance."""
    grouped: dict[Key, list[Run]] = {}
    for run in found:
        grouped.setdefault(key(run), []).append(run)
    return grouped


def by_method(found: Iterable[Run]) -> dict[str, list[Run]]:
    """The runs of each method, form, local steps, momentum and dual step, under one title whatever "auto" chose in each."""
    keys = [f"algorithm.{key}" for key in ("name", "form", "local_steps", "momentum", "dual_step")]
    return {title_of(same): same for same in by(found, lambda run: tuple(map(run.settings.get, keys))).values()}


def costs(found: Iterable[Run], name: str = "rounds") -> list[float]:
    """What each run spent until its own target, such as "bytes_per_agent" or "gradients"; infinite where it missed it."""
    return [spent(run, run.fact("target")).get(name, np.inf) for run in found]


def cost(found: Iterable[Run], name: str = "rounds", spec: str = ",.0f", unit: float = 1) -> str:
    """The `band` of a cost, in multiples of `unit`. "–" if no seed reached the target."""
    values = [value / unit for value in costs(found, name)]
    if min(values) == np.inf:
        return "–"
    return band(values, spec)


def markdown(header: Sequence[str], rows: Iterable[Sequence[Any]], text_columns: int = 1) -> str:
    """A table whose first columns are aligned left, and the others right."""
    rule = ["---"] * text_columns + ["---:"] * (len(header) - text_columns)
    return "".join(f"| {' | '.join(str(cell) for cell in row)} |\n" for row in (header, rule, *rows))


def save(figure: Any, path: str) -> None:
    """Write a matplotlib figure to a path such as "topology/gap.png". The same figure gives the same bytes."""
    (RESULTS / path).write_bytes(render(figure))


def filled(readme: Path, functions: Mapping[str, Any]) -> str:
    """The text of a README with new tables. Raises ConfigError for a region without an end or without a function."""
    text = readme.read_text(encoding="utf-8")
    if broken := re.search(r"<!-- table:.*", REGION.sub("", text)):
        raise ConfigError(f"{readme}: {broken[0]} must be a line <!-- table: NAME -->, followed by <!-- end -->")
    for region in REGION.finditer(text):
        if not callable(functions.get(region[2])):
            raise ConfigError(f"{readme} has a table {region[2]}, but tables.py has no function of that name")
    return REGION.sub(lambda m: f"{m[1]}\n{functions[m[2]]().strip()}\n\n{m[3]}", text)


def build(folder: Path) -> None:
    functions = runpy.run_path(str(folder / "tables.py"))
    for readme in sorted(folder.rglob("README.md")):
        readme.write_text(filled(readme, functions), encoding="utf-8")
    if "figures" in functions:
        functions["figures"]()


def main(names: Sequence[str]) -> int:
    os.chdir(RESULTS.parent)  # the studies name their files and folders from there
    sys.path.insert(0, str(RESULTS.parent))
    known = [path.parent.name for path in RESULTS.glob("*/tables.py")]
    try:
        for name in [Path(name).name for name in names] or sorted(known):
            if name not in known:
                raise ConfigError(unknown("folder", name, known))
            build(RESULTS / name)
    except DecentralError as error:
        print(f"build: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
