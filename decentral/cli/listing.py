"""The output of `decentral list` and `decentral data`."""

import shutil
import textwrap
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields
from typing import Any

from decentral import algorithms, compressors, data, estimators, problems
from decentral.experiment.graphs import topologies
from decentral.experiment.marks import ORIGINS, default_variant, origin_of
from decentral.graph.weights import RULES
from decentral.metrics.names import METRICS

NAME_COLUMNS = 23
"""The columns before a description."""
LEAST_WIDTH = 40


def _summary(thing: Any) -> str:
    """The first line of a docstring."""
    return (thing.__doc__ or "").strip().partition("\n")[0]


def _abilities(method: Any) -> str:
    """Return a method's origin, its messages and its graphs, in columns."""
    messages = "plain"
    if "compressor" in method.__dataclass_fields__:
        messages = "compressed"
    if method.common:
        graphs = "client mean"
    elif method.changing or method.edgewise or method.asynchronous:  # a property counts as true
        graphs = "any graph"
    else:
        graphs = "fixed graph"
    return f"{ORIGINS[method.origin]:<15}{messages:<12}{graphs}"


def _algorithms() -> Iterator[tuple[str, str]]:
    methods = {name: algorithms.load(name) for name in algorithms.NAMES}
    headings = "gossip (each agent exchanges with its neighbors):", "federated (a mean over the participating clients):"
    for federated, heading in enumerate(headings):
        yield heading, ""
        for name, method in methods.items():
            if method.common == federated:
                lines = [_abilities(method), _summary(method)]
                if variant := default_variant(name):
                    lines.append(f"The default is a variant: {variant}.")
                yield name, "\n".join(lines)


def _compressors() -> Iterator[tuple[str, str]]:
    for name in compressors.NAMES:
        kind = compressors.load(name)
        keys = ", ".join(f.name for f in fields(kind) if f.init)
        text = _summary(kind)
        if origin_of(kind) == "reading":
            text += " Reconstructed without the full text of its paper."
        yield name, f"{text} Keys: {keys}." if keys else text
    yield 'set in [algorithm], e.g. compressor = { name = "top-k", fraction = 0.1 }', ""


ENTRIES: dict[str, Callable[[], Iterable[tuple[str, str]]]] = {
    "topologies": lambda: [
        (name, _summary(family)) for name, family in (topologies.FAMILIES | topologies.CHANGING).items()
    ],
    "weights": lambda: [(name, _summary(rule)) for name, rule in RULES.items()],
    "algorithms": _algorithms,
    "compressors": _compressors,
    "estimators": lambda: [(name, _summary(estimators.load(name))) for name in estimators.NAMES],
    "problems": lambda: [(name, _summary(problems.load(name))) for name in problems.NAMES],
    "data": lambda: [(line.name, line.source) for line in data.available()],
    "metrics": METRICS.items,
}
"""For each kind of component, a function that returns the names with their descriptions.

A name without a description is a heading or a remark.
"""


def _wrapped(name: str, description: str, width: int) -> Iterator[str]:
    """Yield the lines of an entry, none longer than `width`."""
    if not description:
        yield from textwrap.wrap(name, width, initial_indent="  ", subsequent_indent="  ", break_on_hyphens=False)
        return
    margin = f"  {name} "
    for paragraph in description.splitlines():
        for line in textwrap.wrap(paragraph, width - NAME_COLUMNS, break_on_hyphens=False):
            yield margin.ljust(NAME_COLUMNS) + line
            margin = ""


def print_components(kind: str | None) -> None:
    """Print the components of one kind, or of all kinds, within the terminal's width."""
    width = max(shutil.get_terminal_size().columns, LEAST_WIDTH)
    for heading, entries in ENTRIES.items():
        if kind is None:
            print(heading)
        elif kind != heading:
            continue
        for name, description in entries():
            print("\n".join(_wrapped(name, description, width)))


def print_data_sets() -> None:
    from decentral.data.sources import VARIABLE, choose

    source = choose()
    chosen = source if isinstance(source, str) else source[0]
    lines = data.available()
    width = max(len(line.origin) for line in lines) + 2
    print(f"  {'name':<16}{'rows':>8}{'features':>10}{'classes':>9}  {'here':<6}{'from':<{width}}source")
    for line in lines:
        rows, features, classes = ("" if v is None else v for v in (line.rows, line.features, line.classes))
        size = f"{rows:>8}{features:>10}{classes:>9}"
        print(f"  {line.name:<16}{size}  {'yes' if line.cached else 'no':<6}{line.origin:<{width}}{line.source}")
    print(f"cache: {data.root()} (set DECENTRAL_DATA to change it); downloads: {chosen} (set {VARIABLE})")
