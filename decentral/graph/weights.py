"""Mixing matrices on a graph.

Legend
    W is a mixing matrix: symmetric, rows summing to one, w_ij nonzero only on edges and on the diagonal.
    I − W is the Laplacian with the edge weights w_ij, so that one eigensolver serves both.
    With masses m_i of mean 1, it is m_i w_ij that is symmetric. Then W keeps the mean of x that is weighted by m.
    l_l and l_u are the extreme eigenvalues of the graph Laplacian on vectors of zero mean.
"""

import inspect
import math
from annotationlib import Format
from collections.abc import Callable
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from decentral import logs
from decentral.errors import GraphError, nearest, need, unknown
from decentral.graph.effective import effective_neighbors
from decentral.graph.graph import Graph
from decentral.graph.spectrum import extremes, rounded, sums

Floats = NDArray[np.float64]

log = logs.Logger(__name__)
FASTEST = 100
"""The most agents for which the fastest weights are computed. That takes two minutes, and seconds for 50 agents."""
FLOAT32_ERROR = 1e-6
ROUNDING_ERROR = 0.05
"""How far the sum of a row may be from 1 in float32, and how much further at most if its entries are rounded."""


class MixingMatrix:
    """A matrix W whose rows sum to one, stored as weights w_ij on the arcs of a graph. It is symmetric unless it has masses.

    Args:
        graph: The communication graph.
        weights: The weight w_ij of each arc i→j, shape (M,), in the order of the graph's arcs.
        name: The name of the rule that produced the weights.
        masses: A mass m_i for each agent, of mean 1, for which m_i w_ij = m_j w_ji. None stands for equal masses.

    Attributes:
        weights: The weights as float64, shape (M,). Without masses, they are bitwise equal on the two arcs of an edge.
        period: The number of rounds after which the matrices repeat, or 0 if they never do. See `time_varying`.
        exact: The number of rounds after which a time-varying graph reaches exact consensus, up to rounding. It is None
            if that never happens, and for a static graph.

    Raises:
        GraphError: The number of weights is not the number of arcs, a weight is not finite, or w_ij ≠ w_ji.
    """

    period = 1
    exact: int | None = None

    def __init__(self, graph: Graph, weights: ArrayLike, name: str = "given", masses: Floats | None = None) -> None:
        w = np.array(weights, np.float64)
        if w.shape != (graph.n_arcs,):
            raise GraphError(
                f'mixing matrix "{name}" has weights of shape {w.shape}, but {graph.name} has {graph.n_arcs} arcs: '
                "give one weight per arc"
            )
        self.masses = masses
        flows = w
        if masses is not None:
            flows = masses[graph.tail] * w
        wrong = ~(np.abs(flows - flows[graph.reverse]) <= 1e-9)  # true for NaN too
        if wrong.any():
            arc = int(np.flatnonzero(wrong)[0])
            i, j = graph.tail[arc], graph.head[arc]
            raise GraphError(
                f'mixing matrix "{name}" must be finite and symmetric; w[{i}, {j}] = {w[arc]:.9g}, '
                f"w[{j}, {i}] = {w[graph.reverse[arc]]:.9g}"
            )
        if (
            masses is None
        ):  # Exactly equal on both arcs, so that what an edge adds at one end it takes away at the other.
            w = 0.5 * (w + w[graph.reverse])
        self.weights: Floats = w
        self.graph, self.name = graph, name

    @cached_property
    def self_weights(self) -> Floats:
        """The diagonal w_ii as float64, shape (N,)."""
        return 1.0 - sums(self.graph, self.weights)

    @cached_property
    def sent(self) -> float:
        """The average number of messages in a round."""
        return float(self.graph.n_arcs)

    @cached_property
    def most(self) -> int:
        """The largest number of messages that one agent sends in a round."""
        return int(self.graph.degree.max())

    def at(self, k: int) -> MixingMatrix:
        """Return W_k, the mixing matrix of round k."""
        return self

    def among(self, who: NDArray[np.bool_]) -> MixingMatrix:
        """Return the matrix that keeps only the edges between the agents in the boolean mask `who`, shape (N,)."""
        arcs = np.flatnonzero(who[self.graph.tail] & who[self.graph.head])
        return self._on_arcs(arcs, self.weights[arcs], self.graph.name)

    def _on_arcs(self, arcs: NDArray[np.int64], weights: Floats, graph_name: str) -> MixingMatrix:
        """Return the matrix with `weights` on the ascending `arcs` of the graph, and none on the others.

        A round calls this, so nothing is checked: `arcs` must include their opposites, with matching weights.
        """
        part = MixingMatrix.__new__(MixingMatrix)
        part.graph = self.graph._part(arcs, graph_name)
        part.weights, part.name, part.masses = weights, self.name, self.masses
        return part

    def apply(self, x: NDArray[Any]) -> NDArray[Any]:
        """Return W x for x of shape (N, d), computed as x_i + Σ_j w_ij (x_j − x_i) and summed in arc order.

        This allocates an array of shape (M, d). Algorithms use the neighborhood instead.
        """
        x = np.asarray(x)
        if not self.graph.n_arcs:
            return x.copy()
        w = self.weights.astype(x.dtype).reshape(-1, *(1,) * (x.ndim - 1))
        has_arcs, out = self.graph.degree > 0, x.copy()  # an agent may have no arc in one round of a graph that changes
        out[has_arcs] += np.add.reduceat(
            w * (x[self.graph.head] - x[self.graph.tail]), self.graph.ptr[:-1][has_arcs], axis=0
        )
        return out

    def dense(self) -> Floats:
        """Return W as a dense array of shape (N, N). Use this for small graphs only."""
        matrix = np.diag(self.self_weights)
        matrix[self.graph.tail, self.graph.head] = self.weights
        return matrix

    @cached_property
    def _disagreement(self) -> tuple[float, float]:
        """(1 − λ₂, 1 − λ_min): the extreme eigenvalues of I − W on vectors of zero mean."""
        if not self.graph.n_arcs:
            return 1.0, 1.0
        if self.masses is not None:
            return extremes(self.graph, self.masses[self.graph.tail] * self.weights, self.masses)
        if (self.weights == self.weights[0]).all():
            l_l, l_u = self.graph.laplacian_extremes
            return rounded(self.weights[0] * l_l), rounded(self.weights[0] * l_u)
        return extremes(self.graph, self.weights)

    @cached_property
    def laplacian_extremes(self) -> tuple[float, float]:
        """`Graph.laplacian_extremes`, after each agent's row of the Laplacian is divided by its mass."""
        if self.masses is None:
            return self.graph.laplacian_extremes
        return extremes(self.graph, np.ones(self.graph.n_arcs), self.masses)

    @property
    def lambda_2(self) -> float:
        """The largest eigenvalue other than the 1 of the constant vector. It is 0 for a single agent."""
        return 1.0 - self._disagreement[0]

    @property
    def lambda_min(self) -> float:
        """The smallest eigenvalue other than the 1 of the constant vector. It is 0 for a single agent."""
        return 1.0 - self._disagreement[1]

    @property
    def spectral_gap(self) -> float:
        """The gap 1 − max(|λ₂|, |λ_min|), accurate even when tiny. It is positive only if W leads to consensus."""
        low, high = self._disagreement
        return min(low, 2.0 - high)

    @property
    def slowest(self) -> str:
        """Which eigenvalue sets the gap: "lambda_2", or "lambda_min" (then the lazy matrix mixes faster)."""
        low, high = self._disagreement
        return "lambda_2" if low <= 2.0 - high + 1e-11 else "lambda_min"

    @cached_property
    def effective_neighbors(self) -> Floats:
        """The effective number of neighbors n_W(γ) for each γ of `effective.DECAYS`."""
        return effective_neighbors(self)

    def in_words(self) -> str:
        """Describe how many rounds of x ← W x halve the consensus error in the worst case."""
        gap = self.spectral_gap
        if gap <= 1e-12:
            return "never vanishes"
        if gap >= 1 - 1e-12:
            return "vanishes in one round"
        rounds = math.log(2) / (-2 * math.log1p(-gap))  # the consensus error is squared: (1 − gap)² a round
        return f"halves in {rounds:.3g} rounds ({self.slowest})" if rounds > 1 else "halves within a round"


