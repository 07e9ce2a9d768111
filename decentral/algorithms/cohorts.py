"""Hierarchical aggregation: the clients of a cohort exchange with a hub in every round, and the hub with the server once per cohort.

T cohorts of K rounds cost (c₁ K + c₂) T, where c₁ is ``time.t_c`` and c₂ is ``time.t_server`` (Yi, Kharisov, Sokolov, Richtárik.
Cohort squeeze. arXiv 2406.01115). The hub forms the same mean as a server would, so the hierarchy changes costs and no iterate.
"""

from typing import Any

from decentral.errors import ConfigError


def cohort_rounds_of(method: Any) -> int:
    """Return K, the number of rounds per cohort. It is 1 for a federated method without that key, and 0 without a server."""
    return getattr(method, "cohort_rounds", 1) if method.common else 0


def vector_price(method: Any, t_c: float, t_server: float) -> float:
    """c₁ + c₂/K, the modelled time of exchanging one vector, on average."""
    rounds = cohort_rounds_of(method)
    return t_c + t_server / rounds if rounds else t_c


def check_cohort_rounds(method: Any) -> None:
    if method.cohort_rounds < 1:
        raise ConfigError(f"algorithm.cohort_rounds = {method.cohort_rounds}: give an integer, at least 1")
