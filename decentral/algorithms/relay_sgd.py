"""RelaySGD: agents relay sums along a tree, so that each averages all models, the distant ones with a delay.

Each agent takes a gradient step, and appends the count 1 to the result. To each neighbor it sends the sum of this
vector and the last messages of its other neighbors. Its new model is the sum s of all models that have reached it,
divided by their number n:

    y_i = (x_i − η g_i(x_i), 1)                                                           (1)
    m_ij = y_i + Σ_{k≠j} m_ki                                           -> j : m_ij       (2)
    (s, n) = y_i + Σ_j m_ji ;  x_i ← s / n                                                (3)

The graph must be a tree. For local momentum, use the estimator "momentum" (docs/networks.md).

Args:
    step_size: The step size η > 0, which must shrink as the diameter of the tree grows.

State:
    x (n, d): The models of the local agents.
    heard (m, d + 1): The last message m_ji, stored on the arc from i to j. It has the sum of the models on j's side of
        the tree, and their number.

Cost of a round:
    An agent computes one gradient, and sends d + 1 numbers along each arc.

Convergence:
    With a constant step size and full gradients, RelaySGD converges to the optimum, also on heterogeneous data.

Special cases:
    With two agents, RelaySGD is centralized gradient descent. `tests/reductions` checks this.

Differences from the paper:
    Until the sums have crossed the tree, (3) leaves out the missing models. By default, the authors' code
    (epfml/relaysgd) counts each as the starting point. That code can also divide the parameters between two trees, and
    we use one.

References:
    Vogels, He, Koloskova, Karimireddy, Lin, Stich, Jaggi. RelaySum for decentralized deep learning on heterogeneous data.
    NeurIPS 2021. Algorithm 1.
"""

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
    ignores_mixing: ClassVar[bool] = True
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
