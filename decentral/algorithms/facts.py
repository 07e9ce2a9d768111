"""What "auto" step sizes are computed from: constants of the problem, the graph, the mixing matrix, the compressor."""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from decentral.neighborhood import Neighborhood


class MeasuredError(NamedTuple):
    """`relative` is ‖C(v) − v‖² / ‖v‖² for this compressor.

    `late` is the same for the messages of a convex run after its first rounds. Only a biased sparsifier has it.
    """

    compressor: Any
    relative: float
    late: float | None = None


@dataclass(eq=False, repr=False)  # generating these methods would slow the start of every rank
class Facts:
    """The constants of the problem and the graph, from which a method computes its "auto" step sizes.

    They are the same on all ranks. A constant of the problem is NaN if it is unknown, and so is a step size that is
    computed from it.

    Attributes:
        L: The largest smoothness constant (Lipschitz constant of the gradient) of an agent's loss f_i.
        mu: The smallest strong convexity constant of an agent's loss.
        L_max: The largest smoothness constant of the loss of a single sample.
        d: The number of parameters of the model.
        samples: The mean number of samples per agent.
        agents: The number of agents.
        edges: The number of undirected edges of the graph.
        degree_max: The largest number of neighbors of an agent.
        l_l: The smallest positive eigenvalue of the graph Laplacian.
        l_u: The largest eigenvalue of the graph Laplacian.
        lambda_2: The second-largest eigenvalue of the mixing matrix W.
        lambda_min: The smallest eigenvalue of W.
        estimator: The name of the gradient estimator. "full" stands for exact gradients.
        batch: The batch size of the estimator, or 1 if it has none.
        published: Whether the configuration has ``published = true``. "auto" then chooses no value that would
            over-relax a method that comes from a paper.
        degree_per_mass: With masses, the largest degree divided by its agent's mass. `l_l`, `l_u` and the constants of
            the losses are then divided by the masses too.
        compression_error: The error that the run's compressor makes on its vectors, or None if it was not measured.
            Read it with the functions of `decentral.algorithms.compression_error`.
        convex: Whether the losses are known to be convex.
    """

    L: float
    mu: float
    L_max: float
    d: int
    samples: float
    agents: int
    edges: int
    degree_max: int
    l_l: float
    l_u: float
    lambda_2: float
    lambda_min: float
    estimator: str = "full"
    batch: int = 1
    published: bool = False
    degree_per_mass: float | None = None
    compression_error: MeasuredError | None = None
    convex: bool = False

    def with_smoothness(self, L: float) -> Facts:
        """Return the facts with which the formulas take steps of about 1/L on a loss of unknown curvature.

        Some formulas also need a condition number, for which 100 is assumed.
        """
        return replace(self, L=L, L_max=L, mu=L / 100)

    @property
    def stochastic(self) -> bool:
        return self.estimator != "full"

    @property
    def gap(self) -> float:
        """The spectral gap 1 − λ₂ of the mixing matrix W."""
        return 1.0 - self.lambda_2

    @property
    def beta_w(self) -> float:
        """The largest eigenvalue of I − W, where W is the mixing matrix."""
        return 1.0 - self.lambda_min

    @property
    def step(self) -> float:
        """The reference step size of a gradient step.

        It is 1/L for exact gradients. For stochastic gradients it is 1/(3 max(L, L_max/batch)), which follows the
        theory of SAGA and SVRG.
        """
        if not self.stochastic:
            return 1.0 / self.L
        return min(1.0 / self.L, 1.0 / (3.0 * max(self.L, self.L_max / self.batch)))

    def lambda_min_at(self, mixing_step: float) -> float:
        """Return the smallest eigenvalue of the relaxed mixing matrix I − mixing_step (I − W).

        Args:
            mixing_step: The step size of the gossip step. With 1, the matrix is W itself.
        """
        return self.lambda_min - (mixing_step - 1) * self.beta_w

    def local_step(self, local_steps: int) -> float:
        """Return the reference step size for a method that makes several gradient steps between two exchanges.

        Args:
            local_steps: The number of gradient steps per round.

        Returns:
            The step size `Facts.step`, reduced if necessary so that the step sizes of a round add up to at most 1/L,
            where L is the smoothness constant of the losses.
        """
        return min(self.step, 1.0 / (local_steps * self.L))


def graph_facts(hood: Neighborhood) -> dict[str, Any]:
    """Return the fields of `Facts` that describe the graph and the mixing matrix."""
    graph = hood.graph
    l_l, l_u = hood.mixing.laplacian_extremes if graph.n_arcs else (1.0, 1.0)  # without arcs, any value does
    degree_per_mass = None
    if hood.mixing.masses is not None:
        degree_per_mass = float((graph.degree / hood.mixing.masses).max())
    return {
        "agents": graph.n_agents,
        "edges": graph.n_arcs // 2,
        "degree_max": int(graph.degree.max()),
        "degree_per_mass": degree_per_mass,
        "l_l": l_l,
        "l_u": l_u,
        "lambda_2": hood.mixing.lambda_2,
        "lambda_min": hood.mixing.lambda_min,
    }
