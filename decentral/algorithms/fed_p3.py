"""FedP3: FedAvg for neural networks, in which a client sends only some layers, and receives the others pruned.

Each client trains its own model x_i, and owns some of its layers. A layer is, for example, a convolution with its bias.
The server averages each layer l over its owners. They receive the mean W_l, and the other clients a pruned copy:

    x_i ← x_i − η Q_i (g_i(Q_i x_i) + σ ξ_i)                            τ times                 (1)
    W_l = mean of x_i,l over those who own layer l                      -> mean : x_i,l         (2)
    x_i,l = W_l  where i owns l,  else P(W_l)                           <- P(W_l)               (3)

The pruning P keeps all biases, and the weights of largest magnitude in each tensor. The mask Q_i keeps the first units
of each layer but the last, with their weights and biases. The noise ξ_i is standard normal, and is drawn in each step.

Args:
    local_steps: The number τ of local steps, at least 1.
    step_size: The step size η, which must be positive.
    keep: The share of weights that P keeps, in (0, 1].
    owned: The number of consecutive layers that a client owns, or 0 for all. Every client also owns the last layer.
    own_head: Whether each client keeps its own last layer, and does not send it.
    width: The smallest share of units that Q_i keeps, in (0, 1]. Each step draws a share between `width` and 1.
    fixed_width: Whether that share is always `width`.
    noise: The standard deviation σ of the noise, at least 0.
    clip: The norm C to which g_i is clipped, or 0 for no clipping.

State:
    x (n, d): The models of the local agents.

Cost of a round:
    A client computes τ gradients. It sends the layers that it owns, and receives all layers.

Convergence:
    FedP3 converges to a neighborhood of the optimum.

Privacy:
    With `clip` and `noise`, the method protects against an observer of the messages who does not know the run's seed,
    from which ξ is drawn. Changing a client's samples moves g_i by at most 2C. So K rounds are (ε, δ)-locally
    differentially private, with ε = ρ + 2 √(ρ log 1/δ) and ρ = 2 τ K (C/σ)² (Bun and Steinke).

Special cases:
    If every client owns all layers, FedP3 is FedAvg, bit for bit. `tests/reductions` checks this. It is the case for a
    network with at most `owned` + 1 layers. A loss that is not a neural network counts as one layer.

Differences from the paper:
    The authors' code behaves like `own_head = true`, while our default shares the last layer too. You give σ, and it is
    not computed from ε and δ.

References:
    Yi, Gazagnadou, Richtárik, Lyu. FedP3: federated personalized and privacy-friendly network pruning under model heterogeneity.
    ICLR 2024. arXiv 2404.09816.
    Bun, Steinke. Concentrated differential privacy: simplifications, extensions, and lower bounds. TCC 2016. arXiv 1605.02065.
"""

from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto
from decentral.algorithms.checks import check_local_steps, check_non_negative, check_positive
from decentral.algorithms.facts import Facts
from decentral.compressors import TopK
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.random import Key, Purpose
from decentral.state import Agents, Array


@dataclass
class State:
    x: Agents
    memory: Memory | None


