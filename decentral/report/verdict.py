"""A comparison in words: the plain sentence that opens a report, and a summary in at most two sentences."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.logs import number
from decentral.report.groups import listed, method_titles, problem_text, quoted
from decentral.report.order import is_unknown, tuned_for_other_target
from decentral.report.rows import MORE, TIE, Row, with_ratios
from decentral.report.runs import Run, networks_of
from decentral.report.targets import finite, target_text
from decentral.report.unlearned import with_warning
from decentral.storage.records import DONE

NOUNS = {"modelled seconds": "modelled", "bytes": "bytes_per_agent", "rounds": "rounds", "gradients": "gradients"}
"""The costs that the summary compares, by the word that it uses for them."""
TOO_RARELY = "because the target was checked too rarely"
NEARLY = 0.9
"""The share of all settings that a label must have to be ranked."""


@dataclass(frozen=True)
class Ranking:
    """The labels in the order of one cost, cheapest first.

    Attributes:
        noun: The key of the cost in `NOUNS`.
        costs: For each label, its `Row.ratios` of this cost by setting. A miss costs `MORE`.
        samples: For each label, the costs in which exceptions are counted: `costs`, or with one setting those of its seeds.
        unit: What a sample is: "settings" or "seeds".
        order: The labels.
        uncertainties: For each label, the median of its `Row.uncertainty` over the settings.
    """

    noun: str
    costs: dict[str, dict[str, float]]
    samples: dict[str, dict[Any, float]]
    unit: str
    order: list[str]
    uncertainties: dict[str, float]

    def ratio(self, label: str, other: str = "") -> float:
        """How many times more a label spends than another, by default the cheapest: the median over the settings."""
        return _median_ratio(self.costs[label], self.costs[other or self.order[0]])

    def sample_ratios(self, label: str, other: str) -> list[float]:
        return _ratios(self.samples[label], self.samples[other])

    def is_unresolved(self, label: str, other: str) -> bool:
        return is_unknown(self.ratio(label, other), self.uncertainties[label], self.uncertainties[other])

    @property
    def contenders(self) -> list[str]:
        """The labels that may be the cheapest if the traces leave that open, and otherwise []."""
        unresolved = [label for label in self.order[1:] if self.is_unresolved(label, self.order[0])]
        if not unresolved:
            return []
        return list(dict.fromkeys([*self.leaders, *unresolved]))

    @property
    def leaders(self) -> list[str]:
        """The cheapest label and those that tie with it."""
        return [label for label in self.order if self.ratio(label) < 1 + TIE]


def _ratios(costs: Mapping[Any, float], others: Mapping[Any, float]) -> list[float]:
    """Return the ratios of the costs with the same key, where at least one of the two is no miss."""
    return [cost / others[key] for key, cost in costs.items() if key in others and min(cost, others[key]) < MORE]


def _median_ratio(costs: Mapping[Any, float], others: Mapping[Any, float]) -> float:
    """Return the median of `_ratios` on a logarithmic scale, so that exchanging the arguments gives its reciprocal."""
    ratios = sorted(_ratios(costs, others)) or [1.0]
    low, high = ratios[(len(ratios) - 1) // 2], ratios[len(ratios) // 2]
    return low if low == high else float(np.sqrt(low) * np.sqrt(high))


@dataclass(frozen=True)
class Claim:
    """A statement about who leads in a cost, and the labels that it names."""

    text: str
    named: list[str]


def opening(rows: Sequence[Row], to: Mapping[str, float]) -> str:
    """Say what was run and who needed the least. Return "" unless all runs have ended in one setting, and `to` is their target."""
    runs = [run for row in rows for run in row.group.runs]
    task, *other_tasks = {_task(run) for run in runs}
    rounds = sorted(row.label for row in rows if row.wins("rounds"))
    traffic = sorted(row.label for row in rows if row.wins("bytes_per_agent"))
    is_plain = all(
        run.status in DONE and run.run_record.target == to and not run.run_record.cost.network for run in runs
    )
    if other_tasks or any(row.group.where for row in rows) or not (to and task and rounds and traffic and is_plain):
        return ""
    if len(rows) == 1:
        return f"{task}: {quoted(rows[0].label)} reached the target in {rows[0].median('rounds'):,.0f} rounds."
    if any(_ranked(noun, rows).contenders for noun in ("rounds", "bytes")):
        return with_warning(f"{task}.", rows)
    winners = f"{listed(rounds)} needed the fewest rounds and bytes to reach the target"
    if rounds != traffic:
        winners = (
            f"{listed(rounds)} needed the fewest rounds to reach the target, and {listed(traffic)} the fewest bytes"
        )
    if len(rounds) > 1 or len(traffic) > 1:
        winners += f" (ties within {100 * TIE:g} %)"
    return with_warning(f"{task}: {winners}.", rows)


def _task(run: Run) -> str:
    """Return a clause such as "8 agents on the graph ring:8 worked on least squares", or "" if that is not recorded."""
    problem, data = problem_text(run).partition(",")[0], run.run_record.data.name
    if not (problem and run.graph_name):
        return ""
    if data not in ("", "generated"):
        problem += f" with the {data} data"
    return f"{run.run_record.graph.agents} agents on the graph {run.graph_name} worked on {problem}"


def scope(runs: Sequence[Run]) -> str:
    """Return a line that keeps a convex comparison from being read as one of training time, or else ""."""
    if any(networks_of(runs)) or not all(map(_is_known_convex, runs)):
        return ""
    return "This counts rounds and bytes on a convex problem, not the seconds of training."


def _is_known_convex(run: Run) -> bool:
    return run.run_record.problem.f_star is not None or run.settings.get("rounds") == "auto"


def summary(rows: Sequence[Row], to: Mapping[str, float] | None = None, first: str = "") -> str:
    """Return at most two sentences, such as ``LEAD needs 2.6 times fewer bytes than NIDS, median of 5 seeds.``

    The first names the leader in the cost `first`: by default the seconds on a network, or else the bytes. The second names the
    fastest method and graph, places a user's own method, and names a method that leads in another cost. A factor is the ratio of two
    medians of the table, and with several settings the median of these ratios. Settings or seeds that contradict a claim are counted.
    A method that stopped at a looser target of its own is not compared. A warning follows if some runs failed.
    """
    return with_warning(_summary(rows, to, first), rows)


def _summary(rows: Sequence[Row], to: Mapping[str, float] | None, first: str) -> str:
    # The rows may be a selection from a table, and their order must not break ties.
    rows = with_ratios(sorted(rows, key=lambda row: (row.group.label, row.group.where)))
    if other := tuned_for_other_target(rows, to or {}):
        target = target_text(other, rows[0].group.middle.maximize)
        return (
            f"Step sizes were tuned for {target}, so this table does not rank the methods: tune them for this target."
        )
    ended = all(has_ended(row, to or {}) for row in rows)
    stopped = {row.group.label for row in rows if stopped_early(row)}
    rows = [row for row in rows if row.group.label not in stopped]
    claims = _claims(rows, first)
    if not claims:
        return _sole_success(rows) if ended and not stopped else ""
    (ranking, lead), *others = claims
    remarks = [*_own_standing(rows, ranking, lead), *(_own_misses(rows) if ended else ())]
    remarks = [*_fastest(rows), *remarks[:1], *(claim.text for _, claim in others), *remarks[1:]]
    remarks += _missed_seeds(rows, {label for _, claim in claims for label in claim.named})
    return f"{lead.text}. {'; '.join(remarks[:2])}." if remarks else f"{lead.text}."


def _fastest(rows: Sequence[Row]) -> Iterator[str]:
    """Name the method and graph that reach the target soonest on a network, if only the graph differs between settings."""
    times = {row.group: row.median("modelled") or MORE for row in rows if "modelled" in row.ratios}
    if {key.partition(".")[0] for group in times for key in group.place} == {"graph"} and is_ranked("modelled", rows):
        least = min(times.values())
        names = [group.located for group, time in times.items() if time < (1 + TIE) * least]
        uncertainties = {row.group: row.uncertainty("modelled") for row in rows}
        fastest, *others = sorted(times, key=times.__getitem__)
        if not any(is_unknown(times[one] / least, uncertainties[one], uncertainties[fastest]) for one in others):
            yield f"Fastest of all, after {number(least)} modelled seconds: {listed(names)}"


def is_ranked(cost: str, rows: Sequence[Row]) -> bool:
    """Whether a verdict speaks of this cost."""
    return cost != "modelled" or all(networks_of(row.group.middle for row in rows))  # Arbitrary units are not.


def has_ended(row: Row, to: Mapping[str, float]) -> bool:
    """Whether all runs have ended without a crash and have recorded the metrics of the target."""
    return all(run.status in DONE and all(len(finite(run, metric)) for metric in to) for run in row.group.runs)


def stopped_early(row: Row) -> bool:
    return any(run.status == "target" and not spent for run, spent in zip(row.group.runs, row.costs, strict=True))


def _claims(rows: Sequence[Row], first: str) -> list[tuple[Ranking, Claim]]:
    """A claim for the first cost that can be ranked, and for each further cost in which another label leads."""
    methods = {row.group.label: row.group.method for row in rows}
    claims: list[tuple[Ranking, Claim]] = []
    for noun in sorted(NOUNS, key=lambda noun: noun != first):
        ranking = _ranked(noun, _at_their_best(rows, NOUNS[noun]))
        winner = claims[0][0].order[0] if claims else ""
        may_lead = winner in (ranking.contenders or ranking.leaders)
        if is_ranked(NOUNS[noun], rows) and len(ranking.order) > 1 and not may_lead:
            claims.append((ranking, _claim(ranking, _rivals(ranking, methods, winner), opening=not claims)))
    return claims


def _ranked(noun: str, rows: Sequence[Row]) -> Ranking:
    """Rank the labels that ran in nearly all settings, and have a median in most of those where any label has one."""
    cost = NOUNS[noun]
    decided = {row.group.where for row in rows if cost in row.ratios}
    costs: dict[str, dict[str, float]] = {}
    seeds: dict[str, dict[Any, float]] = {}
    factors: dict[str, list[float]] = {}
    for row in rows:
        if row.group.where in decided and row.told and row.median(cost) != 0:
            costs.setdefault(row.group.label, {})[row.group.where] = row.ratios.get(cost, MORE)
            factors.setdefault(row.group.label, []).append(row.uncertainty(cost))
            seed_of = dict(zip(row.group.runs, row.group.seeds, strict=True))
            seeds[row.group.label] = {seed_of[run]: spent.get(cost) or MORE for run, spent in row.told}
    logarithms = {label: np.log(sorted(own.values())) for label, own in costs.items()}
    ranked = [
        label
        for label, own in costs.items()
        if len(own) >= NEARLY * len(decided) and 2 * list(own.values()).count(MORE) < len(own)
    ]
    ranked.sort(key=lambda label: (np.median(logarithms[label]), logarithms[label].mean()))
    uncertainties = {label: float(np.median(own)) for label, own in factors.items()}
    if len(decided) > 1:
        return Ranking(noun, costs, costs, "settings", ranked, uncertainties)
    return Ranking(noun, costs, seeds, "seeds", ranked, uncertainties)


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


def _claim(ranking: Ranking, rivals: Sequence[str], opening: bool) -> Claim:
    if contenders := ranking.contenders:
        return Claim(f"{listed(contenders)} cannot be ranked by {ranking.noun}, {TOO_RARELY}", contenders)
    leaders, samples = ranking.leaders, ranking.samples
    if rivals:
        times = ranking.ratio(rivals[0])
        verb = "needs" if len(leaders) == 1 else "need"
        text = f"{listed(leaders)} {verb} {times:.2g} times fewer {ranking.noun} than {listed(rivals)}"
    else:
        text = f"{listed(leaders)} need about as many {ranking.noun}"
    other = rivals[0] if rivals else ranking.order[1]
    count = len(samples[ranking.order[0]].keys() & samples[other].keys())
    sample = f"{count} {ranking.unit}"
    if opening and count > 1:
        text, sample = f"{text}, median of {sample}", "them"
    lost = {
        key
        for label in leaders
        for key, own in samples[label].items()
        if any(samples[rival].get(key, MORE) < own for rival in rivals)
    }
    if lost:
        text += f", but more in {len(lost)} of {sample}"
    return Claim(text, [*leaders, *rivals])


def _own_rows(rows: Sequence[Row]) -> list[Row]:
    """The rows of methods from a user's file."""
    return [row for row in rows if row.group.runs[0].run_record.files.get("algorithm")]


