"""Quadratics f_i(x) = x·Q_i x/2 − c_i·x: the problem whose every answer is a formula.

With noise each has samples f_ih(x) = f_i(x) − e_ih·x, whose e_ih sum to zero; else it is its only sample.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from decentral.errors import ConfigError, ProblemError
from decentral.problems.base import OwnData, Problem, eigenvalues, samples_of
from decentral.random import Key, Purpose
from decentral.state import Agents, Array


@dataclass(frozen=True)
class QuadraticLoss:
    """Random Q_i with eigenvalues in [mu, L] and random c_i, from (seed, agent). Raises ConfigError unless 0 < mu ≤ L.

    distance : ‖x*‖, from the start at zero to the optimum; 0: as the c_i happen to have it
    heterogeneity : the mean over agents of ‖∇f_i(x*)‖², where there is a distance
    alike : all Q_i are equal
    noise : σ², the mean over the `samples` of an agent of ‖∇f_ih(x) − ∇f_i(x)‖², the same at every x
    """

    d: int = 10
    L: float = 1.0
    mu: float = 0.1
    distance: float = 0.0
    heterogeneity: float = 0.0
    alike: bool = False
    noise: float = 0.0
    samples: int = 100

    def __post_init__(self) -> None:
        if not (self.d >= 1 and 0 < self.mu <= self.L < float("inf")):
            raise ConfigError(f"problem: d = {self.d}, mu = {self.mu}, L = {self.L}: give d ≥ 1 and 0 < mu ≤ L")
        for name in ("distance", "heterogeneity", "noise"):
            if not 0 <= getattr(self, name) < float("inf"):
                raise ConfigError(f"problem.{name} = {getattr(self, name)}: give a finite number, at least 0")
        if self.heterogeneity and not self.distance:
            raise ConfigError("problem.heterogeneity also needs problem.distance, e.g. distance = 10")
        if not 2 <= self.samples < 1 << 24:
            raise ConfigError(
                f"problem.samples = {self.samples}: give an integer of at least 2. It is used only if the problem has noise"
            )


@dataclass(eq=False)
class Quadratic(Problem):
    """Random quadratics, one for each agent: every answer is a formula.

    Q (n, d, d) symmetric, c (n, d) for the own agents, e (S, d) of their samples, which has no rows where there is no noise.
    A coefficient is the gradient itself.
    """

    Q: Array
    c: Array
    e: Array = field(default_factory=lambda: np.empty((0, 0)))
    name: ClassVar[str] = "quadratic"
    label: ClassVar[str] = "random quadratics"
    convex: ClassVar[bool] = True
    makes_data: ClassVar[bool] = True
    table: ClassVar[type | None] = QuadraticLoss
    arrays: ClassVar[tuple[str, ...]] = ("Q", "c", "e")
    n: int = field(init=False)
    d: int = field(init=False)
    sizes: Array = field(init=False)
    ptr: Array = field(init=False)

    def __post_init__(self) -> None:
        if self.Q.ndim != 3 or self.Q.shape[1:] != (self.c.shape[1],) * 2 or len(self.Q) != len(self.c):
            raise ProblemError(f"a quadratic needs Q (n, d, d) and c (n, d), not {self.Q.shape} and {self.c.shape}")
        self.n, self.d = self.c.shape
        each = max(1, len(self.e) // self.n)
        self.sizes, self.ptr = np.full(self.n, each), each * np.arange(self.n + 1)

    @classmethod
    def build(cls, own: OwnData, table: QuadraticLoss) -> Quadratic:
        return random_quadratic(table, own.seed, own.agents, own.dtype, own.everybody)

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        # Q, and a copy for its eigenvalues
        return table["d"], 2 * table["d"] ** 2 + table["d"] * table["samples"] * (table["noise"] > 0)

    def some(self, who: Array) -> Quadratic:
        return Quadratic(self.Q[who], self.c[who], self.e[np.repeat(who, self.sizes)] if len(self.e) else self.e)

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        g = np.matmul(self.Q, x[:, :, None])[:, :, 0] - self.c
        if index is None:
            return (g[:, None] - self.e.reshape(self.n, -1, self.d)).reshape(-1, self.d) if len(self.e) else g
        if not len(self.e):
            batch: Array = np.empty_like(g, order="C", shape=(*index.shape, self.d))
            batch[...] = g[:, None]
            return batch
        return g[:, None] - self.e[samples_of(self.ptr, index)]

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        if index is None and not len(self.e):
            return coefficients.copy()
        return coefficients.reshape(self.n, -1, self.d).sum(axis=1)

    def regularizer(self, x: Agents) -> float:
        return 0.0

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        Q, c = self.Q.sum(axis=0), self.c.sum(axis=0)
        g = points @ Q
        return 0.5 * np.einsum("kd,kd->k", g, points) - points @ c, g - c

    def hessian(self, point: Array) -> Array:
        return np.asarray(self.Q.sum(axis=0))

    def constants(self) -> tuple[Array, Array, Array]:
        found = eigenvalues(self.Q)
        return found[:, -1], np.maximum(found[:, 0], 0.0), found[:, -1]


def random_quadratic(table: QuadraticLoss, seed: int, own: Array, dtype: str, everybody: int = 0) -> Quadratic:
    """Q_i = H diag(λ) H with λ uniform in [mu, L], both ends included where d > 1, and H a random reflection.

    c_i is uniform, or Q_i x* − g_i with a random x* at the distance, and random ∇f_i(x*) = g_i of `everybody` whose sum is zero.
    """
    d, n = table.d, len(own)
    drawn = np.zeros(n, np.int64) if table.alike else np.asarray(own, np.int64)
    draws = Key(seed, Purpose.SYNTHETIC, 0, drawn).uniform(3 * d).reshape(n, 3, d)
    Q = np.empty((n, d, d))
    for row in range(n):
        eigenvalues = table.mu + (table.L - table.mu) * draws[row, 0]
        if d > 1:
            eigenvalues[eigenvalues.argmin()], eigenvalues[eigenvalues.argmax()] = table.mu, table.L
        v = 2 * draws[row, 1] - 1
        H = np.eye(d) - 2 * np.outer(v, v) / (v @ v)
        Q[row] = (H * eigenvalues) @ H
        Q[row] = (Q[row] + Q[row].T) / 2
    if table.alike:
        draws[:, 2] = Key(seed, Purpose.SYNTHETIC, 2, np.asarray(own, np.int64)).uniform(d)
    c = 2 * draws[:, 2] - 1
    if table.distance:
        apart = Key(seed, Purpose.SYNTHETIC, 1, np.arange(everybody + 1)).uniform(d) - 0.5
        optimum, g = apart[-1], apart[:-1] - apart[:-1].mean(axis=0)
        size = np.sqrt((g**2).sum() / max(everybody, 1))
        g *= np.sqrt(table.heterogeneity) / size if size else 0.0
        c = Q @ (table.distance * optimum / np.linalg.norm(optimum)) + g[own]
    e: Array = np.empty((0, d))
    if table.noise:
        e = Key(seed, Purpose.SYNTHETIC, 3, np.asarray(own, np.int64)).uniform(table.samples * d).reshape(n, -1, d)
        e -= e.mean(axis=1, keepdims=True)
        e *= np.sqrt(table.noise / (e**2).sum(axis=2).mean(axis=1))[:, None, None]
    return Quadratic(Q.astype(dtype), c.astype(dtype), e.reshape(-1, d).astype(dtype))
