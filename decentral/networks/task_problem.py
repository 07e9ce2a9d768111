"""The problem "task": the local losses of a user's `Task`. Reading its keys does not import PyTorch."""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from copy import copy
from dataclasses import dataclass, field
from itertools import chain, count
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np

from decentral import kernels
from decentral.errors import ConfigError, ProblemError
from decentral.estimators.site_batches import Batch
from decentral.networks import task_digest
from decentral.networks.task import Task
from decentral.networks.task_groups import Groups, Usage
from decentral.networks.task_loading import is_object
from decentral.networks.task_shares import TEST, Request, Share, shares_of, site_share, test_source
from decentral.networks.task_steps import Steps
from decentral.networks.tensors import layers_of, parts_of_row, tensor_of, torch_device
from decentral.problems.base import OwnData
from decentral.problems.neural import NeuralProblem, Segment, Step
from decentral.problems.sides import is_on_device, on_side_of
from decentral.random import Key, Purpose, minibatches
from decentral.registry import named
from decentral.roles import Hashed, Role
from decentral.state import Agents, Array
from decentral.storage.run_record import DataFacts

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.networks.task_buffers import Buffers
    from decentral.networks.task_masks import Mask
    from decentral.networks.task_model import Term

INITIAL_MODEL = "the initial model"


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
        micro_batch: The most samples in one forward pass, or 0 for a whole batch.
        gradient_samples: The same as `loss_samples` for gradient metrics. None stands for `loss_samples`.
    """

    task: Annotated[str, Role.FROM_THE_START]
    params: Annotated[dict[str, Any], Role.FROM_THE_START] = field(default_factory=dict)
    workers: Annotated[int, Role.EXECUTION] = 0
    clip_norm: Annotated[float, Role.FROM_THE_START] = 0.0
    eval_batch: Annotated[int, Role.EXECUTION, Hashed.IN_ORIGIN] = 32
    loss_samples: Annotated[int, Role.FROM_THE_START] = 256
    micro_batch: Annotated[int, Role.FROM_NOW_ON] = 0
    gradient_samples: Annotated[int | None, Role.OUTPUT, Hashed.IN_DIGEST] = None

    def __post_init__(self) -> None:
        if self.gradient_samples is not None and self.gradient_samples < 0:
            raise ConfigError(f"problem.gradient_samples = {self.gradient_samples}: give a finite number, at least 0")
        for key, least in {"workers": 0, "clip_norm": 0, "eval_batch": 1, "loss_samples": 0, "micro_batch": 0}.items():
            if not least <= getattr(self, key) < math.inf:
                raise ConfigError(f"problem.{key} = {getattr(self, key)}: give a finite number, at least {least}")

    @property
    def samples_of_gradient(self) -> int:
        """The samples of each agent that a gradient metric uses, or 0 for all."""
        if self.gradient_samples is None:
            return self.loss_samples
        return self.gradient_samples


@dataclass(eq=False)
class TaskProblem(NeuralProblem):
    """Your own PyTorch module, Dataset and loss, given as a `decentral.torch.Task`.

    Attributes:
        shares: The samples of the local agents.
        test_sets: The test samples that this rank can read, by their `Request.source`.
        metric_names: "loss" and the names of the task's metrics, or nothing if it has no test set.
        score_names: The names of its scores.
        marks_site_means: Whether their columns say that they are means of the sites' scores. For F1 or AUC, these differ
            from the score of all predictions, which would have to leave the sites.
        eval_batch: The batch size for metrics.
        digests: The result of `ProblemKind.digests`.
        has_all_samples: Whether these cover every sample.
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
        self.test_sets = self._load_test_sets()
        datasets = {share.agent: share.dataset for share in self.shares}
        self.reader = Reader(self.task, datasets | self.test_sets, self.keys.workers)
        self.groups = Groups(self.task.param_groups, self.model.parameters.values())
        self.eval_batch = min(self.keys.eval_batch, self.keys.micro_batch or self.keys.eval_batch)
        self.start: Array = self.model.start.numpy()
        self.d = len(self.start)
        self.layers = layers_of({name: parameter.shape for name, parameter in self.model.parameters.items()})
        self.training_mode: Buffers = self.model.buffers
        if self.keys.micro_batch == 1 and self.training_mode.norms:
            layer = self.training_mode.norms[0]
            raise ConfigError(f'problem.micro_batch = 1, but layer "{layer}" takes batch statistics: give at least 2')
        self.metric_names: tuple[str, ...] = ()
        self.score_names: tuple[str, ...] = ()
        self.marks_site_means = self.task.has_site_tests
        self.digests: dict[str, str] = {}
        self.has_all_samples = False
        self.data_facts = DataFacts()
        self._last_batches: dict[int, tuple[Request, Any]] = {}  # SVRG uses each one twice.
        self._measured: dict[int, Steps] = {}  # by agent. Copies of the problem share it.
        self._lengths = [parameter.numel() for parameter in self.model.parameters.values()]
        self._last_losses: dict[int, list[Any]] = {}  # the weighted losses of the last `train`, by row
        self._last_items = np.zeros(self.n)  # the total weight of each minibatch of the last `train`
        self._steps_per_round = 1
        self._usage = Usage(list(self.model.parameters))
        self._has_gradient = np.ones((self.n, len(self.model.parameters)), bool)

    @classmethod
    def build(cls, own: OwnData, table: TaskKeys) -> TaskProblem:
        task = own.source
        shares = shares_of(task, own.agents.tolist(), own.everybody, own.seed, named(own.split or {}, "data.split"))
        problem = cls(task, table, shares, own.dtype, own.seed)
        problem.digests[INITIAL_MODEL] = task_digest.of_model(task)  # before the run's type rounds it
        if not is_object(table.task):  # This frees a copy. A module that the user still holds keeps its memory.
            problem.model.point_at(problem.model.start)
        return problem

    def _load_test_sets(self) -> dict[int, Any]:
        test = self.task.test
        if test is None:
            return {}
        if not self.task.has_site_tests:
            return {TEST: test}
        return {test_source(share.agent): site_share(test, "test", share.agent).dataset for share in self.shares}

    @property
    def test_names(self) -> tuple[str, ...]:
        """What is measured on the test set."""
        return (*self.metric_names, *map(self.recorded_name, self.score_names))

    def recorded_name(self, name: str) -> str:
        """Return the entry of `test_names` for a metric or a score."""
        if name in self.score_names and self.marks_site_means:
            return f"{name}_site_mean"
        return name

    @property
    def lacks_test_samples(self) -> bool:
        """Whether the task has a test set for each agent, and all that the set-up has seen are empty."""
        return self.task.has_site_tests and not self.metric_names

    def _select(self, shares: list[Share]) -> None:
        self.shares = shares
        self.n = len(shares)
        self.sizes = np.array([share.size for share in shares], np.int64)
        self.ptr = np.append(0, np.cumsum(self.sizes))

    def some(self, who: Array) -> TaskProblem:
        subset = copy(self)
        subset._select([self.shares[i] for i in np.flatnonzero(who)])
        return subset

    def merged(self) -> list[TaskProblem]:
        return [self.some(np.arange(self.n) == i) for i in range(self.n)]

    def to_device(self, device: Device) -> TaskProblem:
        """Return a copy for rows on a GPU. Both share the module, which moves there, so metrics use the GPU too."""
        moved = copy(self)
        moved.device = device
        moved.empty = device.empty
        moved._counts = device.give(self.counts(self.start))
        self.model.move(torch_device(device))
        return moved

    def estimate(self, x: Agents, *_: Any, **__: Any) -> Agents:
        raise ProblemError("a task has only minibatch gradients: use an Oracle")

    def close(self) -> None:
        self.reader.close()
        self.model.close()

    def holding(self, point: Array) -> AbstractContextManager[Any]:
        """Return a context in which the module is this model: d parameters, optionally followed by the buffers."""
        for mask in self.masks:
            mask.check()
        if is_on_device(point):
            point = point.astype(self.dtype, copy=False)
        else:
            point = np.require(point, self.dtype, "W")
        buffers = point[self.d :] if len(point) > self.d else self.training_mode.start
        return self.model.holding(tensor_of(point[: self.d]), tensor_of(buffers))

    @property
    def masks(self) -> list[Mask]:
        return self.model.masks

    # --- training ---

    def train(self, x: Agents, batches: list[Array], key: Key, statistics: Agents | None) -> Agents:
        gradients = kernels.namespace(x).zeros(x.shape, x.dtype)
        self._has_gradient = np.zeros((self.n, len(self.model.parameters)), bool)
        self._last_losses = {}
        self._last_items = np.zeros(self.n)
        for i in self._fetch_step(batches, key):
            with self._training(i, x, statistics) as terms:
                self._last_items[i] = sum(term.items for term in terms)
                self._last_losses[i] = _weighted(terms, self.model.add_gradient(terms, tensor_of(gradients)[i]))
            self._has_gradient[i] = self.model.has_gradient
            if terms and self.optimizer_rule.has_momentum:
                self._usage.note(self.shares[i].agent, self.model.has_gradient)
        return gradients

    def items_in(self, batches: list[Array]) -> Array:
        return self._last_items

    def trains_in_parts(self, batch: int) -> bool:
        """Clipping and parameter groups need a whole row, and on a GPU each part would be a launch."""
        return self.device is None and not self.keys.clip_norm and not self.groups.are_given

    def train_in_parts(self, x: Agents, key: Key, batch: int, statistics: Agents | None) -> Iterator[tuple[Any, Array]]:
        for i in self._fetch_step(*minibatches(key, self.sizes, batch)):
            with self._training(i, x, statistics) as terms:
                vectors = self.model.gradients(terms)
            if steps := self._measured.get(self.shares[i].agent):
                steps.note(_weighted(terms, self.model.losses), vectors)
            yield from parts_of_row(i, vectors)

    def note_step(self, gradients: Agents) -> None:
        for i, losses in self._last_losses.items():
            if steps := self._measured.get(self.shares[i].agent):
                steps.note(losses, tensor_of(gradients)[i].split(self._lengths))

    def measure_steps(self) -> list[Steps]:
        """Return what measures each local agent's steps from now on."""
        self._measured.update({share.agent: Steps() for share in self.shares})
        return list(self._measured.values())

    def _fetch_step(self, batches: list[Array], key: Key) -> list[int]:
        """Read the minibatches of a step, and return the rows of the agents that have one."""
        requests = self._requests(batches, key)
        self._fetch(list(requests.values()), self._likely_batch(batches, key), key)
        return list(requests)

    def _likely_batch(self, batches: list[Array], key: Key) -> Batch:
        """Return the batch size with which the minibatches of this step were probably drawn."""
        lengths = np.array([len(batch) for batch in batches])
        takes_all = lengths >= self.sizes
        if (takes_all | (lengths == lengths.max())).all():
            return int(lengths.max())
        by_agent = np.ones(key.ids.max() + 1, np.int64)
        by_agent[key.ids] = np.maximum(lengths + takes_all, 1)
        return tuple(by_agent.tolist())

    @contextmanager
    def _training(self, i: int, x: Agents, statistics: Agents | None) -> Iterator[list[Term]]:
        """Make the module that of local agent i, and give the micro-batches that it has fetched."""
        buffers = tensor_of(self.training_mode.start) if statistics is None else tensor_of(statistics)[i]
        request, batch = self._last_batches[self.shares[i].agent]
        batches = [batch]
        if len(request.micro_batches) > 1:
            batches = batch
        with self.model.holding(tensor_of(x)[i], buffers, training=True):
            yield self.terms(batches, request)
            self.training_mode.save(buffers)

    def terms(self, batches: list[Any], request: Request) -> list[Term]:
        """Weight the micro-batches so that their losses add up to that of the whole batch. Leave out those of weight 0."""
        from decentral.networks.task_model import Term

        weights = list(map(self.model.weight, batches, request.micro_batches))
        terms = []
        for number, (batch, weight) in enumerate(zip(batches, weights, strict=True)):
            if weight:
                terms.append(Term(batch, request.seed + 1 + number, weight / sum(weights), weight))
        return terms

    def test_requests(self, part: slice = slice(None)) -> Iterator[Request]:
        """Yield a part of the batches of each test set that this rank can read."""
        size = self.eval_batch
        for source, dataset in self.test_sets.items():
            for first in range(0, len(dataset), size)[part]:
                yield Request(source, list(range(first, min(first + size, len(dataset)))), 2 * first)

    def _micro_batches(self, samples: int) -> tuple[int, ...]:
        """Return the sizes of the micro-batches of a batch."""
        most = self.keys.micro_batch or samples
        sizes = [min(most, samples - first) for first in range(0, samples, most)]
        if len(sizes) > 1 and sizes[-1] == 1 and self.training_mode.norms:  # BatchNorm refuses a single sample.
            sizes[-2:] = [most + 1]
        return tuple(sizes)

    def segments(self, weight_decay: float, merge: Callable[[Array], Array] | None = None) -> list[Segment]:
        has_gradient = self._has_gradient
        if merge is not None and (weight_decay or self.groups.are_given):
            on_any_agent = merge(np.asarray(has_gradient.any(axis=0), np.float64)) > 0
            has_gradient = np.tile(on_any_agent, (self.n, 1))
        return self.groups.segments(weight_decay, has_gradient)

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
            i: Request(share.agent, share.indices(batches[i]).tolist(), seeds[i], self._micro_batches(len(batches[i])))
            for i, share in enumerate(self.shares)
            if len(batches[i])
        }

    def _all_requests(self, steps: Iterable[Step]) -> Iterator[Request]:
        for batches, key in steps:
            yield from self._requests(batches, key).values()

    def _fetch(self, requests: list[Request], batch: Batch, key: Key) -> None:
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

    def _likely_steps(self, batch: Batch, key: Key) -> Iterator[Step]:
        """Yield the steps after that of `key`, if all rounds are as long as the longest so far."""
        length = key.steps_per_round or self._steps_per_round
        for number in count(key.round * length + key.step + 1):
            k, step = divmod(number, length)
            yield minibatches(Key(key.seed, Purpose.BATCH, k, key.ids, step, key.steps_per_round), self.sizes, batch)

    # --- the training loss, for metrics ---

    def loss_requests(self, i: int, most: int, batch: int) -> list[Request]:
        """Return the batches of at most `most` fixed samples of local agent i, or of all if it is 0."""
        share = self.shares[i]
        samples = min(most or share.size, share.size)
        positions = np.random.default_rng([self.seed, share.agent]).choice(share.size, samples, replace=False)
        indices = share.indices(positions).tolist()
        return [Request(share.agent, indices[at : at + batch], 2 * at) for at in range(0, samples, batch)]

    def _loss(self, i: int, point: Array, gradient: Array | None = None) -> float:
        """Return the loss of a model on the samples that metrics use of local agent i.

        If `gradient` is given, as a row of zeros, it receives the gradient of this loss and of the weight decay.
        A batch whose loss is 0/0 is left out.
        """
        from decentral.networks.task_model import Term

        most = self.keys.loss_samples
        if gradient is not None:
            most = self.keys.samples_of_gradient
            summed = tensor_of(gradient).to(self.model.device)  # It is copied only from the host to a GPU.
        total = 0.0
        total_weight = 0.0
        has_gradient = np.zeros(len(self.model.parameters), bool)
        with self.holding(point):
            for request, batch in self.reader.read(self.loss_requests(i, most, self.eval_batch)):
                weight = self.model.weight(batch, len(request.indices))
                if not weight:
                    continue
                if gradient is None:
                    loss = weight * self.model.loss(batch, request.seed + 1)
                else:
                    [own] = self.model.add_gradient([Term(batch, request.seed + 1, weight)], summed)
                    loss = weight * float(own)
                    has_gradient |= self.model.has_gradient
                if not math.isnan(loss):
                    total += loss
                    total_weight += weight
        total_weight = total_weight or math.nan
        if gradient is not None:
            tensor_of(gradient).copy_(summed)
            gradient /= total_weight
            self._add_decay(gradient, point, has_gradient)
        return total / total_weight

    def _add_decay(self, gradient: Array, point: Array, has_gradient: Array) -> None:
        """Add the weight decay of the steps to a gradient. AdamW's is left out, because it belongs to no function."""
        rule = self.optimizer_rule
        if rule.is_adamw:
            return
        [segment] = self.groups.segments(rule.weight_decay, has_gradient[None])
        first = 0
        for end, _, decay in segment.runs.tolist():
            run = slice(first, int(end))
            if decay:
                gradient[run] += decay * point[run]
            first = run.stop

    def loss_sums(self, points: Array) -> Array:
        return np.array([sum(self._loss(i, point) for i in range(self.n)) for point in points])

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        losses = np.zeros(len(points))
        gradients = kernels.namespace(points).zeros((len(points), self.d), self.dtype)
        for k, i in np.ndindex(len(points), self.n):
            own = gradients[k]
            if i > 0:
                own = np.zeros_like(own)
            losses[k] += self._loss(i, points[k], own)
            if i > 0:
                gradients[k] += own
        return on_side_of(losses, points), gradients


def _weighted(terms: list[Term], losses: list[Any]) -> list[Any]:
    return [term.factor * loss.double().reshape(()) for term, loss in zip(terms, losses, strict=True)]
