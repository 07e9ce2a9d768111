"""PowerGossip: D-PSGD that mixes each weight matrix along one direction per edge, which power iteration finds. It needs no replicas.

For each weight matrix X, both ends of an edge hold the same unit vectors p and q. They exchange only the products of
their matrices with q. This is enough to mix a rank-one approximation of their difference, and to improve p by a step of
power iteration:

    a_ij = X_i q_ij                                                    -> j : a_ij        (1)
    X_i ← X_i + γ Σ_j w_ij (a_ji − a_ij) q_ijᵀ                                            (2)
    p_ij = ±(a_ji − a_ij)/‖a_ji − a_ij‖         + where i < j, so that p_ij = p_ji        (3)
    x_i ← x_i − η g_i                           after E times (1) to (3)                  (4)

The next iteration does the same with Xᵀ, and with p and q swapped. The gradient g_i is taken before (1).

A tensor counts as a matrix whose rows are its first dimension. Vectors, such as biases, are sent whole and mixed once
per round. A loss that is not a neural network has a single vector, so nothing is compressed.

Args:
    step_size: The step size η > 0. It is 1 with the estimators "momentum" and "adamw", which act as the local
        optimizer.
    mixing_step: The mixing step size γ, which must be positive.
    iterations: The number E of power iterations, at least 1.

State:
    x (n, d): The models of the local agents.
    p, q (m, total rows or columns): The unit vectors of all matrices, for each arc. They are None if the model has no
        matrix.
    sign (m, 1): The sign in (3), for each arc.

Cost of a round:
    An agent computes one gradient, and sends E messages along each arc. A message has one number for each row, or for
    each column, of each matrix.

Convergence:
    Like D-PSGD, PowerGossip converges to a neighborhood of the optimum.

Special cases:
    Without matrices, PowerGossip is D-PSGD. The mixing brings the agents to consensus, and does not change their mean.
    `tests/reductions` checks these properties.

Differences from the paper:
    We follow the authors' code (epfml/powergossip) at rank 1. All edges start from the same random vectors, which is an
    option there. We do not skip the first iteration, because the starting points may differ. If a_ji = a_ij, p keeps
    its value. The step size γ also applies to vectors. The authors train with Nesterov's momentum, while the estimator
    "momentum" is heavy-ball momentum.

References:
    Vogels, Karimireddy, Jaggi. PowerGossip: practical low-rank communication compression in decentralized deep learning.
    NeurIPS 2020. arXiv 2008.01425.
"""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np

from decentral.algorithms.base import AUTO, PLAIN, Algorithm, Number, auto, departure_in
from decentral.algorithms.checks import check_positive
from decentral.algorithms.facts import Facts
from decentral.algorithms.fed_p3 import layers_of
from decentral.errors import ConfigError
from decentral.estimators import Memory, Oracle
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.error_tally import squared_norms
from decentral.neighborhood.message import Message
from decentral.random import Key, Purpose
from decentral.state import Agents, Arcs, Array


@dataclass
class State:
    x: Agents
    p: Arcs | None
    q: Arcs | None
    sign: Arcs
    memory: Memory | None


@dataclass(frozen=True)
class Matrix:
    """Where a weight matrix lies in a row of x, and where its unit vectors lie in a row of p and of q."""

    at: slice
    p: slice
    q: slice

    def of(self, x: Array) -> Array:
        """Return the matrix of each row of x, shape (len(x), rows, columns)."""
        return x[:, self.at].reshape(len(x), self.p.stop - self.p.start, self.q.stop - self.q.start)


@dataclass(frozen=True)
class PowerGossip(Algorithm):
    step_size: Number = AUTO
    mixing_step: float = 1.0
    iterations: int = 1
    name: ClassVar[str] = "powergossip"
    label: ClassVar[str] = "PowerGossip"
    origin: ClassVar[str] = "paper"
    departure = departure_in("mixing_step")
    floor: ClassVar[str | None] = "constant step sizes leave a bias on heterogeneous data"
    cite: ClassVar[tuple[str, ...]] = ("powergossip",)
    step_units: ClassVar[tuple[str, ...] | None] = ()
    overlaps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_positive(self, "step_size", "mixing_step")
        if self.iterations < 1:
            raise ConfigError(f"algorithm.iterations = {self.iterations}: give an integer, at least 1")

    def tuned(self, facts: Facts) -> PowerGossip:
        return replace(self, step_size=auto(self.step_size, 0.1 * facts.step))

    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> State:
        graph, (matrices, _) = hood.graph, tensors_of(oracle)
        sign = np.where(graph.tail < graph.head, 1, -1)[hood.arcs, None].astype(x.dtype)
        p = q = None
        if matrices:
            p = _random_unit_vectors([matrix.p for matrix in matrices], hood, 0)
            q = _random_unit_vectors([matrix.q for matrix in matrices], hood, 1)
        return State(x, p, q, hood.give(sign), oracle.init(x))

    @property
    def sequential_messages(self) -> int:  # type: ignore[override]
        return self.iterations

    def round(self, s: State, k: int, hood: Neighborhood, oracle: Oracle) -> State:
        matrices, vectors = tensors_of(oracle)
        first = _Iteration(s, matrices, vectors, transposed=k * self.iterations % 2 == 1)
        sending = hood.start_ahead(lambda: first.message(k, hood))
        oracle.begin(s.memory, s.x, k)
        g = oracle(s.memory, s.x, k)
        first.mix(hood.finish(sending), self.mixing_step, hood)
        for e in range(1, self.iterations if matrices else 1):
            further = _Iteration(s, matrices, [], transposed=(k * self.iterations + e) % 2 == 1)
            further.mix(hood.exchange(further.message(k, hood)), self.mixing_step, hood)
        s.x -= self.step_size * g  # (4)
        return s


