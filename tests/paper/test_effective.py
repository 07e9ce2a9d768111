"""The effective number of neighbors, and the table of "Beyond spectral gap" (Vogels et al. 2022), which it predicts."""

import pytest
from scipy.optimize import brentq, minimize_scalar

import topologies
from decentral.graph import effective
from decentral.graph.weights import mixing

NOISE = 50
"""ζ of the table: (a·x)²/2 for random a with E a aᵀ = I and E |a|² a aᵀ = (1 + ζ) I."""


def growth(weights: object, step: float) -> float:
    """ρ of E‖x‖² a round under D-PSGD. The noise of agent i is ζ step² ‖x_i‖², and what it is later is n_W of the rest:
    1 = step² ζ / ρ · 1 / ((1 − γ) n_W(γ)) with γ = (1 − step)² / ρ, for graphs on which all agents are alike.
    """

    def excess(rho: float) -> float:
        gamma = (1 - step) ** 2 / rho
        return step**2 * NOISE / rho / (1 - gamma) / float(effective.effective_neighbors(weights, (gamma,))[0]) - 1  # type: ignore[arg-type]

    return float(brentq(excess, (1 - step) ** 2 * (1 + 1e-9), 1e4))


@pytest.mark.parametrize(("graph", "step", "rate"), [
    ("ring:32", 0.093, 0.126), ("torus:4x8", 0.152, 0.214), ("hypercube:32", 0.187, 0.244), ("barbell:32", 0.248, 0.250),
    ("complete:32", 0.395, 0.395),
])  # fmt: skip
def test_it_predicts_the_best_step_and_its_rate(graph: str, step: float, rate: float) -> None:
    """To 5 %; their steps come from a grid. The agents of two cliques are nearly alike."""
    weights = mixing(topologies.build(graph))
    best = minimize_scalar(lambda at: growth(weights, at), bounds=(0.01, 0.6), method="bounded")
    assert best.x == pytest.approx(step, rel=0.05) and 1 - best.fun == pytest.approx(rate, rel=0.05)


def test_limiting_cases() -> None:
    assert effective.effective_neighbors(mixing(topologies.build("complete", 9))) == pytest.approx(9)
    assert effective.effective_neighbors(mixing(topologies.build("ring", 1))) == pytest.approx(1)
    assert effective.effective_neighbors(mixing(topologies.build("star", 20)), (1 - 1e-9,)) == pytest.approx(
        20, rel=1e-3
    )


@pytest.mark.parametrize("graph", ["ring:400", "star:400", "erdos-renyi:400"])
def test_large_graphs_to_a_percent(graph: str, monkeypatch: pytest.MonkeyPatch) -> None:
    weights = mixing(topologies.build(graph))
    exact = effective.effective_neighbors(weights)
    monkeypatch.setattr(effective, "DENSE", 10)
    assert effective.effective_neighbors(weights) == pytest.approx(exact, rel=0.02)
