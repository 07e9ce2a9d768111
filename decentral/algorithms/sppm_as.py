"""SPPM-AS (Cohort-Squeeze): each cohort of clients stays for several rounds, in which it approximates a proximal step.

The server draws a cohort S of clients, and keeps it for K rounds. In these rounds it minimizes f_S(x) + (μ/2)‖x − c‖²,
where f_S is the cohort's mean loss and c is the model with which the cohort began. The minimizer is the proximal point
of c for the step size 1/μ, and g in (2) is the gradient:

    every K rounds:  S drawn ;  c = x                                                     (1)
    g = Σ_{i∈S} w_i g_i(x) / Σ_{i∈S} w_i + μ (x − c)                    -> mean : g_i(x)  (2)
    x ← x − η g                             in the first round of S
    x ← x − max(Δx·Δg/‖Δg‖², η) g           in its other rounds                           (3)

In (3), Δx and Δg are the changes of x and g since the previous round. The weights w_i are equal, except that stratified
sampling weights a client by the size of its group.

Args:
    cohort_rounds: The number K of rounds for each cohort, at least 1.
    step_size: The step size η, which must be positive.
    penalty: The penalty μ > 0. With a smaller one, a cohort moves the model further.
    clients: The number of clients in S.
    cohorts: How S is drawn. In each case, the expectation of f_S is the global loss. "nice" draws uniformly.
        "stratified" draws one agent from each of `clients` groups of consecutive agents, and suits data in which
        consecutive agents are alike. "block" takes every b-th agent, with b = ⌈N/clients⌉, so the cohorts form a fixed
        partition, and each has an agent of every group.

State:
    x (n, d): The common model, which is the same in every row.
    center (n, d): The center c.
    before, slope (n, d): The x and g of the previous round, which give Δx and Δg.

Cost of a round:
    A client computes one gradient, sends one vector to the server, and receives one. If a hub averages the rounds of a
    cohort, T cohorts cost (c₁ K + c₂) T. Here c₁ is `time.t_c`, the price of an exchange with the hub, and c₂ is
    `time.t_server`, that of one between hub and server.

Convergence:
    If all agents take part, SPPM-AS converges to the optimum. Otherwise it converges to a neighborhood, which is
    smaller with a larger μ, and with stratified sampling.

Special cases:
    With K = 1, SPPM-AS is SGD over the clients, which is FedAvg with one local step. `tests/reductions` checks this.

Differences from the paper:
    We chose the inner solver: (3) is a Barzilai-Borwein step, where the paper uses BFGS, conjugate gradients and
    others. We do not find the groups by k-means.

References:
    Yi, Kharisov, Sokolov, Richtárik. Cohort squeeze: beyond a single communication round per cohort in cross-device federated learning.
    arXiv 2406.01115.
    Barzilai, Borwein. Two-point step size gradient methods. IMA J. Numer. Anal. 1988.
"""

from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, begin
from decentral.algorithms.checks import check_clients, check_positive
from decentral.algorithms.cohorts import check_cohort_rounds
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.random import Key, Purpose, some_of
from decentral.state import Agents, Array


@dataclass
class State:
    x: Agents
    center: Agents
    before: Agents
    slope: Agents
    memory: Memory | None


@dataclass(frozen=True)
class SPPMAS(Algorithm):
    cohort_rounds: int = 5
    step_size: Number = AUTO
    penalty: Number = AUTO
    clients: int | float = 0
    cohorts: Literal["nice", "stratified", "block"] = "nice"
    name: ClassVar[str] = "sppm-as"
    label: ClassVar[str] = "SPPM-AS"
    origin: ClassVar[str] = "reading"
    common: ClassVar[bool] = True
    changing: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("sppm-as",)

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "penalty")
        check_clients(self)
        check_cohort_rounds(self)
        if self.clients % 1 and self.cohorts != "nice":
            raise ConfigError(f'algorithm.clients = {self.clients}: give an integer, or cohorts = "nice"')
        if self.clients:
            object.__setattr__(
                self,
                "floor",
                "each cohort of clients minimizes its own loss, whose optimum differs from the global one",
            )

    def tuned(self, facts: Facts) -> SPPMAS:
        step = auto(self.step_size, facts.step / 1.01)  # the penalty raises the curvature to L + μ
        return replace(self, step_size=step, penalty=auto(self.penalty, 0.01 / step))

    def cohort(self, agents: int, seed: int, number: int) -> tuple[Array | None, Array | None]:
        """Return the mask (N,) of a cohort's members, or None for all, and their weights (N,), or None if they are equal."""
        if not 0 < self.clients < agents:
            return None, None
        if self.cohorts == "nice":
            return some_of(agents, self.clients, seed, number), None
        ids, clients = np.arange(agents), int(self.clients)
        draws = Key(seed, Purpose.CLIENTS, number, ids).uniform(1)[:, 0]
        if self.cohorts == "block":  # the block of a random agent, so that larger blocks are drawn more often
            blocks = -(-agents // clients)
            return ids % blocks == np.argmin(draws) % blocks, None
        stratum = ids * clients // agents
        who = np.zeros(agents, bool)
        who[np.lexsort((draws, stratum))[np.searchsorted(stratum, np.arange(clients))]] = True
        return who, np.bincount(stratum)[stratum] if agents % clients else None

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, x.copy(), x.copy(), np.zeros_like(x), oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        who, weights = self.cohort(hood.graph.n_agents, hood.seed, k // self.cohort_rounds)
        rows = begin(self, s, k, hood, oracle, who)
        first = k % self.cohort_rounds == 0
        if first:
            s.center[...] = s.x  # (1)
        w = None if weights is None else hood.give(weights[hood.agents, None].astype(hood.dtype))[rows]
        q = hood.to_neighbors(PLAIN, oracle(s.memory, s.x[rows], k), k)
        g = hood.mean(q, weights=w) + self.penalty * (s.x - s.center)  # (2)
        step: Any = self.step_size
        if not first:
            dx, dg = s.x - s.before, g - s.slope
            curvature, squared = (dx * dg).sum(axis=1, keepdims=True), (dg * dg).sum(axis=1, keepdims=True)
            step = np.maximum(curvature / np.maximum(squared, float(np.finfo(dx.dtype).tiny)), step)
        s.before[...], s.slope[...] = s.x, g
        s.x -= step * g  # (3)
        return s
