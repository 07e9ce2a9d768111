"""Which key of a method amplifies the errors of its compressor."""

from decentral.algorithms.base import Algorithm, compressor_of, is_auto
from decentral.algorithms.facts import Facts
from decentral.algorithms.stability import typical_variance

STEP, MIXING, DUAL, REFERENCE = "step_size", "mixing_step", "dual_step", "reference_step"
NEGLIGIBLE_VARIANCE = 0.01
"""The relative variance ω up to which a compressor does not change the rounds, so the search omits it."""
STRONG_VARIANCE = 0.25
"""The typical variance ω from which compression noise can outweigh sampling noise. `eden:2` has 0.13, and `eden:1` 0.57."""


def biased_gossip(method: Algorithm, d: int) -> bool:
    """Whether a method sends messages with biased compression, such as top-k, to its neighbors.

    Neighbors then learn of a change several rounds later. The delay makes agents oscillate around each other. Stronger
    mixing amplifies the oscillation, and large step sizes damp it. So shrinking all step sizes together, which helps
    against noise, does not help here.
    """
    compressor = compressor_of(method)
    return bool(compressor.relative) and compressor.omega(d) is None and not method.common


def is_strong(method: Algorithm, d: int) -> bool:
    """Whether a method gossips with so much compression that its usual mixing may be unstable."""
    compressor = compressor_of(method)
    if biased_gossip(method, d):
        return (compressor.delta(d) or 0.0) < 1 - NEGLIGIBLE_VARIANCE
    return not method.common and compressor.relative and typical_variance(compressor, d) >= STRONG_VARIANCE


def mixing_field(method: Algorithm) -> str:
    """Return the field on "auto" that weighs the neighbors' messages, or ""."""
    return next((name for name in (MIXING, DUAL) if is_auto(method, name)), "")


def fragile_key(method: Algorithm, facts: Facts) -> str:
    """Return the key on "auto" that amplifies the errors of strong compression most, or ""."""
    if method.needs_slow_reference(facts) and is_auto(method, REFERENCE):
        return REFERENCE
    if is_strong(method, facts.d):
        return mixing_field(method)
    return ""
