"""Runs the module of `problem.model` with the parameters of flat rows, and writes its gradients into flat rows."""

import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from copy import copy, deepcopy
from dataclasses import dataclass
from functools import partial, reduce

import torch
from torch import Tensor, nn

from decentral.errors import ProblemError
from decentral.networks.keys import CONVENTION
from decentral.networks.losses import cross_entropy, cross_entropy_alone
from decentral.networks.modules import dry_run, evaluation_mode, takes_integers
from decentral.networks.tensors import weights_first
from decentral.networks.training_mode import TrainingMode
from decentral.transport.liveness import local_work

CONVOLVED = 500_000
"""Above this many bytes of activations per agent, a CPU computes convolutions faster in a loop than with vmap."""
WIDE = 1 << 17
"""From this many parameters on, `weights_first` speeds up a module on a CPU, and vmap passes on gradients tensor by tensor."""


@dataclass(frozen=True)
class Weights:
    """The trainable tensors of a model, and its running statistics if it has any."""

    parameters: list[Tensor]
    statistics: Tensor | None = None

    def tracked(self) -> Weights:
        """Return the same memory as leaves of autograd."""
        return Weights([part.detach().requires_grad_() for part in self.parameters], self.statistics)


def each_gradient(loss: Tensor, leaves: list[Tensor], use: Callable[[int, Tensor], None]) -> None:
    """Call `use` with the index and the gradient of each leaf that has one. It is freed before the next is computed."""

    def pass_on(index: int, leaf: Tensor) -> None:
        if leaf.grad is not None:
            use(index, leaf.grad)
            leaf.grad = None

    with ExitStack() as hooks:
        for index, leaf in enumerate(leaves):
            leaf.grad = None
            hooks.enter_context(leaf.register_post_accumulate_grad_hook(partial(pass_on, index)))
        torch.autograd.backward(loss, inputs=leaves)


