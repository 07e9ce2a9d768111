"""The base class of local losses.

F(x) = (1/N) Σ_i f_i(x),    f_i(x) = (1/m_i) Σ_h f_ih(x),    f_ih(x) = φ_h(x) + r(x)
"""

import dataclasses
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from typing import Any, ClassVar, Protocol

import numpy as np
from msgspec import Struct

from decentral import kernels
from decentral.errors import ConfigError, ProblemError
from decentral.kernels.devices import Device
from decentral.problems.nonsmooth import Nonsmooth
from decentral.state import Agents, Array


class OwnData(Struct, frozen=True, eq=False):
    """The data from which the losses of the n local agents are built. A problem that generates its data gets no samples.

    Attributes:
        agents: The ids of the local agents, shape (n,).
        seed: The seed of the run.
        dtype: The floating-point type of the run.
        X: The S samples, stored consecutively by agent, shape (S, features).
        y: Their targets, shape (S,). They are ±1 for two classes, and 0 … C−1 for C > 2 classes.
        ptr: Offsets, shape (n + 1,). The samples of local agent i are `ptr[i]:ptr[i + 1]`.
        classes: The number of classes in the whole data set, or 0 for regression.
        everybody: The number of agents on all ranks.
        split: The value of `data.split`, for a problem that brings its own samples.
        source: What such a problem has loaded; see `ProblemKind.load`.
        has_free_intercept: Whether the last feature is a column of ones whose weights no penalty applies to.
        l2_by_feature: With `problem.precondition`, the l2 of each feature, which replaces that of the table.
        sample_weights: With `data.sample_weight`, the factor on each sample's loss, shape (S,).
    """

    agents: Array
    seed: int
    dtype: str
    X: Array
    y: Array
    ptr: Array
    classes: int = 0
    everybody: int = 0
    split: str | dict[str, Any] | None = None
    source: Any = None
    has_free_intercept: bool = False
    l2_by_feature: Array | None = None
    sample_weights: Array | None = None


FILLED = ("X", "y", "ptr", "classes", "has_free_intercept", "l2_by_feature", "sample_weights")
"""The fields of a problem that are filled from its data. All others are keys of [problem]."""


