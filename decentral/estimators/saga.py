"""The SAGA gradient estimator."""

from dataclasses import dataclass, field
from typing import ClassVar

from decentral.estimators.base import Evaluations, Memory, sampled
from decentral.estimators.sampling import Sampling, by_smoothness, check_sampling
from decentral.estimators.site_batches import check_batch
from decentral.problems.base import Problem
from decentral.random import Key
from decentral.state import Agents


@dataclass(frozen=True)
class SAGA:
    """A minibatch gradient whose variance is reduced by a table of past per-sample gradients.

    For a minibatch B of the agent's m samples, the estimate is (1/|B|) Σ_{h∈B} (∇φ_h(x) − T_h) + (1/m) Σ_h T_h + ∇r(x). Then
    T_h ← ∇φ_h(x) for h in B. The table T holds coefficients. See `Problem` for these, the losses φ_h and the regularizer r.
    Defazio, Bach, Lacoste-Julien. SAGA. NeurIPS 2014.

    Attributes:
        reset: Whether to refill the table at the start of every round (LT-ADMM-VR of arXiv 2501.13516). This costs m evaluations,
            and the first step of the round then uses the full gradient.
        sampling: "uniform", or "smoothness" to draw samples in proportion to their smoothness, with weights that remove the bias.
    """

    batch: int = 1
    reset: bool = False
    sampling: Sampling = field(default="uniform", kw_only=True)
    name: ClassVar[str] = "saga"

    def __post_init__(self) -> None:
        check_batch(self.batch)
        check_sampling(self)

    def init(self, problem: Problem, x: Agents) -> tuple[Memory, Evaluations]:
        table = problem.coefficients(x)
        memory = Memory(table=table, mean=problem.combine(table) / problem.counts(x))
        return memory, 0 if self.reset else problem.sizes  # a reset table is filled by `begin`

    def begin(self, problem: Problem, memory: Memory, x: Agents, key: Key) -> Evaluations:
        if not self.reset:
            return 0
        memory.table = problem.coefficients(x)
        memory.mean = problem.combine(memory.table)
        memory.mean /= problem.counts(x)
        return problem.sizes

    def estimate(self, problem: Problem, memory: Memory, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        if self.reset and t == 0:
            assert memory.mean is not None
            return memory.mean + problem.regularizer(x), 0  # x is where the table was filled
        return sampled(problem, x, key, self.batch, memory.table, memory.mean, renew=True, weighted=by_smoothness(self))

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        batch = min(self.batch, sizes)
        return sizes + (local_steps - 1) * batch if self.reset else local_steps * batch
