"""Runs the module of a task with the parameters of a flat row. The agents of a rank share the module."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from decentral import logs
from decentral.errors import ProblemError
from decentral.networks.task import Task, users_code
from decentral.networks.task_buffers import Buffers
from decentral.networks.task_reader import copied_to
from decentral.registry.seeding import seeded
from decentral.state import ALIGNMENT

log = logs.Logger(__name__)


class TaskModel:
    """The module keeps its own types: a row of another type is converted for each use, like master weights.

    Attributes:
        parameters: The trainable parameters, in the order in which a row holds them. Tied ones appear once.
        start: Their initial values, as a row on the CPU.
    """

    def __init__(self, task: Task, dtype: str):
        self.task = task
        self.module = task.model
        _check(self.module)
        self.parameters = {name: p for name, p in self.module.named_parameters() if p.requires_grad}
        self._lengths = [p.numel() for p in self.parameters.values()]
        self.start = torch.empty(sum(self._lengths), dtype=getattr(torch, dtype))
        for parameter, part in self._parts(self.start):
            part.copy_(parameter.detach())
        self.buffers = Buffers(self.module, self.start.dtype)
        self._has_warned = False

    @property
    def device(self) -> torch.device:
        return next(iter(self.parameters.values())).device

    def _parts(self, row: Tensor) -> Iterator[tuple[nn.Parameter, Tensor]]:
        for parameter, part in zip(self.parameters.values(), row.split(self._lengths), strict=True):
            yield parameter, part.view(parameter.shape)

    def norm(self, row: Tensor) -> Tensor:
        """Return the norm of a row from those of its tensors. One long sum would lose digits in float32."""
        return torch.stack([part.norm() for _, part in self._parts(row)]).norm()

    def point_at(self, row: Tensor) -> None:
        """Let the parameters share the memory of a row, or copy it if their type or device differs."""
        if row.data_ptr() % ALIGNMENT:
            row = row.clone()
        for parameter, part in self._parts(row):
            parameter.data = part.to(parameter.device, parameter.dtype)

    @contextmanager
    def holding(self, row: Tensor, buffers: Tensor, training: bool = False) -> Iterator[nn.Module]:
        """Give the module these parameters and buffers, and afterwards its initial ones again."""
        before = [parameter.data for parameter in self.parameters.values()]
        self.point_at(row)
        self.buffers.load(buffers)
        self.module.train(training)
        try:
            yield self.module
        finally:
            for parameter, data in zip(self.parameters.values(), before, strict=True):
                parameter.data = data
                parameter.grad = None
            self.buffers.load(torch.from_numpy(self.buffers.start))

    def add_gradient(self, batch: Any, seed: int, out: Tensor, weight: float = 1.0) -> float:
        """Add `weight` times the gradient on a batch to the row `out`, and return the loss."""
        parts = list(self._parts(out))
        for parameter, part in parts:
            is_alike = part.dtype == parameter.dtype and part.device == parameter.device
            parameter.grad = part if is_alike else None  # Autograd then adds to `out`, also sparse gradients.
        loss = self._backward(batch, seed, weight)
        for parameter, part in parts:
            if parameter.grad is not None and parameter.grad is not part:
                part += parameter.grad.to(part.device, part.dtype)
        return loss

    def gradients(self, batch: Any, seed: int) -> list[Tensor]:
        """Return the gradient on a batch as a dense vector for each parameter, in the type of a row."""
        self.module.zero_grad()
        self._backward(batch, seed, 1.0)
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

    def _backward(self, batch: Any, seed: int, weight: float) -> float:
        versions = self._versions()
        with seeded(seed, self.device), torch.enable_grad(), self._differentiable(), users_code("the loss"):
            loss = self.task.loss_of(copied_to(batch, self.device))
            if not loss.requires_grad:
                raise ProblemError("the loss does not depend on the parameters: remove detach(), item() or no_grad()")
            (weight * loss).backward()
        self._check_unchanged(versions)
        return float(loss.detach())

    def _differentiable(self) -> AbstractContextManager[Any]:
        """cuDNN has no backward pass for recurrent layers in evaluation mode."""
        if self.module.training or self.device.type != "cuda":
            return nullcontext()
        return torch.backends.cudnn.flags(enabled=False)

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

    def _versions(self) -> dict[str, tuple[int, int]]:
        """Identify the content of the tensors that a step must not change."""
        tensors = [*self.module.named_parameters(), *self.module.named_buffers()]
        return {name: (id(tensor), tensor._version) for name, tensor in tensors if name not in self.buffers.places}

    def _check_unchanged(self, before: dict[str, tuple[int, int]]) -> None:
        for name, version in self._versions().items():
            if version == before.get(name):
                continue
            if name in self.parameters:
                raise ProblemError(
                    f'the forward pass changes the parameter "{name}", as Embedding(max_norm=...) does, but only the '
                    "method may: compute with a copy"
                )
            if not self._has_warned:
                self._has_warned = True
                log.warning(
                    f'the forward pass changes "{name}", which the agents of a rank share and checkpoints leave out: '
                    "unless it is a cache, make it a persistent buffer of the model's type"
                )


def _check(module: nn.Module) -> None:
    if not any(parameter.requires_grad for parameter in module.parameters()):
        raise ProblemError("the module has no trainable parameters (requires_grad): there is nothing to learn")
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.is_complex():
            raise ProblemError(f'the parameter "{name}" is complex: store it as real, and use torch.view_as_complex')
    if not module.training:
        return
    in_evaluation = {name: layer for name, layer in module.named_modules() if not layer.training}
    module.train()
    for name, layer in in_evaluation.items():
        if layer.training and isinstance(layer, nn.modules.batchnorm._NormBase):
            log.warning(
                f'layer "{name}" is in evaluation mode, but each step calls model.train(): to keep its statistics '
                "frozen, override train()"
            )
            break


def _numbers(metrics: Any) -> dict[str, float]:
    """Convert the result of a task's `metrics`."""
    if not isinstance(metrics, Mapping):
        raise ProblemError(f'metrics returned a {type(metrics).__name__}: return a dict, such as {{"error": 0.25}}')
    numbers = {}
    for name, value in metrics.items():
        if not isinstance(name, str) or not name.isidentifier() or name.split("_")[-1] in ("agents", "worst"):
            raise ProblemError(
                f"metrics returned the name {name!r}: use letters, digits and _, and do not end with agents or worst"
            )
        try:
            numbers[name] = float(value)
        except (TypeError, ValueError, RuntimeError):
            raise ProblemError(f'the metric "{name}" is not one number: return its mean over the batch') from None
    return numbers
