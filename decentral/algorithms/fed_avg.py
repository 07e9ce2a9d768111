"""FedAvg and FedProx, which differ only in the penalty μ.

    y_i = x ;  y_i ← y_i − η (g_i(y_i) + μ (y_i − x))       τ times                       (1)
    x = Σ_i w_i C(y_i) / Σ_i w_i                                        -> mean : C(y_i)  (2)

Symbols    x (n, d) common model, the same row for all agents;  y (n, d) local models
Parameters local_steps ≥ 1: τ.  step_size > 0: η.  penalty ≥ 0: μ, 0 in FedAvg.  clients: the agents per round.
           weights: w_i = 1 ("equal"), as in the F of all other methods, or the samples of the agent ("samples").
           data.weighting = "samples" implies the latter, and leaves the gradients as they are. With sampled clients it
           instead multiplies each y_i − x by m_i / m̄, because weights that are normalized in each round would be biased.
           compressor: C.  sends "change": C(y_i − x) in place of C(y_i), and x moves by the mean.
           cohort_rounds ≥ 1: the same clients take part in this many consecutive rounds, which a hub can average (see `cohorts`).
Per round  τ gradients, one vector to the mean and one back.
Converges  to a neighborhood of the optimum, O(η τ) where data differ.
Reduces    τ = 1, all agents: gradient descent (tests/reductions).
Differs    FedProx takes τ gradient steps on its local problem, and solves it to no given accuracy.
           cohort_rounds > 1 is our variant, as a baseline for SPPM-AS: the papers draw new clients in every round.

References
    McMahan, Moore, Ramage, Hampson, Agüera y Arcas. Communication-efficient learning of deep networks from decentralized
    data. AISTATS 2017. arXiv 1602.05629.
    Li, Sahu, Zaheer, Sanjabi, Talwalkar, Smith. Federated optimization in heterogeneous networks. MLSys 2020. arXiv 1812.06127.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar, Literal

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Codec, Number, auto, begin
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
