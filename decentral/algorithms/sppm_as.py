"""SPPM-AS (Cohort-Squeeze): each cohort of clients stays for several rounds, in which it approximates a proximal step.

    every K rounds:  S drawn ;  c = x                                                     (1)
    g = Σ_{i∈S} w_i g_i(x) / Σ_{i∈S} w_i + μ (x − c)                    -> mean : g_i(x)  (2)
    x ← x − η g             first round of S;  then, with the changes Δx and Δg since the last round,
    x ← x − max(Δx·Δg/‖Δg‖², η) g                                                         (3)

(2) is the gradient of f_S(x) + (μ/2)‖x − c‖², whose minimum is the proximal point of c for the step 1/μ.

Symbols    x (n, d) common model;  c `center`;  Δx and Δg: from `before` and `slope`
Parameters cohort_rounds ≥ 1: K.  step_size > 0: η.  penalty > 0: μ; with a smaller one a cohort goes further.
           clients: how many are in S.  cohorts: how S is drawn, so that f_S is F on average:
           "nice"        uniformly
           "stratified"  one agent from each of `clients` groups of consecutive agents, for data in which consecutive agents are alike
           "block"       every b-th agent, b = N/clients: a fixed partition, and an agent of each group
Per round  a gradient, a vector to the mean and one back. With a hub, T cohorts cost (c₁ K + c₂) T: see `cohorts`.
Converges  to the optimum where all agents take part; else to a neighborhood, which is smaller for a larger μ, and for strata.
Reduces    K = 1: SGD over clients, which is FedAvg with one local step (tests/reductions).
Differs    the inner solver is our choice: (3) is a Barzilai-Borwein step, where the paper has BFGS, CG and others.
           Strata are not searched for by k-means.

References
    Yi, Kharisov, Sokolov, Richtárik. Cohort squeeze: beyond a single communication round per cohort in cross-device federated learning.
    arXiv 2406.01115.
    Barzilai, Borwein. Two-point step size gradient methods. IMA J. Numer. Anal. 1988.
"""

from __future__ import annotations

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
