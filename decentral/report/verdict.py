"""The summary of a comparison in at most two sentences."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from decentral.report.groups import TUNED, listed, method_titles
from decentral.report.rows import MORE, Row, cost_ratio, paired_costs, paired_ratios
from decentral.report.targets import finite, target_text
from decentral.storage.records import DONE

NOUNS = {"bytes": "bytes_per_agent", "rounds": "rounds", "gradients": "gradients"}
"""The costs that the summary compares, by the word that it uses for them."""
NEARLY = 0.9
"""The share of all settings and seeds that a label must have to be ranked."""
TIE = 0.05
"""The relative difference below which two costs count as equal."""


@dataclass(frozen=True)
class Ranking:
    """The labels in the order of one cost, cheapest first."""

    noun: str
    costs: dict[str, dict[Any, float]]
    order: list[str]

    def ratio(self, label: str, other: str = "") -> float:
        """How many times more a label spends than another, by default the cheapest."""
        return cost_ratio(self.costs[label], self.costs[other or self.order[0]])

    @property
    def leaders(self) -> list[str]:
        """The cheapest label and those that tie with it."""
        return [label for label in self.order if self.ratio(label) < 1 + TIE]


@dataclass(frozen=True)
class Claim:
    """A statement about who leads in a cost, and the labels that it names."""

    text: str
    named: list[str]


def summary(rows: Sequence[Row], to: Mapping[str, float] | None = None, first: str = "bytes") -> str:
    """Return at most two sentences, such as ``LEAD needs 2.6 times fewer bytes than NIDS, median of 5 seeds.``

    The first names the leader in the cost `first`. The second places a user's own method, and names a method that leads
    in another cost. Runs with the same setting and seed are compared, and seeds that contradict a claim are counted in it.
    A method that stopped at a looser target of its own is not compared.
    """
    tuned = [row for row in rows if _tuned(row)]
    if to and (other := [own for row in tuned for run in row.group.runs if (own := run.fact("target")) and own != to]):
        target = target_text(other[0], tuned[0].group.middle.maximize)
        return (
            f"Step sizes were tuned for {target}, so this table does not rank the methods: tune them for this target."
        )
    ended = all(_has_ended(row, to or {}) for row in rows)
    stopped = {row.group.label for row in rows if _stopped_early(row)}
    rows = [row for row in rows if row.group.label not in stopped]
    claims = _claims(rows, tuned, first)
    if not claims:
        return _sole_success(rows) if ended and not stopped else ""
    (ranking, lead), *others = claims
    remarks = [*_own_standing(rows, ranking, lead), *(_own_misses(rows) if ended else ())]
    remarks = remarks[:1] + [claim.text for _, claim in others] + remarks[1:]
    remarks += _missed_seeds(rows, {label for _, claim in claims for label in claim.named})
    return f"{lead.text}. {'; '.join(remarks[:2])}." if remarks else f"{lead.text}."


def _has_ended(row: Row, to: Mapping[str, float]) -> bool:
    """Whether all runs have ended without a crash and have recorded the metrics of the target."""
    return all(run.status in DONE and all(len(finite(run, metric)) for metric in to) for run in row.group.runs)


def _stopped_early(row: Row) -> bool:
    return any(run.status == "target" and not spent for run, spent in zip(row.group.runs, row.costs, strict=True))


def _claims(rows: Sequence[Row], tuned: Sequence[Row], first: str) -> list[tuple[Ranking, Claim]]:
    """A claim for the first cost that can be ranked, and for each further cost in which another label leads."""
    methods = {row.group.label: row.group.method for row in rows}
    unit = "runs" if any(row.group.place for row in rows) else "seeds"
    claims: list[tuple[Ranking, Claim]] = []
    for noun in sorted(NOUNS, key=lambda noun: noun != first):
        costs = paired_costs(rows, NOUNS[noun])
        if len({row.group.label for row in tuned}) > 1:
            costs = _at_their_best(costs, tuned, methods)
        ranking = _ranked(noun, costs)
        winner = claims[0][0].order[0] if claims else ""
        if len(ranking.order) > 1 and winner not in ranking.leaders:
            claims.append((ranking, _claim(ranking, _rivals(ranking, methods, winner), unit, opening=not claims)))
    return claims


def _ranked(noun: str, costs: dict[str, dict[Any, float]]) -> Ranking:
    everywhere = {pair for own in costs.values() for pair in own}
    costs = {label: own for label, own in costs.items() if len(own) >= NEARLY * len(everywhere)}
    least = {pair: min(own.get(pair, MORE) for own in costs.values()) for own in costs.values() for pair in own}
    return Ranking(noun, costs, sorted(costs, key=lambda label: cost_ratio(costs[label], least)))


def _rivals(ranking: Ranking, methods: Mapping[str, str], winner: str) -> list[str]:
    """The labels that the leaders are held against: the method that won the first cost, or else the next other method."""
    leaders, leading_method = ranking.leaders, methods[ranking.order[0]]
    rest = [label for label in ranking.order if label not in leaders]
    others = [label for label in rest if methods[label] != leading_method] or rest
    if winner not in others:
        return [label for label in others if _ties(ranking.ratio(label), ranking.ratio(others[0]))]
    if methods[winner] == leading_method:
        return [winner]
    return [next(label for label in others if methods[label] == methods[winner])]  # its best variant for this cost


def _ties(ratio: float, other: float) -> bool:
    return abs(ratio / other - 1) < TIE


def _claim(ranking: Ranking, rivals: Sequence[str], unit: str, opening: bool) -> Claim:
    leaders, costs = ranking.leaders, ranking.costs
    if rivals:
        times = ranking.ratio(rivals[0])
        leaders = [label for label in leaders if _ties(ranking.ratio(rivals[0], label), times)]
        verb = "needs" if len(leaders) == 1 else "need"
        text = f"{listed(leaders)} {verb} {times:.2g} times fewer {ranking.noun} than {listed(rivals)}"
    else:
        text = f"{listed(leaders)} need about as many {ranking.noun}"
    pairs = len(paired_ratios(costs[ranking.order[0]], costs[rivals[0] if rivals else ranking.order[1]]))
    sample = f"{pairs} {unit}"
    if opening and pairs > 1:
        text, sample = f"{text}, median of {sample}", "them"
    lost = {
        pair
        for label in leaders
        for pair, own in costs[label].items()
        if any(costs[rival].get(pair, MORE) < own for rival in rivals)
    }
    if lost:
        text += f", but more in {len(lost)} of {sample}"
    return Claim(text, [*leaders, *rivals])


def _own_rows(rows: Sequence[Row]) -> list[Row]:
    """The rows of methods from a user's file."""
    return [row for row in rows if row.group.runs[0].fact("files", "algorithm")]