class Problem(Protocol):
    """Base class of the local losses f_i(x) = (1/m_i) Σ_h φ_h(x) + r(x) of the n agents on one rank.

    A subclass, of this class or of `LinearModel`, is a dataclass. Fields named X, y, ptr and classes are filled from
    the data; all others are keys of the ``[problem]`` table. Samples are stored consecutively by agent. Every method
    operates on all local agents at once, and none communicates.

    A *coefficient* is the per-sample quantity from which `combine` rebuilds ∇φ_h(x). For a generalized linear model it
    is a scalar, so that a table of past gradients takes m numbers instead of m·d.
    """

    name: ClassVar[str]
    label: ClassVar[str] = ""
    """Display name."""
    convex: ClassVar[bool] = False
    """Whether F is convex. If so, F* is computed and the metric `gap` is available."""
    targets: ClassVar[str] = "any"
    """The required targets: "signs" (±1), "classes" (0 … C−1), "numbers" or "any". Other data is rejected."""
    text: ClassVar[bool] = False
    """Whether the data is text. If so, X and y hold character indices, shape (S, block)."""
    accepts_sparse: ClassVar[bool] = False
    """Whether X may be a `scipy.sparse.csr_array`. Otherwise sparse data are made dense, if they fit."""
    makes_data: ClassVar[bool] = False
    """Whether the problem generates its own data. If so, a configuration has no ``[data]`` table."""
    x0: ClassVar[str] = "zero"
    """The default starting point: "zero", "model" (all agents at `start`) or "random" (each at its row of `start`)."""
    method: ClassVar[str] = ""
    """The default algorithm, or "" if the configuration must name one."""
    table: ClassVar[type | None] = None
    """A frozen dataclass of the ``[problem]`` keys if they are not fields. `build` must then be overridden."""
    d: int
    n: int
    sizes: Array
    """(n,) samples of each agent."""
    ptr: Array
    """(n + 1,) samples of agent row r are ptr[r] : ptr[r + 1]."""
    device: Device | None = None
    """The device of the samples, of `ptr` and of gradient computations, or None for the CPU."""
    arrays: ClassVar[tuple[str, ...]] = ()
    """Names of the fields that `to_device` moves, the data first. Empty if the problem runs only on the CPU."""
    small_coefficients: ClassVar[bool] = True
    """Whether SVRG can store one coefficient per sample. Otherwise it stores the snapshot and recomputes them."""
    start: Array | None = None
    """The starting point: (d,) and equal on all ranks, (n, d) for the local agents, or None for zero."""
    classes: int = 0
    """The number of classes, or 0 if this is not a classification problem."""
    public: tuple[Array, Array] | None = None
    """Inputs (M, ...) and class labels (M, ...) of the samples that all agents share, or None."""
    nonsmooth_term: Nonsmooth | None = None
    """What the keys `l1`, `box` and `prox` add to F. The methods of this class leave it out."""
    mean_size: float | None = None
    """If F weights the agents by their samples, the mean of `sizes` on all ranks. Only `pooled.objective` applies it."""

    @classmethod
    def build(cls, own: OwnData, table: Any) -> Any:
        """Create the local losses from the local data and the ``[problem]`` table, given as a dataclass."""
        fields = {f.name for f in dataclasses.fields(cls) if f.init}  # type: ignore[arg-type]
        return cls(**{name: getattr(own, name) for name in FILLED if name in fields}, **vars(table))

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        """Return d and how many numbers an agent's loss stores besides its samples, for memory estimates."""
        return features, 0

    def to_device(self, device: Device) -> Any:
        """Return a copy whose arrays are on `device`. Raises ConfigError if the class names no `arrays`."""
        if not self.arrays:
            raise ConfigError(
                f"{type(self).__name__} does not list the fields to move to the GPU: set its class attribute `arrays`, "
                'e.g. arrays = ("X", "y"), or use device = "cpu"'
            )
        moved = copy(self)
        moved.device, moved.empty = device, device.empty
        for name in (*self.arrays, "ptr"):
            setattr(moved, name, device.give(getattr(self, name)))
        moved.public = self.public and (device.give(self.public[0]), device.give(self.public[1]))
        moved._counts = device.give(self.counts(getattr(self, self.arrays[0])))
        moved.constants = self.constants  # type: ignore[method-assign]  # They are computed on the CPU.
        return moved

    def some(self, who: Array) -> Any:
        """Return the losses of the agents selected by a mask (n,), with a copy of their samples."""
        selected = np.repeat(who, self.sizes)
        samples = {name: getattr(self, name)[selected] for name in ("X", "y") if hasattr(self, name)}
        if (weights := getattr(self, "sample_weights", None)) is not None:
            samples["sample_weights"] = weights[selected]
        return dataclasses.replace(self, ptr=np.append(0, np.cumsum(self.sizes[who])), **samples)  # type: ignore[type-var]

    def merged(self) -> list[Any]:
        """Return problems of one agent each that together have all local samples. They should not copy the samples."""
        if self.device is None:
            return [dataclasses.replace(self, ptr=self.ptr[[0, -1]])]  # type: ignore[type-var]
        whole = copy(self)  # It only evaluates shared points.
        whole.n = 1
        whole.sizes = self.sizes.sum(keepdims=True)
        whole._shares = None
        return [whole]

    _counts: Array | None = None
    _shares: Array | None = None
    empty: Callable[..., Array] = staticmethod(np.empty)
    """Allocates an array on the device of the samples."""

    def counts(self, x: Array) -> Array:
        """Return the number of samples per agent, shape (n, 1), with the dtype and device of `x`."""
        return self.sizes[:, None].astype(x.dtype) if self._counts is None else self._counts

    def give(self, a: Array) -> Array:
        """Move a host array to the device of the samples."""
        return a if self.device is None else self.device.give(a)

    def slices(self) -> list[slice]:
        """Return the slice of samples of each agent."""
        ends = np.cumsum(self.sizes).tolist()
        return [slice(end - size, end) for end, size in zip(ends, self.sizes.tolist(), strict=True)]

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        """Return the coefficients of the per-sample gradients ∇φ_h(x_i).

        Args:
            x: The iterates of the local agents, shape (n, d).
            index: Each agent's batch, as indices into its own samples, shape (n, B). None selects all S local samples.

        Returns:
            An array of shape (n, B, ...) for a batch, or (S, ...) for all samples.
        """
        ...

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        """Rebuild the per-sample gradients from their coefficients, and add them up for each agent.

        Args:
            coefficients: An array with the shape that the method `coefficients` returns for this `index`.
            index: Each agent's batch, shape (n, B). None selects all samples.

        Returns:
            The sum (not the mean) Σ_h ∇φ_h of each agent, shape (n, d).
        """
        ...

    def estimate(
        self,
        x: Agents,
        index: Array | None = None,
        table: Array | None = None,
        mean: Agents | None = None,
        renew: bool = False,
    ) -> Agents:
        """Return the gradient estimate (1/|B|) Σ_{h∈B} (∇φ_h(x_i) − T_h) + mean_i + ∇r(x_i), shape (n, d).

        All estimators use this method. A subclass may override it with an equivalent single pass over the samples.

        Args:
            x: The iterates, shape (n, d).
            index: Each agent's batch B, shape (n, B), without repetitions, on the CPU. Defaults to all samples.
            table: Stored coefficients T, shape (S, ...). Defaults to zero.
            mean: The mean of all T_h, shape (n, d). Defaults to zero.
            renew: Whether to then set T_h ← ∇φ_h(x_i) for h in B and update `mean`, in place.
        """
        if index is not None:
            index = self.give(index)
        sizes = self.counts(x)
        new = self.coefficients(x, index)
        at = slice(None) if index is None else samples_of(self.ptr, index)
        change = self.combine(new if table is None else new - table[at], index)
        g = change / (sizes if index is None else index.shape[1])
        if mean is not None:
            g += mean
        g += self.regularizer(x)
        if renew:
            assert table is not None and mean is not None
            table[at] = new
            mean += change / sizes
        return g

    def regularizer(self, x: Agents) -> Agents | float:
        """Return ∇r(x_i), shape (n, d), or 0.0 if there is no regularizer."""
        ...

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        """Evaluate the local losses and their gradients at points that all agents share.

        Args:
            points: K models, shape (K, d).

        Returns:
            The sum of f_i over the local agents, shape (K,), and the sum of ∇f_i, shape (K, d).
        """
        ...

    def loss_sums(self, points: Array) -> Array:
        """Return the first result of `evaluate`. A subclass may compute it without the gradients."""
        return self.evaluate(points)[0]

    def error_rate(self, points: Array) -> Array:
        """Return the sum of the local agents' misclassification rates at `points` (K, d), shape (K,)."""
        raise ProblemError(f'problem "{self.name}" has no classes')

    def judge(self, points: Array, X: Array, y: Array) -> Array:
        """Evaluate models on a test set.

        Args:
            points: K models, shape (K, d).
            X: The test samples.
            y: Their targets, encoded like the training targets.

        Returns:
            An array of shape (K, 2). For each model it holds the total loss without the regularizer, and the number of
            misclassified samples, which is zero if the problem has no classes.
        """
        raise ProblemError(f'problem "{self.name}" cannot evaluate a test set')

    def outputs(self, x: Agents, X: Array) -> Array:
        """Compute the logits of each agent's model on samples that all agents share.

        Args:
            x: The models of the local agents, shape (n, d).
            X: B samples, shape (B, ...).

        Returns:
            The logits of the C classes, shape (n, B, ..., C).
        """
        raise ProblemError(f'problem "{self.name}" does not implement outputs() and distill()')

    def distill(self, x: Agents, X: Array, teacher: Array, temperature: float) -> Agents:
        """Compute the gradients of the knowledge distillation loss τ² KL(T ‖ softmax(outputs/τ)).

        Args:
            x: The models of the local agents, shape (n, d).
            X: B samples for each agent, shape (n, B, ...), or (1, B, ...) if all agents share them.
            teacher: The teacher's probabilities T of the C classes, shape (n, B, ..., C).
            temperature: The softmax temperature τ.

        Returns:
            Each agent's gradient, averaged over the samples, shape (n, d).
        """
        raise ProblemError(f'problem "{self.name}" does not implement outputs() and distill()')

    def refuse_single_samples(self) -> None:
        """Raise ProblemError if the gradients of single samples do not add up to that of the loss."""
        return

    def refuse_table(self) -> None:
        """Raise ProblemError if the coefficients of all samples are too large to store."""
        return

    def hessian(self, point: Array) -> Array:
        """Return the sum of ∇²f_i over the local agents at one point, shape (d, d), for the reference solver."""
        ...

    def constants(self) -> tuple[Array, Array, Array]:
        """Return the curvature constants of the local losses, from which "auto" step sizes are computed.

        Returns:
            Three arrays of shape (n,), which hold each agent's smoothness constant L_i, its strong convexity constant
            μ_i, and the largest smoothness constant of one of its samples. An unknown constant is NaN, as all are by default.
        """
        return np.full(self.n, np.nan), np.full(self.n, np.nan), np.full(self.n, np.nan)


