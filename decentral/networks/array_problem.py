"""This problem trains a user-defined PyTorch module.

The loss of sample h is φ_h(x) = loss(module(a_h), b_h), where x holds the trainable parameters, flattened in their order.

    [problem]
    name  = "torch"
    model = "my_model.py:net"      # or "package.module:net"; called net(features, outputs, **params), gives a torch.nn.Module;
                                   # or one of `models`, such as "gpt"
    loss  = "cross-entropy"        # or "mse", or a user-defined function: (outputs, targets) -> their mean over samples

`outputs` is the number of classes, or else that of the targets of a sample. The module gets inputs of shape
(samples, features) in the dtype of the run. Targets are class indices from 0 to C − 1, or real numbers for "mse" and for
regression. Text is given as int64 character indices of shape (samples, block), and each target is the next character.

Arrays and tensors share their memory (`tensor_of`, `array_of`), so nothing is copied. Local agents with equally many
samples are evaluated in one vmap call. A module that vmap does not support is called once per agent, and so is one with
convolutions unless its activations are small. The matrix products come from other libraries, so different placements of
the agents agree only up to rounding, about 1e-12 of a gradient in float64.

A module with a `TrainingMode` is trained by `train`, agent by agent and on one thread, so its bits do not depend on the
placement. A model to evaluate is then a row of d parameters followed by s running statistics. If the row has only the
parameters, as in a step-size trial, BatchNorm uses the statistics of the samples at hand.

PyTorch is imported only when it is needed.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from itertools import repeat
from math import prod
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from decentral import host, kernels
from decentral.data.dataset import USE_TASK
from decentral.errors import ConfigError, ProblemError
from decentral.kernels import gpu
from decentral.metrics.running_statistics import own_samples, pooled
from decentral.networks.keys import MODELS, TorchLoss, function_of
from decentral.networks.losses import cross_entropy, mse, soft_cross_entropy
from decentral.networks.tensors import import_torch, is_on_gpu, layers_of, parts_of_row, tensor_of, torch_device
from decentral.problems.base import OwnData, samples_of, sizes_of
from decentral.problems.neural import NeuralProblem
from decentral.problems.sides import is_on_device, on_host, rows_at
from decentral.random import Key, minibatches, sample_batches
from decentral.registry.seeding import call_seeded, torch_seeded
from decentral.registry.sources import is_reference
from decentral.state import ALIGNMENT, Agents, Array, Samples

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from decentral.kernels.devices import Device
    from decentral.networks.array_model import ArrayModel, Weights
    from decentral.networks.readout import Readout

SAMPLES = 1 << 14
"""The activations of at most this many samples are held at once."""
HELD = 1 << 28
"""At most this many bytes of activations are held at once, unless the batch of one agent needs more."""
CACHED, FULL_SPEED = 1 << 24, 128
"""A CPU is faster if these bytes of activations stay in its cache, as long as so many samples share the weights."""
LARGE = 1 << 20
"""PyTorch uses several threads if the local agents have at least this many parameters in total."""
CHUNK = 1 << 24
"""Per-sample gradients are computed in chunks of this many entries."""
BLOCK = 1 << 16
"""Arithmetic on rows has temporaries of this many columns."""
TABLE = 2 << 30
"""A table of past gradients may take at most this many bytes."""


@dataclass(eq=False)
class TorchModule(NeuralProblem):
    """A user-defined PyTorch module and loss.

    The n local agents have S samples of p features in total, and the module has d trainable parameters. `coefficients`,
    which gives what estimators such as SAGA store for each sample, returns full gradients, shape (S, d).

    Args:
        X: The samples of all local agents, concatenated, shape (S, p).
        y: Their targets, shape (S,).
        ptr: Offsets such that agent i has the samples `ptr[i] : ptr[i + 1]`, shape (n + 1,).
        module: The model. In evaluation mode, its output for a sample must not depend on other samples or on chance.
            Its trainable parameters then share the memory of `start`.
        loss: A function of (outputs, targets) that returns the mean loss over the samples.
        l2: The coefficient of the L2 regularizer.
        classes: The number of classes, or 0 for regression.
        crop, flip: The augmentation of training images; see `TorchLoss`.

    Raises:
        ProblemError: If an agent has no samples, or the loss is not a deterministic mean of per-sample losses.
    """

    X: Array
    y: Samples
    ptr: Array
    module: torch.nn.Module
    loss: Callable[[Tensor, Tensor], Tensor]
    l2: float = 0.0
    classes: int = 0
    crop: int = field(default=0, kw_only=True)
    flip: bool = field(default=False, kw_only=True)
    name: ClassVar[str] = "torch"
    label: ClassVar[str] = "torch module"
    table: ClassVar[type | None] = TorchLoss
    text: ClassVar[bool] = True
    convex: ClassVar[bool] = False
    arrays: ClassVar[tuple[str, ...]] = ("X", "y")
    n: int = field(init=False)
    d: int = field(init=False)
    sizes: Array = field(init=False)

    def __post_init__(self) -> None:
        import_torch()
        from decentral.networks.array_model import ArrayModel

        self.sizes, self.n = sizes_of(self.ptr, self.l2), len(self.ptr) - 1
        # PyTorch warns about read-only arrays.
        self.X, self.y = (np.require(a, requirements=["C", "W"]) for a in (self.X, self.y))
        if self.X.dtype.kind == "f":
            self.module = self.module.to(tensor_of(self.X).dtype)
        self._wrap_data()
        self.model = ArrayModel(self.module, self.loss, self._X)
        self._metrics_model = self.model
        self.start: Array = self.model.start.numpy()
        self.d = len(self.start)
        self._dtype = self.start.dtype
        self.readout: Readout | None = None
        self.model_sizes: list[int] | None = None
        self.model_digest = ""  # of what a function of the user has returned
        self.was_on_gpu = False  # the same module
        host.set_torch_threads(kernels.threads if self.n * self.d >= LARGE else 1)
        self._check()
        self._groups = list(self._equal_sizes())

    @classmethod
    def build(cls, own: OwnData, table: TorchLoss) -> TorchModule:
        """Create the problem from a configuration. The module is initialized from the run's seed, equally on all ranks.

        Raises:
            ConfigError: If the model or the loss cannot be found, or does not suit the data.
            ProblemError: If the module is not supported.
        """
        torch = import_torch()
        from decentral.networks.modules import build_module, module_digest
        from decentral.networks.readout import Readout

        X, y, classes = own.X, own.y, own.classes
        if table.loss == "mse":
            if classes > 2:
                raise ConfigError(
                    f'problem.loss = "mse" needs regression targets or two classes, the data has {classes}: use "cross-entropy"'
                )
            loss, classes = mse, 0
        elif table.loss == "cross-entropy":
            if not classes:
                raise ConfigError(
                    'problem.loss = "cross-entropy" needs classes, the data has regression targets: use "mse". '
                    f"For soft or multiple labels, give your own loss, or {USE_TASK}"
                )
            loss = cross_entropy
        else:
            loss = call_seeded(own.seed, lambda: function_of(table.loss, "loss"))
            if isinstance(loss, type):
                raise ConfigError(f'problem.loss = "{table.loss}" is a class: name an instance of it, or a function')
        sizes = [X.shape[1], classes or prod(y.shape[1:])]
        module = build_module(table.model, sizes, table.params, own.seed)
        digest = module_digest(module) if is_reference(table.model) else ""
        if classes == 2:
            y = y > 0  # Binary labels are stored as ±1.
        targets = y.astype(np.int64 if classes else X.dtype)
        was_on_gpu = is_on_gpu(module)
        module = module.to("cpu", getattr(torch, own.dtype))  # It is checked on the CPU, also for a run on a GPU.
        if isinstance(loss, torch.nn.Module):
            loss = loss.to(getattr(torch, own.dtype))
        create = partial(cls, X, targets, own.ptr, module, loss, table.l2, classes, crop=table.crop, flip=table.flip)
        problem = call_seeded(own.seed + 1, create)  # Lazy layers draw their weights here.
        problem.model_sizes = sizes
        problem.model_digest = digest
        problem.was_on_gpu = was_on_gpu
        if loss is mse and own.classes:
            problem.readout = Readout(threshold=0.0)
        return problem

    @classmethod
    def size(cls, table: dict[str, Any], features: int, classes: int) -> tuple[int, int]:
        if table["model"] not in MODELS or not features:
            return features, 0
        with import_torch().random.fork_rng(devices=[]):
            try:
                module = function_of(table["model"], "model")(features, classes or 1, **table["params"])
            except Exception:  # `build` reports the error.
                return features, 0
        return sum(p.numel() for p in module.parameters()), 0

    @property
    def layers(self) -> list[list[tuple[slice, tuple[int, ...]]]]:
        """Return, for each layer, a list with each tensor's slice of the flat parameter vector and its shape."""
        return layers_of(self.model.shapes)

    def inputs(self, X: Tensor) -> Tensor:
        """Return samples in the type that the module takes."""
        return self.model.inputs(X)

    def _wrap_data(self) -> None:
        self._X, self._y = tensor_of(self.X), tensor_of(self.y)

    def to_device(self, device: Device) -> TorchModule:
        """Return a copy on a GPU. From now on, this problem too evaluates losses and errors there."""
        place = torch_device(device)
        moved: TorchModule = super().to_device(device)
        moved._wrap_data()
        moved.model = self.model.moved(place)
        moved.model.max_samples = self._samples_held()
        moved.module = moved.model.module
        moved.loss = moved.model.loss
        moved._try_vmap()
        self._metrics_model = moved._metrics_model = moved.model
        return moved

    def _samples_held(self) -> int:
        return int(np.clip(HELD // self.model.bytes_per_sample, 1, SAMPLES))

    def some(self, who: Array) -> TorchModule:
        """Return the problem of the local agents in the mask `who`. It shares the module, which is not checked again."""
        subset = copy(self)
        selected = np.flatnonzero(np.repeat(who, self.sizes))
        subset.X = rows_at(self.X, selected)
        subset.y = rows_at(self.y, selected)
        subset.sizes = self.sizes[who]
        subset.n = int(who.sum())
        subset.ptr = self.give(np.append(0, np.cumsum(subset.sizes)))
        subset._groups = list(subset._equal_sizes())
        subset._wrap_data()
        return subset

    def merged(self) -> list[TorchModule]:
        whole = copy(self)
        whole.n = 1
        whole.sizes = self.sizes.sum(keepdims=True)
        whole.ptr = self.give(np.append(0, whole.sizes))
        whole._groups = list(whole._equal_sizes())
        whole._wrap_data()
        return [whole]

    def array_of(self, t: Tensor) -> Array:
        """Return a NumPy or CuPy array that shares the memory of a tensor on the problem's device."""
        if self.device is None:
            return t.numpy()  # type: ignore[no-any-return]
        return gpu.cupy().from_dlpack(t)  # type: ignore[no-any-return]

    def _equal_sizes(self) -> Any:
        """Yield (agent slice, sample slice, size) for groups of consecutive agents that have `size` samples each.

        A group is limited to the number of samples that can be processed at once.
        """
        most = 0 if self.training_mode else self.model.max_samples  # Batch statistics must not mix agents.
        ptr = on_host(self.ptr)
        first = 0
        while first < self.n:
            size, last = int(self.sizes[first]), first + 1
            while last < self.n and self.sizes[last] == size and (last + 1 - first) * size <= most:
                last += 1
            yield slice(first, last), slice(int(ptr[first]), int(ptr[last])), size
            first = last

    def _add_regularizer(self, gradients: Agents, x: Agents) -> None:
        if not self.l2:
            return
        step = BLOCK if self.device is None else CHUNK
        for a in range(0, x.shape[1], step):
            gradients[:, a : a + step] += self.l2 * x[:, a : a + step]

    def _gradients(self, rows: Tensor, X: Tensor, y: Tensor) -> Tensor:
        out = _empty_like(rows)
        self.model.gradients(rows, X, y, out)
        return out

    def _full_gradients(self, rows: Tensor) -> Tensor:
        """Return each local agent's gradient over all its samples, shape (n, d)."""
        out = rows.new_zeros(rows.shape)
        for agents, samples, size in self._groups:
            X, y = (t[samples].view(-1, size, *t.shape[1:]) for t in (self._X, self._y))
            for a in range(0, size, self.model.max_samples):
                part = slice(a, min(a + self.model.max_samples, size))
                self.model.gradients(rows[agents], X[:, part], y[:, part], out[agents], (part.stop - a) / size)
        return out

    def train(self, x: Agents, batches: list[Array], key: Key, statistics: Agents | None) -> Agents:
        out = _empty_like(tensor_of(x))
        words = _random_words(key, batches)
        for i, batch in enumerate(batches):
            if not len(batch):
                out[i] = 0
                continue
            with self._training(i, x, batch, words[i], statistics) as (row, X, y):
                self.model.gradient(row, X, y, out[i])
        gradients = self.array_of(out)
        self._add_regularizer(gradients, x)
        return gradients

    @contextmanager
    def _training(
        self, i: int, x: Agents, batch: Array, words: Array, statistics: Agents | None
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Prepare the module for a step of local agent i, and give that agent's row, inputs and targets."""
        mode = self.training_mode
        assert mode is not None
        row = tensor_of(x)[i]
        at = tensor_of(self.sizes[:i].sum() + batch).to(row.device)
        X = mode.augmented(self._X[at], words[1 : 1 + 3 * len(at)].reshape(-1, 3))
        y = self._y[at]
        if mode.norms and len(at) == 1:  # BatchNorm refuses a single sample.
            X = X[[0, 0]]
            y = y[[0, 0]]
        own = None if statistics is None else tensor_of(statistics)[i]
        mode.prepare(self.module, own, train=True)
        if row.data_ptr() % ALIGNMENT or not row.is_contiguous():  # Rounding may depend on the alignment.
            row = row.clone()
        with torch_seeded(int(words[0]), row.device):
            yield row, X, y
        if own is not None:
            own.copy_(mode.statistics(self.module))

    def trains_in_parts(self, batch: int) -> bool:
        """A subclass may define other gradients."""
        from decentral.networks.array_model import WIDE

        is_one_large_model = self.n == 1 and self.d >= WIDE
        return type(self) is TorchModule and self.device is None and is_one_large_model and batch <= len(self.y)

    def train_in_parts(self, x: Agents, key: Key, batch: int, statistics: Agents | None) -> Iterator[tuple[Any, Array]]:
        if self.training_mode:
            batches, key = minibatches(key, self.sizes, batch)
            with self._training(0, x, batches[0], _random_words(key, batches)[0], statistics) as (row, X, y):
                tensors = self.model.gradient_parts(row, X, y)
        else:
            at = tensor_of(sample_batches(key, self.sizes, batch))[0]
            tensors = self.model.gradient_parts(tensor_of(x)[0], self._X[at], self._y[at])
        for part, gradient in parts_of_row(0, tensors):
            self._add_regularizer(gradient, x[part])
            yield part, gradient

    def mean_model(self, final: Mapping[str, Array]) -> Array:
        """Return the mean parameters of the arrays of final.npz, followed by the pooled statistics if there are any."""
        x = final["x"]
        mode = self.training_mode
        statistics = np.zeros(0)
        if mode and mode.norms:
            rows = final["statistics"]
            statistics = pooled(mode, rows, samples=own_samples(self) if len(rows) == self.n else repeat(1))
        mean = np.empty(self.d + len(statistics), self._dtype)
        for a in range(0, self.d, BLOCK):
            part = slice(a, min(a + BLOCK, self.d))
            mean[part] = x[:, part].mean(axis=0, dtype=np.float64)
        mean[self.d :] = statistics
        return mean

    def mean_module(self, final: Mapping[str, Array]) -> torch.nn.Module:
        """Return a copy of the module, in evaluation mode, that holds the `mean_model` of the arrays of final.npz."""
        from decentral.networks.modules import dry_run

        row = tensor_of(self.mean_model(final))
        module = self.model.module_at(row)
        if self.training_mode:
            self.training_mode.prepare(module, row[self.d :])
        dry_run(module, self.inputs(self._X[:2]))
        return module.eval()

    # --- the interface of Problem ---

    def coefficients(self, x: Agents, index: Array | None = None) -> Array:
        import torch

        rows = tensor_of(x)
        agent = torch.arange(self.n, device=rows.device)
        if index is None:
            self.refuse_table()
            agent = agent.repeat_interleave(torch.from_numpy(self.sizes).to(rows.device))
            sample = torch.arange(len(agent), device=rows.device)
        else:
            agent = agent.repeat_interleave(index.shape[1])
            sample = tensor_of(samples_of(self.ptr, index)).view(-1)
        out = torch.empty((len(agent), self.d), dtype=rows.dtype, device=rows.device)
        step = max(1, CHUNK // self.d)
        for a in range(0, len(agent), step):  # Each sample is treated as an agent with a batch of one.
            chunk = sample[a : a + step]
            out[a : a + step] = self._gradients(rows[agent[a : a + step]], self._X[chunk, None], self._y[chunk, None])
        return self.array_of(out if index is None else out.view(*index.shape, self.d))

    def refuse_single_samples(self) -> None:
        if not self._is_plain_mean:
            raise ProblemError(
                "the estimator takes gradients of single samples, in which the weights of the loss cancel: "
                'use algorithm.estimator = { name = "sgd", batch = 32 }'
            )

    def refuse_table(self) -> None:
        self.refuse_single_samples()
        held = len(self.X) * self.d * self._dtype.itemsize
        if held > TABLE:
            raise ProblemError(
                f"the estimator would store {len(self.X):,} gradients of {self.d:,} entries on this rank ({held / 2**30:,.1f} GiB): "
                'use estimator "svrg", "l-svrg" or "sgd", which store no per-sample gradients, '
                'e.g. algorithm.estimator = { name = "svrg", batch = 32, every = "auto" }'
            )

    def combine(self, coefficients: Array, index: Array | None = None) -> Agents:
        if index is not None:
            return coefficients.sum(axis=1)
        out = self.empty((self.n, self.d), coefficients.dtype)
        for row, samples in enumerate(self.slices()):
            out[row] = coefficients[samples].sum(axis=0)
        return out

    def estimate(
        self,
        x: Agents,
        index: Array | None = None,
        table: Array | None = None,
        mean: Agents | None = None,
        renew: bool = False,
    ) -> Agents:
        if self.training_mode:
            raise ProblemError(f"the loss has no fixed gradient because of {self.training_mode.reason}: use an Oracle")
        if table is not None:
            return super().estimate(x, index, table, mean, renew)
        rows = tensor_of(x)
        if index is None:
            g = self.array_of(self._full_gradients(rows))
        else:
            at = tensor_of(samples_of(self.ptr, self.give(index)))
            # Indexing with t[at] would take twice as long.
            X, y = (t.index_select(0, at.view(-1)).view(*at.shape, *t.shape[1:]) for t in (self._X, self._y))
            g = self.array_of(self._gradients(rows, X, y))
        if mean is not None:
            g += mean
        self._add_regularizer(g, x)
        return g

    def regularizer(self, x: Agents) -> Agents | float:
        return self.l2 * x if self.l2 else 0.0

    def _weights(self, point: Array, model: ArrayModel) -> Weights:
        """Split a point for a model. It is copied only to change its type or device."""
        if is_on_device(point):
            return model.weights(tensor_of(point.astype(self._dtype, copy=False)))
        return model.weights(tensor_of(np.require(point, self._dtype, ["C", "W"])).to(model.device))

    @property
    def _batch(self) -> int:
        """The samples of one call in an evaluation. A loss that is no plain mean depends on them, so it keeps the CPU's."""
        return self.model.max_samples if self._is_plain_mean else self._cpu_batch

    def _loss_terms(self, weights: Weights, model: ArrayModel) -> Iterator[Tensor]:
        """Yield terms that add up to the sum of the local agents' mean losses."""
        for _, samples, size in self._groups:
            for a in range(samples.start, samples.stop, self._batch):
                part = slice(a, min(a + self._batch, samples.stop))
                X, y = (t[part].to(model.device) for t in (self._X, self._y))
                yield model.mean_loss(weights, X, y) * ((part.stop - a) / size)

    def _penalties(self, points: Array) -> Array:
        if not self.l2:
            return np.zeros(len(points))
        parameters = points[:, : self.d]
        if is_on_device(points):
            squares: Array = on_host(np.square(parameters).sum(axis=1, dtype=np.float64))
        else:
            squares = np.einsum("kd,kd->k", parameters, parameters, dtype=np.float64)
        return 0.5 * self.n * self.l2 * squares

    def loss_sums(self, points: Array) -> Array:
        model = self._metrics_model
        losses = self._penalties(points)
        with model.evaluating():
            for k, point in enumerate(points):
                losses[k] = _added(losses[k], list(self._loss_terms(self._weights(point, model), model)))
        return losses

    def evaluate(self, points: Array) -> tuple[Array, Array]:
        """Return the losses in evaluation mode. Without a `TrainingMode`, the gradients are those of training."""
        losses = self._penalties(points)
        gradients = self.n * self.l2 * points[:, : self.d]
        for k, point in enumerate(points):
            weights = self._weights(point, self.model).tracked()
            terms = []
            for term in self._loss_terms(weights, self.model):
                self.model.backward(term, weights.parameters, tensor_of(gradients[k]), 1.0)
                terms.append(term.detach())
            losses[k] = _added(losses[k], terms)
        if self._may_branch:
            losses = self.loss_sums(points)
        return losses, gradients

    def error_rate(self, points: Array) -> Array:
        assert self.readout is not None
        model = self._metrics_model
        wrong = np.empty((len(points), len(self.y)))
        batches = list(zip(self._X.split(self._batch), self._y.split(self._batch), strict=True))
        with model.evaluating():
            for k, point in enumerate(points):
                weights = self._weights(point, model)
                errors = [
                    self.readout.errors(model.outputs(weights, X.to(model.device)), y.to(model.device))
                    for X, y in batches
                ]
                wrong[k] = import_torch().cat(errors).cpu().numpy()
        return wrong @ np.repeat(1.0 / self.sizes, self.sizes)

    def judge(self, points: Array, X: Array, y: Array) -> Array:
        if self.y.dtype.kind == "i":
            y = (y > 0 if y.dtype.kind == "f" else y).astype(np.int64)  # Binary labels are stored as ±1.
        model = self._metrics_model
        samples = tensor_of(X).to(model.device)
        targets = tensor_of(y.astype(self.y.dtype, copy=False)).to(model.device)
        totals = np.zeros((len(points), 2))
        with model.evaluating():
            for k, point in enumerate(points):
                weights = self._weights(point, model)
                losses, errors = [], []
                for inputs, b in zip(samples.split(self._batch), targets.split(self._batch), strict=True):
                    outputs = model.outputs(weights, inputs)
                    losses.append(model.loss(outputs, b).double() * len(b))
                    if self.readout:
                        errors.append(self.readout.errors(outputs, b).mean().double() * len(b))
                totals[k] = _added(0.0, losses), _added(0.0, errors)
        return totals

    def outputs(self, x: Agents, X: Array) -> Array:
        import torch

        with self.model.evaluating():
            logits = [
                torch.cat([self.model.outputs(weights, batch) for batch in tensor_of(X).split(self.model.max_samples)])
                for weights in map(self.model.weights, tensor_of(x))
            ]
            return self.array_of(torch.stack(logits))

    def distill(self, x: Agents, X: Array, teacher: Array, temperature: float) -> Agents:
        student = copy(self)
        student.model = copy(self.model)
        student.model.loss = partial(soft_cross_entropy, temperature)
        return self.array_of(
            student._gradients(tensor_of(x), tensor_of(X).expand(len(x), *X.shape[1:]), tensor_of(teacher))
        )

    def hessian(self, point: Array) -> Array:
        import torch

        def loss(row: Tensor) -> Any:
            return sum(self._loss_terms(self.model.weights(row), self.model))

        at = tensor_of(point.astype(self._dtype))
        H: Array = torch.autograd.functional.hessian(loss, at).numpy()
        return H + self.n * self.l2 * np.eye(self.d, dtype=H.dtype)

    def _check(self) -> None:
        """Check the module and the loss on a few samples, and find out how to call them."""
        from decentral.networks import checks
        from decentral.networks.readout import Readout, readout_of
        from decentral.networks.training_mode import TrainingMode

        mode = TrainingMode(self.module, self.X, self.crop, self.flip)
        self.training_mode: TrainingMode | None = (
            mode if checks.needs_training_mode(mode, self.model, self._X, self._y) else None
        )
        self.model.training_mode = self.training_mode
        if self.training_mode:
            import_torch()
            host.set_torch_threads(1)  # Rounding depends on the number of threads, and that on the ranks.
        y = self._y[:3]
        found = checks.probe(self.model, self._X[:3], y, self.classes)
        self._is_plain_mean = found.is_plain_mean
        self.model.bytes_per_sample = found.bytes_per_sample
        self.model.max_samples = min(self._samples_held(), max(CACHED // found.bytes_per_sample, FULL_SPEED))
        self._cpu_batch = self.model.max_samples
        self._may_branch = checks.may_branch(self.model)
        evaluated = checks.evaluation_outputs(self.model, self._X[:3], y, found.outputs)
        if self.classes:
            self.readout = readout_of(self.loss, found.outputs, y, self.classes)
        if self.readout == Readout(threshold=0.0) and evaluated.equal(found.outputs.sigmoid()):
            self.readout = Readout(threshold=0.5)  # It trains on logits, and evaluates to probabilities.
        if found.outputs.shape != (*y.shape, self.classes) or not self.readout:
            self.classes = 0  # Distillation needs a score for each class.
        self._try_vmap()

    def _try_vmap(self) -> None:
        self.model.try_vmap(self._X[:3], self._y[:3], agents=1 if self.n == 1 and self.d >= LARGE else 2)


def _added(start: float, terms: list[Tensor]) -> float:
    """Add scalar tensors to a number, in order. A device is awaited only once they are all queued."""
    for term in terms:
        start += term.item()
    return start


def _random_words(key: Key, batches: list[Array]) -> Array:
    """Return for each agent a seed, and then three words per image."""
    return key.words(1 + 3 * max(map(len, batches)))


def _empty_like(rows: Tensor) -> Tensor:
    """On the CPU, NumPy allocates the memory: it asks for huge pages, which are much faster to map."""
    if rows.device.type != "cpu":
        return rows.new_empty(rows.shape)
    return tensor_of(np.empty(rows.shape, rows.detach().numpy().dtype))
