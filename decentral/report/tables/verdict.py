"""A comparison in words: what was run, and which method needed the least of each cost."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from decentral.report.reading.groups import Group, listed, problem_text, quoted
from decentral.report.reading.runs import Run
from decentral.report.reading.targets import target_text
from decentral.report.tables.coordinates import differing_keys
from decentral.report.tables.order import TIE, Bounds, Standing, standing
from decentral.report.tables.rows import Row, is_timed

NOUNS = {
    "modelled": "time",
    "bytes_per_agent": "bytes",
    "ideal_bits": "bits",
    "bits": "bits",
    "rounds": "rounds",
    "gradients": "gradients",
}
"""The costs that may have a verdict, and the word for each."""
CLEAR_FACTOR = 1.1
"""The smallest factor between two costs that a verdict states."""


@dataclass(frozen=True)
class Lead:
    """The names that win the most of several contests, and those that tie for the first place.

    Attributes:
        names: Those that win the most alone. There are none if a tie is more frequent, or if the open contests may
            change the lead. If there is no tie either, they are all that may win a contest.
        wins: How many contests each of them is sure to win.
        contests: How many there are.
        may_win_more: Whether one of the named may win a further contest, or tie in it.
        tied: The names in the most frequent tie.
        ties: How many contests end in that tie.
    """

    names: tuple[str, ...]
    wins: int
    contests: int
    may_win_more: bool = False
    tied: tuple[str, ...] = ()
    ties: int = 0

    @property
    def is_decided(self) -> bool:
        return bool(self.wins or self.ties)

    def share(self, count: int, preposition: str, contests: str) -> str:
        """Return a text such as " on 3 of 5 graphs", or "" if there is only one contest."""
        if self.contests == 1:
            return ""
        if count == self.contests:
            return f" {preposition} all {contests}"
        if self.may_win_more:
            return f" {preposition} at least {count} of {self.contests} {contests}"
        return f" {preposition} {count} of {self.contests} {contests}"

    def sentence(self, singular: str, plural: str, what: str, rows: Sequence[Row]) -> str:
        """Return a text such as "A needs the least time on 2 of 3 graphs. A and B tie on 1 of 3 graphs." """
        settings = "in", "settings"
        keys = {key for row in rows for key in row.group.place}
        if "graph.weights" not in keys and all(key.startswith("graph.") for key in keys):
            settings = "on", "graphs"
        tied = listed(self.tied)
        if not self.wins:
            return f"{tied} tie for {what}{self.share(self.ties, *settings)}."
        verb = singular if len(self.names) == 1 else f"each {plural}"
        text = f"{listed(self.names)} {verb} {what}{self.share(self.wins, *settings)}."
        if self.ties:
            text += f" {tied} tie{self.share(self.ties, *settings)}."
        return text


def lead_in(standings: Sequence[Standing]) -> Lead:
    wins = Counter(one.best[0] for one in standings if len(one.best) == 1)
    ties = Counter(tuple(sorted(one.best)) for one in standings if len(one.best) > 1)
    tied = max(sorted(ties), key=ties.__getitem__, default=())
    most, second, *_ = sorted([*wins.values(), 0, 0], reverse=True)
    open_contests = sum(one.is_open for one in standings)
    may_be_caught = open_contests > 0 and second + open_contests >= most
    if may_be_caught or most < ties[tied] + open_contests:
        most = 0
    if not most and not ties:
        contenders = {name for one in standings for name in one.contenders}
        return Lead(tuple(sorted(contenders)), 0, len(standings))
    names = tuple(sorted(name for name, count in wins.items() if count == most))
    may_win_more = any(name in one.contenders and name not in one.best for one in standings for name in names + tied)
    return Lead(names, most, len(standings), may_win_more, tied, ties[tied])


def opening(rows: Sequence[Row], to: Mapping[str, float]) -> str:
    """Say what was run, as in "8 agents on the graph ring:8 worked on least squares." Return "" if the runs differ in that."""
    task, *other_tasks = {_task(run) for row in rows for run in row.group.runs}
    if other_tasks or not task or not to or any(row.group.where for row in rows):
        return ""
    return f"{task}."


def _task(run: Run) -> str:
    problem, data = problem_text(run).partition(",")[0], run.data_name
    if not (problem and run.graph_name):
        return ""
    if data not in ("", "generated"):
        problem += f" with the {data} data"
    return f"{run.run_record.graph.agents} agents on the graph {run.graph_name} worked on {problem}"


def scope(runs: Sequence[Run]) -> str:
    """Return a line that keeps a convex comparison from being read as one of training time, or else ""."""
    if is_timed(runs) or not all(map(_is_known_convex, runs)):
        return ""
    return "This counts rounds and bytes on a convex problem, not the seconds of training."


def _is_known_convex(run: Run) -> bool:
    return run.run_record.problem.f_star is not None or run.settings.get("rounds") == "auto"


def ranked_costs(rows: Sequence[Row]) -> list[str]:
    """Return the costs that have a verdict. Time is among them, and comes first, if the user has described it."""
    costs = ["modelled", *dict.fromkeys(row.traffic for row in rows), "rounds", "gradients"]
    if not is_timed(run for row in rows for run in row.group.runs):
        costs.remove("modelled")
    return costs


def main_cost(rows: Sequence[Row]) -> str:
    """Return the time if the user has described it, and otherwise the traffic."""
    return ranked_costs(rows)[0]


def summary(rows: Sequence[Row], to: Mapping[str, float] | None = None, first: str = "") -> str:
    """Say which method needs the least of each cost, as in ``LEAD needs the fewest bytes. NIDS needs 2.6 times as many bytes.``

    The costs are the time, if it was described, and the bytes, rounds and gradients. The cost `first` comes first.
    The verdict compares medians over the seeds. A run that missed the target counts with what it had spent, as a lower
    bound, and one that diverged counts as last. With several settings, the verdict names the method that wins the most,
    and states the ties.
    It is "" if there is nothing to compare, or no method reached the target.
    """
    costs = sorted(ranked_costs(rows), key=lambda cost: first not in (cost, NOUNS[cost]))
    metrics = [metric for row in rows for metric in row.metrics]
    costs_by_lead: dict[Lead, list[str]] = {}
    for cost in costs:
        contests = by_setting(rows, [row.bounds(cost) for row in rows], metrics)
        if any(bounds.has_value for contest in contests for bounds in contest.values()):
            lead = lead_in([standing(contest) for contest in contests])
            costs_by_lead.setdefault(lead, []).append(cost)
    if not costs_by_lead:
        return ""
    sentences = [_sentence(lead, own, rows, has_factor=costs[0] in own) for lead, own in costs_by_lead.items()]
    if "modelled" in costs:
        sentences += _fastest(rows)
    if any(row.lower_bound("rounds") == math.inf for row in rows):
        sentences.append("Diverged runs count as last.")
    if other := _other_target_of_tuning(rows, to or {}):
        sentences.append(f"Step sizes were tuned for {target_text(other, rows[0].group.middle.maximize)}.")
    return " ".join(sentences)


def by_setting(
    rows: Sequence[Row], results: Sequence[Bounds | None], metrics: Sequence[str]
) -> list[dict[str, Bounds]]:
    """Return the results by label for each setting that has several, and in which these metrics mean the same."""
    contests: dict[str, dict[Group, Bounds]] = {}
    for row, bounds in zip(rows, results, strict=True):
        if bounds:
            contests.setdefault(row.group.where, {})[row.group] = bounds
    ranked = [contest for contest in contests.values() if len(contest) > 1 and not differing_keys(contest, metrics)]
    return [{group.label: bounds for group, bounds in contest.items()} for contest in ranked]


def _sentence(lead: Lead, costs: Sequence[str], rows: Sequence[Row], has_factor: bool) -> str:
    nouns = [NOUNS[cost] for cost in costs]
    if not lead.is_decided:
        return f"By {listed(nouns)}, the runs do not decide between {listed(lead.names)}."
    amounts = []
    if "time" in nouns:
        amounts.append("the least time")
    if counts := [noun for noun in nouns if noun != "time"]:
        amounts.append(f"the fewest {listed(counts)}")
    text = lead.sentence("needs", "need", " and ".join(amounts), rows)
    if has_factor and len({row.group.where for row in rows}) == 1:
        text += _runner_up(rows, lead, costs[0])
    return text


def _runner_up(rows: Sequence[Row], lead: Lead, cost: str) -> str:
    """Say how much more the next row needs than the best. A method from the user's own file is preferred."""
    results = {row.group.label: bounds for row in rows if (bounds := row.bounds(cost))}
    leaders = lead.names or lead.tied
    best = min((results[label] for label in leaders), key=lambda bounds: (bounds.high, bounds.low))
    own = {row.group.label for row in rows if row.group.middle.run_record.files.get("algorithm")}
    others = [label for label in sorted(results) if label not in leaders and results[label].low < math.inf]
    if not others:
        return ""
    label = min(others, key=lambda label: (label not in own, results[label].low))
    rival = results[label]
    least = rival.low / best.high
    if least < CLEAR_FACTOR:
        return ""
    factor = f"at least {math.floor(10 * least) / 10:,g}"
    if rival.high / best.low < (1 + TIE) * least:
        factor = f"{round(rival.high / best.high, 1):,g}"
    amount = f"as many {NOUNS[cost]}"
    if cost == "modelled":
        amount = "as long"
    return f" {quoted(label)} needs {factor} times {amount}."


def _fastest(rows: Sequence[Row]) -> list[str]:
    """Name the method and graph that reach the target soonest, if only the graph differs between the settings."""
    if {key.partition(".")[0] for row in rows for key in row.group.place} != {"graph"}:
        return []
    if differing_keys([row.group for row in rows], rows[0].metrics):
        return []
    results = {row.group.located: bounds for row in rows if (bounds := row.bounds("modelled"))}
    fastest = standing(results).best
    labels_by_place: dict[str, list[str]] = {}
    for row in rows:
        if row.group.located in fastest:
            labels_by_place.setdefault(row.group.where, []).append(row.group.label)
    parts = [f"{listed(sorted(labels))} on {place}" for place, labels in sorted(labels_by_place.items())]
    if not parts:
        return []
    tie = ", in a tie" if len(fastest) > 1 else ""
    return [f"Fastest of all: {'; '.join(parts)}{tie}."]


def _other_target_of_tuning(rows: Sequence[Row], to: Mapping[str, float]) -> Mapping[str, float]:
    """Return the target for which some rows were tuned, if that is not `to`."""
    targets = [run.run_record.target for row in rows if row.group.is_tuned for run in row.group.runs]
    return next((target for target in targets if to and target and target != to), {})