def mixing(graph: "Graph", name: str = "metropolis", /, **params: Any) -> MixingMatrix:
    """Return the mixing matrix of a graph. For a time-varying graph, it covers all rounds.

    Args:
        graph: The communication graph.
        name: The rule: "metropolis", "uniform", "max-degree", "lazy", "best-constant", "fastest" or "given".
        **params: Parameters of the rule, such as ``matrix`` for "given".

    Raises:
        GraphError: If the rule or a parameter is unknown, or the result is not a valid mixing matrix.
    """
    matrix = _apply_rule(graph, name, params)
    if graph.changes is None:
        return matrix
    if matrix.masses is not None:
        raise GraphError(
            f'graph.weights = "{matrix.name}" needs a static graph, and {graph.name} changes: leave it out'
        )
    return graph.changes(matrix)


def _apply_rule(graph: Graph, name: str, params: dict[str, Any]) -> MixingMatrix:
    rule = RULES.get(name) if isinstance(name, str) else None
    if rule is None:
        raise GraphError(unknown("mixing matrix", name, RULES, "decentral list weights"))
    known = list(inspect.signature(rule, annotation_format=Format.FORWARDREF).parameters)[1:]
    for key in params:
        if key not in known:
            takes = f"it takes {', '.join(known) or 'none'}{nearest(key, known)}"
            raise GraphError(f'unknown parameter "{key}" of mixing matrix "{name}"; {takes}')
    if name == "given" and "matrix" not in params:
        raise GraphError('mixing matrix "given" needs its "matrix": an array (N, N) or the path of an .npy file')
    return rule(graph, **params)


