"""FedAvg and FedProx differ only in the penalty μ.

Each client of the round starts from the common model x, and takes τ gradient steps on its local model y_i. The penalty
pulls y_i back toward x. The server then averages the local models with the weights w_i:

    y_i = x ;  y_i ← y_i − η (g_i(y_i) + μ (y_i − x))       τ times                       (1)
    x = Σ_i w_i C(y_i) / Σ_i w_i                                        -> mean : C(y_i)  (2)

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size η, which must be positive.
    penalty: The penalty μ, at least 0. It is 0 in FedAvg.
    clients: The number of clients in a round.
    weights: With "equal", w_i = 1, as in the objective of all other methods. With "samples", w_i is the client's number
        of samples. `data.weighting = "samples"` implies the latter, and leaves the gradients as they are. If clients
        are sampled, it instead multiplies each y_i − x by the client's number of samples over the mean number, because
        weights that are normalized in each round would be biased.
    compressor: The compressor C.
    sends: With "change", a client sends C(y_i − x) in place of C(y_i), and x moves by the mean of these messages.
    cohort_rounds: The number of consecutive rounds in which the same clients take part, at least 1. A hub near the
        clients can average these rounds in place of the server.

State:
    x (n, d): The common model, which is the same in every row.

Cost of a round:
    A client computes τ gradients, sends one vector to the server, and receives one.

Convergence:
    The methods converge to a neighborhood of the optimum, of size O(η τ) on heterogeneous data.

Special cases:
    With τ = 1 and all clients, FedAvg is gradient descent. `tests/reductions` checks this.

Differences from the paper:
    FedProx takes τ gradient steps on its local problem, and does not solve it to a given accuracy. The papers draw new
    clients in every round. A `cohort_rounds` above 1 is our variant, which serves as a baseline for SPPM-AS.

References:
    McMahan, Moore, Ramage, Hampson, Agüera y Arcas. Communication-efficient learning of deep networks from decentralized
    data. AISTATS 2017. arXiv 1602.05629.
    Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith. Federated optimization in heterogeneous networks. MLSys 2020. arXiv 1812.06127.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Literal

from decentral.algorithms.base import AUTO, COMPRESSES_MODEL, PLAIN, Algorithm, Codec, Number, auto, begin
from decentral.algorithms.checks import check_clients, check_local_steps, check_non_negative, check_positive
from decentral.algorithms.cohorts import check_cohort_rounds
from decentral.algorithms.facts import Facts
from decentral.algorithms.floors import LOCAL_FLOOR
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.problems.pooled import weights_of
from decentral.random import some_of
from decentral.state import Agents


@dataclass
class State:
    x: Agents
    memory: Memory | None


@dataclass(frozen=True)
class FedAvg(Algorithm):
    """FedAvg: local steps from the common model, then the mean of the local models."""

    local_steps: int = 5
    step_size: Number = AUTO
    penalty: float = 0.0
    clients: int | float = 0
    weights: Literal["equal", "samples"] = "equal"
    sends: Literal["model", "change"] = "model"
    compressor: Codec = PLAIN
    cohort_rounds: int = 1
    name: ClassVar[str] = "fedavg"
    label: ClassVar[str] = "FedAvg"
    lacking_properties: ClassVar[dict[str, str]] = COMPRESSES_MODEL
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = LOCAL_FLOOR
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("fedavg",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    averages_by_samples: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size")
        check_clients(self)
        check_non_negative(self, "penalty")
        check_cohort_rounds(self)

    @property
    def departure(self) -> str:  # type: ignore[override]
        return f"{self.cohort_rounds} rounds per cohort" if self.cohort_rounds > 1 and self.clients else ""

    def tuned(self, facts: Facts) -> FedAvg:
        return replace(
            self, step_size=auto(self.step_size, facts.step / (self.local_steps * (1 + self.penalty / facts.L)))
        )

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        agents = hood.graph.n_agents
        who = some_of(agents, self.clients, hood.seed, k // self.cohort_rounds) if 0 < self.clients < agents else None
        rows = begin(self, s, k, hood, oracle, who)
        x = s.x[rows]
        y = x.copy()
        if self.penalty:
            for t in range(self.local_steps):
                g = oracle(s.memory, y, k, t)
                g += self.penalty * (y - x)
                y -= self.step_size * g  # (1)
        else:
            take_steps(oracle, s.memory, y, k, self.local_steps, self.step_size)  # (1)
        w = None
        pooled = weights_of(oracle.problem)
        if pooled is not None and who is not None:
            y = x + hood.give(pooled[:, None].astype(hood.dtype))[rows] * (y - x)
        elif self.weights == "samples" or pooled is not None:
            w = oracle.problem.counts(y)[rows]
        if self.sends == "model":
            s.x[...] = hood.mean(hood.to_neighbors(self.compressor, y, k), weights=w)  # (2)
        else:
            s.x += hood.mean(hood.to_neighbors(self.compressor, y - x, k), weights=w)
        return s


@dataclass(frozen=True)
class FedProx(FedAvg):
    """FedProx: FedAvg with a penalty μ > 0 that keeps the local models near the common one."""

    penalty: float = 0.1
    name: ClassVar[str] = "fedprox"
    label: ClassVar[str] = "FedProx"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("fedprox",)
