"""Extreme eigenvalues of graph Laplacians with weights on the arcs, for graphs of any size."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from decentral.errors import GraphError

if TYPE_CHECKING:
    from numpy.typing import NDArray
    from scipy.sparse.linalg import SuperLU

    Floats = NDArray[np.float64]

DENSE = 500
"""The largest number of agents for which eigenvalues are computed from the dense matrix."""


class GraphArcs(Protocol):
    """The part of `Graph` that its spectrum depends on."""

    name: str
    n_agents: int
    tail: NDArray[np.int64]
    head: NDArray[np.int64]
    ptr: NDArray[np.int64]


def sums(graph: GraphArcs, arcs: Floats) -> Floats:
    """Given a number for each arc, return for each agent the sum over its outgoing arcs, added in arc order."""
    return np.bincount(graph.tail, arcs, minlength=graph.n_agents).astype(np.float64)


def extremes(graph: GraphArcs, weights: Floats, masses: Floats | None = None) -> tuple[float, float]:
    """Extreme eigenvalues, other than the 0 of the constant vector, of the Laplacian L with symmetric arc weights (M,).

    With `masses` m of mean 1, they are those of M⁻¹L, which is similar to the symmetric matrix M^(−1/2) L M^(−1/2).
    """
    if graph.n_agents == 1:
        return 0.0, 0.0
    roots = np.ones(graph.n_agents)  # the eigenvector of 0 of the symmetric matrix
    if masses is not None:
        roots = np.sqrt(masses)
    low, high = (_dense if graph.n_agents <= DENSE else _sparse)(graph, weights, roots)
    return rounded(low), rounded(high)


def rounded(value: float) -> float:
    """Round an eigenvalue to 12 digits, so that step sizes computed from it do not depend on the linear algebra library."""
    return float(f"{value:.12g}")


def _dense(graph: GraphArcs, weights: Floats, roots: Floats) -> tuple[float, float]:
    n = graph.n_agents
    diagonal = sums(graph, weights) / roots**2
    # Moves the eigenvalue 0 of the constant vector to the mean of the others, between their extremes.
    matrix = diagonal.sum() / (n - 1) / n * np.outer(roots, roots)
    matrix[graph.tail, graph.head] -= weights / (roots[graph.tail] * roots[graph.head])
    matrix[np.diag_indices(n)] += diagonal
    values = np.linalg.eigvalsh(matrix)
    return float(values[0]), float(values[-1])


def _sparse(graph: GraphArcs, weights: Floats, roots: Floats) -> tuple[float, float]:
    """Compute the extreme eigenvalues by the Lanczos method.

    It converges slowly on graphs that mix badly, such as rings. These have small sparse factors, so it is then applied to the inverse.
    """
    from scipy.sparse import csr_array, diags_array, eye_array
    from scipy.sparse.linalg import ArpackNoConvergence, LinearOperator, eigsh, splu

    n = graph.n_agents
    diagonal = sums(graph, weights) / roots**2
    middle = diagonal.sum() / (n - 1)  # the mean of the other eigenvalues, as in _dense
    off_diagonal = weights / (roots[graph.tail] * roots[graph.head])
    laplacian = diags_array(diagonal) - csr_array((off_diagonal, graph.head, graph.ptr), shape=(n, n))
    start = np.random.RandomState(0).uniform(-1, 1, n)  # this legacy generator is the same in all versions of NumPy

    def extreme(function: Callable[[Floats], Floats], tol: float = 1e-10, **options: Any) -> tuple[float, Floats]:
        operator = LinearOperator((n, n), matvec=function, dtype=np.float64)
        values, vectors = eigsh(operator, k=1, v0=start, tol=tol, **options)
        return float(values[0]), vectors[:, 0]

    def in_consensus(x: Floats) -> Floats:
        projection: Floats = roots * (roots * x).mean()
        return projection

    def shifted(x: Floats) -> Floats:
        return laplacian @ x + middle * in_consensus(x)

    def factor(matrix: Any) -> SuperLU:
        return splu(matrix.tocsc(), "MMD_AT_PLUS_A", diag_pivot_thresh=0.0, options={"SymmetricMode": True})

    try:
        high, _ = extreme(shifted, which="LA", ncv=40, maxiter=40)
    except ArpackNoConvergence:
        rough, _ = extreme(shifted, tol=1e-3, which="LA", ncv=40)
        for step in 10.0 ** np.arange(-6, 2):  # to the first shift above all eigenvalues
            above = rough * (1 + step)
            factors = factor(above * eye_array(n) - laplacian)
            if factors.U.diagonal().min() > 0:  # then the matrix is positive definite
                break
        inverse, _ = extreme(factors.solve, which="LA")
        high = above - 1 / inverse
    try:
        low, _ = extreme(shifted, which="SA", ncv=40, maxiter=40)
    except ArpackNoConvergence:
        if weights.min() <= 0:
            raise GraphError(
                f"the eigenvalues of the mixing matrix of {graph.name} did not converge; use positive weights on all edges"
            ) from None
        ground = int(diagonal.argmax())
        rest = np.delete(np.arange(n), ground)
        factors = factor(laplacian.tocsr()[rest][:, rest])

        def pseudoinverse(x: Floats) -> Floats:
            y = np.zeros(n)
            y[rest] = factors.solve((x - in_consensus(x))[rest])
            return y - in_consensus(y)

        _, x = extreme(pseudoinverse, which="LA")
        # The Rayleigh quotient as a sum of squares has full relative accuracy, however small it is.
        values = x / roots
        low = float(weights @ (values[graph.tail] - values[graph.head]) ** 2 / 2 / (x @ x))
    return low, high
