"""Find text columns that hold names or identifiers. They must be left out, or declared as categorical."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, NamedTuple

from decentral.data.encoder import meaning
from decentral.data.table_source import folded

MANY_VALUES = 20
MOST_VALUES = 1000
FEW_ROWS = 5
FURTHER_BITS = range(0, 17, 2)
"""The lengths of the hashes that sites compare in turn, beyond the length at which there is one hash for each value."""

Gather = Callable[[Callable[[], dict[int, Any]]], list[Any]]


@dataclass(frozen=True)
class Texts:
    """The distinct `values` of each text column of a site, by its name. The `declared` columns are categorical."""

    rows: int
    values: Mapping[str, Sequence[str]]
    declared: Collection[str] = ()


class Refusal(NamedTuple):
    column: str
    reason: str


def reason(values: int, rows: int) -> str:
    """Say why a column with so many distinct values holds names, or return ""."""
    if values > MOST_VALUES or (values > MANY_VALUES and rows <= FEW_ROWS * values):
        return f"has {values} distinct values in {rows} rows, as names and identifiers do"
    return ""


def among_sites(own: Mapping[int, Texts], gather: Gather) -> Refusal | None:
    """Find a column that has a `reason` in the pooled rows, or many values of which most occur at one site only. COLLECTIVE."""

    def counts(site: Texts) -> list[Any]:
        return [site.rows, [(name, len(values), name in site.declared) for name, values in site.values.items()]]

    sites = gather(lambda: {agent: counts(site) for agent, site in own.items()})
    rows = sum(count for count, _ in sites)
    totals: Counter[str] = Counter()
    undeclared: dict[str, str] = {}
    for _, columns in sites:
        for name, count, is_declared in columns:
            totals[folded(name)] += count
            if not is_declared:
                undeclared.setdefault(folded(name), name)
    for key, name in undeclared.items():
        if totals[key] <= MANY_VALUES:
            continue
        found = reason(totals[key], rows)
        if len(sites) > 1:
            found = _compare({agent: _hashes(site, key) for agent, site in own.items()}, totals[key], rows, gather)
        if found:
            return Refusal(name, found)
    return None


def _hashes(site: Texts, key: str) -> list[int]:
    values = {meaning(value) for name, values in site.values.items() if folded(name) == key for value in values}
    return [int.from_bytes(sha256(value.encode(errors="replace")).digest()[:8]) for value in values]


def _compare(hashes: dict[int, list[int]], total: int, rows: int, gather: Gather) -> str:
    """Count the values that sites share, and return the reason to refuse them, or "". COLLECTIVE.

    A whole hash would confirm a guessed name. So the sites begin with hashes that are about as few as their `total` of
    values, and which a wrong guess matches too. They lengthen only those that another site also has, until the result is clear.
    """
    lone = 0
    for further in FURTHER_BITS:
        shift = 64 - total.bit_length() - further
        sent = {agent: sorted(whole >> shift for whole in own) for agent, own in hashes.items()}
        holders: dict[int, list[int]] = defaultdict(list)
        for site in gather(sent.copy):
            for short, count in Counter[int](site).items():
                holders[short].append(count)
        lone += sum(counts[0] for counts in holders.values() if len(counts) == 1)
        common = [counts for counts in holders.values() if len(counts) > 1]
        fewest_shared = sum(map(max, common))
        most_shared = fewest_shared if further == FURTHER_BITS[-1] else sum(sum(counts) // 2 for counts in common)
        if lone + fewest_shared > MANY_VALUES and lone > most_shared:
            return "has many values, most of which occur at one site only, as names and identifiers do"
        hashes = {agent: [whole for whole in own if len(holders[whole >> shift]) > 1] for agent, own in hashes.items()}
    return reason(lone + fewest_shared, rows)