def weighted(problem: Any, values: Array, at: Any = slice(None)) -> Array:
    """Multiply values of the samples `at` by the `sample_weights` of a linear model, if it has any.

    The values of a sample, such as its derivatives in each class, may have one further axis.
    """
    if problem.sample_weights is None:
        return values
    weights = problem.sample_weights[at]
    if values.ndim > weights.ndim:
        weights = weights[..., None]
    product: Array = values * weights
    return product


def shares_of(problem: Any, dtype: Any) -> Array:
    """Return the weight of each sample in its agent's loss, shape (S,). A device keeps them."""
    shares: Array | None = problem._shares
    if shares is None:
        shares = weighted(problem, np.repeat(1.0 / problem.sizes, problem.sizes).astype(dtype, copy=False))
        if problem.device is not None:
            shares = problem._shares = problem.give(shares)
    return shares


def in_parallel[P, T](problem: Problem, work: Callable[[P], T], parts: Sequence[P]) -> Iterable[T]:
    """Return `kernels.each` on the CPU. A device is selected only in the calling thread."""
    return kernels.each(work, parts) if problem.device is None else map(work, parts)


def rows_of(problem: Any, index: Array | None) -> Any:
    """Return `samples_of` a batch, or a slice of all samples if `index` is None."""
    if index is None:
        return slice(None)
    return samples_of(problem.ptr, index)


