"""Quadratic losses f_i(x) = x·Q_i x/2 − c_i·x, whose optimum and constants are known in closed form.

With noise, agent i has the per-sample losses f_ih(x) = f_i(x) − e_ih·x, where the e_ih sum to zero over h. Without
noise, f_i is its only sample.
"""

from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from decentral.errors import ConfigError, ProblemError
from decentral.problems.base import OwnData, Problem, eigenvalues, samples_of
from decentral.problems.sides import row_dots
from decentral.random import Key, Purpose
from decentral.state import Agents, Array


@dataclass(frozen=True)
class QuadraticLoss:
    """The keys of the [problem] table for random quadratics.

    Attributes:
        d: The dimension.
        L, mu: The eigenvalues of each Q_i lie in [mu, L], where 0 < mu ≤ L.
        distance: The norm of the optimum x*. With 0, it results from random c_i.
        heterogeneity: The mean of ‖∇f_i(x*)‖² over the agents. It requires `distance`.
        alike: Whether all Q_i are equal.
        noise: The variance of a per-sample gradient, the mean of ‖∇f_ih(x) − ∇f_i(x)‖². It does not depend on x.
        samples: The number of samples per agent, if there is noise.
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
                f"problem.samples = {self.samples}: give an integer from 2 to 2^24 - 1. It is used only if the problem has noise"
            )


@dataclass(eq=False)
class Quadratic(Problem):
    """Random quadratics, one for each agent, whose optimum is known in closed form.

    The `coefficients` of this problem are full per-sample gradients.

    Args:
        Q: The symmetric matrices of the local agents, shape (n, d, d).
        c: Their linear terms, shape (n, d).
        e: The noise of their samples, shape (S, d). It has no rows if there is no noise.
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
        samples = max(1, len(self.e) // self.n)
        self.sizes, self.ptr = np.full(self.n, samples), samples * np.arange(self.n + 1)

    @classmethod
    def build(cls, own: OwnData, table: QuadraticLoss) -> Quadratic:
        return random_quadratic(table, own.seed, own.agents, own.dtype, own.everybody)

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        d = table["d"]
        noise = d * table["samples"] if table["noise"] > 0 else 0
        return d, 2 * d**2 + noise  # Q is copied to compute its eigenvalues.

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
        return 0.5 * row_dots(g, points) - points @ c, g - c

    def _own_losses(self, x: Agents) -> Array:
        """Return f_i(x_i) of each agent, shape (n,)."""
        return row_dots(0.5 * np.matmul(self.Q, x[:, :, None])[:, :, 0] - self.c, x)

    def hessian(self, point: Array) -> Array:
        return self.Q.sum(axis=0)  # type: ignore[no-any-return]

    def constants(self) -> tuple[Array, Array, Array]:
        spectrum = eigenvalues(self.Q)
        return spectrum[:, -1], np.maximum(spectrum[:, 0], 0.0), spectrum[:, -1]


def random_quadratic(table: QuadraticLoss, seed: int, own: Array, dtype: str, everybody: int = 0) -> Quadratic:
    """Draw the quadratics of the agents `own`, out of `everybody` agents in total.

    Q_i = H diag(λ) H for a random reflection H. The λ are uniform in [mu, L], and include both ends if d > 1.

    Without a `distance`, c_i is uniform. Otherwise x* is a random point at that distance, and the gradients ∇f_i(x*)
    are random and sum to zero over all agents.
    """
    d, n = table.d, len(own)
    drawn = np.zeros(n, np.int64) if table.alike else np.asarray(own, np.int64)
    draws = Key(seed, Purpose.SYNTHETIC, 0, drawn).uniform(3 * d).reshape(n, 3, d)
    Q = np.empty((n, d, d))
    for row in range(n):
        spectrum = table.mu + (table.L - table.mu) * draws[row, 0]
        if d > 1:
            spectrum[spectrum.argmin()], spectrum[spectrum.argmax()] = table.mu, table.L
        v = 2 * draws[row, 1] - 1
        H = np.eye(d) - 2 * np.outer(v, v) / (v @ v)
        Q[row] = (H * spectrum) @ H
        Q[row] = (Q[row] + Q[row].T) / 2
    if table.alike:
        draws[:, 2] = Key(seed, Purpose.SYNTHETIC, 2, np.asarray(own, np.int64)).uniform(d)
    c = 2 * draws[:, 2] - 1
    if table.distance:
        offsets = Key(seed, Purpose.SYNTHETIC, 1, np.arange(everybody + 1)).uniform(d) - 0.5
        optimum, g = offsets[-1], offsets[:-1] - offsets[:-1].mean(axis=0)
        size = np.sqrt((g**2).sum() / max(everybody, 1))
        g *= np.sqrt(table.heterogeneity) / size if size else 0.0
        c = Q @ (table.distance * optimum / np.linalg.norm(optimum)) + g[own]
    e: Array = np.empty((0, d))
    if table.noise:
        e = Key(seed, Purpose.SYNTHETIC, 3, np.asarray(own, np.int64)).uniform(table.samples * d).reshape(n, -1, d)
        e -= e.mean(axis=1, keepdims=True)
        e *= np.sqrt(table.noise / (e**2).sum(axis=2).mean(axis=1))[:, None, None]
    return Quadratic(Q.astype(dtype), c.astype(dtype), e.reshape(-1, d).astype(dtype))