@dataclass(frozen=True)
class FedP3(Algorithm):
    local_steps: int = 5
    step_size: Number = AUTO
    owned: int = 2
    keep: float = 0.9
    own_head: bool = False
    width: float = 1.0
    fixed_width: bool = False
    noise: float = 0.0
    clip: float = 0.0
    name: ClassVar[str] = "fedp3"
    label: ClassVar[str] = "FedP3"
    origin: ClassVar[str] = "paper"
    common: ClassVar[bool] = True
    floor: ClassVar[str | None] = "local steps and pruned layers leave a bias"
    changing: ClassVar[bool] = True
    sparse: ClassVar[bool] = True
    personalized: ClassVar[bool] = True
    cite: ClassVar[tuple[str, ...]] = ("fedp3",)
    step_units: ClassVar[tuple[str, ...] | None] = ()

    def __post_init__(self) -> None:
        check_local_steps(self)
        check_positive(self, "step_size")
        if self.owned < 0:
            raise ConfigError(
                f"algorithm.owned = {self.owned}: give the number of layers that an agent sends, or 0 for all"
            )
        for name in ("keep", "width"):
            if not 0 < getattr(self, name) <= 1:
                raise ConfigError(f"algorithm.{name} = {getattr(self, name)}: give a number above 0 and at most 1")
        check_non_negative(self, "noise", "clip")

    def tuned(self, facts: Facts) -> FedP3:
        return replace(self, step_size=auto(self.step_size, facts.step / self.local_steps))

    def check(self, facts: Facts) -> list[str]:
        if self.noise and not self.clip:
            return ["algorithm.noise gives no differential privacy without gradient clipping: set algorithm.clip"]
        return []

    def owners(self, layer: int, layers: int, agents: int) -> Array | None:
        """Return the mask (N,) of the agents that own a layer, or None if all do. Every layer has at least one owner."""
        others = layers - 1
        owned = max(self.owned, -(-others // agents))
        if layer == others or not 0 < self.owned or owned >= others:
            return None
        first = np.arange(agents) * others // agents
        mine: Array = (layer - first) % others < owned
        return mine

    def units(self, k: int, t: int, hood: Neighborhood, oracle: Oracle) -> Any:
        """Return Q_i of local step t as ones and zeros of shape (n, d), or the number 1 if all units are trained."""
        if self.width == 1:
            return 1
        share = Key(hood.seed, Purpose.UNITS, k, hood.agents, t).uniform(1) * (not self.fixed_width)
        share = self.width + (1 - self.width) * share
        kept = np.ones((hood.n, oracle.problem.d), hood.dtype)
        for tensors in layers_of(oracle)[:-1]:
            for at, (units, *_) in tensors:
                unit = np.arange(at.stop - at.start) * units // (at.stop - at.start)
                kept[:, at] = unit < np.ceil(share * units)
        return hood.give(kept)

    def private(self, g: Agents, k: int, t: int, hood: Neighborhood) -> Agents:
        """Clip the gradients of local step t and add noise to them, in place."""
        if self.clip:
            g /= np.maximum(1, np.linalg.norm(g, axis=1, keepdims=True) / self.clip)
        if self.noise:
            g += hood.give(
                (self.noise * Key(hood.seed, Purpose.NOISE, k, hood.agents, t).normal(g.shape[1])).astype(hood.dtype)
            )
        return g

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        if self.own_head and len(layers_of(oracle)) == 1:
            raise ConfigError(
                "algorithm.own_head = true leaves nothing to send: it needs a network with at least two layers"
            )
        return State(x, oracle.init(x))

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        hood.take_part(None)
        oracle.begin(s.memory, s.x, k)
        for t in range(self.local_steps):
            Q = self.units(k, t, hood, oracle)
            s.x -= self.step_size * Q * self.private(oracle(s.memory, Q * s.x, k, t), k, t, hood)  # (1)
        layers, vectors = layers_of(oracle), hood.vectors
        for number, tensors in enumerate(layers[: len(layers) - self.own_head]):
            who = self.owners(number, len(layers), hood.graph.n_agents)
            layer = slice(tensors[0][0].start, tensors[-1][0].stop)
            hood.take_part(who)
            W = hood.mean(hood.to_neighbors(PLAIN, s.x[:, layer], k))  # (2)
            s.x[:, layer] = W
            if who is None:
                continue
            hood.take_part(~who)
            others = hood.give(~who[hood.agents, None]).astype(hood.dtype)
            for at, shape in tensors:  # (3)
                whole = W[:, at.start - layer.start : at.stop - layer.start]
                P = TopK(fraction=self.keep) if len(shape) > 1 and self.keep < 1 else PLAIN
                s.x[:, at] -= others * (whole - hood.tell(P, whole, k))
        hood.vectors = vectors + 1  # all layers together count as one vector
        return s


def layers_of(oracle: Oracle) -> list[list[tuple[slice, tuple[int, ...]]]]:
    """Return the slices and shapes of each layer's tensors. A problem that is not a neural network has one layer."""
    return getattr(oracle.problem, "layers", [[(slice(0, oracle.problem.d), (oracle.problem.d,))]])