def _own_standing(rows: Sequence[Row], ranking: Ranking, lead: Claim) -> Iterator[str]:
    """Compare each of the user's methods with the leader, unless `lead` does, and with the next baseline."""
    mine, leaders = {row.group.label for row in _own_rows(rows)}, ranking.leaders
    baselines = [label for label in ranking.order if label not in mine and label not in leaders]
    for label in (label for label in ranking.order if label in mine):
        others = [] if label in lead.named else ranking.order[:1]
        if label not in leaders:
            others += baselines[:1]
        others = [other for other in others if not ranking.is_unresolved(label, other)]
        if others:
            parts = [_against(ranking, label, other) for other in others]
            yield f"{quoted(label)} needs {', and '.join(parts)}"


def _own_misses(rows: Sequence[Row]) -> list[str]:
    successful = {row.group.method for row in rows if row.reached}
    missing = dict.fromkeys(row.group.method for row in _own_rows(rows) if row.group.method not in successful)
    return [f"{quoted(method)} does not reach the target" for method in missing]


def _missed_seeds(rows: Sequence[Row], named: set[str]) -> Iterator[str]:
    for row in rows:
        if row.group.label in named and not row.group.place and (missed := len(row.told) - row.reached):
            yield f"{quoted(row.group.label)} missed the target with {missed} of {len(row.told)} seeds"


