"""Turn a table of contacts, which has the time of each link, into the rounds of a time-varying graph."""

import math
import re
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import numpy as np

from decentral.errors import GraphError, counted

from .attributes import value_of
from .changing import Timing
from .columns import COUNTER, TIME, WEIGHT
from .links import Links, Options
from .rounds import IGNORED_WEIGHTS

TICKS = 1_000_000
"""Times are rounded to this many parts of their unit, so that 0.1 + 0.2 is 0.3."""
MOST_ROUNDS = 1_000_000
SPARSEST = 100
"""Times are irregular if their common step would leave contacts in fewer than one of so many rounds."""
START = re.compile(r"(?i)(t|time)?[\W_]?(start|begin|onset)[\W_]?(time)?")
END = re.compile(r"(?i)(t|time)?[\W_]?(end|stop|terminus|duration)[\W_]?(time)?")


def add_timing(links: Links, options: Options, what: str) -> None:
    """Set `links.timing` if the links have times, or `links.doubt` if it is open what these mean."""
    if options.time is False or links.timing is not None or (links.time is None and options.time is None):
        return
    name = links.time or options.time or next(filter(TIME.fullmatch, links.edge_data), None)
    start = name or next(filter(START.fullmatch, links.edge_data), None)
    if start and not options.time and (end := next(filter(END.fullmatch, links.edge_data), None)):
        links.doubt = links.doubt or (
            f'{what} has the columns "{start}" and "{end}", but the durations of contacts are not read. List each contact '
            f'in each of its rounds, or set graph.params.time = "{start}" to use only its start, or false for a static graph'
        )
        return
    if name is None:
        if options.interval is not None:
            raise GraphError(f"{what}: interval needs a column of times; name it in graph.params.time")
        return
    if name not in links.edge_data:
        raise GraphError(f"{what}: time = {name!r} is no attribute of its edges")
    name = str(name)
    is_certain = links.time or options.time or options.interval or COUNTER.fullmatch(name)
    if not is_certain and not _recurs(links, links.edge_data[name]):
        links.doubt = links.doubt or (
            f'{what}: "{name}" may say when each edge exists, or be an attribute such as a delay. '
            f'Set graph.params.time = "{name}" for a time-varying graph, or false for a static one'
        )
        return
    try:
        _add_rounds(links, name, options.interval)
    except GraphError as error:  # A doubt, because stored runs have read such a table as a static graph.
        links.doubt = f'{what}, column "{name}": {error}. For a static graph, set graph.params.time = false'


def _recurs(links: Links, cells: list[Any]) -> bool:
    """Whether some link is listed with several times."""
    codes = (links.pairs[:, 0] * len(links.nodes) + links.pairs[:, 1]).tolist()
    return len(set(zip(codes, map(str, cells), strict=True))) > len(set(codes))


def _add_rounds(links: Links, name: str, interval: float | None) -> None:
    """The first round has the earliest time. A round in which no row has its time is empty."""
    cells = dict.fromkeys(map(str, (links.unmasked or links.edge_data)[name]))
    ticks = {cell: _ticks(cell) for cell in cells}
    first = min(ticks, key=ticks.__getitem__, default=None)
    if first is None:
        return
    elapsed = {cell: tick - ticks[first] for cell, tick in ticks.items()}
    if interval is None and COUNTER.fullmatch(name):
        interval = 1
    step = round((interval or 0) * TICKS) or math.gcd(*elapsed.values()) or TICKS
    period = max(elapsed.values()) // step + 1
    if period > MOST_ROUNDS or (interval is None and period > SPARSEST * len(cells)):
        raise GraphError(
            f"its {len(cells):,} times would give {period:,} rounds of length {step / TICKS:g}. "
            "Set graph.params.interval to a longer duration of a round"
        )
    rounds = np.array([elapsed[str(cell)] // step for cell in links.edge_data[name]], np.int64)
    timing = Timing(period, links.pairs, rounds, np.full(len(rounds), np.nan))
    if column := next(filter(WEIGHT.fullmatch, links.edge_data), None):
        values = {cell: value_of(cell) for cell in set(map(str, links.edge_data[column]))}
        weights = [values[str(cell)] for cell in links.edge_data[column]]
        if all(isinstance(weight, float) and 0 <= weight < 1 for weight in values.values()):
            weighted = replace(timing, weights=np.array(weights)).merged()
            timing = weighted if weighted.can_mix() else timing
        if np.isnan(timing.weights).all() and set(values.values()) != {1}:
            links.warn(IGNORED_WEIGHTS)
    links.timing = timing.merged()
    del links.edge_data[name]
    links.notes.append(f'contacts in {counted(period, "round")} of length {step / TICKS:g}, from "{name}" = {first}')


def _ticks(cell: str) -> int:
    """Return a number, a date or a time of day in `TICKS`. The unit of the latter two is the second."""
    value = value_of(cell)
    if isinstance(value, float) and math.isfinite(value):
        return round(Decimal(cell.replace(",", ".")) * TICKS)
    for text in (cell, f"1970-01-01 {cell}"):
        with suppress(ValueError):
            moment = datetime.fromisoformat(text)
            return round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * TICKS)
    raise GraphError(f'"{cell:.40}" is no time. Give numbers, or times such as 2024-05-31 14:30:00 or 14:30:00')