class ArrayModel:
    """A module and its loss, which the agents of a rank share.

    Attributes:
        start: The initial parameters as a row, whose memory the module's own parameters share.
        max_samples: The activations of at most this many samples are held at once.
        can_evaluate: Whether the loss accepts the module's outputs in evaluation mode.
    """

    training_mode: TrainingMode | None = None
    can_evaluate = True
    use_vmap = False
    bytes_per_sample: int
    max_samples: int

    def __init__(self, module: nn.Module, loss: Callable[[Tensor, Tensor], Tensor], X: Tensor):
        self.module = module
        self.loss = loss
        self.device = X.device
        self._takes_integers = takes_integers(module, X)
        self._example = self.inputs(X[:2])
        if any(map(nn.parameter.is_lazy, module.parameters())):
            raise ProblemError(f"a call of the module did not initialize its lazy layers. {CONVENTION}")
        for layer in module.modules():
            if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
                layer.sparse = False
        self.shapes = {name: p.shape for name, p in module.named_parameters() if p.requires_grad}
        if not self.shapes:
            raise ProblemError("the module has no trainable parameters (requires_grad): there is nothing to learn")
        self._lengths = [shape.numel() for shape in self.shapes.values()]
        self._convolves = any(len(shape) > 2 for shape in self.shapes.values())
        self.d = sum(self._lengths)
        self.start = torch.empty(self.d, dtype=reduce(torch.promote_types, (p.dtype for p in self._trainable())))
        for parameter, part in zip(self._trainable(), self.parts(self.start), strict=True):
            parameter.data = part.copy_(parameter.detach())

    def _trainable(self) -> list[Tensor]:
        return [parameter for parameter in self.module.parameters() if parameter.requires_grad]

    def parts(self, rows: Tensor) -> list[Tensor]:
        """Return a view of rows (..., d) for each trainable tensor."""
        parts = zip(rows.split(self._lengths, dim=-1), self.shapes.values(), strict=True)
        return [part.view((*rows.shape[:-1], *shape)) for part, shape in parts]

    def weights(self, row: Tensor) -> Weights:
        """Split a row of d parameters, which statistics may follow."""
        return Weights(self.parts(row[: self.d]), row[self.d :] if len(row) > self.d else None)

    def module_at(self, row: Tensor) -> nn.Module:
        """Return a copy of the module whose trainable parameters share the memory of a row."""
        dry_run(self.module, self._example)  # A weight that a hook computed under autograd cannot be copied.
        pairs = zip(self._trainable(), self.weights(row).parameters, strict=True)
        return deepcopy(self.module, {id(parameter): nn.Parameter(part) for parameter, part in pairs})

    def moved(self, device: torch.device) -> ArrayModel:
        moved = copy(self)
        moved.device = device
        moved.start = self.start.to(device)
        moved.module = self.module_at(moved.start).to(device)
        moved._example = self._example.to(device)
        if isinstance(self.loss, nn.Module):
            moved.loss = deepcopy(self.loss).to(device)
        return moved

    def inputs(self, X: Tensor) -> Tensor:
        return X.long() if self._takes_integers else X

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Call the module and the loss in evaluation mode, without gradients."""
        modules = []
        if self.can_evaluate and not self.training_mode:  # Otherwise `outputs` sets the mode.
            modules.append(self.module)
        if self.can_evaluate and isinstance(self.loss, nn.Module):
            modules.append(self.loss)
        with torch.no_grad(), evaluation_mode(*modules):
            yield

    def outputs(self, weights: Weights, X: Tensor) -> Tensor:
        local_work.advance()
        if mode := self.training_mode:
            if weights.statistics is None and mode.norms and len(X) == 1:  # BatchNorm refuses a single sample.
                return self.outputs(weights, X[[0, 0]])[:1]
            mode.prepare(self.module, weights.statistics)
        parameters = dict(zip(self.shapes, weights.parameters, strict=True))
        outputs: Tensor = torch.func.functional_call(self.module, parameters, (self.inputs(X),))
        return outputs

    def mean_loss(self, weights: Weights, X: Tensor, y: Tensor) -> Tensor:
        return self.loss(self.outputs(weights, X), y)

    def backward(self, loss: Tensor, leaves: list[Tensor], out: Tensor, factor: float | None) -> None:
        """Write the gradient of a loss into the rows `out`, or add `factor` times it to them."""
        is_flat = len(leaves) == 1 and leaves[0].shape == out.shape
        parts = dict(enumerate([out] if is_flat else self.parts(out)))

        def store(index: int, gradient: Tensor) -> None:
            if factor is None:
                parts.pop(index).copy_(gradient)
            else:
                parts[index].add_(gradient, alpha=factor)

        each_gradient(loss, leaves, store)
        if factor is None:
            for unused in parts.values():
                unused.zero_()

    def gradient(self, row: Tensor, X: Tensor, y: Tensor, out: Tensor, factor: float | None = None) -> None:
        """Run `backward` for the mean loss of one row on a batch, in the module's present mode."""
        with self._single_loss(row, X, y) as (loss, leaves):
            self.backward(loss, leaves, out, factor)

    def gradient_parts(self, row: Tensor, X: Tensor, y: Tensor) -> list[Tensor]:
        """Return the gradient of one row of at least `WIDE` parameters as autograd's own tensors."""
        parts: dict[int, Tensor] = {}
        if self._needs_loop(agents=1, batch=len(X)):
            with self._single_loss(row, X, y) as (loss, leaves):
                each_gradient(loss, leaves, parts.__setitem__)
        else:
            loss, leaves = self._summed_loss(row[None], X[None], y[None])
            each_gradient(loss, leaves, parts.__setitem__)
        return [parts[i].to_dense() if i in parts else torch.zeros_like(leaf) for i, leaf in enumerate(leaves)]

    @contextmanager
    def _single_loss(self, row: Tensor, X: Tensor, y: Tensor) -> Iterator[tuple[Tensor, list[Tensor]]]:
        """Give the mean loss of one row and its leaves, which are the module's own parameters."""
        parameters = self._trainable()
        loss = cross_entropy_alone if self.loss is cross_entropy else self.loss
        before = [parameter.data for parameter in parameters]
        for parameter, part in zip(parameters, self.parts(row), strict=True):
            parameter.data = part
        try:
            yield loss(self.module(self.inputs(X)), y), parameters
        finally:
            for parameter, data in zip(parameters, before, strict=True):
                parameter.data = data

    def gradients(self, rows: Tensor, X: Tensor, y: Tensor, out: Tensor, factor: float | None = None) -> None:
        """Run `backward` for rows (r, d), each with its own batch: X has shape (r, B, p), and y has shape (r, B)."""
        if self.training_mode:
            self.training_mode.prepare(self.module, None)
        if self._needs_loop(agents=len(rows), batch=X.shape[1]):
            for i, row in enumerate(rows):
                self.gradient(row, X[i], y[i], out[i], factor)
            return
        # A single agent also goes through vmap. That is slower, but it rounds as it would among other agents.
        per_call = max(1, self.max_samples // X.shape[1])
        if len(rows) > per_call:
            for first in range(0, len(rows), per_call):
                some = slice(first, first + per_call)
                self.gradients(rows[some], X[some], y[some], out[some], factor)
        else:
            self.backward(*self._summed_loss(rows, X, y), out, factor)

    def _needs_loop(self, agents: int, batch: int) -> bool:
        """Whether the module is called for each agent, and not through vmap."""
        suits_loop = agents == 1 or batch * self.bytes_per_sample > CONVOLVED
        return not self.use_vmap or (self._convolves and self.device.type == "cpu" and suits_loop)

    def _summed_loss(self, rows: Tensor, X: Tensor, y: Tensor) -> tuple[Tensor, list[Tensor]]:
        """Return the sum of the rows' losses, and its leaves. Autograd outside vmap is faster than torch.func.grad."""

        def loss(X: Tensor, y: Tensor, *parameters: Tensor) -> Tensor:
            return self.mean_loss(Weights(list(parameters)), X, y)

        if self.d < WIDE:  # One leaf is faster, but autograd needs two more copies of the rows for it.
            rows = rows.detach().requires_grad_()
            return torch.func.vmap(lambda X, y, row: loss(X, y, *self.parts(row)))(X, y, rows).sum(), [rows]
        leaves = Weights(self.parts(rows)).tracked().parameters
        with weights_first() if self.device.type == "cpu" else nullcontext():
            return torch.func.vmap(loss)(X, y, *leaves).sum(), leaves

    def try_vmap(self, X: Tensor, y: Tensor, agents: int) -> None:
        """Set `use_vmap` by a trial on this device, whose kernels have their own batching rules."""
        self.use_vmap = False
        if self.training_mode:
            return
        try:
            with warnings.catch_warnings(action="error"):  # vmap warns when it falls back to a loop.
                loss, leaves = self._summed_loss(*(t.expand(agents, *t.shape) for t in (self.start, X, y)))
                each_gradient(loss, leaves, lambda *_: None)
        except RuntimeError, ValueError, UserWarning:
            return
        self.use_vmap = True