def _sole_success(rows: Sequence[Row]) -> str:
    """Return the summary for the case that only one of several methods reaches the target, and otherwise ""."""
    successful = method_titles([row.group for row in rows if row.reached])
    if len(successful) != 1 or len({row.group.method for row in rows}) < 2:
        return ""
    ((method, title),) = successful.items()
    costs = [spent for row in rows if row.group.method == method for spent in row.costs]
    count = "" if all(costs) else f", in {sum(map(bool, costs))} of {len(costs)} runs"
    return f"Only {quoted(title)} reaches the target{count}."


def _against(ranking: Ranking, label: str, other: str) -> str:
    """E.g. "1.3 times fewer bytes than LEAD, but more in 1 of 5"."""
    times, ratios, noun = ranking.ratio(label, other), ranking.sample_ratios(label, other), ranking.noun
    if 1 / (1 + TIE) < times < 1 + TIE:
        return f"about as many {noun} as {quoted(other)}"
    text = f"{times:.2g} times as many {noun} as" if times > 1 else f"{1 / times:.2g} times fewer {noun} than"
    if exceptions := sum(ratio < 1 if times > 1 else ratio > 1 for ratio in ratios):
        return f"{text} {quoted(other)}, but {'fewer' if times > 1 else 'more'} in {exceptions} of {len(ratios)}"
    return f"{text} {quoted(other)}"


