"""Full and minibatch gradients."""

from dataclasses import dataclass, field
from typing import ClassVar

from decentral.estimators.base import Evaluations, sampled
from decentral.estimators.site_batches import Batch, check_batch, samples_of
from decentral.problems.base import Problem
from decentral.random import Key
from decentral.state import Agents


@dataclass(frozen=True)
class Full:
    """The exact gradient over all samples of an agent."""

    name: ClassVar[str] = "full"

    def init(self, problem: Problem, x: Agents) -> tuple[None, Evaluations]:
        return None, 0

    def begin(self, problem: Problem, memory: None, x: Agents, key: Key) -> Evaluations:
        return 0

    def estimate(self, problem: Problem, memory: None, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        return problem.estimate(x), problem.sizes

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        return sizes * local_steps


@dataclass(frozen=True)
class SGD:
    """The gradient of a minibatch of different samples. Constant step sizes leave a noise floor.

    The minibatches are independent, or with `replacement` = false go through a new permutation in each epoch.
    For a task, `batch` may be a list with a size for each agent. With `proportional` it is the mean size, and the agents'
    batches are in proportion to their samples.
    """

    batch: Batch = 1
    replacement: bool = field(default=True, kw_only=True)
    proportional: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "sgd"

    def __post_init__(self) -> None:
        check_batch(self.batch)

    def init(self, problem: Problem, x: Agents) -> tuple[None, Evaluations]:
        return None, 0

    def begin(self, problem: Problem, memory: None, x: Agents, key: Key) -> Evaluations:
        return 0

    def estimate(self, problem: Problem, memory: None, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        return sampled(problem, x, key, self.batch)

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        return samples_of(self.batch, sizes) * local_steps
