"""Minibatch gradients of a network in training mode: with BatchNorm, random layers or augmented inputs.

The running statistics are in the estimator's `Memory`, and so in the method's state. They are therefore saved and
restored with it, and every trial of a step size has its own. Trials for compressor = "auto" and the public samples of
"kta" use batch statistics. The two gradients of an SVRG step share their augmentation and dropout masks.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.errors import ConfigError
from decentral.estimators.site_batches import Batch, of_agents
from decentral.kernels.inner_dual import blend
from decentral.problems.neural import Mode, NeuralProblem
from decentral.random import Key, minibatches, shuffled_sample
from decentral.state import Agents, Array


def mode_of(problem: Any) -> Mode | None:
    """Return what the problem does only in training, or None if it has one fixed loss per sample."""
    return getattr(problem, "training_mode", None)


def check_estimator(mode: Mode, estimator: Any) -> None:
    """Raise ConfigError unless the estimator can train a network in this mode."""
    if estimator.name not in ("sgd", "svrg", "l-svrg", "momentum", "adamw"):
        raise ConfigError(
            f'estimator "{estimator.name}" needs a fixed loss for each sample, which {mode.reason} rules out: use "sgd", '
            '"svrg", "l-svrg", "momentum" or "adamw". For variance reduction, '
            'algorithm.estimator = { name = "svrg", batch = 32, every = "auto" }'
        )
    if mode.norms and np.min(estimator.batch) < 2:
        raise ConfigError(f'estimator.batch = 1, but layer "{mode.norms[0]}" takes batch statistics: give at least 2')


def least_batch(problem: Any) -> int:
    """Return the smallest batch that a problem takes. BatchNorm needs two samples."""
    mode = mode_of(problem)
    if mode and mode.norms:
        return 2
    return 1


@dataclass
class Training:
    """A network with the statistics (n, s) that its steps update. Estimators get it in place of the problem."""

    problem: NeuralProblem
    statistics: Agents | None

    @property
    def mode(self) -> Mode:
        assert self.problem.training_mode is not None
        return self.problem.training_mode

    def sampled(self, x: Agents, key: Key, batch: Batch) -> tuple[Agents, Array]:
        """Return the gradients on random minibatches, and their sizes. An agent with too few samples uses them all."""
        if self.statistics is None and len(self.mode.start):
            raise ConfigError(
                "BatchNorm needs a method that keeps the result of oracle.init, and gives it to the oracle"
            )
        sizes = self.problem.sizes
        g = self.problem.train(x, *minibatches(key, sizes, batch), self.statistics)
        return self._finished(g, x), np.minimum(sizes, of_agents(batch, key.ids))

    def reduced(self, x: Agents, snapshot: Agents, mean: Agents, key: Key, batch: Batch) -> tuple[Agents, Array]:
        """Return the estimate of SVRG. Its two gradients share their samples, augmentation and random layers."""
        sizes = self.problem.sizes
        step = minibatches(key, sizes, batch)
        at_snapshot = self.problem.train(snapshot, *step, self._copied_statistics())
        g = self.problem.train(x, *step, self.statistics)
        g -= at_snapshot
        g += mean
        return self._finished(g, x), 2 * np.minimum(sizes, of_agents(batch, key.ids))

    def mean_gradient(self, x: Agents, key: Key, batch: Batch, samples: Array) -> Agents:
        """Average the gradients of minibatches that cover `samples[i]` random samples of agent i.

        Each minibatch is distributed like that of a training step, and counts by the items that its loss averages over.
        """
        counts = self.covering(key, batch, samples)
        orders = []
        for i, (size, count) in enumerate(zip(self.problem.sizes, counts, strict=True)):
            orders.append(np.resize(shuffled_sample(key, i, size, min(count, size)), count))
        own_batches = np.broadcast_to(of_agents(batch, key.ids), self.problem.n).tolist()
        self.problem.read_ahead(_steps(orders, own_batches, key))
        mean = np.zeros_like(x)
        all_items = np.zeros(self.problem.n)
        for batches, noise in _steps(orders, own_batches, key):
            g = self.problem.train(x, batches, noise, self._copied_statistics())
            items = self.problem.items_in(batches)
            all_items += items
            mean += self._scaled(g, items / np.maximum(counts, 1))
        all_items[all_items == 0] = 1.0  # The mean is zero there.
        return self._scaled(mean, counts / all_items)

    def covering(self, key: Key, batch: Batch, samples: Array) -> Array:
        """Return the gradients (n,) that `mean_gradient` evaluates. BatchNorm needs a full last minibatch."""
        if not self.mode.norms:
            return samples
        own_batches = np.minimum(of_agents(batch, key.ids), self.problem.sizes)
        return samples + -samples % own_batches

    def _scaled(self, rows: Agents, factors: Array) -> Agents:
        rows *= self.problem.give(factors[:, None].astype(rows.dtype))
        return rows

    def _copied_statistics(self) -> Agents | None:
        return None if self.statistics is None else self.statistics.copy()

    def _finished(self, g: Agents, x: Agents) -> Agents:
        """Clip an estimate in place, and apply the parameter groups to it unless AdamW does."""
        self.problem.note_step(g)
        self.problem.clip(g)
        rule = self.problem.optimizer_rule
        if not rule.is_adamw and not rule.steps_with_mean:
            for segment in self.problem.segments(rule.weight_decay):
                apply_groups(g[segment.rows], x[segment.rows], segment.runs, rule.weight_decay)
        return g


def apply_groups(g: Agents, x: Agents, runs: Array, own_decay: float) -> None:
    """Replace g by lr_scale · (g + weight_decay · x), less the decay `own_decay` that the method adds to it."""
    ends, scales, decays = runs.T
    if (scales != 1).any() or (decays != own_decay).any():
        blend(g, x, np.column_stack((ends, scales, scales * decays - own_decay)))


def _steps(orders: list[Array], sizes: list[int], key: Key) -> Iterator[tuple[list[Array], Key]]:
    """Cut each agent's samples into minibatches of its size, which are empty once it has none left."""
    agents = list(zip(orders, sizes, strict=True))
    for step in range(max(math.ceil(len(order) / size) for order, size in agents)):
        batches = [order[step * size : (step + 1) * size] for order, size in agents]
        yield batches, Key(key.seed, key.purpose, key.round, key.ids, step + 1)