def metropolis(graph: Graph) -> MixingMatrix:
    """The default: w_ij = 1 / (1 + max(d_i, d_j)), where d is the degree (Xiao, Boyd, Kim 2007)."""
    d = graph.degree
    return MixingMatrix(graph, 1.0 / (1.0 + np.maximum(d[graph.tail], d[graph.head])), "metropolis")


def uniform(graph: Graph) -> MixingMatrix:
    """For hubs: w_ij = 1 / (1 + d_i). Methods stay exact by dividing agent i's steps by its mass, which is proportional to 1 + d_i."""
    sizes = 1.0 + graph.degree
    return MixingMatrix(graph, 1.0 / sizes[graph.tail], "uniform", sizes / sizes.mean())


def max_degree(graph: Graph) -> MixingMatrix:
    """The same weight on every edge: w_ij = 1 / (1 + the largest degree)."""
    return MixingMatrix(graph, np.full(graph.n_arcs, 1.0 / (1.0 + graph.degree.max())), "max-degree")


def lazy(graph: Graph, base: str = "metropolis") -> MixingMatrix:
    """(I + W) / 2 for another rule W: positive semidefinite, as several algorithms require."""
    name = "lazy" if base == "metropolis" else f"lazy {base}"
    other = _apply_rule(graph, base, {})
    return MixingMatrix(graph, other.weights / 2, name, other.masses)


def best_constant(graph: Graph) -> MixingMatrix:
    """The same weight on every edge, chosen for the largest spectral gap (Xiao, Boyd 2004, section 4.1).

    The weight is 2 / (l_l + l_u). Entries of the diagonal may be negative.
    """
    alpha = 2.0 / sum(graph.laplacian_extremes) if graph.n_arcs else 0.0
    return MixingMatrix(graph, np.full(graph.n_arcs, alpha), "best-constant")


def fastest(graph: Graph, nonnegative: bool = True) -> MixingMatrix:
    """The symmetric weights of largest spectral gap, by semidefinite programming (cvxpy).

    minimise s  subject to  (1 − s) I ≤ Σ_e w_e a_e a_eᵀ + 11ᵀ/N,  Σ_e w_e a_e a_eᵀ ≤ (1 + s) I,
    where a_e = e_i − e_j for edge e = {i, j} (Xiao, Boyd 2004); with `nonnegative` also W ≥ 0 (fastest mixing
    Markov chain: Boyd, Diaconis, Xiao 2004).

    Raises:
        GraphError: The graph has more than `FASTEST` agents, cvxpy is missing, or its solver failed.
    """
    n, edges, instead = graph.n_agents, graph.edges, 'use "best-constant"'
    if n > FASTEST:
        raise GraphError(f'mixing matrix "fastest" supports at most {FASTEST} agents, not {n}; {instead}')
    if n == 1:
        return MixingMatrix(graph, [], "fastest")
    cp = need("cvxpy", 'mixing matrix "fastest"', instead=instead, error=GraphError)
    incidence = np.zeros((n, len(edges)))
    incidence[edges[:, 0], np.arange(len(edges))] = 1.0
    incidence[edges[:, 1], np.arange(len(edges))] = -1.0
    w, s = cp.Variable(len(edges)), cp.Variable()
    laplacian = incidence @ cp.diag(w) @ incidence.T
    limits = [laplacian + np.full((n, n), 1 / n) >> (1 - s) * np.eye(n), laplacian << (1 + s) * np.eye(n)]
    if nonnegative:
        limits += [w >= 0, np.abs(incidence) @ w <= 1]
    problem = cp.Problem(cp.Minimize(s), limits)
    try:
        problem.solve(solver=cp.CLARABEL)
    except cp.SolverError as failure:
        raise GraphError(f'mixing matrix "fastest" of {graph.name}: {failure}; {instead}') from None
    if w.value is None:
        raise GraphError(
            f'mixing matrix "fastest" of {graph.name}: the solver ended with status {problem.status}; {instead}'
        )
    # Round off the solver's noise, which differs between machines.
    solution = np.round(np.asarray(w.value, np.float64), 8)
    if nonnegative:  # enforce the constraints exactly
        solution = np.maximum(solution, 0.0) / max(1.0, (np.abs(incidence) @ solution).max())
    weights = np.zeros(graph.n_arcs)
    weights[graph.tail < graph.head] = solution
    return MixingMatrix(graph, weights + weights[graph.reverse], "fastest")