def in_the_verdict(rows: Sequence[Row]) -> list[Row]:
    """Return the rows that the figures show.

    If several methods were tuned, a method's tuned or untuned row in a setting is left out if it is the cheapest in no cost.
    It stays if the cheapest row misses the target with some seeds.
    """
    kept = []
    for _, same in itertools.groupby(rows, lambda row: row.group.where):
        place = with_ratios(list(same))
        costs = [cost for cost in NOUNS.values() if is_ranked(cost, place)]
        used = {row.group: row for cost in costs for row in _at_their_best(place, cost)}
        decided = {group.method for group, row in used.items() if row.reached == len(row.costs)}
        kept += [row for row in place if row.group in used or row.group.method not in decided]
    return kept


def _at_their_best(rows: Sequence[Row], cost: str) -> list[Row]:
    """If several labels were tuned, return the rows of each, or else those of a cheaper untuned label of its method."""
    tuned = {row.group.label: row.group.method for row in rows if row.group.is_tuned}
    if len(tuned) < 2:
        return list(rows)
    costs: dict[str, dict[Any, float]] = {}
    for row in rows:
        costs.setdefault(row.group.label, {})[row.group.where, frozenset(row.group.seeds)] = row.ratios.get(cost, MORE)
    chosen = set()
    for label, method in tuned.items():
        untuned = sorted({row.group.label for row in rows if row.group.method == method} - tuned.keys())
        rivals = [label, *(other for other in untuned if costs[other].keys() == costs[label].keys())]
        ratios = {rival: _median_ratio(costs[rival], costs[label]) for rival in rivals}
        chosen.add(min(rivals, key=ratios.__getitem__))
    return [row for row in rows if row.group.label in chosen]
