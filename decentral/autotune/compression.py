"""`compressor = "auto"`: choose at the start of a run whether compression pays, and with how many bits.

The candidate with the smallest product of two numbers wins: the seconds of its round, from `round_times`, and the rounds
that its own step-size search has needed. Compression saves no rounds, so a candidate whose round is too slow to win with
the rounds of whole vectors gets no search. With rounds = "auto", a round is timed with the steps and the batch that the run
would get.

If no search counts rounds, as for a neural network, only 8 bits and no compression are compared, and their rounds are
taken to be equal.
"""

import math
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from decentral import compressors
from decentral.algorithms.facts import Facts
from decentral.algorithms.parts import parts_of
from decentral.autotune import round_times, workload
from decentral.autotune.candidate import NoValues
from decentral.autotune.constants import DIGITS
from decentral.autotune.method import Method, method_of
from decentral.autotune.searches import Searches
from decentral.compressors.auto import Auto
from decentral.compressors.rotated import SHORTEST
from decentral.errors import ProblemError
from decentral.timing.plan import Hardware

COST_TIE = 0.01
"""The relative difference in cost that timing cannot resolve."""


@dataclass(frozen=True)
class Prediction:
    """The predicted cost of a compressor.

    Attributes:
        table: Its configuration table.
        seconds: The time of a round.
        rounds: Those per tenfold reduction of the error. It is inf if the method does not converge, and None if they are unknown.
        stopped: Whether it was too slow to get a search. Then `rounds` is a lower bound.
    """

    table: dict[str, Any]
    seconds: float
    rounds: float | None = None
    stopped: bool = False

    @property
    def cost(self) -> float:
        """Seconds per digit, or per round if the rounds are unknown."""
        return self.seconds * (1.0 if self.rounds is None else self.rounds)

    def __str__(self) -> str:
        text = f"{describe(self.table):20} {self.seconds * 1e3:10.4g} ms per round"
        if self.rounds is None:
            return text
        if not math.isfinite(self.cost):
            return f"{text}, does not converge"
        bound = "more than " if self.stopped else ""
        return f"{text} x {self.rounds:6.3g} rounds = {bound}{self.cost * 1e3:.4g} ms per tenfold error reduction"


class _Work(NamedTuple):
    """The local steps and the table of the estimator that rounds = "auto" chooses. Otherwise both are empty."""

    steps: dict[str, int]
    estimator: dict[str, Any]


def best_compressor(searches: Searches, network: Auto | Hardware) -> tuple[dict[str, Any], list[str]]:
    """Return the table of the best candidate, and a report on all. COLLECTIVE."""
    facts = searches.facts
    if math.isnan(facts.L):  # The formulas need some value, on which the time of a round does not depend.
        facts = facts.with_smoothness(1.0)
    tables, report = candidates(method_of(searches.setup), facts)
    if len(tables) == 1:
        return tables[0], [*report, "identity <- chosen, because all other candidates were skipped"]

    def seconds_of(work: _Work, timed: list[dict[str, Any]]) -> list[float]:
        ready = searches.with_values(work.steps)
        if work.estimator:
            ready = workload.with_estimator(ready, work.estimator)
        method = method_of(ready.setup)
        own_facts = replace(facts, estimator=ready.facts.estimator, batch=ready.facts.batch)
        methods = [replace(method, compressor=compressors.build(table)).tuned(own_facts) for table in timed]
        with searches.ranks.aborting(ProblemError):
            return round_times.seconds_per_round(ready.setup, methods, network)

    plain_work, plain_rounds = _search(searches, tables[0])
    seconds = seconds_of(plain_work, tables)
    plain = Prediction(tables[0], seconds[0], plain_rounds)
    predictions = [plain]
    if plain.rounds is None or plain.rounds == math.inf:
        report.append("no trial counts the rounds; 8-bit quantization is assumed to need as many as no compression")
        predictions = [Prediction(table, one) for table, one in zip(tables[:2], seconds[:2], strict=True)]
    else:
        for table, one in zip(tables[1:], seconds[1:], strict=True):
            at_best = Prediction(table, one, plain.rounds, stopped=True)
            if at_best.cost > (1 + COST_TIE) * choose(predictions).cost:
                predictions.append(at_best)
                continue
            work, rounds = _search(searches, table)
            own_seconds = one if work == plain_work else seconds_of(work, [table])[0]
            predictions.append(Prediction(table, own_seconds, rounds or math.inf))
    best = choose(predictions)
    return best.table, report + [f"{one} <- chosen" if one is best else str(one) for one in predictions]


def _search(searches: Searches, table: dict[str, Any]) -> tuple[_Work, float | None]:
    """Return the work of a round with this compressor, and its rounds per digit or None if they are unknown. COLLECTIVE."""
    searches = searches.with_values({"compressor": compressors.build(table)}).with_measured_error()
    if searches.experiment.has_auto_rounds:
        chosen = workload.choose(searches)
        work, expected = _Work(chosen.steps, chosen.estimator), chosen.step_sizes.expected
    else:
        found = searches.counted()
        work = _Work({}, {})
        if found is NoValues.DIVERGED:
            return work, math.inf
        expected = None if isinstance(found, NoValues) else found.expected
    return work, expected and expected / DIGITS


def candidates(method: Method, facts: Facts) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the tables of the compressors to compare, and a message for each that the method would warn about."""
    tables: list[dict[str, Any]] = []
    methods: list[Method] = []
    excluded = []
    quantizers: list[dict[str, Any]] = [{"name": "quantize", "bits": bits} for bits in (8, 4)]
    quantizers.append({"name": "eden" if facts.d / parts_of(method) >= SHORTEST else "quantize", "bits": 2})
    for table in [{"name": "identity"}, *quantizers]:
        tuned = replace(method, compressor=compressors.build(table)).tuned(facts)
        if methods and len(warnings := tuned.check(facts)) > len(methods[0].check(facts)):
            excluded.append(f"{describe(table)} is skipped: {warnings[-1]}")
        else:
            tables.append(table)
            methods.append(tuned)
    return tables, excluded


def describe(table: dict[str, Any]) -> str:
    """A candidate as text, such as `quantize bits = 4`."""
    return " ".join(str(v) if k == "name" else f"{k} = {v}" for k, v in table.items())


def choose(predictions: list[Prediction]) -> Prediction:
    """Return the cheapest candidate. If costs tie within `COST_TIE`, return the last, which sends the fewest bytes."""
    least = min(predictions, key=lambda p: p.cost)
    close = [p for p in predictions if not p.stopped and p.cost <= least.cost * (1 + COST_TIE) < math.inf]
    return close[-1] if close else least
