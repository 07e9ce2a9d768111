"""The quadratic surrogate of a problem, on which a round takes microseconds.

Near the optimum, each f_i is modelled as a quadratic in r orthonormal directions V (r, d):

    f_i(x) ≈ y·B_i y/2 − c_i·y + m ‖x − Vᵀy‖²/2,    y = V x,    B_i = V ∇²f_i Vᵀ,    m the mean curvature elsewhere    (1)

L-BFGS finds the point of the expansion. V spans the steepest directions of the steepest agents, which determine
stability, and iterates of L-BFGS, whose last ones differ in the flat directions that determine the rounds. The rest are
Krylov vectors of the mean Hessian. Hessian-vector products are finite differences of gradients.

The surrogate's zero is the start of the trials. On a nonconvex loss, the optimum is the local one that L-BFGS approaches.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from decentral import kernels
from decentral.algorithms.facts import Facts
from decentral.autotune.constants import DIRECTIONS, MAX_COLUMNS, MAX_DATA_ENTRIES, MIN_COLUMNS, POWER_ITERATIONS, WIDTH
from decentral.data import sparse
from decentral.problems import Problem
from decentral.problems.linear_models import LeastSquares, Logistic
from decentral.problems.pooled import objective, with_mean_size
from decentral.problems.softmax import Softmax
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

Losses = Callable[[Array, int], Problem]
"""Builds the float64 losses of the given agents on every k-th of their samples. Its arguments are the agents and k."""
LINEAR_MODELS = (LeastSquares, Logistic, Softmax)
ROWS_PER_CLASS = 200
"""With far fewer, the classes of a subsample are nearly separable, and its loss is too flat."""
MAX_HESSIAN_ENTRIES = 70_000
"""The most entries of all the surrogate's Hessians together, so that a gradient takes microseconds."""
LBFGS_MEMORY = 12
"""The number of curvature pairs that L-BFGS keeps."""
SKETCH_COLUMNS = (1024, 8192)
"""The minimum and maximum number of columns into which the features of sparse data are hashed."""


class Curvature(NamedTuple):
    """`L` is the largest curvature of an agent near the optimum, and `mu` the mean rate of the gradient flow to the target."""

    L: float
    mu: float


class Quadratics:
    """The losses (1) of all agents. They are their own oracle, with full gradients.

    Attributes:
        L: The largest curvature of any f_i.
        captured: The fraction of the heterogeneity Σ ‖∇f_i − ∇F‖² that lies in the span of V.
    """

    def __init__(self, B: Array, c: Array, V: Array, m: float, captured: float = 1.0):
        self.n, self.d, self.rank, self.captured = len(B), V.shape[1], len(V), captured
        self.problem, self.evaluations = self, np.zeros(len(B))  # the attributes of an oracle
        self.who: Array | None = None
        self.L = float(np.linalg.eigvalsh(B)[:, -1].max())
        values, modes = np.linalg.eigh(B.mean(axis=0))
        self.modes, self.curvatures = modes.T @ V, np.maximum(np.append(values, m), 1e-12 * self.L)
        self.linear = c.mean(axis=0) @ modes
        self.optimum = np.where(values > 1e-9 * self.L, self.linear / self.curvatures[:-1], 0.0) @ self.modes
        self.full_rank = len(V) == self.d  # then y = x saves the rotations
        if self.full_rank:
            B, c, V, m = V.T @ B @ V, c @ V, np.eye(self.d), 0.0
        self.B, self.c, self.V, self.m = B - m * np.eye(len(V)), c, V, m  # the quadratic form is y·B_i y + m ‖x‖²
        self._rows, self._ends = self.B.reshape(-1, len(V)), np.arange(self.n + 1) * len(V)
        self._Vt = np.ascontiguousarray(V.T)
        self._spectra: Any = None

    def init(self, x: Agents) -> None:
        return None

    def begin(self, memory: None, x: Agents, k: int, who: Array | None = None) -> None:
        self.who = who

    def __call__(self, memory: None, x: Agents, k: int, t: int = 0) -> Agents:
        if self.who is None:
            return self.estimate(x)
        rows = np.zeros((len(self.who), x.shape[1]))
        rows[self.who] = x
        return self.estimate(rows)[self.who]

    def constants(self) -> tuple[Array, Array, Array]:
        """See `Problem`."""
        if self._spectra is None:
            self._spectra = np.linalg.eigvalsh(self.B) + self.m
        return self._spectra[:, -1], self._spectra[:, 0], self._spectra[:, -1]

    def counts(self, x: Array) -> Array:
        """Return equal numbers of samples, because the surrogate already has any weights of the agents."""
        return np.ones((self.n, 1))

    def estimate(self, x: Agents) -> Agents:
        y = x if self.full_rank else x @ self._Vt
        if kernels.c is None:
            g = np.matmul(self.B, y[:, :, None])[:, :, 0]
        else:
            g = np.empty(y.shape)
            kernels.c.glm_combine(self._rows, self._ends, None, y.ravel(), g)  # matmul calls BLAS once per agent
        g -= self.c
        if not self.full_rank:
            g = g @ self.V
            g += self.m * x
        return g

    def error_parts(self, x: Array, metric: str) -> Array:
        """Split the error of x (d,) into r + 1 parts: along each eigenvector of the mean Hessian, and outside V.

        The error is F(x) − F* if `metric` is "gap", and otherwise ‖∇F(x)‖².
        """
        y, parts = self.modes @ x, np.zeros(len(self.curvatures))
        parts[:-1] = (self.curvatures[:-1] * y - self.linear) ** 2
        if not self.full_rank:
            rest = x - y @ self.modes
            parts[-1] = self.m**2 * (rest @ rest)
        return parts / (2 * self.curvatures) if metric == "gap" else parts

    def flow_time(self, metric: str, level: float) -> float:
        """Return the time in which the gradient flow from zero brings the error down to this level."""
        times = np.geomspace(1, 1e12, 500) / self.L
        errors = np.exp(-2 * np.outer(times, self.curvatures)) @ self.error_parts(np.zeros(self.d), metric)
        return float(times[errors <= level].min(initial=times[-1]))

    def loss_sums(self, points: Array) -> Array:
        """See `Problem`. The least loss is zero."""
        return np.array([self.n * self.error_parts(point, "gap").sum() for point in points])


