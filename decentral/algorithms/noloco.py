"""NoLoCo: DiLoCo without all-reduce. After many local steps agents meet in random pairs, and move towards the pair's mean with momentum.

Each agent trains fast weights y_i for H steps with an inner optimizer, starting from its slow weights x_i. It averages
the result with its neighbors, and moves x_i toward this average ȳ_i with the momentum δ_i:

    y_i = x_i ;  H steps of the optimizer on y_i, whose moments stay with the agent       (1)
    ȳ_i = Σ_j w_ij y_j                                                 -> N_i : y_i       (2)
    δ_i ← μ δ_i + γ (ȳ_i − x_i) ;  x_i ← x_i + δ_i                                        (3)

The published method uses `graph.topology = "matchings"`, where ȳ_i is the mean of a pair that is drawn in each round.
The momentum includes the mixing, unlike the `outer_momentum` of the estimator "adamw".

Args:
    step_size, optimizer, beta1, beta2, epsilon, weight_decay, warm_up, cosine: The settings of the inner optimizer, as
        in `all-reduce`.
    local_steps: The number H of inner steps, at least 1.
    outer_step: The outer step size γ, which must be positive.
    outer_momentum: The outer momentum μ, in [0, 1). The defaults of H, γ and μ are those of the authors' configuration
        for 100 million parameters.

State:
    x (n, d): The slow weights of the local agents.
    m, s (n, d): The first moment of the inner optimizer, and the square root of its second moment.
    delta (n, d): The outer momenta δ_i.

Cost of a round:
    An agent computes H gradients, and sends one vector to each neighbor.

Convergence:
    On heterogeneous data, NoLoCo converges to a biased point. With AdamW, the bias remains even for a small inner step
    size.

Special cases:
    On the complete graph and with μ = 0, NoLoCo is DiLoCo with μ = 0. The mixing does not change the mean of the
    agents. `tests/reductions` checks these identities.

Differences from the paper:
    We follow the authors' code (gensyn-ai/noloco). It sends x_i and y_i − x_i separately, but (3) needs only their sum,
    so we send half the bytes. It uses Adam, which is `weight_decay = 0` and `beta2 = 0.999` here.

    Any graph other than "matchings" is our extension. The inner step size changes only between rounds. We have no
    pipeline stages, and so no routing between them.

References:
    Kolehmainen, Blagoev, Donaghy, Ersoy, Nies. NoLoCo: no-all-reduce low communication training method for large models. 2025.
    arXiv 2506.10911.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import PLAIN
from decentral.algorithms.checks import check_local_steps, check_positive
from decentral.algorithms.own_optimizer import OwnOptimizer, check_outer_momentum
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    m: Agents
    s: Agents | None
    delta: Agents
    memory: Memory | None


@dataclass(frozen=True)
class NoLoCo(OwnOptimizer):
    local_steps: int = 50
    outer_step: float = 0.7
    outer_momentum: float = 0.5
    name: ClassVar[str] = "noloco"
    label: ClassVar[str] = "NoLoCo"
    origin: ClassVar[str] = "paper"
    published_on: ClassVar[str] = "matchings"
    floor: ClassVar[str | None] = "constant step sizes leave a bias on heterogeneous data"
    cite: ClassVar[tuple[str, ...]] = ("noloco",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        check_local_steps(self)
        check_positive(self, "outer_step")
        check_outer_momentum(self)

    @property
    def departure(self) -> str:  # type: ignore[override]
        return "inner SGD" if self.optimizer == "sgd" else ""

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, *self.moments(x), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        y = self.train(s, k, oracle)  # (1)
        disagreement = hood.exchange(hood.to_neighbors(PLAIN, y, k), then=hood.disagreement)  # (2), as y − ȳ
        s.delta = self.outer_momentum * s.delta + self.outer_step * (y - s.x - disagreement)  # (3)
        s.x += s.delta
        return s
