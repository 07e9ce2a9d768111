"""The interface of gradient estimators, their memory, and minibatch sampling."""

from dataclasses import dataclass
from typing import Any, ClassVar, Protocol

import numpy as np

from decentral import kernels
from decentral.estimators.sampling import padded_estimate, weighted_estimate
from decentral.estimators.site_batches import is_built_in_key
from decentral.estimators.training import Training
from decentral.problems.base import Problem
from decentral.random import Key, sample_batches
from decentral.state import Agents, Array, Samples

Evaluations = Any  # int, or (n,) array of component gradients


@dataclass(eq=False)
class Memory:
    """The state that a gradient estimator keeps between steps. A field that the estimator does not use is None.

    In the shapes, n is the number of local agents, S the number of their samples, and d the number of parameters.

    Attributes:
        table: The stored gradient of each sample, shape (S, ...). It is kept as coefficients, from which `Problem.combine`
            rebuilds the gradient: a single number per sample for a generalized linear model.
        mean: Each agent's mean of the stored gradients, or its full gradient at `point`, shape (n, d).
        point: The snapshot of SVRG, shape (n, d). It replaces `table` if the coefficients are too large to store.
        moment: The momentum buffer or first moment of a local optimizer, shape (n, d).
        root: The square root of the second moment of AdamW, shape (n, d).
        steps: The number of steps that AdamW has made for each agent, shape (n, 1).
        outer: The buffer of the outer momentum, which accumulates the updates of a local optimizer, shape (n, d).
        statistics: The s running statistics of a network's BatchNorm layers, shape (n, s). The `Oracle` adds them.
    """

    table: Samples | None = None
    mean: Agents | None = None
    point: Agents | None = None
    moment: Agents | None = None
    root: Agents | None = None
    steps: Agents | None = None
    outer: Agents | None = None
    statistics: Agents | None = None


class Estimator(Protocol):
    """Interface of local gradient estimators, such as minibatch SGD or SAGA.

    An estimator is a frozen dataclass whose fields are its configuration keys. Methods use it through an `Oracle`,
    which binds it to a problem and to the random keys of a run. `init`, `begin` and `estimate` are called in this
    order, and each reports how many per-sample gradients it evaluated per agent: an int or an array (n,).
    """

    name: ClassVar[str]

    def init(self, problem: Problem, x: Agents) -> tuple[Memory | None, Evaluations]:
        """Return the initial memory, which becomes part of the method's state, or None if none is needed."""

    def begin(self, problem: Problem, memory: Any, x: Agents, key: Key) -> Evaluations:
        """Start a round at `x`, for example by refreshing a snapshot in `memory`."""

    def estimate(self, problem: Problem, memory: Any, x: Agents, t: int, key: Key) -> tuple[Agents, Evaluations]:
        """Return the gradient estimates at `x`, shape (n, d), for local step `t` of the round."""

    def cost(self, sizes: float, local_steps: int, small_coefficients: bool = True) -> float:
        """Return the expected number of per-sample gradients per round for an agent with `sizes` samples."""


def has_replacement(estimator: Any) -> bool:
    return is_built_in_key(estimator, "replacement")


def draws_in_epochs(estimator: Any) -> bool:
    return not getattr(estimator, "replacement", True) and has_replacement(estimator)


def sampled(
    problem: Problem | Training,
    x: Agents,
    key: Key,
    batch: Any,
    table: Array | None = None,
    mean: Agents | None = None,
    renew: bool = False,
    weighted: bool = False,
) -> tuple[Agents, Evaluations]:
    """Return `Problem.estimate` on a random minibatch of each agent, and the number of samples that each agent used.

    An agent with fewer than `batch` samples uses all of them. Only a `Training` takes a batch size for each agent.
    With `weighted`, the samples are drawn by their smoothness.
    """
    if isinstance(problem, Training):
        return problem.sampled(x, key, batch)
    sizes = problem.sizes
    small = sizes < batch + weighted  # As many tickets as samples would be noisier than all samples.
    n_small = np.count_nonzero(small)
    if not n_small and weighted:
        return weighted_estimate(problem, x, key, batch, table, mean, renew), batch
    if not n_small:
        return problem.estimate(x, sample_batches(key, sizes, batch), table, mean, renew), batch
    if n_small == problem.n:
        return problem.estimate(x, None, table, mean, renew), sizes
    if kernels.device_of(x) is not None:
        return padded_estimate(problem, x, key, batch, table, mean, renew, weighted), np.minimum(sizes, batch)
    cached = vars(problem).get(
        "_few"
    )  # copying the small agents' samples in each step would take longer than the gradient
    if cached is None or cached[0] is not sizes or cached[1] != (batch, weighted):
        cached = vars(problem)["_few"] = sizes, (batch, weighted), np.repeat(small, sizes), problem.some(small)
    small_samples, small_problem = cached[2:]
    small_table = None if table is None else table[small_samples]
    small_mean = None if mean is None else mean[small]
    # All agents draw a batch, and the gradients of the small ones are then replaced.
    if weighted:
        g = weighted_estimate(problem, x, key, batch, table, mean, renew)
    else:
        index = sample_batches(key, np.maximum(sizes, batch), batch) % sizes[:, None]
        g = problem.estimate(x, index, table, mean, renew)
    g[small] = small_problem.estimate(x[small], None, small_table, small_mean, renew)
    if renew:
        assert table is not None and mean is not None
        table[small_samples], mean[small] = small_table, small_mean
    return g, np.minimum(sizes, batch)