def _own_standing(rows: Sequence[Row], ranking: Ranking, lead: Claim) -> Iterator[str]:
    """Compare each of the user's methods with the leader, unless `lead` does, and with the next baseline."""
    mine, leaders = {row.group.label for row in _own_rows(rows)}, ranking.leaders
    baselines = [label for label in ranking.order if label not in mine and label not in leaders]
    for label in (label for label in ranking.order if label in mine):
        others = [] if label in lead.named else ranking.order[:1]
        if label not in leaders:
            others += baselines[:1]
        if others:
            parts = [_against(ranking.costs[label], ranking.costs[other], ranking.noun, other) for other in others]
            yield f"{label} needs {', and '.join(parts)}"


def _own_misses(rows: Sequence[Row]) -> list[str]:
    successful = {row.group.method for row in rows if row.reached}
    missing = dict.fromkeys(row.group.method for row in _own_rows(rows) if row.group.method not in successful)
    return [f"{method} does not reach the target" for method in missing]


def _missed_seeds(rows: Sequence[Row], named: set[str]) -> Iterator[str]:
    for row in rows:
        if row.group.label in named and not row.group.place and (missed := len(row.told) - row.reached):
            yield f"{row.group.label} missed the target with {missed} of {len(row.told)} seeds"


def _sole_success(rows: Sequence[Row]) -> str:
    """Return the summary for the case that only one of several methods reaches the target, and otherwise ""."""
    successful = method_titles([row.group for row in rows if row.reached])
    if len(successful) != 1 or len({row.group.method for row in rows}) < 2:
        return ""
    ((method, title),) = successful.items()
    costs = [spent for row in rows if row.group.method == method for spent in row.costs]
    count = "" if all(costs) else f", in {sum(map(bool, costs))} of {len(costs)} runs"
    return f"Only {title} reaches the target{count}."


def _against(costs: Mapping[Any, float], others: Mapping[Any, float], noun: str, other: str) -> str:
    """E.g. "1.3 times fewer bytes than LEAD, but more in 1 of 5"."""
    times, ratios = cost_ratio(costs, others), paired_ratios(costs, others)
    if 1 / (1 + TIE) < times < 1 + TIE:
        return f"about as many {noun} as {other}"
    text = f"{times:.2g} times as many {noun} as" if times > 1 else f"{1 / times:.2g} times fewer {noun} than"
    if exceptions := sum(ratio < 1 if times > 1 else ratio > 1 for ratio in ratios):
        return f"{text} {other}, but {'fewer' if times > 1 else 'more'} in {exceptions} of {len(ratios)}"
    return f"{text} {other}"


def _tuned(row: Row) -> bool:
    return row.group.runs[0].name.endswith(TUNED)


def in_the_verdict(rows: Sequence[Row]) -> list[Row]:
    """Return the rows without those of a tuned method, tuned or untuned, that `summary` uses for no cost.

    A method keeps all of its rows if those that are used miss the target with some seeds.
    """
    tuned, methods = [row for row in rows if _tuned(row)], {row.group.label: row.group.method for row in rows}
    if len({row.group.label for row in tuned}) < 2:
        return list(rows)
    counted: dict[str, dict[Any, float]] = {}
    for cost in NOUNS.values():
        counted |= _at_their_best(paired_costs(rows, cost), tuned, methods)
    decided = {methods[label] for label, costs in counted.items() if MORE not in costs.values()}
    return [row for row in rows if row.group.label in counted or row.group.method not in decided]


def _at_their_best(
    spending: dict[str, dict[Any, float]], tuned: Sequence[Row], methods: Mapping[str, str]
) -> dict[str, dict[Any, float]]:
    """Select from `paired_costs` each tuned label, or instead the cheapest untuned label of its method with the same seeds."""
    labels, found = dict.fromkeys(row.group.label for row in tuned if row.group.label in methods), {}
    for label in labels:
        own = spending.get(label)
        untuned = [other for other in spending if other not in labels and methods[other] == methods[label]]
        rivals = [label, *(other for other in untuned if own.keys() == spending[other].keys())] if own else untuned
        if rivals:
            least = min(rivals, key=lambda other: cost_ratio(spending[other], spending[rivals[0]]))
            found[least] = spending[least]
    return found
