"""RelaySGD: agents relay sums along a tree, so that each averages all models, the distant ones with a delay.

    y_i = (x_i − η g_i(x_i), 1)                                                           (1)
    m_ij = y_i + Σ_{k≠j} m_ki                                           -> j : m_ij       (2)
    (s, n) = y_i + Σ_j m_ji ;  x_i ← s / n                                                (3)

Symbols    x (n, d) iterate;  heard (m, d + 1) m_ji on the arc i→j: the sum of the models behind j, and their number
Parameters step_size > 0: η, which must shrink as the diameter of the tree grows.
Per round  one gradient, one exchange of d + 1 numbers on each arc.
Converges  to the optimum with constant steps and full gradients, also where data differ.
Reduces    the graph of two agents: centralized gradient descent (tests/reductions).
Differs    until the sums have crossed the tree, the authors' code (epfml/relaysgd) by default counts each missing model as the starting
           point, where (3) leaves it out. That code can also divide the entries between two trees; here there is one.
           For local momentum use estimator "momentum" (docs/networks.md).

References
    Vogels, He, Koloskova, Karimireddy, Lin, Stich, Jaggi. RelaySum for decentralized deep learning on heterogeneous data.
    NeurIPS 2021. Algorithm 1.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import sqrt
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.estimators.steps import take_steps
from decentral.neighborhood import Neighborhood
from decentral.state import Agents, Arcs


@dataclass
class State:
    x: Agents
    heard: Arcs
    memory: Memory | None


@dataclass(frozen=True)
class RelaySGD(Algorithm):
    step_size: Number = AUTO
    name: ClassVar[str] = "relay-sgd"
    label: ClassVar[str] = "RelaySGD"
    origin: ClassVar[str] = "paper"
    cite: ClassVar[tuple[str, ...]] = ("relay-sgd",)
    trees: ClassVar[bool] = True
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_positive(self, "step_size")

    def tuned(self, facts: Facts) -> RelaySGD:
        if facts.edges != facts.agents - 1:
            raise ConfigError(
                "RelaySGD needs a tree, such as path, star or tree; "
                f"this graph has {facts.edges} edges for {facts.agents} agents"
            )
        return replace(self, step_size=auto(self.step_size, facts.step * min(0.5, sqrt(facts.l_l))))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        return State(x, hood.zeros_arcs(_with_count(x)), oracle.init(x))

    def rescale(self, s: State, ratio: float, hood: Neighborhood) -> None:
        """At the optimum, a relayed sum differs from its count times x by a multiple of the step size."""
        sums = s.heard[:, :-1]
        sums *= ratio
        sums += (1 - ratio) * s.heard[:, -1:] * hood.spread(s.x)

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        oracle.begin(s.memory, s.x, k)
        take_steps(oracle, s.memory, s.x, k, 1, self.step_size)
        y = _with_count(s.x)  # (1)
        m = hood.spread(y + hood.total(s.heard)) - s.heard  # (2)
        s.heard = hood.exchange(hood.along_arcs(PLAIN, m, k))
        y += hood.total(s.heard)  # (3)
        s.x = np.divide(y[:, :-1], y[:, -1:], out=s.x)
        return s


def _with_count(x: Agents) -> Agents:
    """Return x with a 1 appended to each row."""
    y = np.zeros_like(x, order="C", shape=(len(x), x.shape[1] + 1))
    y[:, :-1], y[:, -1] = x, 1
    return y
