"""The problem "task": the local losses of a user's `Task`. Reading its keys does not import PyTorch."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from copy import copy
from dataclasses import dataclass, field
from itertools import chain, count
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError, ProblemError
from decentral.networks.task import Task
from decentral.networks.task_loading import is_object
from decentral.networks.task_shares import TEST, Request, Share, shares_of
from decentral.networks.tensors import layers_of, parts_of_row, tensor_of, torch_device
from decentral.problems.base import OwnData
from decentral.problems.network import Network, Step
from decentral.random import Key, Purpose, minibatches
from decentral.registry import named
from decentral.state import Agents, Array

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.networks.task_buffers import Buffers


@dataclass(frozen=True)
class TaskKeys:
    """The keys of the [problem] table for a task.

    Attributes:
        task: "file.py:function" or "package.module:function", which returns a `decentral.torch.Task`.
        params: Keyword arguments of that function.
        workers: The DataLoader's worker processes on each rank. They do not change results.
        clip_norm: The largest norm of an agent's gradient estimate, or 0 for no clipping.
        eval_batch: The batch size for metrics.
        loss_samples: Metrics of the training loss use this many fixed samples of each agent, or all if it is 0.
    """

    task: str
    params: dict[str, Any] = field(default_factory=dict)
    workers: int = 0
    clip_norm: float = 0.0
    eval_batch: int = 32
    loss_samples: int = 256

    def __post_init__(self) -> None:
        for key, least in {"workers": 0, "clip_norm": 0, "eval_batch": 1, "loss_samples": 0}.items():
            if not least <= getattr(self, key) < math.inf:
                raise ConfigError(f"problem.{key} = {getattr(self, key)}: give a finite number, at least {least}")


@dataclass(eq=False)
class TaskProblem(Network):
    """Your own PyTorch module, Dataset and loss, given as a `decentral.torch.Task`.

    Attributes:
        shares: The samples of the local agents.
        test_names: "loss" and the names of the task's metrics, or nothing if it has no test set.
        data_facts: The entry "data" of run.json.
    """

    task: Task
    keys: TaskKeys
    shares: list[Share]
    dtype: str
    seed: int
    name: ClassVar[str] = "task"
    label: ClassVar[str] = "PyTorch task"
    table: ClassVar[type | None] = TaskKeys

    def __post_init__(self) -> None:
        from decentral.networks.task_model import TaskModel
        from decentral.networks.task_reader import Reader

        self._select(self.shares)
        self.model = TaskModel(self.task, self.dtype)
        self.module = self.task.model
        self.reader = Reader(self.task, {share.agent: share.dataset for share in self.shares}, self.keys.workers)
        self.start: Array = self.model.start.numpy()
        self.d = len(self.start)
        self.layers = layers_of({name: parameter.shape for name, parameter in self.model.parameters.items()})
        self.training_mode: Buffers = self.model.buffers
        self.test_names: tuple[str, ...] = ()
        self.data_facts: dict[str, Any] = {}
        self._last_batches: dict[int, tuple[Request, Any]] = {}  # SVRG uses each one twice.
        self._steps_per_round = 1

    @classmethod
    def build(cls, own: OwnData, table: TaskKeys) -> TaskProblem:
        task = own.source
        shares = shares_of(task, own.agents.tolist(), own.everybody, own.seed, named(own.split or {}, "data.split"))
        problem = cls(task, table, shares, own.dtype, own.seed)
        if not is_object(table.task):  # This frees a copy. A module that the user still holds keeps its memory.
            problem.model.point_at(problem.model.start)
        return problem

    def _select(self, shares: list[Share]) -> None:
        self.shares = shares
        self.n = len(shares)
        self.sizes = np.array([share.size for share in shares], np.int64)
        self.ptr = np.append(0, np.cumsum(self.sizes))

    def some(self, who: Array) -> TaskProblem:
        subset = copy(self)
        subset._select([self.shares[i] for i in np.flatnonzero(who)])
        return subset

    def to_device(self, device: Device) -> TaskProblem:
        """Return a copy for rows on a GPU. Both share the module, which moves there, so metrics use the GPU too."""
        moved = copy(self)
        moved.device = device
        moved.empty = device.empty
        moved._counts = device.give(self.counts(self.start))
        self.task.model.to(torch_device(device))
        return moved

    def estimate(self, x: Agents, *_: Any, **__: Any) -> Agents:
        raise ProblemError("a task has only minibatch gradients: use an Oracle")

    def close(self) -> None:
        self.reader.close()

    def holding(self, point: Array) -> AbstractContextManager[Any]:
        """Return a context in which the module is this model: d parameters, optionally followed by the buffers."""
        point = np.require(point, self.dtype, "W")
        buffers = point[self.d :] if len(point) > self.d else self.training_mode.start
        return self.model.holding(tensor_of(point[: self.d]), tensor_of(buffers))

    # --- training ---

    def train(self, x: Agents, batches: list[Array], key: Key, statistics: Agents | None) -> Agents:
        gradients = kernels.namespace(x).zeros(x.shape, x.dtype)
        for i in self._fetch_step(batches, key):
            with self._training(i, x, statistics) as (batch, seed):
                self.model.add_gradient(batch, seed, tensor_of(gradients)[i])
        return gradients

    def trains_in_parts(self, batch: int) -> bool:
        """Clipping needs a whole row, and on a GPU each part would be a launch."""
        return self.device is None and not self.keys.clip_norm

    def train_in_parts(self, x: Agents, key: Key, batch: int, statistics: Agents | None) -> Iterator[tuple[Any, Array]]:
        for i in self._fetch_step(*minibatches(key, self.sizes, batch)):
            with self._training(i, x, statistics) as (samples, seed):
                vectors = self.model.gradients(samples, seed)
            yield from parts_of_row(i, vectors)

    def _fetch_step(self, batches: list[Array], key: Key) -> list[int]:
        """Read the minibatches of a step, and return the rows of the agents that have one."""
        requests = self._requests(batches, key)
        self._fetch(list(requests.values()), max(map(len, batches)), key)
        return list(requests)

    @contextmanager
    def _training(self, i: int, x: Agents, statistics: Agents | None) -> Iterator[tuple[Any, int]]:
        """Make the module that of local agent i, and give its fetched batch with the seed of the random layers."""
        buffers = tensor_of(self.training_mode.start) if statistics is None else tensor_of(statistics)[i]
        request, batch = self._last_batches[self.shares[i].agent]
        with self.model.holding(tensor_of(x)[i], buffers, training=True):
            yield batch, request.seed + 1
            self.training_mode.save(buffers)

    def clip(self, gradients: Agents) -> None:
        """Scale each row down to the norm `clip_norm` in place, as `torch.nn.utils.clip_grad_norm_` does."""
        if self.keys.clip_norm:
            for row in tensor_of(gradients):
                row *= (self.keys.clip_norm / (self.model.norm(row) + 1e-6)).clamp(max=1.0)

    def read_ahead(self, steps: Iterable[Step]) -> None:
        self.reader.plan(self._all_requests(steps))

    def _requests(self, batches: list[Array], key: Key) -> dict[int, Request]:
        """Return the request of each local agent that has a minibatch, by its row."""
        seeds = key.words(1)[:, 0].tolist()
        if self.training_mode.norms:  # BatchNorm refuses a single sample, which a split may leave to an agent.
            batches = [np.repeat(batch, 2) if len(batch) == 1 else batch for batch in batches]
        return {
            i: Request(share.agent, share.indices(batches[i]).tolist(), seeds[i])
            for i, share in enumerate(self.shares)
            if len(batches[i])
        }

    def _all_requests(self, steps: Iterable[Step]) -> Iterator[Request]:
        for batches, key in steps:
            yield from self._requests(batches, key).values()

    def _fetch(self, requests: list[Request], batch: int, key: Key) -> None:
        """Put the batches of a step into `_last_batches`."""
        known = [request for request, _ in self._last_batches.values()]
        if all(request in known for request in requests):
            return
        if key.purpose == Purpose.TRAINING:
            self._steps_per_round = max(self._steps_per_round, key.step + 1)
        for i, request in enumerate(requests):
            if request != self.reader.expected:
                self.reader.plan(chain(requests[i:], self._all_requests(self._likely_steps(batch, key))))
            self._last_batches[request.source] = request, self.reader.next_batch()

    def _likely_steps(self, batch: int, key: Key) -> Iterator[Step]:
        """Yield the steps after that of `key`, if all rounds are as long as the longest so far."""
        length = self._steps_per_round
        for number in count(key.round * length + key.step + 1):
            k, step = divmod(number, length)
            yield minibatches(Key(key.seed, Purpose.BATCH, k, key.ids, step), self.sizes, batch)

    # --- evaluation ---

    def try_first_batch(self) -> None:
        """Evaluate one batch, to report errors before the first round and to find the `test_names`."""
        is_tested = self.task.test is not None
        request = self._test_request(0) if is_tested else self._loss_requests(0)[0]
        for _, batch in self.reader.read([request]):
            with self.holding(self.start):
                names = tuple(self.model.measure(batch, request.seed + 1))
        self.test_names = names if is_tested else ()

    def _test_request(self, first: int) -> Request:
        end = min(first + self.keys.eval_batch, len(self.task.test))
        return Request(TEST, list(range(first, end)), 2 * first)

    def test_sums(self, points: Array, part: slice) -> Array:
        """For each model, sum the `test_names` over the samples of a `part` of the test batches, and count these."""
        sums: list[Array] = []
        for i, point in enumerate(points):
            is_repeated = i > 0 and np.array_equal(point, points[i - 1])  # as after a common start
            sums.append(sums[-1] if is_repeated else self._test_sums(point, part))
        return np.array(sums)

    def _test_sums(self, point: Array, part: slice) -> Array:
        requests = map(self._test_request, range(0, len(self.task.test), self.keys.eval_batch)[part])
        sums = np.zeros(len(self.test_names) + 1)
        with self.holding(point):
            for request, batch in self.reader.read(requests):
                values = self.model.measure(batch, request.seed + 1)
                if values.keys() != set(self.test_names):
                    raise ProblemError(
                        f"metrics returned {list(values)} after {list(self.test_names)}: return the same names for each batch"
                    )
                sums += len(request.indices) * np.array([*(values[name] for name in self.test_names), 1.0])
        return sums

    def _loss_requests(self, i: int) -> list[Request]:
        share = self.shares[i]
        samples = min(self.keys.loss_samples or share.size, share.size)
        positions = np.random.default_rng([self.seed, share.agent]).choice(share.size, samples, replace=False)
        indices = share.indices(positions).tolist()
        batch = self.keys.eval_batch
        return [Request(share.agent, indices[at : at + batch], 2 * at) for at in range(0, samples, batch)]

    def _loss(self, i: int, point: Array, gradient: Array | None = None) -> float:
        """Return the loss of a model on the `loss_samples` of local agent i, and add its gradient to `gradient`."""
        requests = self._loss_requests(i)
        samples = sum(len(request.indices) for request in requests)
        total = 0.0
        with self.holding(point):
            for request, batch in self.reader.read(requests):
                weight = len(request.indices) / samples
                if gradient is None:
                    total += weight * self.model.loss(batch, request.seed + 1)
                else:
                    total += weight * self.model.add_gradient(batch, request.seed + 1, tensor_of(gradient), weight)
        return total

    def loss_sums(self, points: Array) -> Array:
        return np.array([sum(self._loss(i, point) for i in range(self.n)) for point in points])

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        losses = np.zeros(len(points))
        gradients = np.zeros((len(points), self.d), self.dtype)
        for k, i in np.ndindex(len(points), self.n):
            losses[k] += self._loss(i, points[k], gradients[k])
        return losses, gradients
