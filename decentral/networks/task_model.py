"""Runs the module of a task with the parameters of a flat row. The agents of a rank share the module."""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from decentral import logs
from decentral.errors import ProblemError
from decentral.networks.task import Task, check_name, users_code
from decentral.networks.task_buffers import Buffers
from decentral.networks.task_masks import Mask
from decentral.networks.task_reader import copied_to
from decentral.networks.task_state import Modes, StateGuard
from decentral.registry.seeding import seeded
from decentral.state import ALIGNMENT, Array

log = logs.Logger(__name__)
IGNORE_INDEX = -100


class Term(NamedTuple):
    """A batch whose loss counts with a factor, the seed of the random layers, and the batch's `TaskModel.weight`."""

    batch: Any
    seed: int
    factor: float
    items: float = 0.0


class TaskModel:
    """The module keeps its own types: a row of another type is converted for each use, like master weights.

    Attributes:
        parameters: The trainable parameters, in the order in which a row holds them. Tied ones appear once.
        start: Their initial values, as a row on the CPU.
        has_gradient: Which of them the last gradient has reached.
        masks: The entries that a run keeps, if its compressor would move them.
        losses: The loss of each term of the last `gradients`.
        shifts_labels: Whether the default loss leaves out the first label of each sequence, as in a causal language model.
    """

    def __init__(self, task: Task, dtype: str):
        self.task = task
        self.module = task.model
        self.modes = Modes(self.module)
        _check(self.module)
        self.parameters = {name: p for name, p in self.module.named_parameters() if p.requires_grad}
        self._lengths = [p.numel() for p in self.parameters.values()]
        self.start = torch.empty(sum(self._lengths), dtype=getattr(torch, dtype))
        for parameter, part in self._parts(self.start):
            part.copy_(parameter.detach())
        with self.modes.switched(training=True):
            self.buffers = Buffers(self.module, self.start.dtype)
        self.guard = StateGuard(self.module, self.parameters, self.buffers.places)
        self.has_gradient = np.ones(len(self.parameters), bool)
        self.losses: list[Tensor] = []
        self.shifts_labels = False
        self.masks: list[Mask] = []

    @property
    def device(self) -> torch.device:
        return next(iter(self.parameters.values())).device

    def move(self, device: torch.device) -> None:
        """Move the module, and the initial buffers that it gets back after each step."""
        self.module.to(device)
        self.buffers.start_row = self.buffers.start_row.to(device)

    def _parts(self, row: Tensor) -> Iterator[tuple[nn.Parameter, Tensor]]:
        for parameter, part in zip(self.parameters.values(), row.split(self._lengths), strict=True):
            yield parameter, part.view(parameter.shape)

    def norm(self, row: Tensor) -> Tensor:
        """Return the norm of a row from those of its tensors. One long sum would lose digits in float32."""
        return torch.stack([part.norm() for _, part in self._parts(row)]).norm()

    def point_at(self, row: Tensor) -> None:
        """Let the parameters share the memory of a row, or copy it if their type or device differs.

        Each parameter has the same alignment for every row, because `torch.compile` relies on the first that it sees.
        """
        row = row.to(self.device)
        if row.data_ptr() % ALIGNMENT:
            row = row.clone()
        for parameter, part in self._parts(row):
            parameter.data = part.to(parameter.device, parameter.dtype)

    @contextmanager
    def holding(self, row: Tensor, buffers: Tensor, training: bool = False) -> Iterator[nn.Module]:
        """Give the module these parameters and buffers for a while. Training mode lasts until `close`."""
        with self.modes.restored_on_failure(), ExitStack() as afterwards:
            if training:
                self.modes.start_training()
            else:  # A merge of the initial parameters must be undone before they are replaced.
                afterwards.enter_context(self.modes.switched(training=True))
            afterwards.callback(self._put_back, [parameter.data for parameter in self.parameters.values()])
            self.point_at(row)
            self.buffers.load(buffers)
            if not training:
                afterwards.enter_context(self.modes.switched(training=False))
            yield self.module

    def _put_back(self, values: list[Tensor]) -> None:
        for parameter, data in zip(self.parameters.values(), values, strict=True):
            parameter.data = data
            parameter.grad = None
        self.buffers.load(self.buffers.start_row)

    def close(self) -> None:
        self.guard.check_fixed()
        self.modes.restore()

    def weight(self, batch: Any, samples: int) -> float:
        """Return the number of items that the loss averages over in a batch of this many samples."""
        if self.task.weight is not None:
            with users_code("weight"):
                given = self.task.weight(copied_to(batch, torch.device("cpu")))
            weight = as_number(given, "Task: weight did not return one number: return the count of items in the batch")
            if not 0 <= weight < math.inf:
                raise ProblemError(f"Task: weight returned {weight:g}: return a finite count, at least 0")
            return weight
        labels = self._default_labels(batch)
        if labels is None:
            return samples
        if self.shifts_labels:
            labels = labels[..., 1:]
        return int((labels != IGNORE_INDEX).sum())

    def _default_labels(self, batch: Any) -> Tensor | None:
        """Return the integer labels that the default loss gets, if the task has these."""
        if self.task.loss is not None or not isinstance(batch, Mapping):
            return None
        labels = batch.get("labels")
        if isinstance(labels, Tensor) and labels.dtype in (torch.int32, torch.int64):
            return labels
        return None

    @torch.no_grad()
    def find_shift(self, batch: Any) -> None:
        """Set `shifts_labels`: such a model has no loss if only the first labels are given."""
        labels = self._default_labels(batch)
        if self.task.weight is not None or labels is None or labels.ndim != 2:
            return
        probe = copy(batch)
        probe["labels"] = torch.full_like(labels, IGNORE_INDEX)
        probe["labels"][:, 0] = 0
        try:
            self.shifts_labels = not self.loss(probe, 0) > 0
        except ProblemError:  # The model does not know the ignore index.
            self.shifts_labels = False

    def add_gradient(self, terms: Sequence[Term], out: Tensor) -> list[Tensor]:
        """Add the gradient of the terms' total loss to the row `out`.

        Returns:
            The loss of each term, without its factor. It stays on the device, because reading it makes the CPU wait.
        """
        parts = list(self._parts(out))
        for parameter, part in parts:
            is_alike = part.dtype == parameter.dtype and part.device == parameter.device
            parameter.grad = part if is_alike else None  # Autograd then adds to `out`, also sparse gradients.
        self.has_gradient = np.zeros(len(parts), bool)
        with ExitStack() as hooks:
            for index, (parameter, _) in enumerate(parts):
                if parameter.requires_grad:
                    hooks.enter_context(
                        parameter.register_post_accumulate_grad_hook(partial(self._note_gradient, index))
                    )
            losses = [self._backward(term) for term in terms]
        for parameter, part in parts:
            if parameter.grad is not None and parameter.grad is not part:
                part += parameter.grad.to(part.device, part.dtype)
        return losses

    def _note_gradient(self, index: int, parameter: Tensor) -> None:
        self.has_gradient[index] = True

    def gradients(self, terms: Sequence[Term]) -> list[Tensor]:
        """Return the gradient of the terms' total loss as a dense vector for each parameter, in the type of a row."""
        self.module.zero_grad()
        self.losses = [self._backward(term) for term in terms]
        vectors = []
        for parameter in self.parameters.values():
            gradient = parameter.grad
            if gradient is None:
                gradient = torch.zeros_like(parameter)
            elif gradient.is_sparse:
                gradient = torch.zeros_like(parameter).add_(gradient)
            vectors.append(gradient.to(self.start).contiguous().view(-1))
            parameter.grad = None
        return vectors

    def _backward(self, term: Term) -> Tensor:
        with self.guard.step(), seeded(term.seed, self.device), torch.enable_grad(), self._differentiable():
            with users_code("the loss"):
                loss = self.task.loss_of(copied_to(term.batch, self.device))
                if not loss.requires_grad:
                    raise ProblemError(
                        "the loss does not depend on the parameters: remove detach(), item() or no_grad()"
                    )
                (term.factor * loss).backward()
            for mask in self.masks:
                mask.watch()
            return loss.detach()

    @contextmanager
    def _differentiable(self) -> Iterator[None]:
        """cuDNN has no backward pass for recurrent layers in evaluation mode."""
        with ExitStack() as restore:
            if not self.module.training and self.device.type == "cuda":
                cudnn = torch.backends.cudnn  # Its `flags` fails if the user has set a precision per operation.
                restore.callback(setattr, cudnn, "enabled", cudnn.enabled)
                cudnn.enabled = False
            yield

    @torch.no_grad()
    def loss(self, batch: Any, seed: int) -> float:
        with seeded(seed, self.device), users_code("the loss in evaluation mode"):
            return float(self.task.loss_of(copied_to(batch, self.device)))

    @torch.no_grad()
    def measure(self, batch: Any, seed: int) -> dict[str, float]:
        """Return the loss and the task's metrics on a test batch."""
        values = {}
        if self.task.metrics is not None:
            with seeded(seed, self.device), users_code("metrics"):
                values = _numbers(self.task.metrics(self.module, copied_to(batch, self.device)))
        loss = values["loss"] if "loss" in values else self.loss(batch, seed)
        return {"loss": loss} | values

    @torch.no_grad()
    def predict(self, batch: Any, seed: int, samples: int) -> list[Array]:
        """Return the results of the task's `predict` on a batch of this many samples."""
        assert self.task.predict is not None
        with seeded(seed, self.device), users_code("predict"):
            results = self.task.predict(self.module, copied_to(batch, self.device))
        if not isinstance(results, tuple | list):
            results = [results]
        arrays = []
        for result in results:
            if not isinstance(result, Tensor):
                raise ProblemError(f"predict returned a {type(result).__name__}: return a tensor, or a tuple of them")
            if result.shape[:1] != (samples,):
                raise ProblemError(
                    f"predict returned the shape {tuple(result.shape)} for {samples} samples: return one row per sample"
                )
            if result.dtype == torch.bfloat16:  # NumPy lacks it.
                result = result.float()
            arrays.append(result.detach().cpu().numpy().copy())  # A view would keep all outputs in memory.
        return arrays


def _check(module: nn.Module) -> None:
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise ProblemError("the module has no trainable parameters (requires_grad): there is nothing to learn")
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.is_complex():
            raise ProblemError(f'the parameter "{name}" is complex: store it as real, and use torch.view_as_complex')


def _numbers(metrics: Any) -> dict[str, float]:
    """Convert the result of a task's `metrics`."""
    if not isinstance(metrics, Mapping):
        raise ProblemError(f'metrics returned a {type(metrics).__name__}: return a dict, such as {{"error": 0.25}}')
    numbers = {}
    for name, value in metrics.items():
        check_name(name, "metrics returned")
        numbers[name] = as_number(value, f'the metric "{name}" is not one number: return its mean over the batch')
    return numbers


def as_number(value: Any, message: str) -> float:
    """Convert a result of the user's code, or raise ProblemError with this message."""
    try:
        return float(value)
    except TypeError, ValueError, RuntimeError:
        raise ProblemError(message) from None