def unit(v: Array) -> Array:
    """The rows of v, normalized."""
    return v / np.maximum(np.linalg.norm(v, axis=-1, keepdims=True), 1e-300)


def gradients_at(problem: Problem, x: Array) -> Agents:
    """∇f_i(x) of all agents at one point (d,)."""
    gradients: Agents = objective(problem).estimate(np.repeat(x[None], problem.n, axis=0))
    return gradients


def grad_norm_sq(problem: Problem, x: Array) -> float:
    """‖∇F(x)‖²."""
    return float(np.square(gradients_at(problem, x).mean(axis=0)).sum())


def lbfgs_path(problem: Problem, start: Array, L: float, level: float, gradients: int) -> list[Array]:
    """Run L-BFGS from `start`, and return its iterates.

    It stops when ‖∇F‖² reaches `level` or has fallen by a factor of 1e10, or after `gradients` gradients.
    F is L-smooth and is never evaluated: the directional derivative tells whether a step was too long. If F is not convex,
    a step may cross a ridge, and the path may end where F curves downward.
    Nocedal. Updating quasi-Newton matrices with limited storage. Mathematics of Computation 1980.
    """
    path, used, scale = [start], 1, 1 / L
    g = gradients_at(problem, path[0]).mean(axis=0)
    level = max(level, 1e-10 * (g @ g))
    pairs: list[tuple[Array, Array, float]] = []
    while used < gradients and g @ g > level:
        p, weights = -g, []
        for s, y, rho in reversed(pairs):
            weights.append(rho * (s @ p))
            p -= weights[-1] * y
        p *= scale
        for s, y, rho in pairs:
            p += (weights.pop() - rho * (y @ p)) * s
        while True:
            new, used = gradients_at(problem, path[-1] + p).mean(axis=0), used + 1
            if new @ p <= -0.5 * (g @ p):
                break
            if used >= gradients:
                return path
            p *= max(0.1, (g @ p) / ((g - new) @ p))
        y, g = new - g, new
        path.append(path[-1] + p)
        if p @ y > 0:
            pairs, scale = [*pairs[1 - LBFGS_MEMORY :], (p, y, 1 / (p @ y))], (p @ y) / (y @ y)
    return path


def directions(agents: int, d: int) -> int:
    """Return the number r of directions in (1)."""
    most, usual, fewest = DIRECTIONS
    if d <= most and agents * d * d <= MAX_HESSIAN_ENTRIES:
        return d
    return min(d, usual if agents * usual**2 <= MAX_HESSIAN_ENTRIES else fewest)


def random_basis(r: int, width: int) -> Array:
    """Return r orthonormal rows of length `width`, which are the same in every call."""
    return np.linalg.qr(Key(0, Purpose.TEST, 2, np.arange(r)).uniform(width).T - 0.5)[0].T


