"""The error of a compressor, as the formulas behind "auto" use it.

A compressor declares only its worst case. Scaled signs keep at least 1/d of a vector's squared norm, but about half of a
typical one. So a run measures the error on its own vectors. Without a measurement, the declared constants apply.
"""

from typing import Any

from decentral.algorithms.facts import Facts
from decentral.algorithms.stability import typical_variance

CLEARLY_MORE = 1.5
"""A measured variance replaces the typical one if it is this many times as large. Less may be chance."""


def variance(compressor: Any, facts: Facts) -> float:
    """Return the relative variance ω of an unbiased compressor. The error of a biased one is its `lag`."""
    typical = typical_variance(compressor, facts.d)
    measured = _measured(compressor, facts)
    if typical and measured is not None and measured > CLEARLY_MORE * typical:
        return min(measured, float(compressor.omega(facts.d)))
    return typical


def kept_share(compressor: Any, facts: Facts) -> float:
    """Return the share δ of a vector's squared norm that one message conveys."""
    least = contraction(compressor, facts.d)
    measured = _measured(compressor, facts)
    if measured is None:
        return least
    if compressor.omega(facts.d) is None:
        return max(least, 1 - measured)
    omega = variance(compressor, facts)
    if omega < 0.5:
        return max(least, 1 - omega)
    return least


def lag(compressor: Any, facts: Facts) -> float:
    """Return (1 − δ)/δ, the mean number of rounds by which a biased compressor delays a change. It needs a measurement."""
    if _measured(compressor, facts) is None or compressor.omega(facts.d) is not None:
        return 0.0
    return 1 / kept_share(compressor, facts) - 1


def late_share(compressor: Any, facts: Facts) -> float | None:
    """Return the share δ that a biased sparsifier keeps of the later messages of a convex run, and otherwise None."""
    error = facts.compression_error
    if error is None or error.compressor != compressor or error.late is None:
        return None
    return 1 - error.late


def contraction(compressor: Any, d: int) -> float:
    """Return the contraction constant δ that a compressor guarantees for vectors of d entries.

    If the compressor declares only a variance ω, this is 1 − ω for ω < 1/2, and 1/(1 + ω) otherwise. If it declares neither, it is 1/d.
    """
    delta, omega = compressor.delta(d), compressor.omega(d)
    if delta is not None:
        return float(delta)
    if omega is None:
        return 1.0 / d
    if omega < 0.5:
        return float(1.0 - omega)
    return float(1.0 / (1.0 + omega))


def _measured(compressor: Any, facts: Facts) -> float | None:
    error = facts.compression_error
    if error is None or error.compressor != compressor:
        return None
    return error.relative