def sizes_of(ptr: Array, l2: float) -> Array:
    """Return the number of samples of each local agent, shape (n,).

    Raises:
        ProblemError: If an agent has no samples.
        ConfigError: If `l2` is negative or not finite.
    """
    sizes = np.diff(ptr)
    if (sizes == 0).any():
        raise ProblemError(f"local agent {int(np.argmin(sizes))} has no samples: use fewer agents or another split")
    if not 0 <= l2 < np.inf:
        raise ConfigError(f"problem.l2 = {l2}: give a finite number, at least 0")
    return sizes


def gradient(problem: Problem, x: Agents) -> Agents:
    """Return the full local gradients ∇f_i(x_i), shape (n, d)."""
    return problem.estimate(x)


def softmax(outputs: Array, temperature: float = 1.0) -> Array:
    """Return the class probabilities softmax(outputs/temperature) along the last axis."""
    p = outputs / temperature
    p -= p.max(axis=-1, keepdims=True)
    np.exp(p, out=p)
    p /= p.sum(axis=-1, keepdims=True)
    return p


def samples_of(ptr: Array, index: Array) -> Array:
    """Convert each agent's own sample indices (n, B) to indices into the concatenated samples."""
    return ptr[:-1, None] + index


def eigenvalues(matrices: Array) -> Array:
    """Return the ascending eigenvalues of symmetric matrices (..., d, d). Raise ProblemError if they overflow."""
    with suppress(np.linalg.LinAlgError):
        if np.isfinite(matrices).all():
            return np.linalg.eigvalsh(matrices)
    raise ProblemError(
        f'the curvature of the loss overflows {matrices.dtype}: scale the data, e.g. data.scale = "standard", or for '
        "a quadratic problem give a smaller problem.L"
    )


def largest_eigenvalue(gram: Array) -> float:
    """Largest eigenvalue of a symmetric positive semidefinite matrix."""
    return float(eigenvalues(gram)[-1]) if len(gram) else 0.0