def given(graph: Graph, matrix: Any) -> MixingMatrix:
    """The weights of a matrix (N, N) that you supply: graph.weights = "matrix.npy" or "matrix.csv", or an array in Python.

    Args:
        graph: The communication graph.
        matrix: An array, or the path of a file.

    Returns:
        The validated mixing matrix.

    Raises:
        GraphError: The file cannot be read, or the matrix has the wrong shape, is not symmetric, has a row that does not sum
            to one up to rounding, or has a weight where the graph has no edge. Also if an eigenvalue other than the 1 of the constant
            vector lies outside (−1, 1).
    """
    try:
        if isinstance(matrix, str) and matrix.endswith((".csv", ".txt", ".tsv")):
            with open(matrix, encoding="utf-8-sig") as file:
                matrix = [line.replace(",", " ").replace(";", " ").split() for line in file if not line.isspace()]
        dense = np.asarray(np.load(matrix, allow_pickle=False) if isinstance(matrix, str) else matrix, np.float64)
    except (OSError, ValueError, TypeError) as error:
        what = (
            f'cannot read "{matrix}" as .npy file'
            if isinstance(matrix, str)
            else "its matrix is not a table of numbers"
        )
        raise GraphError(f'mixing matrix "given": {what} ({str(error).partition(". If you trust")[0]})') from None
    w = of_entries(graph, dense)
    if w.spectral_gap <= 1e-12:
        raise GraphError(
            f'mixing matrix "given" does not lead to consensus: its eigenvalues are lambda_2 = {w.lambda_2:.9g}, lambda_min = '
            f"{w.lambda_min:.9g}; both must lie strictly between -1 and 1"
        )
    return w


def of_entries(graph: Graph, dense: Floats) -> MixingMatrix:
    """Check a matrix (N, N) as `given` does, except that it need not lead to consensus. Rounded entries are normalized."""
    n = graph.n_agents
    if dense.shape != (n, n):
        raise GraphError(f'mixing matrix "given" has shape {dense.shape}; {graph.name} needs ({n}, {n})')
    off = dense - np.diag(np.diag(dense))
    off[graph.tail, graph.head] = 0.0
    if np.any(off):
        i, j = np.argwhere(off)[0].tolist()
        raise GraphError(
            f'mixing matrix "given" has w[{i}, {j}] = {dense[i, j]:.9g}, but {graph.name} has no such edge'
        )
    w = MixingMatrix(graph, dense[graph.tail, graph.head], "given")
    totals = dense.sum(axis=1)
    errors = np.abs(totals - 1)
    if (errors <= FLOAT32_ERROR).all():
        return w
    wrong = ~(errors <= FLOAT32_ERROR + _rounding_errors(dense))
    i = int(wrong.argmax() if wrong.any() else errors.argmax())
    found = f'mixing matrix "given": row {i} sums to {totals[i]:.9g}'
    if wrong.any():
        raise GraphError(f"{found}; it must sum to 1")
    log.warning(f"{found}, as rounded entries do; the matrix is normalized")
    at_tail, at_head = totals[graph.tail], totals[graph.head]
    larger = np.maximum(at_tail, at_head)
    return MixingMatrix(graph, w.weights / larger, "given")


def is_mixing(matrix: Any) -> bool:
    """Whether the rows of a dense or sparse matrix hold weights that sum to 1, up to the rounding of its entries."""
    errors = np.abs(np.ravel(matrix.sum(axis=1)) - 1)
    if not (errors <= FLOAT32_ERROR + ROUNDING_ERROR).all():
        return False
    if np.isin(_entries(matrix), (0, 1)).all():
        return False
    return bool((errors <= FLOAT32_ERROR).all() or (errors <= FLOAT32_ERROR + _rounding_errors(matrix)).all())


def _entries(matrix: Any) -> Any:
    return matrix if isinstance(matrix, np.ndarray) else matrix.data


def _rounding_errors(matrix: Any) -> Any:
    """Return how far each row's sum can be off, with the number of digits that the entries have."""
    digits = max(len(f"{abs(entry):.7f}".replace(".", "").strip("0")) for entry in np.unique(_entries(matrix)))
    return np.minimum(ROUNDING_ERROR, np.ravel((matrix != 0).sum(axis=1)) * 10.0 ** -max(2, digits))


RULES: dict[str, Callable[..., MixingMatrix]] = {
    "metropolis": metropolis,
    "uniform": uniform,
    "max-degree": max_degree,
    "lazy": lazy,
    "best-constant": best_constant,
    "fastest": fastest,
    "given": given,
}
