"""KTA: agents train separately, exchange predictions on public samples, and distill from neighbors with similar predictions.

Each agent trains on its own data, and sends its outputs Z_i on the public samples. It averages the predicted
probabilities P_j into a teacher Q_i, with more weight a_ij on agents that are accurate and similar to itself. It then
trains its model to match this teacher:

    x_i ← x_i − η g_i(x_i)                                              τ times           (1)
    Z_i = outputs of x_i on the public samples                          -> N_i : C(Z_i)   (2)
    P_j = softmax(Z_j/T) ;  a_ij = w_ij cos(P_i, P_j)^β r_j^γ                             (3)
    Q_i = Σ_j a_ij P_j / Σ_j a_ij                                                         (4)
    x_i ← x_i − η λ ∇ T² KL(Q_i ‖ softmax(Z_i/T))                       σ times           (5)

In (3) and (4), j runs over the neighbors and i itself, and r_j is the share of public samples that j classifies
correctly. Z, P and Q have an entry for each public sample and class. KL is the Kullback-Leibler divergence.

Args:
    local_steps: The number τ of local steps, at least 1.
    distill_steps: The number σ of distillation steps, at least 0.
    step_size: The step size η, which must be positive.
    distill: The weight λ of the distillation loss, at least 0.
    temperature: The temperature T, which must be positive.
    likeness: The exponent β of the cosine similarity, at least 0.
    accuracy: The exponent γ of the accuracy, at least 0.
    compressor: The compressor C.

State:
    x (n, d): The models of the local agents, which are never sent.

Cost of a round:
    An agent computes τ gradients on its own samples and σ on public ones. It sends its compressed outputs to all its
    neighbors.

Convergence:
    The agents do not converge to one model. Each keeps its own.

Special cases:
    With λ = 0, each agent trains alone. With β = γ = 0 on the complete graph, the teacher is the mean prediction, as in
    FedMD. `tests/reductions` checks these identities.

Differences from the paper:
    We wrote the method from the paper's abstract, which has no formula, so (3) is ours. There is no server: what the
    paper calls an agent's market consists of its neighbors.

References:
    Du. Prediction-space knowledge markets for communication-efficient federated learning on multimedia tasks. 2025. arXiv 2512.00841.
    Li, Wang. FedMD: heterogenous federated learning via model distillation. 2019. arXiv 1910.03581.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto
from decentral.algorithms.checks import check_local_steps, check_non_negative, check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.problems.base import softmax
from decentral.state import Agents, Array, Known


@dataclass
class State:
    x: Agents
    memory: Memory | None


@dataclass(frozen=True)
class KTA(Algorithm):
    local_steps: int = 5
    distill_steps: int = 5
    step_size: Number = AUTO
    distill: float = 1.0
    temperature: float = 2.0
    likeness: float = 1.0
    accuracy: float = 1.0
    compressor: Codec = PLAIN
    name: ClassVar[str] = "kta"
    label: ClassVar[str] = "KTA"
    lacking_properties: ClassVar[dict[str, str]] = dict.fromkeys(
        ("rest", "shift"), "it also learns from compressed predictions, which are not gradients"
    )
    origin: ClassVar[str] = "reading"
    floor: ClassVar[str | None] = "each agent trains a separate model, and the models are never averaged"
    changing: ClassVar[bool] = True
    public: ClassVar[bool] = True
    personalized: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("kta",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size", "temperature")
        if not 0 <= self.distill_steps < 1 << 20:
            raise ConfigError(
                f"algorithm.distill_steps = {self.distill_steps}: give an integer from 0 to {(1 << 20) - 1}"
            )
        check_non_negative(self, "distill", "likeness", "accuracy")

    def tuned(self, facts: Facts) -> KTA:
        return replace(self, step_size=auto(self.step_size, facts.step / (1 + self.distill)))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, self.local_steps, self.step_size)  # (1)
        assert oracle.problem.public is not None
        samples, classes = oracle.problem.public
        Z = oracle.problem.outputs(s.x, samples)
        shape = Z.shape
        Z = hood.exchange(hood.to_neighbors(self.compressor, Z.reshape(len(Z), -1), k)).reshape(-1, *shape[1:])  # (2)
        accuracies = (Z.argmax(axis=-1) == classes).reshape(len(Z), -1).mean(axis=1).astype(Z.dtype)
        accuracies = np.maximum(
            accuracies, 1 / len(samples)
        )  # an agent without a correct prediction keeps a positive weight
        Q = self.teachers(softmax(Z, self.temperature).reshape(len(Z), -1), accuracies, hood).reshape(shape)
        for t in range(self.distill_steps):
            g = oracle.distill(s.memory, s.x, Q, self.temperature, k, self.local_steps + t)
            s.x -= self.step_size * self.distill * g  # (5)
        return s

    def teachers(self, P: Known, right: Array, hood: Neighborhood) -> Agents:
        """Return Q of (4), given the predictions P and the accuracies `right` of the local agents and their neighbors."""
        unit = P / np.sqrt((P * P).sum(axis=1, keepdims=True))
        trust = right**self.accuracy
        a = hood.weights * (hood.spread(unit) * hood.heads(unit)).sum(axis=1) ** self.likeness * trust[hood.head]  # (3)
        own = np.maximum(1 - hood.total(hood.weights[:, None])[:, 0], 0) * trust[: hood.n]
        total = own + hood.total(a[:, None])[:, 0]
        return hood.own(P) - hood.disagreement(P, a / total[hood.tail])  # (4), as w_ii = 1 − Σ w_ij