class _Iteration:
    """(1) to (3) for all matrices, and the mixing of these vectors, with one message along each arc."""

    def __init__(self, s: State, matrices: list[Matrix], vectors: list[slice], transposed: bool):
        self.s, self.matrices, self.vectors, self.transposed = s, matrices, vectors, transposed
        # For each matrix: the unit vector that multiplies it, shaped for broadcasting, and the one that (3) replaces.
        self.sides = [_sides(s, matrix, transposed) for matrix in matrices]

    def message(self, k: int, hood: Neighborhood) -> Message:
        x = hood.spread(self.s.x)
        parts = []
        for matrix, (unit, _) in zip(self.matrices, self.sides, strict=True):
            parts.append((matrix.of(x) * unit).sum(axis=1 if self.transposed else 2))
        self.a = np.concatenate([*parts, *(x[:, at] for at in self.vectors)], axis=1)  # (1)
        return hood.along_arcs(PLAIN, self.a, k)

    def mix(self, received: Arcs, mixing_step: float, hood: Neighborhood) -> None:
        s = self.s
        if hood.tally is not None and self.matrices:
            with hood.tally.aside():
                hood.note_errors("arcs", self._errors(hood))
        difference = received - self.a
        weight = mixing_step * hood.weights[:, None]
        start = 0
        move = hood.zeros_arcs(s.x)
        for matrix, (unit, other) in zip(self.matrices, self.sides, strict=True):
            part = difference[:, start : (start := start + other.shape[1])]
            outer = unit * ((weight * part)[:, None, :] if self.transposed else (weight * part)[:, :, None])
            move[:, matrix.at] = outer.reshape(hood.m, matrix.at.stop - matrix.at.start)
            other[...] = _normalized(s.sign * part, other)  # (3)
        for at in self.vectors:
            move[:, at] = weight * difference[:, start : (start := start + at.stop - at.start)]
        s.x += hood.total(move)  # (2)

    def _errors(self, hood: Neighborhood) -> Array:
        """The squared norm of what the projections leave out of X_j − X_i, on each arc. COLLECTIVE."""
        with hood.uncounted():
            models = hood.exchange(hood.to_neighbors(PLAIN, self.s.x, 0))
            apart = hood.heads(models) - hood.spread(self.s.x)
        rests = []
        for matrix, (unit, _) in zip(self.matrices, self.sides, strict=True):
            whole = matrix.of(apart)
            kept = unit * (whole * unit).sum(axis=1 if self.transposed else 2, keepdims=True)
            rests.append((whole - kept).reshape(hood.m, matrix.at.stop - matrix.at.start))
        return squared_norms(np.concatenate(rests, axis=1))


def tensors_of(oracle: Oracle) -> tuple[list[Matrix], list[slice]]:
    """The weight matrices of the model, and where its other tensors lie in a row."""
    matrices, vectors, p, q = [], [], 0, 0
    for at, shape in (tensor for layer in layers_of(oracle) for tensor in layer):
        if len(shape) > 1 and (size := at.stop - at.start):
            matrices.append(Matrix(at, slice(p, p := p + shape[0]), slice(q, q := q + size // shape[0])))
        else:
            vectors.append(at)
    return matrices, vectors


def _sides(s: State, matrix: Matrix, transposed: bool) -> tuple[Array, Array]:
    """Views: q as (m, 1, columns) and p; if transposed, p as (m, rows, 1) and q."""
    assert s.p is not None and s.q is not None
    p, q = s.p[:, matrix.p], s.q[:, matrix.q]
    return (p[:, :, None], q) if transposed else (q[:, None, :], p)


def _random_unit_vectors(places: list[slice], hood: Neighborhood, side: int) -> Arcs:
    """A random unit vector in each of these places, the same on all arcs."""
    row = Key(hood.seed, Purpose.UNITS, 0, np.zeros(1, np.int64), side).normal(places[-1].stop)
    for at in places:
        row[:, at] /= np.linalg.norm(row[:, at])
    rows: Arcs = hood.give(np.repeat(row, hood.m, axis=0).astype(hood.dtype))
    return rows


def _normalized(v: Arcs, fallback: Arcs) -> Arcs:
    """The rows of v with length 1, and those of `fallback` where v is zero."""
    largest = abs(v).max(axis=1, keepdims=True)
    zero = (largest == 0).astype(v.dtype)
    v = v / (largest + zero) + zero * fallback  # so that the squares cannot underflow
    unit: Arcs = v / np.sqrt((v * v).sum(axis=1, keepdims=True))
    return unit