def fit(problem: Problem, path: list[Array], r: int, width: int, is_convex: bool) -> Quadratics:
    """Fit the surrogate (1) in r directions at the last point of `path`, using 1 + `POWER_ITERATIONS` + r gradients.

    If `width` is less than d, the surrogate is embedded in `width` ≥ r dimensions.
    """
    N, d, x = problem.n, problem.d, path[-1]
    g, eps = gradients_at(problem, x), 1e-5 * max(1.0, float(np.abs(x).max()))

    def hessian_times(v: Agents) -> Agents:
        product: Agents = (objective(problem).estimate(x + eps * v) - g) / eps
        return product

    probe = unit(Key(0, Purpose.TEST, 0, np.arange(N)).uniform(d) - 0.5)
    q = hessian_times(probe)
    m = float(np.vdot(probe, q)) / N
    for _ in range(POWER_ITERATIONS - 1):
        q = hessian_times(unit(q))
    steepest = np.argsort(-np.linalg.norm(q, axis=1), kind="stable")[: max(1, r // 4)]
    iterates = [path[k] - x for k in np.linspace(1, len(path) - 1, r // 4, endpoint=False, dtype=int) if k < len(path)]
    queue = [*q[steepest], x - path[0], *iterates, g.mean(axis=0)]
    fallback = list(Key(0, Purpose.TEST, 1, np.arange(2 * r)).uniform(d) - 0.5)
    V, B = np.zeros((0, d)), np.zeros((N, r, r))
    while len(V) < r:
        v = (queue or fallback).pop(0)
        rest = v - (v @ V.T) @ V
        rest -= (rest @ V.T) @ V
        if np.linalg.norm(rest) > 1e-6 * np.linalg.norm(v):
            V = np.vstack((V, unit(rest)))
            product, k = hessian_times(np.repeat(V[-1:], N, axis=0)), len(V)
            B[:, k - 1, :k] = B[:, :k, k - 1] = product @ V.T
            queue.append(product.mean(axis=0))
    if not is_convex:  # Every trial would diverge along a direction in which the mean loss curves downward.
        values, modes = np.linalg.eigh(B.mean(axis=0))
        B += (modes * (np.abs(values) - values)) @ modes.T
        m = abs(m)
    c, deviations = np.einsum("nkl,l->nk", B, V @ (x - path[0])) - g @ V.T, g - g.mean(axis=0)
    captured = float(np.square(deviations @ V.T).sum() / max(np.square(deviations).sum(), 1e-300)) or 1.0
    return Quadratics(B, c, random_basis(r, width) if width < d else V, m, captured)


def sample_curvature(problem: Any, x: Array) -> float:
    """Return the curvature of the samples' losses at x that limits a step size, or infinity if that is unknown.

    Long samples tend to be classified with a wide margin, and then add little noise. A rare steep sample may
    overshoot by a factor of two, but the typical ones need a margin.
    """
    if not isinstance(problem, Logistic | Softmax):
        return math.inf
    errors = problem.coefficients(np.repeat(x[None], problem.n, axis=0))
    doubt = np.abs(errors).reshape(len(errors), -1).max(axis=1)
    if problem.sample_weights is not None:
        doubt = doubt / np.maximum(problem.sample_weights, 1e-30)
    doubt = doubt.clip(max=0.5)
    curvatures = 4 * doubt * (1 - doubt) * problem.sample_smoothness() + problem.l2
    typical = np.square(curvatures).sum() / curvatures.sum()
    return float(max(curvatures.max() / 2, 1.5 * typical))


def reduced_problem(losses: Losses, kind: Any, facts: Facts) -> Problem:
    """Return the losses of all agents on about `MAX_DATA_ENTRIES` entries of the data, or fewer.

    Samples are subsampled, and data with many features are projected on their principal directions. `kind` is the problem
    of any subset of the agents. Only its type and the form of its data are used.
    """
    if has_sparse_samples(kind):
        return _sketched(losses, kind, facts)
    agents, samples = np.arange(facts.agents), facts.agents * facts.samples
    small = samples * facts.d <= MAX_DATA_ENTRIES and facts.agents * facts.d <= MAX_HESSIAN_ENTRIES
    if small or not _can_project(kind):
        columns = kind.X.shape[1] if type(kind) in LINEAR_MODELS else facts.d
        return losses(agents, stride(facts, columns))
    columns = kind.X.shape[1]
    wide: Any = losses(agents, math.ceil(2 * samples * columns / MAX_DATA_ENTRIES))
    X = wide.X
    if wide.has_free_intercept:  # Its column must stay apart from the penalized ones.
        X = X[:, :-1]
    if len(X) <= MAX_COLUMNS:  # the span of the samples
        values, vectors = np.linalg.eigh(X @ X.T)
        X = vectors * np.sqrt(np.maximum(values, 0.0))
    else:
        kept = max(MIN_COLUMNS, WIDTH * columns // facts.d)
        Q = Key(0, Purpose.TEST, 4, np.arange(kept)).uniform(X.shape[1]).T - 0.5
        Q = X.T @ np.linalg.qr(X @ (X.T @ (X @ Q)))[0]
        values, vectors = np.linalg.eigh(Q.T @ Q)
        X = X @ Q @ (vectors / np.sqrt(np.maximum(values, 1e-12 * values[-1])))
    if wide.has_free_intercept:
        X = np.column_stack((X, wide.X[:, -1]))
    # Fewer columns make a loss flatter, and fewer samples make it steeper. Rescale it to the smoothness of all data.
    L = objective(_replaced(wide, X=X)).constants()[0].max()
    narrow: Problem = _replaced(wide, X=X * math.sqrt((facts.L - wide.l2) / max(L - wide.l2, 1e-300)))
    return narrow


def stride(facts: Facts, columns: int) -> int:
    """Return k such that every k-th sample suffices for the surrogate. A softmax has d = columns × classes."""
    samples = facts.agents * facts.samples
    for_classes = min(ROWS_PER_CLASS * facts.d / columns, MAX_DATA_ENTRIES / columns)
    return math.ceil(min(samples * facts.d / MAX_DATA_ENTRIES, samples / for_classes))


def reduced_width(kind: Any, facts: Facts) -> int:
    """Return about how many entries the longest row of an agent has in a search with `reduced_problem`."""
    is_projected = _can_project(kind) and not facts.stochastic
    if not is_projected and not has_sparse_samples(kind):
        return facts.d
    columns: int = kind.X.shape[1]
    outputs = facts.d // columns
    if has_sparse_samples(kind) and kind.l2_by_feature is not None:
        return facts.d
    if has_sparse_samples(kind):
        return min(columns, SKETCH_COLUMNS[0]) * outputs
    return max(columns, MIN_COLUMNS * outputs)  # At least one whole sample of each agent is read.


def _can_project(kind: Any) -> bool:
    """Whether the problem has many dense features that a rotation may mix, because they have one l2."""
    return type(kind) in LINEAR_MODELS and kind.X.shape[1] > MAX_COLUMNS and kind.l2_by_feature is None


def has_sparse_samples(problem: Any) -> bool:
    return sparse.is_sparse(getattr(problem, "X", None))


def _sketched(losses: Losses, kind: Any, facts: Facts) -> Problem:
    """Return the sparse losses of all agents, with their features hashed into a few thousand columns.

    That nearly keeps the inner products of the samples, on which the iterates of a linear model depend.
    Weinberger, Dasgupta, Langford, Smola, Attenberg. Feature hashing for large scale multitask learning. ICML 2009.
    """
    from scipy.sparse import csr_array

    wide: Any = losses(np.arange(facts.agents), 1)
    columns = kind.X.shape[1]
    width = int(np.clip(MAX_HESSIAN_ENTRIES * columns // (facts.agents * facts.d), *SKETCH_COLUMNS))
    if not facts.stochastic:
        wide = subsample(wide, math.ceil(2 * wide.X.nnz * (facts.d // columns) / MAX_DATA_ENTRIES))
    if columns > width and wide.l2_by_feature is None:  # Hashing would undo a preconditioning.
        draws = (2 * width * Key(0, Purpose.TEST, 4, np.arange(1)).uniform(columns)[0]).astype(np.int32)
        places = draws // 2 % width
        if wide.has_free_intercept:  # It keeps the last column to itself.
            places %= width - 1
            places[-1] = width - 1
        hashing = (1.0 - 2 * (draws % 2), places, np.arange(columns + 1, dtype=np.int32))
        sketch = csr_array(hashing, shape=(columns, width))
        wide = _replaced(wide, X=sparse.applied(wide.X, lambda rows: rows @ sketch))
        L = objective(wide).constants()[0].max()
        wide.X.sort_indices()
        np.multiply(wide.X.data, math.sqrt(max(facts.L - wide.l2, 0.0) / max(L - wide.l2, 1e-300)), out=wide.X.data)
    narrow: Problem = _replaced(wide)
    return narrow


def subsample(problem: Any, every: int) -> Any:
    """The losses of a linear model on every k-th sample of each agent; other problems as they are."""
    if every <= 1 or not (type(problem) in LINEAR_MODELS or has_sparse_samples(problem)):
        return problem
    rows = [np.arange(own.start, own.stop, every) for own in problem.slices()]
    kept = np.concatenate(rows)
    samples = {"X": problem.X[kept], "y": problem.y[kept]}
    if getattr(problem, "sample_weights", None) is not None:
        samples["sample_weights"] = problem.sample_weights[kept]
    fewer = replace(problem, ptr=np.cumsum([0, *map(len, rows)]), **samples)
    return with_mean_size(fewer, problem, every)


def _replaced(problem: Any, **arrays: Any) -> Any:
    return with_mean_size(replace(problem, **arrays), problem)
