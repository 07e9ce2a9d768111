"""Where a search by complete runs starts, and in which directions it moves. They are the same for all methods."""

import math
from dataclasses import replace
from itertools import combinations, product

from decentral.algorithms.amplifiers import MIXING, REFERENCE, STEP, is_strong, mixing_field
from decentral.algorithms.base import PLAIN
from decentral.autotune.compass import Directions, Move, Values, both_ways
from decentral.autotune.space import REFERENCE_LIMIT, Space

OVER_RELAXED = {STEP: 2**0.5, MIXING: 2.0}
"""A start for nearly exact messages. Stronger mixing may pay only with the longer step that it allows."""
SCALES = (1, 4)
MIXINGS = (1, 1 / 4, 1 / 16, 1 / 64)
"""Under strong compression, the starts have these shares of the mixing that suits uncompressed messages."""
REFERENCES = (1, 1 / 8)
"""Their shares of the fastest reference step. A slow reference damps the oscillations that top-k causes."""


def starts(space: Space) -> list[Values]:
    """Return the point of the formulas and, with a compressor, others that mix more or less."""
    method, facts = space.method, space.formulas.facts
    mixing = mixing_field(method)
    if mixing not in space.keys:
        return [space.origin]
    if not space.is_compressed:
        return [space.origin, space.origin | OVER_RELAXED] if mixing == MIXING else [space.origin]
    usual = space.formulas.tuned()
    uncompressed = replace(method, compressor=PLAIN).tuned(facts)
    full_mixing = getattr(uncompressed, mixing) / getattr(usual, mixing)
    axes: dict[str, list[float]] = {mixing: [full_mixing]}
    if is_strong(method, facts.d):
        axes[mixing] = [share * full_mixing for share in MIXINGS]
        if STEP in space.keys:
            axes[STEP] = list(SCALES)
        if REFERENCE in space.keys and space.max_reference_step < math.inf:
            fastest = min(1.0, space.max_reference_step / REFERENCE_LIMIT) / usual.reference_step
            axes[REFERENCE] = [share * fastest for share in REFERENCES]
    grid = [space.origin | dict(zip(axes, factors, strict=True)) for factors in product(*axes.values())]
    return [space.origin, *grid]


def directions(space: Space) -> Directions:
    """Each key moves alone. The best values lie along the stability limit, so keys also move in pairs."""
    keys = list(space.origin)
    singles: list[Move] = [{key: 2.0} for key in keys]
    pairs: list[Move] = [{one: 2.0, other: factor} for one, other in combinations(keys, 2) for factor in (2.0, 0.5)]
    with_step = [move for move in pairs if STEP in move]
    return [both_ways(singles + pairs), both_ways(singles + with_step, 1 / 2), both_ways(singles, 1 / 4)]
