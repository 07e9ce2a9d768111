"""The effective number of neighbors: over how many agents a graph averages noise (Vogels, Hendrikx, Jaggi 2022, arXiv 2206.03093).

In every round, each agent's value decays, fresh noise ξ of variance 1 is added, and the agents average with their neighbors:

    z ← W (√γ z + ξ)                                                                                         (1)

Without neighbors, the stationary variance is 1/(1 − γ). n_W(γ) is the factor by which averaging reduces it, over all N agents:

    n_W(γ) = 1/(1 − γ) / ((1/N) Σ_j λ_j² / (1 − γ λ_j²)),    λ_j the eigenvalues of W                         (2)

It is 1 for agents without neighbors, and N on a complete graph. With γ → 1, for long memories, it is N on any connected graph. It predicts
the admissible step size for noisy gradients. The spectral gap does not, because it describes only the slowest mode.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.graph.spectrum import DENSE

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Floats = NDArray[np.float64]

DECAYS = (0.5, 0.9, 0.99, 0.999)
STEPS, ENTRIES = 120, 100_000
"""The number of Lanczos steps per random vector, and the total number of entries of these vectors."""


def effective_neighbors(weights: Any, decays: Sequence[float] = DECAYS) -> Floats:
    """Return n_W(γ) for each γ of `decays`. It is exact for up to `DENSE` agents, and otherwise within about 1 % for γ ≤ 0.999."""
    gamma = np.asarray(decays, np.float64)
    values, shares = _exact(weights) if weights.graph.n_agents <= DENSE else _sampled(weights)
    squares = np.minimum(values**2, 1.0)[:, None]
    variance: Floats = shares @ (squares / (1 - gamma * squares))
    return 1 / (1 - gamma) / variance


def _roots(weights: Any) -> Floats:
    """Return the square roots r of the masses. The matrix r_i w_ij / r_j is symmetric, and has the eigenvalues of W."""
    if weights.masses is None:
        return np.ones(weights.graph.n_agents)
    roots: Floats = np.sqrt(weights.masses)
    return roots


def _exact(weights: Any) -> tuple[Floats, Floats]:
    """Return the eigenvalues of W, each with the weight 1/N."""
    roots = _roots(weights)
    values: Floats = np.linalg.eigvalsh(roots[:, None] * weights.dense() / roots).astype(np.float64)
    return values, np.full(len(values), 1 / len(values))


def _sampled(weights: Any) -> tuple[Floats, Floats]:
    """Return nodes and weights that approximate a mean over the eigenvalues of W, by stochastic Lanczos quadrature."""
    from scipy.linalg import eigh_tridiagonal
    from scipy.sparse import csr_array, diags_array

    graph = weights.graph
    n = graph.n_agents
    roots = _roots(weights)
    symmetric = roots[graph.tail] * weights.weights / roots[graph.head]
    W = csr_array((symmetric, graph.head, graph.ptr), shape=(n, n)) + diags_array(weights.self_weights)
    probes = max(1, round(ENTRIES / n))
    stream = np.random.RandomState(0)  # this legacy generator is the same in all versions of NumPy
    values: list[Floats] = [np.ones(1)]
    shares: list[Floats] = [np.full(1, 1 / n)]  # consensus, which is left out below
    for _ in range(probes):
        x = stream.choice((-1.0, 1.0), n)
        x -= roots * (roots * x).mean()
        length, before, beta = x @ x, np.zeros(n), 0.0
        x /= np.sqrt(length)
        alphas, betas = [], []
        for _ in range(STEPS):
            y = W @ x - beta * before
            alphas.append(x @ y)
            y -= alphas[-1] * x
            y -= roots * (roots * y).mean()
            beta = float(np.linalg.norm(y))
            if beta < 1e-9:
                break
            betas.append(beta)
            before, x = x, y / beta
        nodes, vectors = eigh_tridiagonal(alphas, betas[: len(alphas) - 1])
        values.append(nodes.astype(np.float64))
        shares.append(vectors[0] ** 2 * length / n / probes)
    return np.concatenate(values), np.concatenate(shares)
