"""Importance sampling: draw samples in proportion to their smoothness, so that one long sample does not limit the step size.

Sample h of an agent with m samples has n_h tickets: its smoothness L_h over the agent's mean, rounded, and at least one.
A batch is a uniform draw from all M tickets. The weight w_h = M / (m n_h) on a drawn gradient removes the bias.
The step size is then limited by the largest w_h L_h, which is at most three times the mean of the L_h.

Needell, Srebro, Ward. Stochastic gradient descent, weighted sampling, and the randomized Kaczmarz algorithm. NeurIPS 2014.
"""

from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from decentral.errors import ConfigError, unknown
from decentral.estimators.site_batches import is_built_in_key
from decentral.problems.base import Problem
from decentral.problems.device_samples import device_samples_of
from decentral.random import Key, sample_batches
from decentral.state import Agents, Array

Sampling = Literal["uniform", "smoothness"]


def check_sampling(estimator: Any) -> None:
    if not is_built_in_key(estimator, "sampling"):
        return
    if estimator.sampling not in ("uniform", "smoothness"):
        raise ConfigError(unknown("estimator.sampling", estimator.sampling, ("uniform", "smoothness")))
    if by_smoothness(estimator) and not getattr(estimator, "replacement", True):
        raise ConfigError(
            'estimator.sampling = "smoothness" draws some samples more often than others: leave out epochs and '
            'estimator.replacement, or use "uniform"'
        )


def by_smoothness(estimator: Any) -> bool:
    return getattr(estimator, "sampling", "") == "smoothness" and is_built_in_key(estimator, "sampling")


def knows_smoothness(problem: Any) -> bool:
    return hasattr(problem, "sample_smoothness")


@dataclass(frozen=True)
class Tickets:
    """The tickets of the local agents, on the CPU.

    Attributes:
        samples: For each ticket, the index of its sample among those of its agent.
        ptr: The tickets of local agent i are `ptr[i]:ptr[i + 1]`.
        weights: The weight w_h of each sample.
        smoothness: The largest w_h L_h of each agent, with the regularizer.
    """

    samples: Array
    ptr: Array
    weights: Array
    smoothness: Array

    def draw(self, key: Key, batch: int) -> Array:
        """Return each agent's batch (n, B). A sample may occur in it several times."""
        counts = np.diff(self.ptr)
        drawn = sample_batches(key, np.maximum(counts, batch), batch) % counts[:, None]
        return self.samples[self.ptr[:-1, None] + drawn]


def tickets_of(problem: Any) -> Tickets:
    """Return the tickets of a problem, which keeps them."""
    if "_tickets" not in vars(problem):
        problem._tickets = _issue_tickets(problem)
    tickets: Tickets = problem._tickets
    return tickets


def _issue_tickets(problem: Any) -> Tickets:
    if not knows_smoothness(problem):
        raise ConfigError(
            f'estimator.sampling = "smoothness" needs a linear model or softmax regression, but the problem is '
            f'"{problem.name}": use "uniform"'
        )
    smoothness = problem.sample_smoothness().astype(np.float64, copy=False)
    weights = np.empty(len(smoothness), problem.X.dtype)
    samples = []
    largest = []
    for own in problem.slices():
        mean = smoothness[own].mean() or 1.0
        counts = np.maximum(np.rint(smoothness[own] / mean).astype(np.int64), 1)
        weights[own] = counts.mean() / counts
        samples.append(np.repeat(np.arange(len(counts)), counts))
        largest.append((weights[own] * smoothness[own]).max() + problem.l2)
    return Tickets(np.concatenate(samples), np.cumsum([0, *map(len, samples)]), weights, np.array(largest))


def weighted_estimate(
    problem: Problem, x: Agents, key: Key, batch: int, table: Array | None, mean: Agents | None, renew: bool
) -> Agents:
    """Return `Problem.estimate` for a batch of tickets."""
    drawn, weights = _draw_tickets(tickets_of(problem), problem.sizes, key, batch)
    return _estimate_of_draws(problem, x, drawn, weights, table, mean, renew)


def padded_estimate(
    problem: Problem,
    x: Agents,
    key: Key,
    batch: int,
    table: Array | None,
    mean: Agents | None,
    renew: bool,
    weighted: bool,
) -> Agents:
    """Return the estimate of `sampled` on a GPU, if some agents use all their samples."""
    tickets = tickets_of(problem) if weighted else None
    drawn, weights = padded_batches(key, problem.sizes, batch, tickets)
    return _estimate_of_draws(problem, x, drawn, weights, table, mean, renew)


def padded_batches(key: Key, sizes: Array, batch: int, tickets: Tickets | None) -> tuple[Array, Array]:
    """Return each agent's sorted batch and the weights of its samples, both of shape (n, B).

    An agent that uses all its samples fills its batch by repeating the last one with the weight zero.
    """
    if tickets is not None:
        drawn, weights = _draw_tickets(tickets, sizes, key, batch)
    else:
        drawn = np.sort(sample_batches(key, np.maximum(sizes, batch), batch), axis=1)
        weights = np.ones(drawn.shape)
    small = sizes <= batch
    few = sizes[small, None]
    positions = np.arange(batch)
    drawn[small] = np.minimum(positions, few - 1)
    weights[small] = np.where(positions < few, batch / few, 0.0)
    return drawn, weights


def _draw_tickets(tickets: Tickets, sizes: Array, key: Key, batch: int) -> tuple[Array, Array]:
    """Return each agent's sorted batch and the weights of its samples, both of shape (n, B)."""
    drawn = np.sort(tickets.draw(key, batch), axis=1)
    return drawn, tickets.weights[_rows_of(sizes, drawn)]


def _rows_of(sizes: Array, drawn: Array) -> Array:
    return (np.cumsum(sizes) - sizes)[:, None] + drawn


def _estimate_of_draws(
    problem: Problem, x: Agents, drawn: Array, weights: Array, table: Array | None, mean: Agents | None, renew: bool
) -> Agents:
    """Return `Problem.estimate` for sorted batches that may repeat samples, with a weight for each draw."""
    if on_device := device_samples_of(problem):
        return on_device.estimate(problem, x, drawn, table, mean, renew, weights)
    assert table is not None and mean is not None
    index = problem.give(drawn)
    at = problem.give(_rows_of(problem.sizes, drawn))
    new = problem.coefficients(x, index)
    change = new - table[at]

    def weighted_sum(weights: Array) -> Agents:
        shape = weights.shape + (1,) * (change.ndim - 2)
        return problem.combine(change * problem.give(weights.astype(x.dtype).reshape(shape)), index)

    g = weighted_sum(weights / drawn.shape[1])
    g += mean
    g += problem.regularizer(x)
    if renew:
        is_first_ticket = np.diff(drawn, axis=1, prepend=-1) > 0
        mean += weighted_sum(is_first_ticket / problem.sizes[:, None])
        table[at] = new
    return g
