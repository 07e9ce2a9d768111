"""The choices that minimize a run's modelled time: its compressor, and keys such as local_steps."""

import math
from dataclasses import replace
from typing import Any, cast

from decentral.algorithms.base import local_steps_of
from decentral.algorithms.cohorts import vector_price
from decentral.autotune import compression
from decentral.autotune.candidate import NoValues
from decentral.autotune.method import method_of
from decentral.autotune.searches import Searches
from decentral.compressors.auto import Auto
from decentral.errors import ProblemError
from decentral.timing.plan import Hardware, try_rounds
from decentral.timing.rates import Rates

GAIN = 0.95
"""A key such as local_steps moves to its next value if that takes at most this share of the modelled time."""


def cheapest(searches: Searches, names: list[str]) -> dict[str, Any] | None:
    """Return the values of these `auto_choices` with the least modelled time, or None if none has a time. COLLECTIVE.

    Each key moves away from its default for as long as the time falls. Each value gets its own step-size search.
    """
    best = searches
    for name in names:
        values = best.setup.method.auto_choices[name]
        default = values.index(getattr(best.setup.method, name))
        for direction in (values[:default][::-1], values[default + 1 :]):
            if getattr(best.setup.method, name) != values[default]:  # The first direction was better.
                break
            for value in direction:
                other = best.with_values({name: value})
                if not _seconds(other) < GAIN * _seconds(best):
                    break
                best = other
    if _seconds(best) == math.inf:
        return None
    return {name: getattr(best.setup.method, name) for name in names}


def prices(searches: Searches) -> str:
    """Return the keys of [time] that `cheapest` has used, in words."""
    time = searches.experiment.time
    if time.has_links:
        return f"time.t_g = {time.t_g:g} on {time.network_text(searches.setup.graph.name)}"
    return f"time.t_g = {time.t_g:g} and time.t_c = {time.t_c:g}"


def _seconds(searches: Searches) -> float:
    """Return the modelled time of a whole run with the searched step sizes. COLLECTIVE."""
    found = searches.counted()
    if isinstance(found, NoValues) or found.expected is None:
        return math.inf
    time = searches.experiment.time
    if time.has_links:
        setup = searches.with_values(found.numbers).setup
        with searches.ranks.aborting(ProblemError):
            plan = try_rounds(replace(setup, facts=searches.facts)).plan
        setup.hood.forget()
        return found.expected * plan.seconds(_hardware(searches))
    setup = searches.setup
    steps = local_steps_of(setup.method)
    gradients = setup.oracle.estimator.cost(searches.facts.samples, steps, setup.problem.small_coefficients)
    exchanges = vector_price(setup.method, time.t_c, time.t_server) * setup.method.vectors
    return found.expected * (time.t_g * gradients + exchanges)


def _hardware(searches: Searches) -> Hardware:
    """Return the links and the times of the gradients that [time] describes. COLLECTIVE."""
    rates = Rates.read(searches.experiment.time, searches.experiment.gone, searches.setup.graph, searches.ranks)
    return Hardware(rates.links, searches.experiment.time.t_g / rates.speed)


def best_compressor(searches: Searches) -> tuple[dict[str, Any], list[str]]:
    """Compare the candidates for compressor "auto". Return the table of the best, and a report on all. COLLECTIVE."""
    network = cast(Auto | Hardware, method_of(searches.setup).compressor)
    if searches.experiment.time.has_links and network == Auto():
        network = _hardware(searches)
    return compression.best_compressor(searches, network)
